#!/usr/bin/env python3
"""What a shard of many sessions costs to fill, count and empty, on a three-node dev cluster.

    cargo build --release && benches/sessions.py [PROGRAM [KEYS]]

A session has a random name, 256 bytes and an expiry. Four connections to one node send pipelines of 250. Processor time is that of all
three nodes, and bytes are those written to one disk. Files are written in bursts, so compare several lines. Needs Linux.
"""

import os
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

CONNECTIONS, PIPELINE, STEPS = 4, 250, 10
SET = b"*5\r\n$3\r\nSET\r\n$40\r\nsession:%s\r\n$256\r\n%s\r\n$2\r\nEX\r\n$5\r\n86400\r\n"


def ask(path: Path, command: str) -> str:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(path))
        connection.sendall(command.encode() + b"\r\n")
        return connection.recv(4096).decode().strip().splitlines()[-1]


def load(path: Path, keys: int) -> list[bytes]:
    """Returns the errors."""
    errors: list[bytes] = []
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.connect(str(path))
        for _ in range(keys // PIPELINE):
            connection.sendall(b"".join(SET % (os.urandom(16).hex().encode(), os.urandom(256)) for _ in range(PIPELINE)))
            errors += (reply for _ in range(PIPELINE) if (reply := replies.readline()) != b"+OK\r\n")
    return errors


def used(dev: int, since: tuple[float, ...] = (0, 0, 0)) -> tuple[float, ...]:
    """Seconds, seconds of processor time, and bytes."""
    nodes = [Path("/proc", pid) for task in Path(f"/proc/{dev}/task").iterdir() for pid in (task / "children").read_text().split()]
    ticks = sum(int(field) for node in nodes for field in (node / "stat").read_text().rsplit(")", 1)[1].split()[11:13])
    written = sum(int((node / "io").read_text().split("write_bytes:")[1].split()[0]) for node in nodes)
    totals = time.perf_counter(), ticks / os.sysconf("SC_CLK_TCK"), written / len(nodes)
    return tuple(now - then for now, then in zip(totals, since, strict=True))


def measure(dev: int, path: Path, keys: int) -> None:
    step = keys // STEPS
    for stored in range(step, keys + 1, step):
        before = used(dev)
        with ThreadPoolExecutor(CONNECTIONS) as threads:
            errors = [error for part in threads.map(load, [path] * CONNECTIONS, [step // CONNECTIONS] * CONNECTIONS) for error in part]
        seconds, processor, written = used(dev, before)
        cost = f"{processor / step * 1e6:.0f} us and {written / step:.0f} bytes a key"
        print(f"to {stored}: {step / seconds:.0f} a second, {cost}, {len(errors)} errors", *errors[:1], flush=True)
    # The first count finds many keys in memory, and the second finds all in the file.
    for pause, command in [(0, "DBSIZE"), (12, "DBSIZE"), (0, "INFO keyspace")]:
        time.sleep(pause)
        time_command(dev, path, command)
    measure_flush(dev, path)


def time_command(dev: int, path: Path, command: str) -> None:
    before = used(dev)
    reply = ask(path, command)
    seconds, processor, _ = used(dev, before)
    print(f"{command}: {reply} in {seconds:.3f} s, {processor:.1f} s of processor time", flush=True)


def keep_writing(path: Path, stop: threading.Event) -> tuple[list[float], int]:
    """Returns how long each SET took, and how many failed."""
    waits, errors = [], 0
    while not stop.wait(0.01):
        began = time.perf_counter()
        errors += ask(path, "SET login 1") != "+OK"
        waits.append(time.perf_counter() - began)
    return sorted(waits), errors


def measure_flush(dev: int, path: Path) -> None:
    """Flushes, and waits until the first node's file has no session. Meanwhile a client of another node keeps writing."""
    home, stop, before = path.parent.parent, threading.Event(), used(dev)
    file = next(path.parent.glob("**/_/default.db"))
    with ThreadPoolExecutor(1) as threads, closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as rows:
        writing = threads.submit(keep_writing, home / "b/outrigger.sock", stop)
        try:
            for command in ["FLUSHDB", "DBSIZE"]:
                time_command(dev, path, command)
            while rows.execute("SELECT 1 FROM kv WHERE key > 'session:' LIMIT 1").fetchall():
                time.sleep(1)
        finally:
            stop.set()
        free, pages = (rows.execute(f"PRAGMA {count}").fetchone()[0] for count in ["freelist_count", "page_count"])
    (seconds, processor, _), (waits, errors) = used(dev, before), writing.result()
    print(f"the rows are gone after {seconds:.0f} s and {processor:.0f} s of processor time; {free / pages:.0%} of the file is free")
    print(f"another client's SET: p99 {waits[len(waits) * 99 // 100] * 1000:.0f} ms, longest {waits[-1]:.2f} s, {errors} errors")


def main(program: str = "target/release/outrigger", keys: str = "1000000") -> None:
    with tempfile.TemporaryDirectory() as home:
        command = [program, "dev", "--nodes", "3", "--dir", home]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as dev:
            try:
                if not any("redis://" in line for line in dev.stdout or []):
                    sys.exit("the cluster did not start")
                measure(dev.pid, Path(home, "a/outrigger.sock"), int(keys))
            finally:
                dev.terminate()


if __name__ == "__main__":
    main(*sys.argv[1:])
