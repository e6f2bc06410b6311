"""What users of the releases have. All of this passes with a release's own program too."""

import base64
import json
import lzma
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from node import (
    ACCOUNTS,
    FIELDS_EXPIRE_AT,
    LARGE_TRANSACTION_KEYS,
    PATIENCE_SECONDS,
    RECORDED_COPY_SIZE_MAX,
    RELEASES,
    ROLLED_FROM,
    Member,
    Node,
    until,
)

KEY = "--key-file=backup.key"
SHOP = ("--org=acme", "--ns=shop")
REMOTE = ("--org=acme", "--ns=large")

# A release, its node, and the contents that are due.
WentOn = tuple[Path, Node, dict[str, dict[str, Any]]]


def of_releases(having: str = "") -> pytest.MarkDecorator:
    return pytest.mark.parametrize(
        "release", [one for one in RELEASES if (one / having).exists()], ids=lambda r: r.name
    )


def rows(release: Path) -> dict[str, list[dict[str, Any]]]:
    return json.loads((release / "rows.json").read_text())


def recorded(release: Path) -> dict[str, Any]:
    return json.loads(lzma.decompress((release / "contents.json.xz").read_bytes()))


def contents(release: Path) -> dict[str, dict[str, Any]]:
    """As `Node.contents` gives them."""
    if (release / "contents.json.xz").exists():
        return recorded(release)["last"]
    return {shard: {row["key"]: ["string", row["value"]] for row in of} for shard, of in rows(release).items()}


def shop(node: Node, user: str = "acme/shop") -> redis.Redis:
    return redis.Redis(unix_socket_path=str(node.socket), username=user, password="any", socket_timeout=PATIENCE_SECONDS)


def raw(element: str | dict[str, str]) -> bytes:
    return element.encode() if isinstance(element, str) else base64.b64decode(element["base64"])


def assert_has_stream(client: redis.Redis, key: str, stream: dict[str, Any]) -> None:
    entries = [(raw(one["id"]), {raw(name): raw(text) for name, text in one["fields"]}) for one in stream["entries"]]
    assert client.xrange(key) == entries and client.xlen(key) == len(entries)
    for entry in entries[::20]:
        assert client.xrange(key, entry[0], entry[0]) == [entry]
    for group in stream["groups"]:
        for consumer in group["consumers"]:
            due = [(raw(one["id"]), one["deliveries"]) for one in consumer["pending"]]
            pending = client.xpending_range(key, group["name"], "-", "+", len(due) + 1, consumer["name"])
            assert [(one["message_id"], one["times_delivered"]) for one in pending] == due


def assert_has_all(node: Node, release: Path) -> None:
    """Every value, element and time to live. Elements are also looked up one by one, which takes other ways."""
    assert node.contents() == contents(release)
    now = node.rows()
    for shard, of_shard in rows(release).items():
        for was, row in zip(of_shard, now[shard], strict=True):
            assert abs(int(row.get("expires", 0)) - int(was.get("expires", 0))) < PATIENCE_SECONDS * 10**9
    client = shop(node)
    for key, (kind, value) in contents(release).get("acme/shop", {}).items():
        if kind == "hash":
            fields = {raw(name): raw(text) for name, text, *_ in (value.items() if isinstance(value, dict) else value)}
            assert client.hmget(key, list(fields)) == list(fields.values()) and client.hlen(key) == len(fields)
            if key.endswith("/sessions"):
                times = [time for time in client.hexpiretime(key, *fields) if time != -1]
                assert len(times) == 2 and all(abs(time - FIELDS_EXPIRE_AT) < PATIENCE_SECONDS for time in times)
        elif kind == "list":
            assert [client.lindex(key, at) for at in range(client.llen(key))] == [raw(one) for one in value]
        elif kind == "set":
            assert all(client.smismember(key, [raw(one) for one in value])) and client.scard(key) == len(value)
        elif kind == "zset":
            scores, members = zip(*sorted((float(one["score"]), raw(one["member"])) for one in value), strict=True)
            assert client.zmscore(key, [*members]) == [*scores] and client.zrange(key, 0, -1) == [*members]
        elif kind == "stream":
            assert_has_stream(client, key, value)


def change_collections(node: Node, release: Path) -> dict[str, dict[str, Any]]:
    """Adds more to each than a head holds. Gives the contents that are due then."""
    due, client = contents(release), shop(node)
    new = [f"new {n:0300}" for n in range(60)]
    for key, (kind, value) in due["acme/shop"].items():
        if key.startswith("bytes/"):
            continue
        if kind == "hash":
            client.hset(key, mapping=dict.fromkeys(new, "1"))
            if isinstance(value, dict):
                value |= dict.fromkeys(new, "1")
            else:
                value += [[one, "1"] for one in new]
        elif kind == "list":
            assert client.lpop(key) == raw(value.pop(0))
            client.rpush(key, *new)
            value += new
        elif kind == "set":
            client.sadd(key, *new)
            value[:] = sorted(value + new, key=json.dumps)
        elif kind == "zset":
            client.zadd(key, dict.fromkeys(new, 1))
            value[:] = sorted(value + [{"member": one, "score": "1"} for one in new], key=json.dumps)
        elif kind == "stream":
            changes = client.pipeline()
            for n, one in enumerate(new):
                value["last_id"] = f"2000-{n}"
                value["entries_added"] += 1
                value["entries"].append({"id": value["last_id"], "fields": [["name", one]]})
                changes.xadd(key, {"name": one}, value["last_id"])
            for group in value["groups"]:
                for pending in filter(None, (consumer["pending"] for consumer in group["consumers"])):
                    changes.xack(key, group["name"], pending.pop()["id"])
            assert all(changes.execute())
    return due


