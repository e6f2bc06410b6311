#!/usr/bin/env python3
"""What it costs to replace a voter's disk, beside a Redis replica's full sync of the same sessions (random names, 256 bytes, an expiry).

    cargo build --release && benches/snapshot.py

A client writes through another voter all the time. Before the disk is replaced, a second one times the first page of SCAN with quorum
reads. The rows are put into the files directly. Ends with status 1 if a client gets an error or a key is missing. Needs Linux. These may
be set:

    BINARY        target/release/outrigger
    REDIS_SERVER  redis-server
    KEYS          1000000
    RESTORE       1 also times the restore of a backup into a new cluster
"""

import hashlib
import os
import secrets
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median, quantiles
from threading import Event
from unittest.mock import patch

from fleet import SETTLE_SECONDS, VOTERS, Node, free_ports
from queues import BINARY, ask, positive, soon

KEYS = positive("KEYS", 1_000_000)
SHARD = "_/default.db"
DAY_SECONDS, PATIENCE_SECONDS, USUAL_SECONDS, PAUSE_SECONDS = 86_400, 1_800, 6, 0.002


def name(number: int) -> str:
    return "session:" + hashlib.sha256(b"%d" % number).hexdigest()[:32]


def wait(what: str, is_so: Callable[[], object]) -> None:
    if not soon(is_so, PATIENCE_SECONDS):
        sys.exit(f"never came true: {what}")


