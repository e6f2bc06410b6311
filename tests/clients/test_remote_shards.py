"""Shards that observers use without a copy: what a replica serves for them, and when a copy is given up."""

import http.client
import json
import os
import signal
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from conftest import PATIENCE, PATIENT, deployed, remote, until


def ask(cluster, path, node="a", method="GET", **options):
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.settimeout(PATIENCE)
    connection.sock.connect(cluster.socket(node))
    connection.request(method, path, **options)
    return connection.getresponse()


def is_remote(cluster, namespace, node="a"):
    notes = json.load(ask(cluster, "/v1/cluster", node)).get("notes", [])
    return any("without a copy" in note and f"acme/{namespace}" in note for note in notes)


def has_file(cluster, namespace, node="a"):
    return (cluster.home / node / f"data/acme/{namespace}.db").exists()


def fill(client, count, size=1):
    keys = [b"key:%05d" % number for number in range(count)]
    for at in range(0, count, 50):
        client.mset({key: os.urandom(size) for key in keys[at : at + 50]})
    return keys


def test_what_a_node_has_not_seen_is_not_absent(without_copies):
    a, b = (without_copies.client("unseen", node, single_connection_client=True) for node in "ab")
    a.execute_command("AUTH", "acme/unseen~local", "any")
    keys = fill(b, 300)
    assert a.mget([*keys, "none"]) == [*b.mget(keys), None]
    for value in (b"1", b"2"):
        b.set("k", value)
        assert (a.get("k"), ask(without_copies, "/v1/kv/acme/unseen/k", "c").read()) == (value, value)
    b.delete("k")
    assert (a.get("k"), a.dbsize(), a.info("keyspace")["db0"]["keys"]) == (None, 300, 300)
    assert sorted(a.keys("key:*")) == sorted(a.scan_iter()) == keys
    assert a.randomkey() in keys
    scan = """local cursor, count = '0', 0
        repeat local page = redis.call('SCAN', cursor, 'MATCH', 'key:*'); cursor, count = page[1], count + #page[2]
        until cursor == '0'
        return {count, #redis.call('KEYS', 'key:001*')}"""
    assert a.eval(scan, 0) == [300, 100]
    a.flushdb()
    assert b.dbsize() == 0
    assert not has_file(without_copies, "unseen")


def test_a_replica_puts_a_large_collection_together(without_copies):
    """The pod fetched each page by a round of its own."""

    def rounds():
        return json.load(ask(without_copies, "/v1/cluster"))["decisions"]["accept"]

    fields = {f"field:{number}": f"{number:0100}" for number in range(20_000)}
    without_copies.client("whole", "b").hset("hash", mapping=fields)
    assert without_copies.client("whole").hlen("hash") == len(fields)
    before = rounds()
    assert json.load(ask(without_copies, "/v1/kv/acme/whole/hash")) == fields
    assert rounds() - before < 10


def test_a_local_write_is_read_and_listed(without_copies):
    assert ask(without_copies, "/v1/kv/acme/alone/k?consistency=local", method="PUT", body="v").status < 300
    client = without_copies.client("alone")
    assert (client.get("k"), client.keys()) == (b"v", [b"k"])
    without_copies.client("alone", "b").set("k", "w")
    assert client.get("k") == b"w"
    assert not has_file(without_copies, "alone")


def test_keyspace_events_begin_with_the_subscription(without_copies):
    a, b = (without_copies.client("events", node) for node in "ab")
    b.set("s:before", 1)
    events = a.pubsub()
    events.psubscribe("__keyspace@0__:s:*")
    assert events.get_message(timeout=PATIENCE)["type"] == "psubscribe"
    b.set("other", 1)
    b.hset("s:1", "f", 1)
    heard = events.get_message(timeout=PATIENCE)
    assert (heard["channel"], heard["data"]) == (b"__keyspace@0__:s:1", b"hset")
    a.set("s:2", 1, px=2000)
    assert [events.get_message(timeout=PATIENCE)["data"] for _ in "123"] == [b"set", b"expire", b"expired"]


