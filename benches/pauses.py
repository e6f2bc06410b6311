#!/usr/bin/env python3
"""The longest waits of a reader and of a writer beside a transaction of 16,384 keys, on a node with one worker thread.

    cargo build --release && benches/pauses.py [PROGRAM]

Prints the medians of five rounds. Writes wait for the transaction's steps; local reads should not.
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

KEYS = 16_384
ROUNDS = 5
PATIENCE_SECONDS = 60


def connect(path: str) -> socket.socket:
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(PATIENCE_SECONDS)
    client.connect(path)
    return client


def longest_wait(path: str, command: bytes, reply: bytes, is_over: threading.Event) -> float:
    longest = 0.0
    with connect(path) as client:
        client.sendall(b"AUTH default~local any\r\n")
        client.recv(256)
        while not is_over.wait(0.005):
            began = time.perf_counter()
            client.sendall(command)
            if (got := client.recv(256)) != reply:
                sys.exit(f"{command!r} was answered {got!r}")
            longest = max(longest, time.perf_counter() - began)
    return longest


def one_round(path: str) -> tuple[float, float]:
    is_over = threading.Event()
    with ThreadPoolExecutor() as threads, connect(path) as client:
        read = threads.submit(longest_wait, path, b"GET absent\r\n", b"$-1\r\n", is_over)
        write = threads.submit(longest_wait, path, b"SET other v\r\n", b"+OK\r\n", is_over)
        try:
            client.sendall(b"MULTI\r\n" + b"".join(b"SET key-%d v\r\n" % n for n in range(KEYS)) + b"EXEC\r\n")
            client.shutdown(socket.SHUT_WR)
            replies = client.makefile("rb").read()
        finally:
            is_over.set()
    if replies.count(b"+OK") != 1 + KEYS:
        sys.exit(f"the transaction ended with {replies[-200:]!r}")
    return read.result(), write.result()


def main() -> None:
    program = os.path.realpath(sys.argv[1] if len(sys.argv) > 1 else "target/release/outrigger")
    environment = {"TOKIO_WORKER_THREADS": "1", "OUTRIGGER__TIMEOUTS__PROPOSE": f"{PATIENCE_SECONDS}s"}
    with tempfile.TemporaryDirectory() as directory:
        serve = [program, "serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
        node = subprocess.Popen(serve, cwd=directory, env=environment, stderr=subprocess.DEVNULL)
        try:
            while subprocess.run([program, "health"], cwd=directory, env={}, capture_output=True, check=False).returncode:
                if node.poll() is not None:
                    sys.exit(f"the node ended with {node.returncode}")
                time.sleep(0.05)
            reads, writes = zip(*(one_round(f"{directory}/outrigger.sock") for _ in range(ROUNDS)), strict=True)
        finally:
            node.kill()
            node.wait()
    read, write = median(reads), median(writes)
    print(f"longest read {read * 1000:.1f} ms, longest write {write * 1000:.1f} ms, ratio {read / write:.2f}")


if __name__ == "__main__":
    main()