def restored(node: Node, program: str, *arguments: str) -> dict[str, dict[str, Any]]:
    """What a new node of this program gets out of the node's repository."""
    new = Node(program, Path(tempfile.mkdtemp(dir=node.directory)))
    with new.serving():
        new.run("restore", "../repository", "--key-file=../backup.key", "--yes", *arguments)
        return new.contents()


@of_releases()
@pytest.mark.parametrize(
    ("interpreter", "program"), [("bash", "script.sh"), (sys.executable, "application.py")], ids=["shell", "python"]
)
def test_programs_run(node: Node, release: Path, interpreter: str, program: str) -> None:
    # The upgrade step for programs that use HTTP over TCP.
    with node.serving(node.configure(release), socket__http_without_token="true"):
        port = re.search(r"tcp\S*?127\.0\.0\.1:(\d+)", node.log.read_text())
        variables = os.environ | ({"PORT": port[1]} if port else {})
        command = [interpreter, release / program]
        subprocess.run(command, cwd=node.directory, env=variables, timeout=PATIENCE_SECONDS, check=True)


@of_releases()
def test_the_data_directory_of_a_killed_node_opens_whole(node: Node, release: Path) -> None:
    node.unpack(release / "data.tar.xz")
    with node.serving(node.configure(release)):
        assert node.rows() == rows(release)
        assert_has_all(node, release)
        node.run("scrub")
        assert int(node.run("put", "greeting", "new")) > max(int(row["upd"]) for row in rows(release)["_/default"])


def assert_observer_goes_on(observer: Member, voter: Member, due: dict[str, dict[str, Any]]) -> None:
    """It was killed with a copy of acme/shop, none of acme/large, and a local write to that in its outbox."""
    observer.limit_copies(RECORDED_COPY_SIZE_MAX)
    observer.start(observer.program)
    until(observer.sees_all)
    until(lambda: voter.run("get", *REMOTE, "late", "--consistency=quorum") == "from the outbox")
    late = {"late": ["string", base64.b64encode(b"from the outbox").decode()]}
    assert observer.contents_of("acme/large") == due["acme/large"] | late
    assert observer.contents_of("acme/shop") == due["acme/shop"]
    for writer, reader in ((voter, observer), (observer, voter)):
        writer.run("put", *REMOTE, "copied", writer.directory.name)
        assert reader.run("get", *REMOTE, "copied", "--consistency=fresh") == writer.directory.name


@of_releases(having="voters.tar.xz")
def test_killed_voters_with_receipts_and_their_observer_go_on(
    node: Node, members: list[Member], observer: Member, release: Path
) -> None:
    node.unpack(release / "voters.tar.xz")
    due = json.loads((node.directory / "a/outrigger-contents.json").read_text())
    for member in members:
        assert member.receipts()
        member.start(node.program)
    until(lambda: all(member.sees_all() for member in members))
    for member in members:
        assert member.contents() == due and shop(member).dbsize() == len(due["acme/shop"])
    has_observer = (observer.directory / "outrigger-data").exists()
    if has_observer:
        assert_observer_goes_on(observer, members[0], due)
    # They expired ten minutes after the recording.
    until(lambda: not any(member.receipts() for member in members))
    members[0].run("scrub")
    _, counts = due["acme/shop"]["counts"]
    for member in members:
        assert shop(member).hincrby("counts", member.directory.name) == int(counts[member.directory.name]) + 1
    with node.serving():
        node.run("restore", "a/outrigger-backup", "--yes")
        assert node.contents() == due
    if has_observer:
        # The journal brings back rows of the copy that was given up. They are not served, and their file goes within seconds.
        until(lambda: observer.is_remote("acme/large"))
        assert observer.contents().keys() == {"acme/shop"}
        assert observer.contents_of("acme/large") == members[0].contents_of("acme/large")


def whole_transfers(node: Node) -> dict[str, int]:
    """How many each client of the loaded cluster has made. Every transaction is there whole, or not at all."""
    bank, balances, made = shop(node, "acme/bank"), [0] * ACCOUNTS, {}
    for by in "abxy":
        numbers = [int(entry[:4]) for entry in bank.lrange(f"transfers/{by}", 0, -1)]
        assert numbers == list(range(len(numbers)))
        for n in numbers:
            balances[(n + ord(by)) % ACCOUNTS] -= n
            balances[(3 * n + ord(by)) % ACCOUNTS] += n
        made[by] = len(numbers)
    assert [int(bank.get(f"account/{n}")) for n in range(ACCOUNTS)] == balances
    assert shop(node, "acme/large").dbsize() == LARGE_TRANSACTION_KEYS
    assert shop(node, "acme/flushed").keys() == [b"1"] and shop(node, "acme/flushed").get("1") == b"new"
    return made


