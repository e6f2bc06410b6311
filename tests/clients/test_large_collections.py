"""Collections that lie in pages, on three nodes: beside a real Redis, under contention, and what is left when they go."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import random
import sqlite3
import subprocess
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis
from conftest import PATIENCE, Cluster, installed, redis_server, until

Command = tuple[Any, ...]
SIZE = 6_000


def connect(cluster: Cluster, namespace: str, node: str = "a", **options: object) -> redis.Redis:
    return cluster.client(namespace, node, socket_timeout=PATIENCE, **options)


def ask(client: redis.Redis, command: Command) -> object:
    try:
        return client.execute_command(*command)
    except redis.ResponseError as error:
        return str(error)


def fill(client: redis.Redis, name: str, key: str, count: int, words: Callable[[int], Command]) -> None:
    for start in range(0, count, 2_000):
        client.execute_command(name, key, *(word for n in range(start, min(count, start + 2_000)) for word in words(n)))


def has_file(cluster: Cluster, namespace: str, node: str) -> bool:
    return any((cluster.home / node).glob(f"**/acme/{namespace}.db"))


def query(cluster: Cluster, namespace: str, node: str, sql: str) -> list[Any]:
    (path,) = (cluster.home / node).glob(f"**/acme/{namespace}.db")
    with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as file:
        return file.execute(sql).fetchall()


def internal_rows(cluster: Cluster, namespace: str, node: str) -> int:
    return int(query(cluster, namespace, node, "SELECT count(*) FROM kv WHERE key < char(1)")[0][0])


@pytest.fixture
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[redis.Redis]:
    program = redis_server()
    socket = tmp_path_factory.mktemp("r") / "s"
    with subprocess.Popen([program, "--port", "0", "--unixsocket", socket, "--save", ""], stdout=subprocess.DEVNULL) as server:
        until(socket.exists)
        yield redis.Redis(unix_socket_path=str(socket))
        server.terminate()


def draw(chance: random.Random) -> Command:
    def name() -> str:
        return f"name:{chance.randrange(SIZE * 2)}"

    def names() -> list[str]:
        return [name() for _ in range(chance.choice([1, 1, 3, 200]))]

    def value() -> str:
        return "v" * chance.choice([0, 20, 20, 20, 900, 30_000]) + name()

    place, score, few = chance.randrange(-SIZE, SIZE), chance.randrange(3_000), chance.choice([1, 7, 400])
    end, other = chance.choice(["LEFT", "RIGHT"]), chance.choice(["l", "l2"])
    commands: list[Command] = [
        ("HSET", "h", name(), value(), *(word for field in names() for word in (field, name()))),
        ("HSETNX", "h", name(), 5), ("HINCRBY", "h", name(), 3), ("HDEL", "h", *names()), ("HMGET", "h", *names()),
        ("HGET", "h", name()), ("HSTRLEN", "h", name()), ("HLEN", "h"),
        ("SADD", "s", *names()), ("SREM", "s", *names()), ("SMISMEMBER", "s", *names()), ("SMOVE", "s", "s2", name()),
        ("LPUSH", "l", value(), *names()), ("RPUSH", other, *names()), ("LPOP", "l", few), ("RPOP", other),
        ("LMOVE", "l", other, end, "LEFT"), ("BLMPOP", 1, 2, "none", "l", end, "COUNT", few), ("LSET", "l", place, value()),
        ("LINDEX", "l", place), ("LRANGE", "l", place, place + few), ("LINSERT", "l", "AFTER", name(), name()),
        ("LREM", "l", chance.randrange(-2, 3), name()), ("LTRIM", "l", few, -2),
        ("LPOS", "l", name(), "RANK", chance.choice([1, -1]), "COUNT", 0, "MAXLEN", chance.choice([0, 5_000])),
        ("ZADD", "z", "CH", *(word for member in names() for word in (chance.randrange(3_000), member))),
        ("ZINCRBY", "z", -0.5, name()), ("ZREM", "z", *names()), ("ZMSCORE", "z", *names()), ("ZREVRANK", "z", name()),
        ("ZRANGE", "z", place, place + few, "REV", "WITHSCORES"), ("ZCOUNT", "z", f"({score}", score + 99),
        ("ZRANGEBYSCORE", "z", score, "+inf", "LIMIT", few, few), ("ZPOPMIN", "z", few), ("BZPOPMAX", "z", 1),
        ("ZREMRANGEBYSCORE", "z", score, score + few // 9), ("ZREMRANGEBYRANK", "z", place, place + few),
        ("ZRANGEBYLEX", "x", f"({name()}", "+", "LIMIT", 0, few), ("ZLEXCOUNT", "x", "-", f"[{name()}"),
        ("EVAL", "for i=1,ARGV[1] do redis.call('rpush','l2',redis.call('lpop','l')) end return redis.call('lindex','l2',-1)", 0, few),
    ]  # fmt: skip
    return chance.choice(commands)


def test_random_commands_through_all_nodes_answer_as_redis_does(observers: Cluster, real: redis.Redis) -> None:
    nodes = [connect(observers, "large", node) for node in "abc"]
    chance = random.Random(int(os.environ.get("SEED", "1")))
    for client in (nodes[0], real):
        fill(client, "HSET", "h", SIZE, lambda n: (f"name:{n}", n))
        fill(client, "SADD", "s", SIZE, lambda n: (f"name:{2 * n}",))
        fill(client, "RPUSH", "l", 4 * SIZE, lambda n: (f"name:{n % SIZE}",))
        fill(client, "ZADD", "z", 2 * SIZE, lambda n: (n % 3_000, f"name:{n}"))
        fill(client, "ZADD", "x", SIZE, lambda n: (0, f"name:{n}"))
    for turn in range(int(os.environ.get("COUNT", "400"))):
        command = draw(chance)
        assert ask(chance.choice(nodes), command) == ask(real, command), (turn, command[:4])
    for command in [
        ("HGETALL", "h"), ("SMEMBERS", "s"), ("LRANGE", "l", 0, -1), ("LRANGE", "l2", 0, -1), ("COPY", "h", "copy"),
        ("HDEL", "h", "name:1", "name:2"), ("RENAME", "copy", "h2"), ("HGETALL", "h2"), ("SUNIONSTORE", "u", "s", "s2"),
        ("SDIFF", "u", "s"), ("ZINTERSTORE", "i", 2, "z", "u"), ("ZRANGE", "i", 0, -1, "WITHSCORES"),
        ("ZRANGESTORE", "r", "z", 5, 5_000), ("ZDIFF", 2, "r", "i"), ("SORT", "u", "ALPHA", "LIMIT", 70, 9), ("DBSIZE",),
        *(("OBJECT", "ENCODING", key) for key in "hslz"),
    ]:  # fmt: skip
        assert ask(chance.choice(nodes), command) == ask(real, command), command
    assert sorted(nodes[1].scan_iter()) == sorted(nodes[2].keys()) == sorted(real.keys())
    assert sorted(nodes[1].hscan_iter("h", count=500)) == sorted(real.hgetall("h").items())
    assert sorted(nodes[1].zscan_iter("z", "*7", count=500)) == sorted(real.zscan_iter("z", "*7"))
    real.restore("dumped", 0, nodes[2].dump("z"))
    fill(real, "RPUSH", "long", 3_000, lambda n: (random.Random(n).randbytes(500),))
    assert nodes[0].restore("long", 900_000, real.dump("long")) and nodes[1].ttl("long") > 0
    assert nodes[1].lrange("long", 0, -1) == real.lrange("long", 0, -1)
    assert real.zrange("dumped", 0, -1, withscores=True) == real.zrange("z", 0, -1, withscores=True)


def test_searches_among_many_places_find_what_redis_does(cluster: Cluster, real: redis.Redis) -> None:
    client, chance = connect(cluster, "places"), random.Random(1)

    def place() -> tuple[float, float]:
        """Half of them in a town on the date line."""
        if chance.random() < 0.5:
            return (chance.uniform(-0.1, 0.1) % 360 - 180, chance.uniform(-16.9, -16.7))
        return (chance.uniform(-180, 180), chance.uniform(-70, 70))

    places = [place() for _ in range(SIZE)]
    for each in (client, real):
        fill(each, "GEOADD", "g", SIZE, lambda n: (*places[n], n))
    for _ in range(100):
        km = 10 ** chance.uniform(-1, 3)
        area = chance.choice([("BYRADIUS", km), ("BYBOX", km, km / 2)])
        command = ("geosearch", "g", "FROMLONLAT", *place(), *area, "km", "ASC", "COUNT", 200)
        assert client.execute_command(*command) == real.execute_command(*command), command


def test_a_long_queue_gives_each_job_once_and_in_order_to_workers_on_all_nodes(cluster: Cluster) -> None:
    backlog, each = 3_000, 40
    fill(connect(cluster, "backlog"), "RPUSH", "jobs", backlog, lambda n: (f"old {n:0300}",))

    def work(worker: int) -> list[bytes]:
        client, taken = connect(cluster, "backlog", "abc"[worker % 3]), []
        for n in range(each):
            client.rpush("jobs", f"{worker} {n:0300}")
            taken.append(client.blmove("jobs", "done", 30) if n % 10 == 0 else client.lpop("jobs"))
        return taken

    with concurrent.futures.ThreadPoolExecutor(9) as pool:
        taken = list(pool.map(work, range(9)))
    assert all(jobs == sorted(jobs) for jobs in taken)
    assert sorted(job for jobs in taken for job in jobs) == [b"old %0300d" % n for n in range(9 * each)]
    left = connect(cluster, "backlog", "b").lrange("jobs", backlog - 9 * each, -1)
    for worker in range(9):
        assert [job for job in left if job.startswith(b"%d " % worker)] == [b"%d %0300d" % (worker, n) for n in range(each)]


def test_a_long_read_shows_one_moment_while_another_node_rewrites_the_pages(cluster: Cluster) -> None:
    writer, reader, is_over = connect(cluster, "moment", "a"), connect(cluster, "moment", "b"), threading.Event()
    fill(writer, "HSET", "accounts", 40_000, lambda n: (n, 10))
    transfer = "for i=1,#ARGV do redis.call('hincrby',KEYS[1],ARGV[i],i%2*2-1) end"
    until(lambda: reader.hlen("accounts") == 40_000)
    made, totals = 0, []

    def write() -> int:
        nonlocal made
        while not is_over.is_set():
            writer.eval(transfer, 1, "accounts", *random.Random(made).sample(range(40_000), 200))
            made += 1
        return made

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        writes = pool.submit(write)
        try:
            while len(totals) < 10 or (made < 2 and not writes.done()):
                totals.append(sum(map(int, reader.hvals("accounts"))))
        finally:
            is_over.set()
        assert set(totals) == {400_000} and writes.result() > 1


def test_pages_go_with_their_key_however_that_goes_and_stay_with_one_that_is_renamed(cluster: Cluster) -> None:
    client, watcher = connect(cluster, "swept"), connect(cluster, "swept", "b").pubsub()
    for key in ("deleted", "replaced", "expired", "trimmed", "renamed"):
        fill(client, "RPUSH", key, 4_000, lambda n: (f"{n:0100}",))
    until(lambda: has_file(cluster, "swept", "c") and internal_rows(cluster, "swept", "c") > 250)
    watcher.psubscribe("__keyspace@0__:*")
    assert watcher.get_message(timeout=30)["type"] == "psubscribe"
    assert client.delete("deleted") and client.set("replaced", 1) and client.pexpire("expired", 1)
    assert client.ltrim("trimmed", 2_000, 2_199) and client.rename("renamed", "kept")
    until(lambda: all(internal_rows(cluster, "swept", node) < 90 for node in "abc"))
    assert client.lrange("kept", 0, -1) == [b"%0100d" % n for n in range(4_000)]
    assert client.lrange("trimmed", 0, -1) == [b"%0100d" % n for n in range(2_000, 2_200)]
    assert client.dbsize() == 3 and client.flushdb()
    until(lambda: all(internal_rows(cluster, "swept", node) == 0 for node in "abc"))
    client.set("last", 1)
    told = set(iter(lambda: watcher.get_message(timeout=30)["channel"].split(b":")[1], b"last"))
    assert told == {b"deleted", b"replaced", b"expired", b"trimmed", b"renamed", b"kept"}


def test_the_documented_query_reads_a_large_hash_from_its_file(cluster: Cluster) -> None:
    # The query needs a later SQLite than Python may have.
    program = installed("sqlite", "sqlite3")
    client, chance = connect(cluster, "sql", decode_responses=True), random.Random(1)
    fill(client, "HSET", "user:7", 8_000, lambda n: (f"field {n}", "é" * (n % 40)))
    for turn in range(60):
        client.hset("user:7", mapping={f"field {chance.randrange(9_000)}": turn for _ in range(chance.choice([1, 30]))})
        client.hdel("user:7", *(f"field {chance.randrange(9_000)}" for _ in range(9)))
    sql, expected = pathlib.Path("docs/large-hash.sql").read_text(), sorted(client.hgetall("user:7").items())

    def read() -> list[tuple[str, str]]:
        (path,) = (cluster.home / "a").glob("**/acme/sql.db")
        script = f".timeout {PATIENCE * 1000}\n.parameter set :key user:7\n{sql}"
        rows = subprocess.check_output([program, "-readonly", "-json", path], input=script.encode(), timeout=PATIENCE)
        return sorted((row["field"], row["value"]) for row in json.loads(rows or "[]"))

    until(lambda: has_file(cluster, "sql", "a") and read() == expected)
