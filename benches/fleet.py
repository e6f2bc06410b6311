#!/usr/bin/env python3
"""What a fleet of observers costs: processor time of three voters without it, and then with it, in one run.

    cargo build --release -p outrigger && benches/fleet.py
    OBSERVERS=50,100,200 benches/fleet.py

All observers use the one shard. Each row gives the millicores of an idle observer and of an idle voter, and what the
voters spend while 1,000 keys are written at 200 a second: through one voter, and through all observers in turn.
Ends with status 1 if an observer lacks a write afterwards. These may be set:

    BINARY        target/release/outrigger
    OBSERVERS     50, or several sizes
    ROUNDS        3, of which the median is printed
    SECONDS_EACH  10, of idleness
"""

import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from queues import BINARY, READ_LOCALLY, ask, positive, soon

SIZES = sorted(int(size) for size in (os.environ.get("OBSERVERS") or "50").split(","))
ROUNDS, IDLE_SECONDS = positive("ROUNDS", 3), positive("SECONDS_EACH", 10)
WRITES, RATE, VALUE = 1_000, 200, "x" * 200
VOTERS = ["a", "b", "c"]
# Rows reach their files within this time, and comparisons with newcomers end.
SETTLE_SECONDS = 6
START_SECONDS = 60


def processor_seconds(pid: int) -> float:
    """By the process's own clock, as in clock_getcpuclockid(3). /proc counts in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


class Node:
    def __init__(self, name: str, port: int, seeds: list[int], home: Path, stack: ExitStack) -> None:
        self.socket = str(home / f"{name}.sock")
        flags = {
            "socket": self.socket,
            "name": name,
            "data-dir": home / name,
            "listen": f"127.0.0.1:{port}",
            "admin": "127.0.0.1:0",
            "key-file": home / "key",
            "voter": ",".join(VOTERS),
            "seed": ",".join(f"127.0.0.1:{seed}" for seed in seeds),
        }
        command = [str(BINARY), "serve", "--exit-with-parent", *(f"--{flag}={value}" for flag, value in flags.items())]
        with (home / f"{name}.log").open("a") as log:
            self.process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log))
        stack.callback(self.process.kill)

    def processor_seconds(self) -> float:
        return processor_seconds(self.process.pid)

    def wait_for_keys(self, count: int) -> None:
        if not soon(lambda: ask(self.socket, READ_LOCALLY, "DBSIZE")[1] == str(count), START_SECONDS):
            sys.exit(f"{self.socket} lacks some of {count} keys")


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
        for probe in probes:
            probe.bind(("127.0.0.1", 0))
        return [probe.getsockname()[1] for probe in probes]


def spent(groups: list[list[Node]], work: Callable[[], None]) -> list[float]:
    """The processor seconds of each group during the work: medians of the rounds."""
    rounds = []
    for _ in range(ROUNDS):
        before = [sum(node.processor_seconds() for node in group) for group in groups]
        work()
        after = [sum(node.processor_seconds() for node in group) for group in groups]
        rounds.append([end - start for start, end in zip(before, after, strict=True)])
    return [median(column) for column in zip(*rounds, strict=True)]


def write(writers: list[Node], written: list[str]) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in writers]
        for client, writer in zip(clients, writers, strict=True):
            client.connect(writer.socket)
        began = time.monotonic()
        for number in range(WRITES):
            time.sleep(max(0, began + number / RATE - time.monotonic()))
            client, key = clients[number % len(clients)], f"key:{len(written)}"
            client.sendall(f"SET {key} {VALUE}\r\n".encode())
            if (reply := client.recv(1024)) != b"+OK\r\n":
                sys.exit(f"a write failed: {reply!r}")
            written.append(key)


def measure(voters: list[Node], observers: list[Node], written: list[str]) -> list[float]:
    """Millicores of an idle observer and voter, and the voters' seconds for writes through a voter and observers."""
    time.sleep(SETTLE_SECONDS)
    idle = spent([observers, voters], lambda: time.sleep(IDLE_SECONDS))
    figures = [1000 * idle[0] / IDLE_SECONDS / max(1, len(observers)), 1000 * idle[1] / IDLE_SECONDS / len(voters)]
    figures += spent([voters], lambda: write(voters[:1], written))
    figures += spent([voters], lambda: write(observers, written)) if observers else [0]
    for observer in observers:
        observer.wait_for_keys(len(written))
    return figures


def main() -> None:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fleet")))
        (home / "key").touch(0o600)
        (home / "key").write_text(secrets.token_hex(32))
        seeds, written = free_ports(len(VOTERS)), ["first"]
        voters = [Node(name, port, seeds, home, stack) for name, port in zip(VOTERS, seeds, strict=True)]
        if not soon(lambda: ask(voters[0].socket, f"SET first {VALUE}"), START_SECONDS):
            sys.exit("the voters did not start:\n" + (home / "a.log").read_text())
        observers: list[Node] = []
        _, idle_voter, alone, _ = measure(voters, observers, written)
        print("| observers | idle observer | idle voter | writes through a voter | through the observers |")
        print("| --- | --- | --- | --- | --- |")
        print(f"| 0 | | {idle_voter:.1f} m | {alone:.2f} s | |", flush=True)
        for size in SIZES:
            observers += [Node(f"web-7d9c5b6f44-{n:05}", 0, seeds, home, stack) for n in range(len(observers), size)]
            for observer in observers:
                observer.wait_for_keys(len(written))
            idle_observer, idle_voter, *writes = measure(voters, observers, written)
            ratios = " | ".join(f"{seconds / alone:.1f} x" for seconds in writes)
            print(f"| {size} | {idle_observer:.1f} m | {idle_voter:.1f} m | {ratios} |", flush=True)


if __name__ == "__main__":
    main()
