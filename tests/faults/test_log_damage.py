"""Shard files that a disk or another program has changed, with OUTRIGGER_REPLICATION=log."""

import contextlib
import json
import random
import signal
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from failures import Installation, Node, until
from test_log import PATIENT, on_log
from test_log_copies import accepts_clients, file_of, local, stored_keys
from test_log_voters import make_single

__all__ = ["on_log"]

PAGE_BYTES = 4096
ROWS = {f"key-{number}".encode(): f"value-{number}".encode() for number in range(500)} | {b"large": b"x" * 20_000}


def fill(node: Node) -> None:
    """Its file has the rows on return."""
    node.redis().mset(ROWS)
    node.wait_for_copy()
    until(lambda: len(stored_keys(node)) >= len(ROWS))


def run_sql(node: Node, script: str) -> None:
    with contextlib.closing(sqlite3.connect(file_of(node), timeout=60)) as file:
        file.executescript(script)


def has_checksums(node: Node) -> bool:
    return any(file_of(node).read_bytes()[PAGE_BYTES - 16 : PAGE_BYTES])


def change_bytes(node: Node, old: bytes, new: bytes) -> None:
    content = file_of(node).read_bytes()
    assert old in content
    with file_of(node).open("r+b") as file:
        file.write(content.replace(old, new))


@pytest.fixture
def short_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTRIGGER__NODE__MEMORY_MAX", "64MiB")


def outlast_the_log(node: Node) -> None:
    """On return, only the node's file has the earlier writes."""
    segments = list((node.directory / "data" / ".outrigger").glob("journal-*.log"))
    assert segments
    until(lambda: node.redis().set("filler", random.randbytes(500_000)) and not any(segment.exists() for segment in segments))


def scrub(node: Node) -> dict[str, int]:
    return dict(json.loads(node.run("scrub", "--json").stdout))


def is_whole(client: redis.Redis) -> bool:
    """An error is allowed, a wrong value is not."""
    with contextlib.suppress(redis.ResponseError):
        assert dict(zip(ROWS, client.mget(ROWS), strict=True)) == ROWS
        return True
    return False


@pytest.mark.parametrize("role", ["voter", "pod"])
def test_a_changed_byte_is_never_read_and_costs_only_that_file(install: Callable[..., Installation], role: str) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    node, chance = installation.pods[0] if role == "pod" else installation.voters[0], random.Random(1)
    fill(node)
    # A value, a key in both the table and its index, and the end of a large value.
    for found in b"key-17value-17", b"key-250", b"x" * 3_000:
        node.stop(signal.SIGTERM)
        at = chance.randrange(len(found))
        change_bytes(node, found, found[:at] + bytes([found[at] ^ 8]) + found[at + 1 :])
        noticed = node.log.read_text().count("does not match its checksum")
        installation.start(node)
        until(lambda: is_whole(local(node)) and scrub(node)["last_pass"])
        assert node.log.read_text().count("does not match its checksum") > noticed
        until(lambda: all(is_whole(other.redis()) for other in installation.nodes))


@pytest.mark.usefixtures("short_log")
@pytest.mark.parametrize("loss", ["older copy", "changed byte in the WAL"])
def test_a_file_that_has_lost_its_last_writes_is_never_read(install: Callable[..., Installation], loss: str) -> None:
    installation = install(voters=PATIENT).start()
    node = installation.voters[0]
    fill(node)
    node.redis().set("key-1", "old")
    node.stop(signal.SIGTERM)
    files = {file_of(node): file_of(node).read_bytes()}
    installation.start(node)
    node.wait_for_copy()
    # A reader keeps the writes in the WAL.
    with contextlib.closing(sqlite3.connect(file_of(node))) as reader:
        reader.executescript("BEGIN; SELECT count(*) FROM kv")
        node.redis().set("earlier", "write")
        until(lambda: "earlier" in stored_keys(node))
        node.redis().set("key-1", ROWS[b"key-1"])
        outlast_the_log(node)
        node.stop(signal.SIGTERM)
        if loss != "older copy":
            wal = file_of(node).with_suffix(".db-wal")
            files = {file_of(node): file_of(node).read_bytes(), wal: wal.read_bytes().replace(b"key-1value-1", b"key-1value-2")}
    for path, content in files.items():
        path.write_bytes(content)
    installation.start(node)
    until(lambda: is_whole(local(node)) and "the lost file of this shard is restored" in node.log.read_text())
    assert "lacks writes that it once had" in node.log.read_text()
    assert file_of(node).with_suffix(".db.lost").read_bytes() == files[file_of(node)]


