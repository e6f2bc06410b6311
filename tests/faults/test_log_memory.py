"""With OUTRIGGER_REPLICATION=log: voters that cannot write their files, and clients that take much memory."""

import contextlib
import os
import sqlite3
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from failures import Installation, until
from test_log import PATIENT, leader, on_log, stored_rows  # noqa: F401


@pytest.fixture(autouse=True)
def with_little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log holds 10 MiB then, and the replies that wait for their clients 12."""
    monkeypatch.setenv("OUTRIGGER__NODE__MEMORY_MAX", "64MiB")


def test_a_leader_whose_file_is_locked_hands_over_and_catches_up_later(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    stuck = leader(installation)
    client = next(voter for voter in installation.voters if voter is not stuck).redis()
    assert client.set("before", 1)
    until(lambda: stored_rows(stuck) == 1)
    with contextlib.closing(sqlite3.connect(next((stuck.directory / "data").glob("[!.]*/default.db")), isolation_level=None)) as file:
        file.execute("BEGIN IMMEDIATE")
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
