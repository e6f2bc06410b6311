#!/usr/bin/env python3
"""Whether memory, files and p99 level off: BullMQ beside expiring sessions, on two observers of three voters.

    cargo build --release && benches/soak.py DIRECTORY

Each observer has a producer and a worker, with the plain URL. Every ninth job is delayed, and 100 jobs and 1,000 events are kept.
A session is written through one observer and read through the other. It lasts a fifteenth of the run, and the grace period of
tombstones is a thirtieth. memory_max is 256 MiB. Memory, files and tombstones are those of the voter or observer that has most.

Prints the last third beside the middle third. Leaves samples.csv, soak.svg, and the nodes' data and log in DIRECTORY.
Ends with status 1 if a job is lost or run twice, or a client gets an error. Needs Linux, node and npm. These may be set:

    BINARY     target/release/outrigger
    MINUTES    30
    JOBS       3 a second
    SESSIONS   10 a second
    NODE_PATH  a node_modules with bullmq and ioredis, instead of installing them
"""

import csv
import json
import math
import os
import re
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import mean

from fleet import processor_seconds
from plots import heading, text
from pods import deploy
from queues import BENCHES, JOB, ask, install_libraries, positive, process, soon
from usage import begin, files_mib, memory_mib, p99, say

MINUTES, JOBS, SESSIONS = positive("MINUTES", 30), positive("JOBS", 3), positive("SESSIONS", 10)
LIFETIME_SECONDS, GRACE_SECONDS, SAMPLES = 4 * MINUTES, 2 * MINUTES, min(90, 12 * MINUTES)
PODS = ["observer-0", "observer-1"]
CALLS = {"job": "job, until done", "add": "adding a job", "set": "SET", "get": "GET"}
ROLES = ["voter", "observer"]
COLOURS = ["#0969da", "#bc4c00", "#1a7f37", "#6e7781"]
LEFT, RIGHT, TOP, PANEL_HEIGHT, PANEL_STEP = 70, 736, 92, 110, 152
# The label of each column that a panel shows.
PANELS = {
    "Resident memory, MiB": {f"{role}_memory_mib": role for role in ROLES},
    "All files, MiB": {f"{role}_files_mib": role for role in ROLES},
    "The shard's file, KiB": {f"{role}_shard_kib": role for role in ROLES},
    "Tombstones": {f"{role}_tombstones": role for role in ROLES},
    "p99, ms": {f"{call}_p99_ms": label for call, label in CALLS.items()},
}

Sample = dict[str, float]


def address(node: Path, section: str) -> str:
    return str(tomllib.loads((node / "node.toml").read_text())[section]["listen"])


def tombstones(node: Path) -> float:
    with suppress(OSError, HTTPException), closing(HTTPConnection(address(node, "admin"), timeout=3)) as connection:
        connection.request("GET", "/metrics")
        if found := re.search(rb"^outrigger_tombstones (\S+)", connection.getresponse().read(), re.MULTILINE):
            return float(found[1])
    return math.nan


def taken(home: Path, pids: dict[str, int]) -> Iterator[tuple[str, float]]:
    for role in ROLES:
        names = [name for name in pids if name.startswith(role)]
        yield f"{role}_memory_mib", max(memory_mib(pids[name]) for name in names)
        yield f"{role}_files_mib", max(files_mib(home / name / "data") for name in names)
        yield f"{role}_shard_kib", 1024 * max(files_mib(home / name / "data/_", "default.db") for name in names)
        yield f"{role}_tombstones", max(tombstones(home / name) for name in names)


def known(samples: list[Sample], column: str) -> dict[float, float]:
    """A column's figures, by the minute."""
    return {sample["minute"]: sample[column] for sample in samples if not math.isnan(sample[column])}


def x_of(minute: float) -> float:
    return round(LEFT + (RIGHT - LEFT) * minute / MINUTES, 1)


def panel(title: str, samples: list[Sample], top: int) -> Iterator[str]:
    lines, bottom = {label: known(samples, column) for column, label in PANELS[title].items()}, top + PANEL_HEIGHT
    most = max([1, *(figure for line in lines.values() for figure in line.values())])
    step = next(step for power in range(12) for digit in (1, 2, 3, 5) if 4 * (step := digit * 10**power) >= most)
    yield text(LEFT, top - 10, title, 'font-size="13" font-weight="bold"')
    for n in range(5):
        y = bottom - n * PANEL_HEIGHT / 4
        yield f'<path d="M{LEFT} {y}H{RIGHT}" stroke="#d8dee4"/>'
        yield text(LEFT - 8, y + 4, f"{n * step:,}", 'text-anchor="end" fill="#57606a"')
    legend = ""
    for (label, line), colour in zip(lines.items(), COLOURS, strict=False):
        points = " ".join(f"{x_of(at)},{bottom - PANEL_HEIGHT * figure / (4 * step):.1f}" for at, figure in line.items())
        yield f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="1.6"/>'
        legend += f'<tspan dx="{14 if legend else 0}" fill="{colour}">{label}</tspan>'
    yield text(RIGHT, top - 10, legend, 'font-weight="bold" text-anchor="end"')


