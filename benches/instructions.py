#!/usr/bin/env python3
"""Counts the instructions that a GET through one voter takes on all three nodes, in each of some builds.

    benches/instructions.py BEFORE target/release/outrigger

The counts show differences that are too small for builds.py and for a profile. They leave out the kernel's work, and
what the nodes do in as long a time without clients. Needs valgrind. The profiles stay in target/instructions/, for
callgrind_annotate.
"""

import shlex
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import queues

PROFILES = queues.BENCHES.parent / "target/instructions"
# Most of the nodes' periodic work happens a whole number of times in so many seconds, so that it can be subtracted.
SECONDS = 10
# Each has a client of its own.
KEYS = [f"key:{n:04}" for n in range(16)]
USERS = {"local": "default~local", "leased": "default", "checked": "default~quorum"}


def read(clients: list[queues.Connection], seconds: float) -> int:
    """Has all clients read for so long, and returns the number of reads."""
    reads, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        for client, key in zip(clients, KEYS, strict=True):
            client.send(["GET", key])
        if any(client.read() != queues.JOB for client in clients):
            sys.exit("FAILED: a GET has not returned its value")
        reads += len(clients)
    return reads


def control(nodes: dict[str, int], option: str) -> None:
    subprocess.run(["callgrind_control", option, *map(str, nodes.values())], capture_output=True, check=True)


def take_count(nodes: dict[str, int], profiles: Path) -> int:
    """The instructions of all nodes since their counts were zeroed. Moves their profiles into a new directory."""
    control(nodes, "--dump")
    profiles.mkdir()
    dumps = [dump.rename(profiles / dump.name) for dump in list(profiles.parent.glob("node.*.*"))]
    if len(dumps) != len(nodes):
        sys.exit(f"FAILED: only {len(dumps)} nodes have written a profile. Their logs are in {profiles.parent}")
    lines = (line for dump in dumps for line in dump.read_text().splitlines())
    return sum(int(line.split()[1]) for line in lines if line.startswith("totals:"))


def per_read(nodes: dict[str, int], profiles: Path, user: str) -> float:
    with ExitStack() as stack:
        clients = [stack.enter_context(queues.Connection(next(iter(nodes)))) for _ in KEYS]
        for client in clients:
            client.ask(["AUTH", user, "any"])
        read(clients, 2)
        control(nodes, "--zero")
        reads = read(clients, SECONDS)
        busy = take_count(nodes, profiles)
        control(nodes, "--zero")
        time.sleep(SECONDS)
        return (busy - take_count(nodes, profiles.with_suffix(".idle"))) / reads


def measure(program: Path, profiles: Path) -> list[float]:
    profiles.mkdir(parents=True)
    command = ["valgrind", "--tool=callgrind", "--trace-children=yes", "--fair-sched=yes", "--instr-atstart=no"]
    command += [f"--log-file={profiles}/log.%p", f"--callgrind-out-file={profiles}/node.%p", str(program)]
    wrapper = profiles / "outrigger"
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    wrapper.chmod(0o755)
    with queues.outrigger(wrapper) as nodes:
        queues.ask(next(iter(nodes)), *(["SET", key, queues.JOB] for key in KEYS))
        queues.rest(nodes)
        control(nodes, "--instr=on")
        return [per_read(nodes, profiles / name, user) for name, user in USERS.items()]


def main() -> None:
    programs = [Path(argument).resolve() for argument in sys.argv[1:]]
    if not programs or not all(program.is_file() for program in programs) or not shutil.which("valgrind"):
        sys.exit(__doc__)
    shutil.rmtree(PROFILES, ignore_errors=True)
    print(*(f"{name:>10}" for name in USERS))
    for number, program in enumerate(programs, 1):
        print(*(f"{each:10,.0f}" for each in measure(program, PROFILES / str(number))), "", program, flush=True)


if __name__ == "__main__":
    main()