@of_releases(having="loaded.tar.xz")
def test_a_cluster_that_was_killed_under_load_goes_on(node: Node, all_nodes: list[Member], release: Path) -> None:
    """First with a bare majority, of which one voter is behind."""
    node.unpack(release / "loaded.tar.xz")
    acknowledged = json.loads((node.directory / "a/outrigger-acknowledged.json").read_text())
    _, b, c, _, without_copies = all_nodes
    without_copies.limit_copies("0B")
    for member in (b, c):
        member.start(node.program)
    until(lambda: b.is_ready() and c.is_ready())
    made = whole_transfers(c)
    assert all(made[by] - count in (0, 1) for by, count in acknowledged.items())
    for member in set(all_nodes) - {b, c}:
        member.start(node.program)
    until(lambda: all(member.sees_all() for member in all_nodes))
    assert all(whole_transfers(member) == made for member in all_nodes)
    with node.serving():
        node.run("restore", "a/outrigger-repository", "--yes")
        assert all(0 < count <= made[by] for by, count in whole_transfers(node).items())


@of_releases()
def test_the_backup_is_restored(node: Node, release: Path) -> None:
    node.unpack(release / "backup.tar.xz")
    with node.serving(node.configure(release)):
        node.run("restore", "backup", "--yes")
        assert node.rows().keys() == rows(release).keys()
        assert_has_all(node, release)


@of_releases(having="repository.tar.xz")
@pytest.mark.parametrize(("repository", "flags"), [("repository", [KEY]), ("by-hand", [])], ids=["scheduled", "plain"])
def test_a_repository_is_restored(node: Node, release: Path, repository: str, flags: list[str]) -> None:
    node.unpack(release / f"{repository}.tar.xz")
    node.configure(release)
    with node.serving():
        node.run("restore", repository, "--yes", *flags)
        assert_has_all(node, release)


@of_releases(having="repository.tar.xz")
def test_a_new_node_fills_itself_from_the_repository(node: Node, release: Path) -> None:
    node.unpack(release / "repository.tar.xz")
    with node.serving(node.configure(release), backup__restore_if_new="true"):
        assert_has_all(node, release)


@pytest.fixture(
    scope="module", params=[one for one in RELEASES if (one / "repository.tar.xz").exists()], ids=lambda r: r.name
)
def went_on(request: pytest.FixtureRequest) -> Iterator[WentOn]:
    """The release's node under this build: a backup, and changes after it. Two tests share it, and only read its repository."""
    with tempfile.TemporaryDirectory() as directory:
        release, node = request.param, Node(os.environ["OUTRIGGER"], Path(directory))
        node.unpack(release / "data.tar.xz")
        node.unpack(release / "repository.tar.xz")
        with node.serving(node.configure(release)):
            node.await_backup()
            due = change_collections(node, release)
            assert node.contents() == due
            node.await_shipping()
            node.run("backup", "backup")
        yield release, node, due


def test_backups_go_on_in_the_repository(went_on: WentOn) -> None:
    release, node, due = went_on
    (history,) = (node.directory / "repository/backups").iterdir()
    assert len(list(history.iterdir())) > 1
    assert restored(node, node.program) == due
    early = recorded(release)["early"]
    assert restored(node, node.program, f"--at={early['at']}") == early["contents"]


def test_the_release_reads_what_this_build_has_added(went_on: WentOn, built: Callable[[str], str]) -> None:
    release, node, due = went_on
    if release.name not in ROLLED_FROM:
        # Its program is not built. It knows this level, and the format of this backup.
        has_streams = any(kind == "stream" for kind, _ in due["acme/shop"].values())
        assert (node.saved_level(), node.backup_format()) == (10, 5 if has_streams else 4)
        return
    earlier = Node(built(release.name), node.directory)
    assert restored(node, earlier.program) == due
    with earlier.serving():
        assert earlier.contents() == due
        earlier.run("drop", *SHOP, "--yes")
        earlier.run("restore", "backup", "--yes")
        assert earlier.contents() == due


@of_releases()
def test_commands_and_flags_are_there(node: Node, release: Path) -> None:
    today = node.flags()
    for command, flags in json.loads((release / "flags.json").read_text()).items():
        assert set(flags) <= set(today[command]), command


@of_releases()
def test_metrics_and_probes_are_there(node: Node, release: Path) -> None:
    node.unpack(release / "data.tar.xz")
    with node.serving(node.configure(release)):
        node.run("backup", "backup")
        node.contents()
        until(lambda: set((release / "metrics.txt").read_text().splitlines()) <= set(node.metrics()))
        assert node.admin("/livez") == node.admin("/livez?socket") == "alive\n"
        assert node.admin("/readyz").startswith("ready\n")