def plot(samples: list[Sample]) -> str:
    axis = TOP + (len(PANELS) - 1) * PANEL_STEP + PANEL_HEIGHT + 20
    legend = f"{JOBS} jobs and {SESSIONS} new sessions a second. Sessions last {LIFETIME_SECONDS} s, tombstones {GRACE_SECONDS} s."
    method = "Three voters and two observers on one machine. Of each kind, the node that takes most is shown."
    lines = [
        *heading(axis + 40, "BullMQ beside expiring sessions", legend),
        *(line for n, title in enumerate(PANELS) for line in panel(title, samples, TOP + n * PANEL_STEP)),
        *(text(x_of(at), axis, f"{at} min", 'text-anchor="middle"') for at in range(0, MINUTES + 1, MINUTES // 6 or 1)),
        text(20, axis + 26, method, 'fill="#57606a"'),
        "</svg>\n",
    ]
    return "\n".join(lines)


def keep(home: Path, samples: list[Sample]) -> None:
    with (home / "samples.csv").open("w", newline="") as file:
        csv.writer(file).writerows([list(samples[0]), *(sample.values() for sample in samples)])
    (home / "soak.svg").write_text(plot(samples))


def compare(samples: list[Sample], times: list[dict[str, list[float]]]) -> None:
    def summary(column: str, third: slice) -> tuple[float, float]:
        figures = list(known(samples[third], column).values()) or [math.nan]
        if column in times[0]:
            return p99([took for sample in times[third] for took in sample[column]]), max(figures)
        return mean(figures), max(figures)

    say("The mean, or the p99 of all calls, and in brackets the highest sample:")
    say("| | middle third | last third | ratio |\n| --- | --- | --- | --- |")
    for column in list(samples[0])[1:]:
        middle, last = (summary(column, slice(n * SAMPLES // 3, (n + 1) * SAMPLES // 3)) for n in (1, 2))
        ratio = f"{last[0] / middle[0]:.2f}" if middle[0] else ""
        say(f"| {column} | {middle[0]:,.1f} ({middle[1]:,.1f}) | {last[0]:,.1f} ({last[1]:,.1f}) | {ratio} |")


def measure(home: Path, stack: ExitStack) -> None:
    pids = deploy(stack, home, PODS)
    if not soon(lambda: all(ask(f"{home}/{pod}/outrigger.sock", "DEL ready") for pod in PODS)):
        sys.exit("the nodes did not start:\n" + (home / "log").read_text())
    settings = {"urls": [f"redis://{address(home / pod, 'socket')}" for pod in PODS], "job": JOB, "samples": SAMPLES}
    settings |= {"seconds": 60 * MINUTES, "jobs": JOBS, "sessions": SESSIONS, "lifetime": LIFETIME_SECONDS}
    load = stack.enter_context(process("node", BENCHES / "bull/paced.js", json.dumps(settings)))

    def read() -> str:
        assert load.stdout
        line = load.stdout.readline() or sys.exit("FAILED: the load ended without a result")
        if ended := [name for name, pid in pids.items() if not memory_mib(pid)]:
            sys.exit(f"FAILED: {', '.join(ended)} ended: see {home}/log")
        return line

    def used() -> tuple[float, float]:
        return time.monotonic(), sum(map(processor_seconds, [*pids.values(), load.pid, os.getpid()]))

    read()
    samples, times, errors, before = [], [], Counter[str](), used()
    for n in range(1, SAMPLES + 1):
        news, now = json.loads(read()), used()
        errors.update(news["errors"])
        times.append({f"{call}_p99_ms": news[call] for call in CALLS})
        sample = {"minute": n * MINUTES / SAMPLES, **dict(taken(home, pids))}
        sample |= {column: p99(each) for column, each in times[-1].items()}
        sample |= {"jobs_waiting": news["waiting"], "errors": len(news["errors"])}
        sample["millicores"], before = 1000 * (now[1] - before[1]) / (now[0] - before[0]), now
        samples.append({column: round(figure, 2) for column, figure in sample.items()})
        keep(home, samples)
        if n == 1:
            say(*sample)
        say(*(f"{figure:7.1f}" for figure in sample.values()), *news["errors"][:1])
    compare(samples, times)
    totals = json.loads(read())
    errors.update(totals["errors"])
    say("{added:,} jobs: {lost} lost, {doubled} run twice; {unanswered} calls unanswered,".format(**totals), errors.total(), "errors")
    for error, count in errors.most_common(10):
        say(f"  {count:,} x {error}")
    if errors or totals["lost"] or totals["doubled"] or totals["unanswered"]:
        sys.exit("FAILED")


def main() -> None:
    if not sys.argv[1:]:
        sys.exit(__doc__)
    # Larger caches would still be filling when the run ends.
    os.environ["OUTRIGGER__NODE__MEMORY_MAX"] = "256MiB"
    os.environ["OUTRIGGER__STORE__TOMBSTONE_GRACE"] = f"{GRACE_SECONDS}s"
    with ExitStack() as stack:
        home = begin(stack, __doc__)
        if any(home.iterdir()):
            sys.exit(f"{home} has files: name a new directory")
        if not os.environ.get("NODE_PATH") and not (BENCHES / "bull/node_modules/bullmq").exists():
            install_libraries()
        measure(home, stack)


if __name__ == "__main__":
    main()
