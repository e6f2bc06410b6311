"""Copies of shards, and reads of them, with OUTRIGGER_REPLICATION=log."""

import contextlib
import os
import signal
import sqlite3
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
import test_reads
from failures import Installation, Node, paused, until
from test_log import PATIENT, leader, on_log, stored_rows

__all__ = ["on_log"]

FLUSH_MARKER = "\0f"


def local(node: Node) -> redis.Redis:
    client = node.redis()
    client.execute_command("AUTH", "default~local", "any")
    return client


def accepts_clients(node: Node) -> bool:
    try:
        return bool(node.redis().ping())
    except redis.ConnectionError:
        return False


def restart_alone(node: Node, by: signal.Signals) -> None:
    node.stop(by)
    # Its clients wait this long for a majority.
    node.start(OUTRIGGER__TIMEOUTS__PROPOSE="5s")
    until(lambda: accepts_clients(node))


def file_of(node: Node) -> Path:
    return node.directory / "data" / "_" / "default.db"


def stored_keys(node: Node) -> set[str]:
    """With the internal ones. Empty until the file has its table."""
    uri = f"file:{file_of(node)}?mode=ro"
    with contextlib.suppress(sqlite3.OperationalError), contextlib.closing(sqlite3.connect(uri, uri=True)) as file:
        return {key for (key,) in file.execute("SELECT key FROM kv")}
    return set()


def test_a_node_that_is_cut_off_serves_no_deleted_session(install: Callable[..., Installation]) -> None:
    test_reads.test_a_node_that_is_cut_off_serves_no_deleted_session(install)


@pytest.mark.parametrize("role", ["pod", "follower"])
def test_local_reads_show_own_writes_after_a_flush_and_a_crash_without_a_majority(install: Callable[..., Installation], role: str) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    first = leader(installation)
    node = installation.pods[0] if role == "pod" else next(voter for voter in installation.voters if voter is not first)
    client, elements = local(node), [os.urandom(100) for _ in range(500)]
    node.wait_for_copy()
    assert client.set("flushed", 1) and client.flushdb()
    for count in range(1, 30):
        assert (client.incr("n"), client.get("n")) == (count, b"%d" % count)
    client.rpush("paged", *elements)
    client.set("last", "mine")
    if role == "follower":
        # A voter that lags gets its replies first, and is not read until it has their entries. The flush's garbage takes further ones.
        until(lambda: stored_keys(node) & {"last", "flushed", FLUSH_MARKER} == {"last"})
    for other in installation.nodes:
        if other is not node:
            other.stop()

    def check(client: redis.Redis) -> None:
        assert client.mget("flushed", "n") == [None, b"29"] and client.lrange("paged", 0, -1) == elements
        assert client.get("last") == b"mine" and sorted(client.keys()) == [b"last", b"n", b"paged"]

    check(client)
    # A voter that is killed just after a write does not know that it is committed, and refuses to read its key.
    for by in (signal.SIGKILL,) if role == "pod" else (signal.SIGTERM, signal.SIGKILL):
        restart_alone(node, by)
        check(local(node))


def test_a_pod_fetches_a_copy_whose_file_is_lost(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), writer = installation.pods, installation.voters[0].redis()
    writer.mset({"kept": 1, "gone": 1})
    pod.wait_for_copy()
    pod.stop(signal.SIGTERM)
    file_of(pod).unlink()
    writer.delete("gone")
    installation.start(pod)
    assert local(pod).mget("kept", "gone") == [b"1", None]
    until(lambda: stored_rows(pod) == 1)


def test_a_backup_has_no_flushed_value(install: Callable[..., Installation], tmp_path: Path) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), client = installation.pods, installation.voters[0].redis()
    assert client.mset(dict.fromkeys(map(str, range(2000)), 1)) and client.flushdb() and client.set("kept", 1)
    made = pod.run("backup", str(tmp_path / "backup"))
    assert made.returncode == 0, made.stderr
    assert client.flushdb() and client.set("later", 1)
    restored = installation.voters[1].run("restore", "--yes", "--merge", str(tmp_path / "backup"))
    assert restored.returncode == 0, restored.stderr
    assert sorted(client.keys()) == [b"kept", b"later"]


def test_each_voter_gets_its_lost_file_back(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client, keys = installation.pods[0].redis(), [f"k{number}" for number in range(100)]
    assert client.set("flushed", 1) and client.flushdb() and client.mset(dict.fromkeys(keys, 1))
    for count, voter in enumerate(installation.voters, 1):
        until(lambda voter=voter: stored_rows(voter) >= len(keys))
        voter.stop(signal.SIGTERM)
        file_of(voter).write_bytes(os.urandom(8192))
        installation.start(voter)
        until(lambda voter=voter: "the lost file of this shard is restored" in voter.log.read_text())
        assert client.incr("count") == count
    assert client.mget("flushed", *keys) == [None] + [b"1"] * len(keys)


def test_a_read_that_falls_back_passes_no_write_of_its_connection(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,) = installation.pods
    pod.redis().set("k", "old")
    pod.wait_for_copy()
    with pod.connect() as connection, connection.makefile("rb") as lines:
        with paused(*installation.voters):
            connection.sendall(b"AUTH default~local any\r\nSET k new\r\nGET k\r\n")
            assert pod.http("GET", "/v1/kv/_/default/k").headers["Outrigger-Stale"]
        assert [lines.readline().strip() for _ in range(4)] == [b"+OK", b"+OK", b"$3", b"new"]


def test_a_cache_that_was_filled_in_an_outage_is_dropped_after_it(install: Callable[..., Installation]) -> None:
    installation = install().start()
    first = leader(installation)
    node = next(voter for voter in installation.voters if voter is not first)
    assert node.redis().set("k", "old")
    until(lambda: stored_rows(node) == 1)
    with node.connect() as connection:
        with installation.cut_off(node):
            until(lambda: not node.is_ready())
            connection.sendall(b"HELLO 3 AUTH default~local any\r\nCLIENT TRACKING ON\r\nGET k\r\n")
            heard = b""
            while b"old" not in heard:
                heard += connection.recv(4096)
            first.redis().set("k", "new")
        heard = heard.partition(b"old")[2]
        while b"invalidate" not in heard:
            heard += connection.recv(4096)


def test_tombstones_go_after_their_grace_and_a_crash_brings_no_key_back(install: Callable[..., Installation]) -> None:
    settings = PATIENT + '[store]\ntombstone_grace = "1s"\n'
    installation = install(settings, voters=settings).start()
    installation.pods[0].wait_for_copy()
    client = installation.pods[0].redis()
    assert client.mset({"deleted": 1, "kept": 1}) and client.delete("deleted")
    until(lambda: all(b"outrigger_tombstones_dropped_total 1" in node.admin("/metrics").body for node in installation.nodes))
    for node in installation.nodes:
        node.stop()
    for node in installation.start().nodes:
        assert local(node).mget("deleted", "kept") == [None, b"1"]