def is_healthy(node: Node) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(node.socket)
        client.sendall(b"GET /v1/cluster/health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return client.recv(4096).startswith(b"HTTP/1.1 200")


def written_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/io").read_text().split("write_bytes:")[1].split()[0]) / 2**20


def fill(
    files: list[Path], keys: int = KEYS, value: Callable[[int], bytes] = lambda _: os.urandom(256), seconds: int = DAY_SECONDS
) -> None:
    """Gives stopped voters sessions that were stored a millisecond apart, as docs/shard-file.md describes them."""
    path, *others = files
    path.parent.mkdir()
    began = time.time_ns() - (keys << 20) >> 20
    with closing(sqlite3.connect(path)) as file, file:
        file.executescript("""
            PRAGMA cache_size = -2000000;
            CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL);
            CREATE TABLE outrigger_expiry(key TEXT PRIMARY KEY, upd INTEGER NOT NULL, expires INTEGER NOT NULL);
            CREATE INDEX outrigger_expiry_due ON outrigger_expiry(expires);
        """)
        file.executemany("INSERT INTO kv VALUES(?, ?, ?)", ((name(n), value(n), began + n << 20) for n in range(keys)))
        file.execute("INSERT INTO outrigger_expiry SELECT key, upd, upd + ? FROM kv", [seconds * 10**9])
    for other in others:
        shutil.copytree(path.parent, other.parent)
    os.sync()


@contextmanager
def timed(node: Node, commands: Callable[[], list[str]]) -> Iterator[list[float]]:
    """Sends commands while the block runs, and collects their times in milliseconds."""
    times: list[float] = []
    is_over = Event()

    def send() -> None:
        while not is_over.wait(PAUSE_SECONDS) or len(times) < 2:
            began = time.perf_counter()
            ask(node.socket, *commands())
            times.append(1000 * (time.perf_counter() - began))

    with ThreadPoolExecutor() as pool:
        sending = pool.submit(send)
        try:
            yield times
        finally:
            is_over.set()
        sending.result()


def a_write() -> list[str]:
    return [f"SET {name(secrets.randbelow(KEYS))} {secrets.token_hex(128)} EX {DAY_SECONDS}"]


def spread(times: list[float]) -> str:
    return f"median {median(times):.1f} ms, p99 {quantiles(times, n=100, method='inclusive')[-1]:.1f} ms"


def start(home: Path, ports: list[int], stack: ExitStack) -> list[Node]:
    nodes = [Node(voter, port, ports, home, stack) for voter, port in zip(VOTERS, ports, strict=True)]
    wait("the voters serve", lambda: all(map(is_healthy, nodes)))
    return nodes


def stop(nodes: list[Node]) -> None:
    for node in nodes:
        node.process.terminate()
    for node in nodes:
        node.process.wait()


def report(what: str, seconds: float, processor_seconds: float, node: Node, file: Path) -> None:
    time.sleep(SETTLE_SECONDS)
    written, size = written_mib(node.process.pid), file.stat().st_size / 2**20
    print(f"{what}: {seconds:.1f} s, {processor_seconds:.1f} s of processor time on all nodes", end=", ")
    print(f"{written:.0f} MiB written for a file of {size:.0f} MiB ({written / size:.1f} x)", flush=True)
    if ask(node.socket, "DBSIZE") != [str(KEYS)]:
        sys.exit(f"{what} lacks keys")


def outrigger(home: Path, stack: ExitStack) -> float:
    ports = free_ports(len(VOTERS))
    (home / "key").touch(0o600)
    (home / "key").write_text(secrets.token_hex(32))
    # The Raft log knows rows that it has not written only from a conversion.
    with patch.dict(os.environ, OUTRIGGER_REPLICATION=""):
        stop(start(home, ports, stack))
    fill([home / voter / SHARD for voter in VOTERS])
    a, b, c = start(home, ports, stack)
    wait("the voters have compared rows", lambda: all(ask(node.socket, "READWRITE", "SCAN 0") for node in (a, b, c)))
    with timed(a, a_write), timed(b, lambda: ["READWRITE", "SCAN 0"]) as scans:
        time.sleep(USUAL_SECONDS)
    print(f"SCAN with quorum reads, beside writes: {spread(scans)}", flush=True)
    with timed(a, a_write) as usual:
        time.sleep(USUAL_SECONDS)
    stop([c])
    shutil.rmtree(home / "c")
    began, before = time.monotonic(), a.processor_seconds() + b.processor_seconds()
    with timed(a, a_write) as meanwhile:
        c = Node("c", ports[2], ports, home, stack)
        wait("the new disk votes", lambda: is_healthy(c))
        wait("the new disk has the rows", lambda: ask(c.socket, "SCAN 0"))
    seconds = time.monotonic() - began
    report("a new disk", seconds, sum(node.processor_seconds() for node in (a, b, c)) - before, c, home / "c" / SHARD)
    print(f"SET before: {spread(usual)}; meanwhile: {spread(meanwhile)}", flush=True)
    if os.environ.get("RESTORE") == "1":
        subprocess.run([BINARY, "backup", "--socket", a.socket, home / "backup"], check=True, capture_output=True)
        stop([a, b, c])
        for voter in VOTERS:
            shutil.rmtree(home / voter)
        nodes, began = start(home, ports, stack), time.monotonic()
        subprocess.run(
            [BINARY, "restore", "--yes", "--socket", a.socket, home / "backup"], check=True, capture_output=True
        )
        report(
            "a restore",
            time.monotonic() - began,
            sum(node.processor_seconds() for node in nodes),
            nodes[0],
            home / "a" / SHARD,
        )
    return seconds


def redis(home: Path, stack: ExitStack) -> float:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    primary, replica = str(home / "primary.sock"), str(home / "replica.sock")
    for path, own_port in (primary, port), (replica, 0):
        flags = {
            "bind": "127.0.0.1",
            "port": own_port,
            "unixsocket": path,
            "dir": home,
            "save": "",
            "repl-diskless-sync-delay": 0,
        }
        words = [word for flag, value in flags.items() for word in (f"--{flag}", str(value))]
        server = subprocess.Popen([os.environ.get("REDIS_SERVER", "redis-server"), *words], stdout=subprocess.DEVNULL)
        stack.enter_context(server)
        stack.callback(server.kill)
    wait("Redis serves", lambda: ask(primary, "PING") and ask(replica, "PING"))
    for first in range(0, KEYS, 10_000):
        numbers = range(first, min(first + 10_000, KEYS))
        ask(primary, *(f"SET {name(n)} {secrets.token_urlsafe(192)} EX {DAY_SECONDS}" for n in numbers))
    began = time.monotonic()
    ask(replica, f"REPLICAOF 127.0.0.1 {port}")
    wait("the replica has all keys", lambda: ask(replica, "DBSIZE") == [str(KEYS)])
    return time.monotonic() - began


def main() -> None:
    seconds = []
    for measure in outrigger, redis:
        with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
            seconds.append(measure(Path(home), stack))
    print(f"a Redis replica: {seconds[1]:.1f} s; the new disk took {seconds[0] / seconds[1]:.1f} x as long")


if __name__ == "__main__":
    main()