def test_a_voter_runs_a_script_under_the_rights_of_its_pod(tmp_path_factory):
    readers = {
        "OUTRIGGER__ACCESS__RULES": """[{ anyone = true, orgs = ["acme"], allow = "read" },
            { anyone = true, orgs = ["acme"], namespaces = ["ready"], allow = "write" }]""",
        "OUTRIGGER__STORE__COPY_SIZE_MAX": "0B",
    }
    with deployed(tmp_path_factory, PATIENT, pod_variables=readers) as (cluster, _):
        pod, voter = cluster.client("rights"), cluster.client("rights", "voter-0")
        voter.set("k", "v")
        assert pod.eval("return redis.call('GET', 'k')", 0) == b"v"
        with pytest.raises(redis.exceptions.NoPermissionError):
            pod.eval("if redis.call('GET', 'k') then redis.call('DEL', 'k') end", 0)
        assert voter.get("k") == b"v"


def test_a_quota_counts_what_other_nodes_have_written(tmp_path_factory):
    limits = {"OUTRIGGER__LIMITS__SHARDS": '[{ shard = "acme/full", bytes_max = "100KiB" }]'}
    with remote(tmp_path_factory, PATIENT | limits) as (cluster, _):
        cluster.client("full", "b").set("large", bytes(90_000))
        until(lambda: all(cluster.client("full", f"voter-{number}").exists("large") for number in range(3)))
        with pytest.raises(redis.ResponseError, match="may have 102400"):
            cluster.client("full").set("more", bytes(20_000))


def test_lists_and_waits_outlast_each_replica_and_name_the_setting_without_a_majority(tmp_path_factory):
    with remote(tmp_path_factory, PATIENT) as (cluster, nodes), ThreadPoolExecutor() as pool:
        a, b = (cluster.client("outlast", node) for node in "ab")
        keys = fill(b, 400, 40_000)
        for number, voter in enumerate(nodes[3:]):
            popped = pool.submit(a.blpop, "jobs")
            until(lambda: a.info("clients")["blocked_clients"] == 1)
            cursor, found = a.scan(0)
            # It is far longer than all buffers on its way.
            listing = ask(cluster, "/v1/kv/acme/outlast?prefix=key", headers={"Accept": "application/x-ndjson"})
            voter.send_signal(signal.SIGSTOP)
            assert [json.loads(line)["key"].encode() for line in listing] == keys
            while cursor:
                cursor, more = a.scan(cursor, count=100)
                found += more
            assert set(found) == set(keys)
            b.rpush("jobs", number)
            assert popped.result() == (b"jobs", b"%d" % number)
            voter.send_signal(signal.SIGCONT)
            for node in ("a", "b", "voter-0", "voter-1", "voter-2"):
                until(lambda node=node: sum(live_voters(cluster, node)) == 3)
        nodes[3].kill()
        nodes[4].kill()
        for command in (["GET", "unread"], ["DBSIZE"]):
            with pytest.raises(redis.ResponseError, match="NOQUORUM .*copy_size_max"):
                cluster.client("ready").execute_command(*command)


def test_a_long_command_or_a_slow_reader_holds_up_no_other_pod(without_copies):
    a, b, c = (without_copies.client("beside", node) for node in "abc")
    b.zadd("board", {f"member:{number:05}": number for number in range(5_000)})
    b.rpush("long", *(bytes(10_000) for _ in range(90)))
    unread = c.connection_pool.get_connection()
    unread.send_packed_command(unread.pack_commands([("LRANGE", "long", 0, -1)] * 200))
    with ThreadPoolExecutor() as pool:
        # It runs until its timeout.
        endless = pool.submit(a.eval, "redis.call('ZCARD', 'board') while true do end", 1, "own")
        for number in range(20):
            assert b.zincrby("board", 1, "member:04000") == 4001 + number
            assert b.zrank("board", "member:00007") == 7
            assert b.eval("return redis.call('RPUSH', KEYS[1], 'job')", 1, "jobs") == 1
            assert b.blpop("jobs") == (b"jobs", b"job")
        assert not endless.done()
        assert isinstance(endless.exception(), redis.ResponseError)
    unread.disconnect()


