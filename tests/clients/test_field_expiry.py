"""Fields that expire, on real clusters: what other nodes see, the sweep, backups, and redis-py's own cache."""

import os
import sqlite3
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from conftest import PATIENCE, until
from redis.cache import CacheConfig

LATER = 4_000_000_000_000
# The second number puts a hash into pages.
with_both_forms = pytest.mark.parametrize("count", [5, 3000])


@pytest.fixture(params=["cluster", "without_copies"])
def nodes(request):
    return request.getfixturevalue(request.param)


def fields(count):
    return {f"field {number}": "v" * 20 for number in range(count)}


@with_both_forms
def test_a_field_that_one_node_has_reported_gone_is_gone_on_all(nodes, count):
    clients = [nodes.client(f"gone{count}", node) for node in "abc"]
    clients[0].hset("h", mapping=fields(count))
    names = list(fields(count))[1:][:40]
    for number, name in enumerate(names):
        clients[0].hpexpire("h", 500 + 25 * number, name)
    left, turn, deadline = count, 0, time.monotonic() + PATIENCE
    while left > count - len(names):
        client, turn = clients[turn % 3], turn + 1
        found = client.hlen("h") if turn % 2 else count - client.hmget("h", names).count(None)
        assert found <= left and time.monotonic() < deadline
        left = found
    assert all(len(client.hgetall("h")) == left for client in clients)


@with_both_forms
def test_expired_fields_give_their_room_back_and_are_announced(nodes, count):
    writer, listener = (nodes.client(f"room{count}", node) for node in "ab")
    writer.hset("h", mapping=fields(count) | {"stays": 1})
    with listener.pubsub(ignore_subscribe_messages=False) as events:
        events.subscribe("__keyevent@0__:hexpired")
        assert events.get_message(timeout=PATIENCE)["type"] == "subscribe"
        writer.hpexpire("h", 200, *fields(count))
        assert events.get_message(timeout=PATIENCE)["data"] == b"h"
    until(lambda: writer.memory_usage("h") < 100)
    assert writer.hgetall("h") == {b"stays": b"1"}


def test_readers_do_not_keep_expired_fields_from_being_removed(cluster):
    clients = [cluster.client("read", node) for node in "abc"]
    clients[0].hset("h", mapping=fields(3000) | {"stays": 1})
    names, first = list(fields(3000)), int(time.time() * 1000) + 5000
    for number in range(10):
        clients[0].hpexpireat("h", first + number, *names[number::10])
    is_done = threading.Event()

    def read(client):
        while not is_done.is_set():
            assert client.hget("h", "stays") == b"1"

    with ThreadPoolExecutor(9) as pool:
        readers = [pool.submit(read, client) for client in clients * 3]
        try:
            until(lambda: clients[0].memory_usage("h") < 100)
        finally:
            is_done.set()
    assert [reader.result() for reader in readers] == [None] * 9


def test_a_version_names_one_value_after_a_large_script(cluster):
    client = cluster.client("versions")
    client.mset({"one": "x" * 2_200_000, "two": "x" * 2_200_000})
    script = """
        redis.call('STRLEN', KEYS[2]) redis.call('STRLEN', KEYS[3]) redis.call('SET', 'written', 1)
        return redis.call('HEXISTS', KEYS[1], 'goes')
    """
    for key in ["h1", "h2", "h3", "h4"]:
        client.hset(key, mapping=fields(200) | {"goes": 1})
        with client.pipeline() as watching:
            client.hpexpire(key, 100, "goes")
            watching.watch(key)
            if not watching.hexists(key, "goes"):
                continue
            time.sleep(0.1)
            assert client.eval(script, 3, key, "one", "two") == 0
            watching.multi()
            with pytest.raises(redis.WatchError):
                watching.set("after", 1).execute()


def test_a_backup_keeps_the_times(cluster, tmp_path):
    client = cluster.client("saved")
    for key, count in [("small", 3), ("large", 30_000)]:
        client.hset(key, mapping=fields(count))
        for first in range(0, count, 15_000):
            client.hpexpireat(key, LATER + first, *list(fields(count))[first : first + 15_000])
    command = [os.environ["OUTRIGGER"], "--socket", cluster.socket(), "--org", "acme", "--ns", "saved"]
    subprocess.run([*command, "backup", tmp_path / "b"], check=True, timeout=PATIENCE)
    assert '"format": 6' in (tmp_path / "b/_manifest.json").read_text()
    with sqlite3.connect(tmp_path / "b/acme/saved.db") as file:
        assert file.execute("SELECT value FROM outrigger_meta WHERE key = 'format'").fetchall() == [(5,)]
    client.delete("small", "large")
    subprocess.run([*command, "restore", "--yes", tmp_path / "b"], check=True, timeout=3 * PATIENCE)
    assert client.hpexpiretime("small", "field 2") == [LATER]
    assert client.hpexpiretime("large", "field 0", "field 29999") == [LATER, LATER + 15_000]
    assert (client.hlen("large"), client.ttl("large"), client.ttl("small")) == (30_000, -1, -1)


def test_the_cache_of_redis_py_follows_writes_and_expiry(nodes):
    writer, reader = nodes.client("cached", "a"), nodes.client("cached", "b", protocol=3, cache_config=CacheConfig())
    writer.hset("h", mapping={"a": 1, "b": 2})
    assert reader.hgetall("h") == {b"a": b"1", b"b": b"2"} and reader.get_cache().size == 1
    writer.hset("h", "a", 3)
    until(lambda: reader.hgetall("h") == {b"a": b"3", b"b": b"2"})
    writer.hpexpire("h", 1000, "b")
    until(lambda: reader.hgetall("h") == {b"a": b"3"})
