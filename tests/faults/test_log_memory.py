"""With OUTRIGGER_REPLICATION=log: voters that cannot write their files, and clients that take much memory."""

import contextlib
import os
import re
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from failures import Installation, Node, until
from test_log import PATIENT, blocked, leader, on_log, stored_rows  # noqa: F401


@pytest.fixture(autouse=True)
def with_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log holds 10 MiB then, and the replies that wait for their clients 12."""
    monkeypatch.setenv("OUTRIGGER__NODE__MEMORY_MAX", "64MiB")


@contextlib.contextmanager
def file_locked(voter: Node) -> Iterator[None]:
    with contextlib.closing(sqlite3.connect(next((voter.directory / "data").glob("[!.]*/default.db")), isolation_level=None)) as file:
        file.execute("BEGIN IMMEDIATE")
        yield


def die_waiting_for_a_job(pod: Node) -> None:
    with pod.connect() as worker:
        worker.sendall(b"BLPOP jobs 0\r\n")
        blocked(pod, 1)
        pod.stop()


def test_a_leader_whose_file_is_locked_hands_over_and_catches_up_later(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    stuck = leader(installation)
    client = next(voter for voter in installation.voters if voter is not stuck).redis()
    assert client.set("before", 1)
    until(lambda: stored_rows(stuck) == 1)
    with file_locked(stuck):
        until(lambda: client.set("during", 1) and leader(installation) is not stuck)
        assert all(client.set("large", os.urandom(200_000)) for _ in range(80)) and client.set("last", 1)
    until(lambda: stored_rows(stuck) == 4)


@pytest.mark.parametrize("writes", [False, True], ids=["reads", "writes"])
def test_replies_that_nobody_reads_are_refused_before_they_fill_the_memory(install: Callable[..., Installation], writes: bool) -> None:
    (node,) = install(PATIENT, voters=PATIENT).start().pods
    client, command = node.redis(), b"MULTI\r\nINCR count\r\nGET large\r\nEXEC\r\n" if writes else b"GET large\r\n"
    assert client.set("large", os.urandom(1_000_000))
    with contextlib.ExitStack() as connections:
        readers = [connections.enter_context(node.connect()) for _ in range(60)]
        for reader in readers:
            reader.sendall(command)
        lines = [connections.enter_context(reader.makefile("rb")) for reader in readers]
        replies = Counter(next(line[:5] for line in reader if line.startswith((b"$", b"-"))) for reader in lines)
        # The leader may have sent 16 MiB more before it hears that the memory is used up.
        assert replies.keys() == {b"$1000", b"-BUSY"} and replies[b"$1000"] < 50
        assert client.incrby("count", 0) == (replies[b"$1000"] if writes else 0)


def test_scripts_that_need_much_memory_take_turns(install: Callable[..., Installation]) -> None:
    node = leader(install(voters=PATIENT).start())
    script = "local long = string.rep('x', 1e6) for _ = 1, 1e7 do end redis.call('INCR', KEYS[1]) return #long"
    with ThreadPoolExecutor() as threads:
        assert list(threads.map(lambda key: node.redis().eval(script, 1, key), "abc")) == [1_000_000] * 3
    assert node.redis().mget(*"abc") == [b"1"] * 3


def test_a_job_goes_back_while_scripts_hold_the_memory(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    node, job = leader(installation), os.urandom(400_000)
    client = node.redis()
    die_waiting_for_a_job(installation.pods[0])
    assert client.rpush("jobs", job) == 1
    with contextlib.ExitStack() as connections:
        for _ in range(3):
            connections.enter_context(node.connect()).sendall(b"EVAL \"local long = string.rep('x', 1e6) while true do end\" 0\r\n")
        until(lambda: client.llen("jobs") == 1)


def test_a_job_goes_back_while_locked_files_refuse_other_writes(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client = leader(installation).redis()
    assert client.set("before", 1)
    until(lambda: all(stored_rows(voter) == 1 for voter in installation.voters))
    with contextlib.ExitStack() as locks:
        for voter in installation.voters:
            locks.enter_context(file_locked(voter))
        assert client.set("during", 1)
        until(lambda: all("locked" in voter.log.read_text() for voter in installation.voters))
        die_waiting_for_a_job(installation.pods[0])
        assert client.rpush("jobs", "job") == 1
        with pytest.raises(redis.ResponseError, match="too many writes wait"):
            for n in range(20):
                client.set(f"k{n}", bytes(200_000))
        until(lambda: client.llen("jobs") == 1)


def test_a_script_waits_for_memory_beyond_its_timeout(install: Callable[..., Installation]) -> None:
    node = leader(install(voters='[timeouts]\npropose = "500ms"\n').start())
    takes_memory = "local long = string.rep('x', 1e6) "
    # Its many keys give it the time to reach its limit on instructions.
    holder = f'EVAL "for n = 1, 2000 do redis.call(\'GET\', n) end {takes_memory} while true do end" 0\r\n'

    def work_bytes() -> float:
        return float(re.search(rb'pool_used{pool="work_bytes"} (.*)', node.admin("/metrics").body)[1])

    with node.connect() as one, node.connect() as another:
        for connection in (one, another):
            connection.sendall(holder.encode())
        until(lambda: work_bytes() > 14 << 20)
        assert node.redis().eval(takes_memory + "return #long", 0) == 1_000_000
