#!/usr/bin/env python3
"""Published messages on a three-node dev cluster beside one redis-server, in turns. Prints the medians of five rounds.

    cargo build --release && benches/messages.py [PROGRAM]

Needs redis-server and redis-benchmark.
"""

import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from statistics import median

PAYLOAD = "x" * 100
MESSAGE_BYTES = len(f"*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$100\r\n{PAYLOAD}\r\n")


def connect(path: str, command: bytes) -> socket.socket:
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(30)
    client.connect(path)
    client.sendall(command + b"\r\n")
    client.recv(100)
    return client


def receive(client: socket.socket, size: int) -> None:
    while size > 0:
        piece = client.recv(min(size, 1 << 16))
        if not piece:
            sys.exit("the subscriber was cut off")
        size -= len(piece)


def rate(pipeline: int, count: int, publisher: str, subscriber: str) -> float:
    """Messages a second that one subscriber gets from 16 publishers."""
    load = ["redis-benchmark", "-s", publisher, "-c", "16", "-P", str(pipeline), "-n", str(count)]
    with connect(subscriber, b"SUBSCRIBE c") as listener:
        began = time.perf_counter()
        with subprocess.Popen([*load, "PUBLISH", "c", PAYLOAD], stdout=subprocess.DEVNULL):
            receive(listener, count * MESSAGE_BYTES)
            return count / (time.perf_counter() - began)


def delay(publisher: str, subscriber: str) -> float:
    """Microseconds from sending a message to having it."""
    times = []
    with connect(subscriber, b"SUBSCRIBE c") as listener, connect(publisher, b"PING") as sender:
        for _ in range(2000):
            began = time.perf_counter()
            sender.sendall(f"PUBLISH c {PAYLOAD}\r\n".encode())
            receive(listener, MESSAGE_BYTES)
            times.append(time.perf_counter() - began)
            sender.recv(100)
    return median(times) * 1e6


def start(stack: ExitStack, ready: str, *command: str) -> None:
    server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    stack.callback(server.terminate)
    if not any(ready in line for line in server.stdout or []):
        sys.exit(f"{command[0]} did not start")


def main(program: str = "target/release/outrigger") -> None:
    rows: dict[str, Callable[[str, str], float]] = {
        "messages/s": partial(rate, 1, 80_000),
        "messages/s, 16 in a pipeline": partial(rate, 16, 512_000),
        "delay in us": delay,
    }
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        a, b, peer = f"{home}/d/a/outrigger.sock", f"{home}/d/b/outrigger.sock", f"{home}/r"
        start(stack, "Ctrl-C", program, "dev", "--dir", f"{home}/d")
        start(stack, "to accept connections", "redis-server", "--port", "0", "--unixsocket", peer, "--save", "")
        print(f"{'':30}{'same node':>12}{'other node':>12}{'Redis':>12}{'same/Redis':>12}")
        for title, measure in rows.items():
            rounds = [(measure(a, a), measure(a, b), measure(peer, peer)) for _ in range(5)]
            same, other, redis = (median(column) for column in zip(*rounds, strict=True))
            print(f"{title:30}{same:12.0f}{other:12.0f}{redis:12.0f}{same / redis:12.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