def test_another_voters_file_counts_as_lost(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    node, other, _ = installation.voters
    # The other file has been synced more often.
    for _ in range(2):
        fill(other)
        other.stop(signal.SIGTERM)
        older = file_of(other).read_bytes()
        installation.start(other)
    fill(node)
    node.stop(signal.SIGTERM)
    file_of(node).write_bytes(older)
    installation.start(node)
    until(lambda: is_whole(local(node)) and "the lost file of this shard is restored" in node.log.read_text())


def test_a_leader_builds_on_no_changed_value(install: Callable[..., Installation]) -> None:
    """It is the only running voter that has the write, and so is elected."""
    installation = install(voters=PATIENT).start()
    first, second, behind = installation.voters
    behind.stop()
    until(lambda: first.is_ready() and second.is_ready())
    first.redis().set("balance", 1000)
    until(lambda: "balance" in stored_keys(first))
    second.stop()
    first.stop(signal.SIGTERM)
    change_bytes(first, b"balance1000", b"balance9000")
    installation.start(first, behind)

    def increment() -> bool:
        with contextlib.suppress(redis.ResponseError):
            assert first.redis().incr("balance") == 1001
            return True
        return False

    until(increment)
    until(lambda: "the lost file of this shard is restored" in first.log.read_text())
    assert first.redis().get("balance") == behind.redis().get("balance") == b"1001"


def test_a_scrub_finds_a_changed_byte_that_nobody_reads(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    node, away, _ = installation.voters
    fill(node)
    node.stop(signal.SIGTERM)
    run_sql(node, "CREATE INDEX unread ON kv(hex(key))")
    installation.start(node)
    until(lambda: scrub(node)["last_pass"])
    away.stop()
    change_bytes(node, b"6B65792D313737", b"6B65792D313738")
    kept = node.run("scrub")
    assert kept.returncode == 1 and "1 shards are damaged" in kept.stderr
    assert not file_of(node).with_suffix(".db.lost").exists()
    installation.start(away)
    until(lambda: scrub(node)["damaged"] == 0)
    until(lambda: "the lost file of this shard is restored" in node.log.read_text())
    until(lambda: is_whole(local(node)))


@pytest.mark.parametrize("role", ["voter", "pod"])
def test_a_scrub_undoes_another_programs_changes_and_leaves_its_table(install: Callable[..., Installation], role: str) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    node = installation.pods[0] if role == "pod" else installation.voters[0]
    fill(node)
    run_sql(
        node,
        """CREATE TABLE theirs(x);
        UPDATE kv SET value = 'changed' WHERE key = 'key-1';
        UPDATE kv SET upd = upd - 2 WHERE key = 'key-2';
        DELETE FROM kv WHERE key = 'key-3';
        INSERT INTO kv VALUES('added', 'x', 2), ('zz', 'x', 2);""",
    )
    assert [scrub(other)["mended"] for other in installation.voters[1:]] == [0, 0]
    until(lambda: scrub(node)["mended"] == 5)
    until(lambda: is_whole(local(node)))
    assert local(node).dbsize() == len(ROWS)
    node.stop(signal.SIGTERM)
    installation.start(node)
    run_sql(node, "INSERT INTO theirs VALUES(1)")
    assert "have no checksums" in node.run("status").stdout
    until(lambda: is_whole(local(node)))
    assert "checksum:" not in node.log.read_text()


def test_a_scrub_beside_writes_changes_nothing(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    client, chance, is_over = installation.pods[0].redis(), random.Random(1), threading.Event()
    client.mset(dict.fromkeys(range(6_000), "v"))
    installation.pods[0].wait_for_copy()

    def write() -> None:
        while not is_over.wait(0.01):
            keys = chance.sample(range(10_000), 20)
            client.pipeline(transaction=False).mset(dict.fromkeys(keys[:10], chance.random())).delete(*keys[10:]).execute()

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            for node in installation.nodes:
                until(lambda node=node: scrub(node)["last_pass"])
                found = json.loads(node.http("GET", "/v1/cluster").body)["scrub"]
                assert found["rows"] > 4_096 and found["mended"] == found["unclear"] == found["damaged"] == 0
        finally:
            is_over.set()
        writing.result()


def test_a_file_gets_its_checksums_back_after_a_vacuum(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    node = installation.voters[0]
    fill(node)
    node.stop(signal.SIGTERM)
    assert has_checksums(node)
    run_sql(node, "VACUUM")
    assert not has_checksums(node)
    installation.start(node)
    assert has_checksums(node) and "checksum:" not in node.log.read_text()
    until(lambda: is_whole(local(node)))


@pytest.mark.usefixtures("short_log")
def test_a_single_node_is_rescued_as_the_manual_says(install: Callable[..., Installation], tmp_path: Path) -> None:
    installation = install(voters=PATIENT)
    node = installation.voters[0]
    make_single(node)
    installation.start(node)
    # The first field that expires adds a table to the file, in a transaction that has made it longer.
    node.redis().pipeline().set("a", b"y" * 20_000).hset("h", "f", "v").execute_command("HEXPIRE h 700 FIELDS 1 f").execute()
    fill(node)
    outlast_the_log(node)
    node.stop(signal.SIGTERM)
    assert "checksum:" not in node.log.read_text()
    change_bytes(node, b"key-17value-17", b"key-17value-71")
    node.start()
    until(lambda: accepts_clients(node))
    assert not is_whole(node.redis())
    until(file_of(node).with_suffix(".db.lost").exists)
    assert "cluster recover" in node.run("status").stdout
    rescue = str(tmp_path / "rescue")
    assert node.run("backup", rescue, "--consistency", "local").returncode == 3
    assert node.run("cluster", "recover", "--force").returncode == 0
    until(node.is_ready)
    assert node.redis().exists(*ROWS) == 0
    until(lambda: node.run("restore", rescue, "--if-absent", "--yes").returncode == 0)
    assert node.redis().exists(*ROWS) == len(ROWS)


@pytest.mark.usefixtures("short_log")
@pytest.mark.parametrize("source", ["backup", "copy of the file"])
def test_a_recovery_leaves_large_collections_whole_or_absent(install: Callable[..., Installation], tmp_path: Path, source: str) -> None:
    installation = install(voters=PATIENT)
    node, backup = installation.voters[0], str(tmp_path / "backup")
    make_single(node)
    installation.start(node)
    members = {f"member-{number}": number for number in range(5_000)}
    for key in "changed", "untouched":
        node.redis().zadd(key, members)
    node.redis().hset("hash", mapping=members)
    node.redis().execute_command("HEXPIRE hash 700 FIELDS 1 member-1")
    outlast_the_log(node)
    assert node.run("backup", backup).returncode == 0
    node.stop(signal.SIGTERM)
    copy = file_of(node).read_bytes()
    installation.start(node)
    # The log has only this change, which rewrites the head.
    node.redis().zadd("changed", {"last": -1})
    node.stop()
    for path in file_of(node).parent.glob("default.db*"):
        path.unlink()
    node.start()
    until(lambda: "cluster recover" in node.run("status").stdout)
    until(lambda: b"outrigger_lost_shards 1" in node.admin("/metrics").body)
    if source == "copy of the file":
        node.stop()
        for path in file_of(node).parent.glob("default.db*"):
            path.unlink()
        file_of(node).write_bytes(copy)
        node.start()
        until(lambda: "cluster recover" in node.run("status").stdout)
    assert node.run("cluster", "recover", "--force").returncode == 0
    if source == "backup":
        until(lambda: node.run("restore", backup, "--if-absent", "--yes").returncode == 0)
    until(node.is_ready)
    assert len(node.redis().zrange("changed", 0, -1)) == len(members) + (source != "backup")
    assert len(node.redis().zrange("untouched", 0, -1)) == len(node.redis().hgetall("hash")) == len(members)
