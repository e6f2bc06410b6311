"""Voters and pods with OUTRIGGER_REPLICATION=log."""

import contextlib
import json
import os
import re
import shutil
import signal
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse

import pytest
import redis
from deployment import fresh_reads
from failures import PATIENCE_SECONDS, Installation, Node, paused, until
from test_subscribers import FLUSH, Client

PATIENT = '[timeouts]\npropose = "30s"\n'
DEFAULT_GROUP = 5


@pytest.fixture(autouse=True)
def on_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTRIGGER_REPLICATION", "log")


def leader(installation: Installation) -> Node:
    """That of the shard `_/default`."""

    def leads(voter: Node) -> bool:
        changes = re.findall(rf"(this voter leads|has stopped leading).*group\W+{DEFAULT_GROUP}\b", voter.log.read_text())
        return changes[-1:] == ["this voter leads"]

    def leaders() -> list[Node]:
        return [voter for voter in installation.voters if voter.process and leads(voter)]

    found: list[Node] = []
    until(lambda: found.extend(leaders()) or found)
    return found[0]


def test_both_dialects_share_the_keys_through_every_node(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    pod = installation.pods[0]
    for writer, reader in zip(installation.nodes, reversed(installation.nodes), strict=True):
        assert writer.redis().set("k", writer.name) and reader.redis().get("k") == writer.name.encode()
        assert reader.http("GET", "/v1/kv/_/default/k").body == writer.name.encode()
    version = pod.http("PUT", "/v1/kv/_/default/k", b"new").headers["ETag"]
    assert [pod.http("PUT", "/v1/kv/_/default/k", b"newer", {"If-Match": version}).status // 100 for _ in "ab"] == [2, 4]

    client, jobs = pod.redis(), [os.urandom(500) for _ in range(400)]
    pipeline = client.pipeline(transaction=False)
    for job in jobs:
        pipeline.rpush("queue", job).llen("queue")
    assert pipeline.execute() == [length for length in range(1, len(jobs) + 1) for _ in "ab"]
    script = "redis.call('SET', 'taken', redis.call('LPOP', KEYS[1])) return #redis.call('KEYS', '*')"
    assert client.pipeline().eval(script, 1, "queue").mget("taken", "k").execute() == [3, [jobs[0], b"newer"]]
    assert client.lrange("queue", 0, -1) == jobs[1:] and client.dbsize() == 3
    assert client.set("brief", 1, px=50) and client.delete("k", "none") == 1
    until(lambda: sorted(client.scan_iter()) == [b"queue", b"taken"])


@pytest.mark.parametrize(
    ("before", "between", "has_run"),
    [
        (["SET k 1"], ["GET k"], True),
        (["SET k 1"], ["SET k 1"], False),
        (["SET k 1", "DEL k"], ["DEL k"], True),
        ([], ["SET k 1", "DEL k"], False),
        (["SET k 1"], ["FLUSHDB"], False),
    ],
)
def test_watch_sees_every_write(install: Callable[..., Installation], before: list[str], between: list[str], has_run: bool) -> None:
    watcher, other = (voter.redis() for voter in install(voters=PATIENT).start().voters[:2])
    for client, commands in ((other, before), (watcher, ["WATCH k"]), (other, between), (watcher, ["MULTI", "INCR n"])):
        for command in commands:
            client.execute_command(*command.split())
    assert watcher.execute_command("EXEC") == ([1] if has_run else None)


def test_the_removal_of_a_flushed_value_is_no_write_to_a_watch(install: Callable[..., Installation]) -> None:
    first = leader(install(voters=PATIENT).start())
    client = first.redis()
    client.mset({"k": 1, "other": 1})
    until(lambda: stored_rows(first) == 2)
    for command in ("FLUSHDB", "WATCH k"):
        client.execute_command(*command.split())
    until(lambda: stored_rows(first) == 0)
    assert [client.execute_command(*command.split()) for command in ("MULTI", "INCR n", "EXEC")][-1] == [1]


def test_watch_sees_a_field_expire(install: Callable[..., Installation]) -> None:
    client = install(voters=PATIENT).start().voters[0].redis()
    for attempt in range(10):
        key = f"h{attempt}"
        client.hset(key, mapping={"stays": 1, "goes": 1})
        client.hpexpire(key, 20, "goes")
        client.execute_command("WATCH", key)
        had_field = client.hexists(key, "goes")
        while client.hexists(key, "goes"):
            pass
        has_run = [client.execute_command(*command.split()) for command in ("MULTI", "INCR n", "EXEC")][-1] is not None
        assert not (had_field and has_run)
    client.hset("due", mapping={"stays": 1, "goes": 1})
    client.hpexpire("due", 1, "goes")
    until(lambda: not client.hexists("due", "goes"))

    def runs() -> bool:
        return [client.execute_command(*command.split()) for command in ("WATCH due", "MULTI", "INCR n", "EXEC")][-1] is not None

    # The removal of the field from the file is one write.
    assert runs() or runs()


def test_lists_show_every_acknowledged_write(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    keys = [f"k{n:04}" for n in range(3_000)]
    installation.voters[0].redis().mset(dict.fromkeys(["other", *keys], "x" * 500))
    for node in installation.nodes:
        listed = node.run("list", "k", "--keys-only")
        assert listed.stdout.split() == keys, listed.stderr
        assert json.loads(node.http("GET", "/v1/kv/_/default?limit=2&after=k0001").body)["items"][1]["key"] == "k0003"


def watched_keys(watch: HTTPResponse, last: str) -> list[str]:
    keys: list[str] = []
    while last not in keys[-1:]:
        line = watch.readline()
        assert line and not line.startswith(b"event: error")
        keys += [json.loads(line[5:])["key"]] if line.startswith(b'data: {"key"') else []
    return keys


def test_no_change_is_lost_or_repeated_when_the_leader_dies(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, PATIENT, voters=PATIENT).start()
    pod, writer = installation.pods[0], installation.pods[1].redis()
    keys, events = [f"k{n:03}" for n in range(600)], pod.redis().pubsub()
    events.subscribe("__keyevent@0__:set")
    assert events.get_message(timeout=PATIENCE_SECONDS)["type"] == "subscribe"
    connection = HTTPConnection("localhost")
    connection.sock = pod.connect()
    with ThreadPoolExecutor() as threads, contextlib.closing(connection):
        writing = threads.submit(lambda: [writer.set(key, 1) for key in keys])
        until(lambda: pod.redis().exists(keys[50]))
        connection.request("GET", "/v1/watch/_/default?prefix=k")
        watch = connection.getresponse()
        seen = watched_keys(watch, keys[200])
        leader(installation).stop()
        assert all(writing.result()) and seen + watched_keys(watch, keys[-1]) == keys
    assert [events.get_message(timeout=PATIENCE_SECONDS)["data"].decode() for _ in keys] == keys


def test_a_cache_hears_of_writes_and_flushes_under_the_next_leader(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, PATIENT, voters=PATIENT).start()
    cache, writer = Client(installation.pods[0], "HELLO 3\r\nCLIENT TRACKING ON\r\nGET cached"), installation.pods[1].redis()
    leader(installation).stop()
    assert writer.set("cached", 1) and cache.hears(b"invalidate\r\n*1\r\n$6\r\ncached\r\n")
    assert writer.flushdb() and cache.hears(FLUSH)


def test_a_quota_holds_for_all_nodes_together_and_a_cache_evicts(install: Callable[..., Installation]) -> None:
    limits = '[limits]\nshards = [{ shard = "_/default", bytes_max = "1MiB" }, { shard = "_/cache", bytes_max = "1MiB", evict = true }]\n'
    installation = install(PATIENT + limits, voters=PATIENT + limits).start()
    clients, value = [node.redis() for node in installation.nodes], os.urandom(10_000)
    with pytest.raises(redis.ResponseError, match=r"quota|may have"):
        for n in range(150):
            clients[n % len(clients)].set(f"k{n}", value)
    assert 90 < clients[0].dbsize() <= 105 and clients[-1].delete("k0", "k1") == 2 and clients[-1].set("k0", value)

    pod = clients[-1]
    assert pod.execute_command("AUTH", "_/cache", "any") and all(pod.set(f"k{n}", value) for n in range(400))
    until(lambda: 50 < pod.dbsize() <= 105)


def test_nodes_share_their_scripts_and_clients_and_count_replicas(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, PATIENT, voters=PATIENT).start()
    one, other = (pod.redis() for pod in installation.pods)
    assert other.evalsha(one.script_load("return redis.call('INCR', 'n')"), 0) == 1
    assert one.client_setname("one") and "one" in [client["name"] for client in other.client_list()]
    assert other.wait(2, 0) == 2
    next(voter for voter in installation.voters if voter is not leader(installation)).stop()
    assert other.incr("n") == 2 and other.wait(2, 200) == 1


def test_a_long_list_goes_on_at_the_next_leader(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), keys = installation.pods, [f"k{n:03}" for n in range(400)]
    for first in range(0, len(keys), 50):
        pod.redis().mset(dict.fromkeys(keys[first : first + 50], bytes(40_000)))
    with contextlib.closing(HTTPConnection("localhost")) as connection:
        connection.sock = pod.connect()
        connection.request("GET", "/v1/kv/_/default", headers={"Accept": "application/x-ndjson"})
        listing = connection.getresponse()
        with paused(leader(installation)):
            assert [json.loads(line)["key"] for line in listing] == keys


def test_a_long_script_holds_up_only_its_client_and_loses_no_write(install: Callable[..., Installation]) -> None:
    (pod,) = install(PATIENT, voters=PATIENT).start().pods
    script = """
        local before, step = redis.call('GET', 'shared'), 0
        repeat
            for _ = 1, 3e6 do end
            step = step + 1
        until redis.call('EXISTS', 'go' .. step) == 1
        redis.call('SET', 'shared', before + 1)
        return redis.call('GET', 'own')
    """
    other = pod.redis()
    other.mset({"own": 0, "shared": 0})
    pipeline = pod.redis().pipeline(transaction=False).set("begun", 1).eval(script, 0).incr("own")
    with ThreadPoolExecutor() as threads:
        long = threads.submit(pipeline.execute)
        until(lambda: other.get("begun"))
        assert other.get("own") == b"0" and other.incr("shared") == 1
        other.mset({f"go{step}": 1 for step in range(3_000)})
        assert long.result() == [True, b"0", 1] and other.get("shared") == b"2"
    assert other.eval("for _ = 1, 2e7 do end return redis.call('INCR', 'own')", 0) == 2 and other.get("own") == b"2"


def test_a_script_gets_more_time_only_if_it_uses_many_keys(install: Callable[..., Installation]) -> None:
    brief = '[timeouts]\npropose = "500ms"\n'
    client = install(brief, voters=brief).start().pods[0].redis()
    script = "for n = 1, ARGV[1] do redis.call('SET', 'k' .. n, 1) end for _ = 1, ARGV[2] do end return 1"
    with pytest.raises(redis.ResponseError, match=r"too much time \(it may take 500ms"):
        client.eval(script, 0, 10, 1e12)
    # A second run, while all others wait, would end at the short timeout.
    with pytest.raises(redis.ResponseError, match="instructions"):
        client.eval(script, 0, 2_000, 1e12)
    loops, took = 1e7, 0.0
    while took < 1:
        began, loops = time.monotonic(), 2 * loops
        assert client.eval(script, 0, 2_000, loops) == 1
        took = time.monotonic() - began


def test_the_commands_of_a_shard_with_workers_wait_out_an_outage(install: Callable[..., Installation]) -> None:
    installation = install("", voters=PATIENT).start()
    (pod,), first = installation.pods, leader(installation)
    worker, other = pod.redis(), pod.redis()
    assert worker.blpop(["jobs"], 0.01) is None and other.select(1)
    with ThreadPoolExecutor() as threads:
        with paused(*(voter for voter in installation.voters if voter is not first)):
            counted = threads.submit(worker.incr, "done")
            for _ in "ab":
                with pytest.raises(redis.ResponseError, match=r"NOQUORUM|TIMEOUT"):
                    other.incr("elsewhere")
        assert counted.result() == 1


def blocked(node: Node, count: int) -> None:
    """The read follows those commands on the node's stream, so the leader has them too."""
    client = node.redis()
    until(lambda: client.info("clients")["blocked_clients"] == count)
    client.get("any")


@pytest.mark.parametrize(
    ("before", "wait", "wake", "reply"),
    [
        ([], "BLPOP a b 0", ["SET a text", "RPUSH b 1 2"], (b"b", b"1")),
        ([], "BLMOVE a b LEFT LEFT 0", ["RPUSH a 1"], b"1"),
        ([], "BZPOPMIN a 0", ["RPUSH a 1", "DEL a", "ZADD a 2 m"], (b"a", b"m", 2.0)),
        (["XADD a 1-1 f v"], "XREAD BLOCK 0 STREAMS a $", ["XADD a 2-1 f w"], [[b"a", [(b"2-1", {b"f": b"w"})]]]),
        (["XGROUP CREATE a g $ MKSTREAM"], "XREADGROUP GROUP g c BLOCK 0 STREAMS a >", ["XADD a 2-1 f w"], [[b"a", [(b"2-1", {b"f": b"w"})]]]),
        (["XGROUP CREATE a g $ MKSTREAM"], "XREADGROUP GROUP g c BLOCK 0 STREAMS a >", ["FLUSHDB"], redis.ResponseError),
    ],
)
def test_a_write_ends_a_wait(install: Callable[..., Installation], before: list[str], wait: str, wake: list[str], reply: object) -> None:
    waiting, writing = install(voters=PATIENT).start().voters[:2]
    for command in before:
        writing.redis().execute_command(*command.split())
    with ThreadPoolExecutor() as threads:
        waited = threads.submit(waiting.redis().execute_command, *wait.split())
        blocked(waiting, 1)
        for command in wake:
            writing.redis().execute_command(*command.split())
        assert (type(error) if (error := waited.exception()) else waited.result()) == reply


def test_workers_are_served_in_order_and_one_that_has_left_takes_nothing(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), client = installation.pods, installation.pods[0].redis()
    assert client.blpop(["jobs"], 0.01) is None
    workers = [pod.connect() for _ in range(3)]
    for count, worker in enumerate(workers, 1):
        worker.sendall(b"BLPOP jobs 0\r\n")
        blocked(pod, count)
    workers.pop(0).close()
    blocked(pod, 2)
    leader(installation).stop()
    assert client.rpush("jobs", "a", "b", "c") == 3 and client.lrange("jobs", 0, -1) == [b"c"]
    for worker, job in zip(workers, (b"a", b"b"), strict=True):
        with worker:
            assert worker.recv(100) == b"*2\r\n$4\r\njobs\r\n$1\r\n" + job + b"\r\n"


def test_a_killed_worker_takes_nothing(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), writer = installation.pods, leader(installation).redis()
    killer = pod.redis()
    for _ in range(50):
        with pod.connect() as worker:
            worker.sendall(b"CLIENT ID\r\nBLPOP jobs 0\r\n")
            blocked(pod, 1)
            assert killer.client_kill_filter(_id=worker.recv(100)[1:-2].decode()) == 1
            assert (writer.rpush("jobs", "job"), writer.lpop("jobs")) == (1, b"job")


def test_more_replies_than_a_leader_holds_all_arrive_in_order(install: Callable[..., Installation]) -> None:
    client, value = install(PATIENT, voters=PATIENT).start().pods[0].redis(), os.urandom(1 << 20)
    client.set("large", value)
    pipeline = client.pipeline(transaction=False).incr("count")
    for _ in range(24):
        pipeline.get("large")
    assert pipeline.incr("count").execute() == [1, *[value] * 24, 2]


def stored_rows(voter: Node) -> int:
    """With the pages of collections, but without tombstones. -1 without a file."""
    for path in (voter.directory / "data").glob("[!.]*/default.db"):
        # A new file may have no table yet.
        with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as file:
            return int(file.execute("SELECT count(*) FROM kv").fetchone()[0])
    return -1


def test_a_flush_is_atomic_and_outlasts_restarts(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client = installation.pods[0].redis()
    for first in range(0, 20_000, 1_000):
        client.mset(dict.fromkeys(range(first, first + 1_000), "v"))
    replies = client.pipeline(transaction=False).set("a", 1).flushdb().incr("a").dbsize().mget(0, 19_999).execute()
    assert replies == [True, True, 1, 1, [None, None]]
    for voter in installation.voters:
        voter.stop()
    # The pod stays ready until it notices that, and refuses a list between its old connections and its new ones.
    until(lambda: not installation.pods[0].is_ready())
    installation.start(*installation.voters)
    until(installation.pods[0].is_ready)
    assert (client.keys(), client.dbsize(), client.get("19999")) == ([b"a"], 1, None)
    assert installation.pods[0].http("DELETE", "/v1/shards/_/default").body.strip() == b'{"deleted":1}'
    assert client.set("b", 1) and client.keys() == [b"b"]
    until(lambda: all(stored_rows(voter) == 1 for voter in installation.voters))


def test_what_has_expired_or_was_deleted_leaves_the_files(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client, fields = installation.pods[0].redis(), dict.fromkeys(range(3_000), "x" * 100)
    for key in ("deleted", "expired", "fields"):
        client.hset(key, mapping=fields)
    client.rpush("trimmed", *fields.values())
    client.mset(dict.fromkeys(range(500), 1))
    until(lambda: all(stored_rows(voter) > 600 for voter in installation.voters))
    pipeline = client.pipeline(transaction=False).delete("deleted").ltrim("trimmed", 0, 0)
    for key in ("expired", *range(500)):
        pipeline.pexpire(key, 1)
    pipeline.hpexpire("fields", 1, *range(1, 3_000)).execute()
    until(lambda: all(0 < stored_rows(voter) < 12 for voter in installation.voters))
    assert (client.hgetall("fields"), client.lrange("trimmed", 0, -1)) == ({b"0": b"x" * 100}, [b"x" * 100])


def test_a_voter_that_has_missed_a_deletion_learns_it_without_the_tombstone(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT + '[store]\ntombstone_grace = "200ms"\n').start()
    client, first = installation.pods[0].redis(), leader(installation)
    behind = next(voter for voter in installation.voters if voter is not first)
    client.set("deleted", 1)
    until(lambda: stored_rows(behind) == 1)
    behind.stop()
    client.delete("deleted")
    for _ in range(18):
        client.mset({f"k{n}": os.urandom(1 << 20) for n in range(4)})
    until(lambda: b"outrigger_tombstones_dropped_total 1" in first.admin("/metrics").body)
    installation.start(behind)
    until(lambda: stored_rows(behind) == 4)


def test_a_lost_file_is_not_taken_for_an_empty_shard(install: Callable[..., Installation]) -> None:
    installation = install("", voters=PATIENT).start()
    (pod,), client = installation.pods, installation.voters[0].redis()
    client.set("count", 5)
    for _ in range(18):
        client.mset({f"k{n}": os.urandom(1 << 20) for n in range(4)})
    for voter in installation.voters:
        voter.stop(signal.SIGTERM)
    until(lambda: not pod.is_ready())
    for voter in installation.voters:
        for path in (voter.directory / "data").glob("[!.]*/default.db*"):
            path.unlink()
        voter.start()
    until(lambda: pod.is_ready() or sum(voter.process.poll() is not None for voter in installation.voters) >= 2)
    with pytest.raises(redis.ResponseError):
        pod.redis().incr("count")


def test_pipelines_are_exact_while_leaders_die_pause_and_stop(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    rounds, is_over = dict.fromkeys("abc", 0), threading.Event()

    def count(key: str) -> None:
        client = installation.pods[0].redis()
        while not is_over.wait(0.002):
            before = rounds[key]
            replies = client.pipeline(transaction=False).strlen(key).append(key, ".").strlen(key).execute()
            assert replies == [before, before + 1, before + 1]
            rounds[key] += 1

    with ThreadPoolExecutor() as threads:
        counting = [threads.submit(count, key) for key in rounds]

        def goes_on() -> None:
            before = dict(rounds)
            until(lambda: any(one.done() for one in counting) or all(rounds[key] > before[key] + 20 for key in rounds))

        try:
            for by in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
                goes_on()
                with paused(leader(installation)):
                    goes_on()
                (stopped := leader(installation)).stop(by)
                stopped.log.write_text("")
                goes_on()
                installation.start(stopped)
        finally:
            is_over.set()
    for one in counting:
        one.result()


def test_a_restart_of_all_and_new_disks_lose_nothing(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client, values = installation.pods[0].redis(), {f"k{n}": os.urandom(1 << 20) for n in range(4)}
    client.hset("hash", mapping=dict.fromkeys(range(2_000), "x" * 50))
    client.set("deleted", 1)
    # More than the log keeps, so that a new disk needs a snapshot.
    for _ in range(18):
        client.mset(values)
    client.delete("deleted")
    for voter in installation.voters:
        voter.stop()
    installation.start(*installation.voters)
    for voter in installation.voters:
        until(installation.pods[0].is_ready)
        assert client.mget(*values, "deleted") == [*values.values(), None] and len(client.hgetall("hash")) == 2_000
        voter.stop()
        shutil.rmtree(voter.directory / "data")
        installation.start(voter)
    until(installation.pods[0].is_ready)
    assert client.mget(*values, "deleted") == [*values.values(), None] and len(client.hgetall("hash")) == 2_000
    assert any("sending a snapshot" in voter.log.read_text() for voter in installation.voters)


def test_without_a_majority_nothing_is_read_or_written(install: Callable[..., Installation]) -> None:
    installation = install("", voters=PATIENT).start()
    (pod,), first = installation.pods, leader(installation)
    assert first.redis().set("k", "old")
    others = [voter for voter in installation.voters if voter is not first]
    for voter in others:
        voter.stop()
    until(lambda: not pod.is_ready())
    with pytest.raises(redis.ResponseError, match=r"NOQUORUM|TIMEOUT"):
        pod.redis().get("k")
    with pytest.raises(redis.ResponseError, match="NOQUORUM"):
        pod.redis().set("k", "refused")
    installation.start(*others)
    until(first.is_ready)
    assert first.redis().get("k") == b"old"


def test_the_other_way_refuses_the_data_of_the_log(install: Callable[..., Installation]) -> None:
    voter = install(voters=PATIENT).start().voters[0]
    voter.stop(signal.SIGTERM)
    voter.start(OUTRIGGER_REPLICATION="")
    assert voter.process.wait(60) != 0 and "start the version that wrote it" in voter.log.read_text()


def read_until_leased(pod: Node, read: Callable[[], object]) -> None:
    def by_lease() -> int:
        return fresh_reads(pod.directory.parent, pod.name)["lease"]

    def is_leased() -> bool:
        before = by_lease()
        for _ in range(3):
            read()
        return by_lease() > before

    until(is_leased)


def test_leased_reads_miss_no_write(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, PATIENT, voters=PATIENT).start()
    pod, client, writer = installation.pods[0], installation.pods[0].redis(), installation.pods[1].redis()
    reads: list[tuple[Callable[[], object], str, object]] = [
        (lambda: client.get("a"), "SET a 1", b"1"),
        (lambda: client.mget("a", "b"), "SET b 2", [b"1", b"2"]),
        (lambda: client.hgetall("h"), "HSET h f 3", {b"f": b"3"}),
        (lambda: client.ttl("b") > 0, "EXPIRE b 600", True),
        (lambda: pod.http("GET", "/v1/kv/_/default/a").body, "APPEND a 1", b"11"),
        (lambda: client.exists("a", "b", "h"), "FLUSHDB", 0),
    ]
    for read, write, after in reads:
        read_until_leased(pod, read)
        writer.execute_command(*write.split())
        assert read() == after, write

    read_until_leased(pod, lambda: client.get("c"))
    with installation.cut_off(pod):
        assert writer.set("c", 4)
        with ThreadPoolExecutor() as threads:
            reading = threads.submit(client.get, "c")
            installation.relay.cut_off.clear()
            assert reading.result() == b"4"


def test_a_cache_that_reads_a_leased_key_hears_of_the_next_write(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    pod, writer = installation.pods[0], leader(installation).redis()
    reader, cache = pod.redis(), Client(pod, "HELLO 3\r\nCLIENT TRACKING ON")
    assert writer.set("k", "old")
    read_until_leased(pod, lambda: reader.get("k"))
    with installation.cut_off(pod):
        cache.socket.sendall(b"GET k\r\n")
        assert writer.set("k", "new")
    cache.socket.sendall(b"GET other\r\n")
    heard = cache.hears_all_up_to(b"_\r\n")
    assert b"new" in heard or b"invalidate" in heard


def test_a_job_goes_back_into_a_shard_that_is_at_its_quota(install: Callable[..., Installation]) -> None:
    limits = PATIENT + '[limits]\nshards = [{ shard = "_/default", bytes_max = "1MiB" }]\n'
    installation = install(limits, voters=limits).start()
    (pod,), client = installation.pods, leader(installation).redis()
    with pod.connect() as worker:
        worker.sendall(b"BLPOP jobs 0\r\n")
        blocked(pod, 1)
        pod.stop()
    client.pipeline(transaction=False).rpush("jobs", bytes(400_000)).set("filler", bytes(900_000)).execute(raise_on_error=False)
    until(lambda: client.llen("jobs") == 1)


def test_a_cache_keeps_the_keys_that_are_read_under_leases(install: Callable[..., Installation]) -> None:
    limits = PATIENT + '[limits]\nshards = [{ shard = "_/default", bytes_max = "1MiB", evict = true }]\n'
    (pod,) = install(limits, voters=limits).start().pods
    client, hot, value = pod.redis(), [f"hot{n}" for n in range(10)], os.urandom(10_000)
    client.mset(dict.fromkeys(hot, value))
    read_until_leased(pod, lambda: client.mget(hot))
    for n in range(300):
        assert client.set(f"k{n}", value) and client.mget(hot) == [value] * len(hot)


@pytest.mark.parametrize(("stopped_seconds", "period_seconds"), [(0.08, 0.1), (0.25, 0.5)])
def test_voters_under_a_cpu_limit_go_on(install: Callable[..., Installation], stopped_seconds: float, period_seconds: float) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client, is_over = installation.pods[0].redis(), threading.Event()

    def throttle(number: int) -> None:
        is_over.wait(number * period_seconds / 3)
        while not is_over.wait(period_seconds - stopped_seconds):
            with paused(installation.voters[number]):
                is_over.wait(stopped_seconds)

    with ThreadPoolExecutor() as threads:
        throttling = threads.map(throttle, range(3))
        try:
            for count in range(1, 21):
                assert client.incr("count") == count and client.get("count") == str(count).encode()
                is_over.wait(period_seconds / 4)
        finally:
            is_over.set()
        list(throttling)
