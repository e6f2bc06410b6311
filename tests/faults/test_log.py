"""Voters and pods with OUTRIGGER_REPLICATION=log."""

import os
import shutil
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from failures import Installation, Node, paused, until

PATIENT = '[timeouts]\npropose = "30s"\n'


@pytest.fixture(autouse=True)
def on_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTRIGGER_REPLICATION", "log")


def leader(installation: Installation) -> Node:
    def leaders() -> list[Node]:
        logs = {voter: voter.log.read_text() for voter in installation.voters if voter.process}
        return [voter for voter, log in logs.items() if log.rfind("this voter leads") > log.rfind("has stopped leading")]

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
    ],
)
def test_watch_sees_every_write(install: Callable[..., Installation], before: list[str], between: list[str], has_run: bool) -> None:
    watcher, other = (voter.redis() for voter in install(voters=PATIENT).start().voters[:2])
    for client, commands in ((other, before), (watcher, ["WATCH k"]), (other, between), (watcher, ["MULTI", "INCR n"])):
        for command in commands:
            client.execute_command(*command.split())
    assert watcher.execute_command("EXEC") == ([1] if has_run else None)


def test_what_the_log_lacks_is_refused(install: Callable[..., Installation]) -> None:
    pod = install(PATIENT, voters=PATIENT).start().pods[0]
    client = pod.redis()
    client.set("k", 1)
    for command in ("BLPOP list 1", "FLUSHDB", "FLUSHALL"):
        with pytest.raises(redis.ResponseError):
            client.execute_command(*command.split())
    assert all(pod.http("GET", path).status >= 400 for path in ("/v1/kv/_/default", "/v1/watch/_/default"))
    assert client.get("k") == b"1"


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
        assert client.mget(*values, "deleted") == [*values.values(), None] and len(client.hgetall("hash")) == 2_000
        voter.stop()
        shutil.rmtree(voter.directory / "data")
        installation.start(voter)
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
    assert first.redis().get("k") == b"old"


@pytest.mark.parametrize("ways", [("log", ""), ("", "log")], ids=["from_log", "to_log"])
def test_the_data_of_the_other_way_is_refused(install: Callable[..., Installation], ways: tuple[str, str]) -> None:
    installation = install(voters=PATIENT)
    for voter in installation.voters:
        voter.start(OUTRIGGER_REPLICATION=ways[0])
    until(lambda: all(voter.is_ready() for voter in installation.voters))
    assert voter.redis().set("k", 1)
    voter.stop(signal.SIGTERM)
    voter.start(OUTRIGGER_REPLICATION=ways[1])
    assert voter.process.wait(60) != 0 and "start the version that wrote it" in voter.log.read_text()
