"""What was backed up is what is restored, whatever fails in between."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
import redis
from servers import CREDENTIALS, S3, Node, Site, fetch, secret, until

KEY = "0f" * 32


def client(node: Node, namespace: str = "pay") -> redis.Redis:
    return redis.Redis(unix_socket_path=node.socket, username=f"acme/{namespace}", password="-", socket_timeout=180)


def rows(node: Node, namespace: str = "pay") -> dict[bytes, bytes]:
    reader = client(node, namespace)
    keys = reader.keys()
    return dict(zip(keys, reader.mget(keys), strict=True)) if keys else {}


def moment() -> str:
    """Now, with a slice of the record of changes on either side."""
    time.sleep(0.5)
    now = datetime.now(UTC).isoformat()
    time.sleep(0.01)
    return now


def holder(nodes: list[Node]) -> Node:
    found: list[Node] = []
    until(lambda: found.extend(node for node in nodes if node.metric("holder")) or found)
    return found[0]


def refused(node: Node, status: int, words: str, *arguments: str, **environment: str) -> None:
    done = node.attempt(*arguments, **environment)
    assert (done.returncode, words in done.stderr) == (status, True), done.stderr
    assert CREDENTIALS["AWS_SECRET_ACCESS_KEY"] not in done.stderr and KEY not in done.stderr


def test_by_hand_with_types_keys_and_damage(site: Site, s3: S3) -> None:
    place, source, target = "s3://tests/hand", site.lone_node(), site.lone_node()
    key = f"--key-file={secret(site.directory / 'key', KEY)}"
    writer = client(source)
    values = {f"customer-{number}".encode(): os.urandom(20_000) for number in range(150)}
    writer.mset(values)
    client(source, "typed").hset("hash", mapping={"field": "value"})
    client(source, "typed").set("brief", "v", ex=3600)
    [first] = source.objects("backup", place, key)
    writer.set("customer-7", "changed")
    [second] = source.objects("backup", place, key, AWS_ENDPOINT_URL_S3=s3.https, AWS_CA_BUNDLE=str(s3.certificate))
    assert 0 < second["uploaded_bytes"] < first["uploaded_bytes"] / 2
    assert [line["keys"] for line in source.objects("restore", place, key, "--list")] == [152, 152]
    assert not any(word in s3.read(name) for name in s3.objects("hand") for word in (b"acme", b"customer"))

    restore = ("restore", place, "--yes")
    refused(target, 1, "no key was given", *restore)
    refused(target, 1, "another key", *restore, f"--key-file={secret(site.directory / 'other', 'e1' * 32)}")
    refused(target, 1, "SignatureDoesNotMatch", *restore, key, AWS_SECRET_ACCESS_KEY="wrong")
    refused(target, 69, "AWS_CA_BUNDLE", *restore, key, AWS_ENDPOINT_URL=s3.https)
    refused(target, 1, "no backup that old", *restore, key, "--at=2001-01-01T00:00:00Z")
    newest = s3.objects("hand/rows")[-1]
    sound = s3.read(newest)
    s3.write(newest, sound[:-1] + bytes([sound[-1] ^ 1]))
    refused(target, 1, f"{newest} is damaged", *restore, key)
    assert target.objects("shards") == []

    target.objects(*restore, key, f"--at={first['ended']}")
    assert rows(target) == values
    assert client(target, "typed").hgetall("hash") == {b"field": b"value"}
    assert 3000 < client(target, "typed").ttl("brief") <= 3600
    s3.write(newest, sound)
    assert target.objects(*restore, key)[0]["written"] == 1


def test_a_cluster_goes_on_without_its_store_and_its_holder(site: Site) -> None:
    place, key = "s3://tests/a cluster's+own", secret(site.directory / "key", KEY)
    rules = {"OUTRIGGER__ACCESS__RULES": f'[{{ uid = {os.getuid()}, orgs = ["acme"], allow = "write" }}]'}
    nodes = site.cluster(3, rules, to=place, key_file=key)
    for node in nodes:
        node.wait()
    first = holder(nodes)
    writer, other = (node for node in nodes if node is not first)
    client(writer).mset({"a": 1000, "b": 0, "doomed": "x"})
    writer.wait_for("shipped")

    site.wire.is_cut = True
    client(writer).delete("doomed")
    client(writer, "new").set("k", "while the store was away")
    until(lambda: client(first, "new~local").exists("k") and "shipping changes" in other.attempt("status").stdout)
    during = moment()
    client(writer).set("later", "x")
    site.wire.is_cut = False
    other.wait_for("shipped")

    def transfer() -> None:
        while first.process:
            client(writer).pipeline().decr("a").incr("b").execute()
            time.sleep(0.01)

    with ThreadPoolExecutor() as pool:
        transfers = pool.submit(transfer)
        amid = moment()
        other.wait_for("shipped")
        first.kill()
        site.wire.is_cut = True  # so that no successor can close the gap too soon
        transfers.result()
    client(writer, "new").set("k", "while nobody held the lease")
    time.sleep(1)  # shorter gaps are not told
    gap, mended = moment(), time.time()
    site.wire.is_cut = False
    other.wait_for("last_success", since=mended)
    assert writer.metric("holder") + other.metric("holder") == 1
    client(writer).delete("later")
    writer.wait_for("shipped")

    target = site.lone_node(key_file=key)
    target.objects("restore", place, "--yes", f"--at={during}")
    assert (rows(target), rows(target, "new")) == ({b"a": b"1000", b"b": b"0"}, {b"k": b"while the store was away"})
    target.objects("restore", place, "--yes", f"--at={amid}")
    assert sum(map(int, client(target).mget("a", "b"))) == 1000 and b"later" in rows(target)
    assert "no changes are recorded between" in target.attempt("restore", place, "--yes", f"--at={gap}").stderr
    client(target).flushall()
    target.objects("restore", place, "--yes")
    assert (rows(target), rows(target, "new")) == (rows(writer), {b"k": b"while nobody held the lease"})
    assert [shard["namespace"] for shard in target.objects("shards")] == ["new", "pay"]
    assert not any(KEY in node.log() or CREDENTIALS["AWS_SECRET_ACCESS_KEY"] in node.log() for node in nodes)


def test_a_restore_to_just_before_and_after_a_flush(site: Site) -> None:
    place = str(site.directory / "backups")
    nodes = site.cluster(3, {}, to=place)
    for node in nodes:
        node.wait()
    writer = next(node for node in nodes if node is not holder(nodes))
    client(writer, "other").set("k", "stays")
    client(writer).mset({f"k{n}": "old" for n in range(4_200)})
    before = moment()
    client(writer).flushdb()
    client(writer).set("k1", "new")
    after = moment()
    client(writer).set("k2", "later")
    writer.wait_for("shipped")

    target = site.lone_node()
    target.objects("restore", place, "--yes", f"--at={after}")
    assert (rows(target), rows(target, "other")) == ({b"k1": b"new"}, {b"k": b"stays"})
    target.objects("restore", place, "--yes", f"--at={before}")
    assert rows(target) == {b"k%d" % n: b"old" for n in range(4_200)}


def test_a_new_cluster_fills_itself_once_and_through_a_crash(site: Site) -> None:
    place = "s3://tests/fill"
    old = site.lone_node(to=place, restore_if_new="true")
    values = {f"k{number}".encode(): b"v" for number in range(2000)} | {b"k9": b"v" * 2000}
    client(old).mset(values)
    client(old, "a").rpush("list", "x", "y")
    old.wait_for("shipped")
    client(old, "a").set("last", "shipped as the node stops", ex=3600)
    old.process.terminate()
    old.process.wait()
    stranger = site.lone_node(to=place, keep="1s", every="1s")
    stranger.wait_for("last_success")
    stranger.kill()

    site.wire.is_cut = True
    # The fill gets as far as the large value.
    [new] = site.cluster(1, {"OUTRIGGER__STORE__VALUE_SIZE_MAX": "1KiB"}, to=place, restore_if_new="true")
    until(lambda: "out of reach" in new.attempt("status").stdout)
    refused(new, 69, "this cluster is new", "put", "k", "would make it an established one")
    assert new.attempt("health").returncode != 0
    with pytest.raises(OSError, match="503"):
        fetch(f"http://{new.admin}/readyz")
    site.wire.is_cut = False
    until(lambda: "a row of acme/pay cannot be restored" in new.attempt("health").stderr)
    assert '"pay"' in new.attempt("shards", "--json").stdout
    new.kill()
    del new.environment["OUTRIGGER__STORE__VALUE_SIZE_MAX"]
    new.start()
    new.wait()
    assert rows(new) == values and client(new, "a").lrange("list", 0, -1) == [b"x", b"y"]
    assert 3000 < client(new, "a").ttl("last") <= 3600

    client(new, "a").delete("list")
    new.wait_for("shipped")
    new.kill()
    new.start()
    new.wait()
    assert not client(new, "a").exists("list")
    established = site.lone_node()
    established.objects("restore", place, "--yes", "--org=acme", "--ns=a")
    assert list(rows(established, "a")) == [b"last"], "the successor's backups count"
    established.kill()
    established.environment = new.environment
    established.start()
    established.wait()
    established.wait_for("shipped")
    assert rows(established) == {}
    refused(established, 1, "several clusters", "restore", place, "--yes")


def test_shards_of_other_voters_go_to_a_directory_and_old_backups_go_away(site: Site) -> None:
    place = site.directory / "backups"
    nodes = site.cluster(3, {"OUTRIGGER__CLUSTER__REPLICATION_FACTOR": "1"}, to=str(place))
    for node in nodes:
        node.wait()
    first = holder(nodes)
    writer = next(node for node in nodes if node is not first)
    client(writer).set("k", "v")
    writer.wait_for("shipped")
    namespaces = [f"n{number}" for number in range(12)]
    for namespace in namespaces:
        client(writer, namespace).set("k", namespace)
    target = site.lone_node()
    until(lambda: target.objects("restore", str(place), "--yes")[0]["shards"] == 13)
    assert all(rows(target, namespace) == {b"k": namespace.encode()} for namespace in namespaces)

    before = set(place.glob("backups/*/*")) | set(place.glob("changes/*/*/*/*"))
    for node in nodes:
        node.process.send_signal(signal.SIGTERM)
    for node in nodes:
        node.process.wait()
        node.environment |= {"OUTRIGGER__BACKUP__EVERY": "1s", "OUTRIGGER__BACKUP__KEEP": "1s"}
        node.start()
    until(lambda: not any(path.exists() for path in before))
    until(lambda: "uploaded_bytes=0" in "".join(node.log().rpartition("started")[2] for node in nodes))
    for node in nodes:
        node.kill()
    assert target.objects("restore", str(place), "--yes")[0]["unchanged"] == 13