def test_a_pipeline_of_reads_is_answered_while_others_hold_the_memory_for_input(tmp_path_factory):
    small = {"OUTRIGGER__NODE__MEMORY_MAX": "64MiB"}
    with deployed(tmp_path_factory, PATIENT | small, pod_variables={"OUTRIGGER__STORE__COPY_SIZE_MAX": "0B"}) as (
        cluster,
        _,
    ):
        client = cluster.client("input", retry=None)
        assert client.get("k") is None
        unfinished = []
        for size in [900_000] * 20 + [100_000] * 20 + [20_000] * 20:
            unfinished.append(client.connection_pool.get_connection())
            unfinished[-1].send_packed_command([b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n" % size, bytes(size - 1)])
        pipeline = client.pipeline(transaction=False)
        for _ in range(10_000):
            pipeline.get("k")
        assert len(pipeline.execute(raise_on_error=False)) == 10_000


def live_voters(cluster, node):
    return [peer["live"] for peer in json.load(ask(cluster, "/v1/cluster", node))["nodes"] if peer["role"] == "voter"]


class Reconnections:
    number = 0

    def count(self, _connection):
        self.number += 1


def test_only_named_shards_are_copied(tmp_path_factory):
    with remote(tmp_path_factory, PATIENT | {"OUTRIGGER__STORE__COPY_SHARDS": "other/x,*/flags"}) as (cluster, nodes):
        for namespace in ("flags", "sessions"):
            fill(cluster.client(namespace, "voter-0"), 10)
            assert cluster.client(namespace).dbsize() == 10
        assert (has_file(cluster, "flags"), has_file(cluster, "sessions")) == (True, False)
        nodes[3].kill()
        nodes[4].kill()
        with pytest.raises(redis.ResponseError, match="NOQUORUM"):
            cluster.client("sessions").get("key:00007")
        status = ask(cluster, "/v1/cluster").read()
        assert b"are refused" in status and b"stale" not in status
        assert cluster.client("flags").get("key:00007")


def test_a_named_copy_stays_while_it_is_unused(tmp_path_factory):
    """Flags that were read once at the start were gone in the outage for which they had been copied."""
    settings = {"OUTRIGGER__STORE__COPY_SHARDS": "*/flags", "OUTRIGGER__STORE__UNUSED_DROP_AFTER": "2s"}
    with deployed(tmp_path_factory, PATIENT | settings) as (cluster, nodes):

        def copy(namespace):
            cluster.client(namespace, "voter-0").set("k", "on")
            until(lambda: cluster.client(namespace).get("k") and has_file(cluster, namespace))

        copy("flags")
        # Two other copies come and go, one after the other, so the flags have long been unused.
        copy("first")
        until(lambda: not has_file(cluster, "first"))
        copy("second")
        until(lambda: not has_file(cluster, "second"))
        nodes[3].kill()
        nodes[4].kill()
        assert cluster.client("flags").get("k") == b"on"


def test_a_local_deletion_that_fails_halfway_says_so(tmp_path_factory):
    """It answered BUSY, which promises that nothing was written, if the node knew no value of the keys that it had deleted."""
    with deployed(tmp_path_factory, PATIENT | {"OUTRIGGER__STORE__OUTBOX_ENTRIES_MAX": "2"}) as (cluster, nodes):
        client = cluster.client("partial", single_connection_client=True)
        client.set("k", 1)
        until(lambda: client.get("k") and has_file(cluster, "partial"))
        client.execute_command("CLIENT WRITES LOCAL")
        nodes[3].kill()
        nodes[4].kill()
        with pytest.raises(redis.ResponseError, match="in part: it changed at least 2 keys"):
            client.delete(*"abcde")


def test_a_copy_that_outgrows_the_bound_is_given_up(tmp_path_factory):
    bound = {"OUTRIGGER__STORE__COPY_SIZE_MAX": "1MiB"}
    with deployed(tmp_path_factory, PATIENT | bound) as (cluster, _), ThreadPoolExecutor() as pool:
        a, voter = (cluster.client("grows", node) for node in ("a", "voter-0"))
        a.set("k", 1)
        popped = pool.submit(a.blpop, "jobs")
        until(lambda: has_file(cluster, "grows"))
        assert not is_remote(cluster, "grows")
        events, written = a.pubsub(), []
        events.psubscribe("__keyspace@0__:event:*")
        assert events.get_message(timeout=PATIENCE)["type"] == "psubscribe"
        # The client would hide a disconnection.
        events.connection.register_connect_callback((reconnections := Reconnections()).count)

        def write() -> bool:
            written.append(b"event:%d" % len(written))
            return voter.set(written[-1], 1)

        fill(voter, 100, 20_000)
        until(lambda: write() and a.get("k") == b"1" and not has_file(cluster, "grows"))
        assert write() and is_remote(cluster, "grows")
        heard = {events.get_message(timeout=PATIENCE)["channel"] for _ in written}
        assert (heard, reconnections.number) == ({b"__keyspace@0__:" + key for key in written}, 0)
        voter.delete(*written)
        voter.rpush("jobs", "job")
        assert popped.result() == (b"jobs", b"job")
        assert cluster.client("grows", "b").dbsize() == 101
        assert not has_file(cluster, "grows", "b")
        backup = [os.environ["OUTRIGGER"], "backup", "--socket", cluster.socket(), cluster.home / "backup"]
        assert b"store.copy_size_max" in subprocess.run(backup, capture_output=True, check=False).stderr


@pytest.mark.parametrize("is_burst", [False, True])
def test_a_node_stays_within_its_disk(tmp_path_factory, is_burst):
    limit, peak, done = 24 << 20, [0], threading.Event()

    def measure(directory):
        while not done.wait(0.02):
            used = subprocess.run(["du", "-sB1", directory], capture_output=True, check=False).stdout
            peak[0] = max(peak[0], int(used.split()[0]))

    with deployed(tmp_path_factory, PATIENT, pod_variables={"OUTRIGGER_EMPTY_DIR_LIMIT": "24MiB"}) as started:
        cluster, nodes = started
        a = cluster.client("large")
        assert a.dbsize() == 0
        threading.Thread(target=measure, args=[cluster.home / "a/data"], daemon=True).start()
        try:
            # A burst came faster than the disk was measured, and its frames then kept the file from being removed.
            if is_burst:
                nodes[0].send_signal(signal.SIGSTOP)
            keys = fill(cluster.client("large", "voter-0"), 1_000, 40_000)
            nodes[0].send_signal(signal.SIGCONT)
            until(lambda: is_remote(cluster, "large") and not has_file(cluster, "large"))
        finally:
            done.set()
        assert 0 < peak[0] <= limit
        for node in "ab":
            assert cluster.client("large", node).append(keys[0], "") == 40_000
        assert not has_file(cluster, "large", "b")
        assert not is_remote(cluster, "ready")


def test_a_read_that_is_too_long_for_the_voters_memory_runs_in_the_pod(tmp_path_factory):
    """It got `BUSY`, with the advice to try again, for ever."""
    of_pods = {"OUTRIGGER__NODE__MEMORY_MAX": "1GiB", "OUTRIGGER__STORE__COPY_SIZE_MAX": "0B"}
    with deployed(tmp_path_factory, PATIENT | {"OUTRIGGER__NODE__MEMORY_MAX": "64MiB"}, pod_variables=of_pods) as (cluster, _):
        a = cluster.client("long")
        a.hset("large", mapping={number: "v" * 100 for number in range(2000)})
        assert a.hmget("large", [7, *["f" * 500_000] * 24]) == [b"v" * 100, *[None] * 24]
