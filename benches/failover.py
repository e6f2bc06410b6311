#!/usr/bin/env python3
"""One program on Outrigger and on Valkey with Sentinel, while a voter or the primary is killed, paused and cut off.

    cargo build --release && benches/failover.py docs/images/failover.svg

Three machines each have a server and a pod. Each pod appends a job to one shared list, waits 10 ms, and goes on with the next
job, also after an error. Its client is redis-py, with a timeout of one second and no retries.

    killed    the server gets SIGKILL, and stays dead
    paused    the server gets SIGSTOP, and ten seconds later SIGCONT
    cut off   the server's machine, with its pod, loses all packets for ten seconds

    Outrigger       three voters, and a sidecar without a copy in each pod, as with preset: redis
    Valkey          a primary, two replicas and three Sentinels. The servers have their default settings.
                    Sentinel has down-after-milliseconds 5000, where its default is 30000, and failover-timeout 2000
    durable Valkey  the same with down-after-milliseconds 1000, appendfsync always and min-replicas-to-write 1.
                    The program sends WAIT and WAITAOF with each write

Each run has new clusters, and the three systems run side by side. The rounds take the voters in turn, so one of them hits
the voter at which the list's commands run. Prints the worst figures of the rounds as Markdown, and draws the rounds with the
longest pauses if a file is named. A pause is the time between two acknowledged writes of a pod that is not cut off itself.
Ends with status 1 if Outrigger lost an acknowledged job or has one twice. Takes about five minutes.

Needs root, Linux with ip, unshare and nsenter, Valkey, and redis-py (pip install redis). These may be set:

    BINARY         target/release/outrigger
    VALKEY_SERVER  valkey-server, from PATH
    ROUNDS         3
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from cloud import first_line, install
from failover_systems import HOSTS, SETTLE_SECONDS, Machines, Running, outrigger, valkey
from plots import heading, text
from queues import BENCHES, BINARY, ROUNDS

BEFORE_SECONDS, FAULT_SECONDS, AFTER_SECONDS = 3, 10, 4
FAULTS = ["killed", "paused", "cut off"]
# The plot has a row for each system, a column for each fault, and in each of these panels a lane for each pod.
LEFT, TOP, COLUMN_STEP, PANEL_WIDTH, ROW_STEP, LANE_STEP = 132, 92, 208, 192, 62, 9
KEPT, LOST, FAILED = "#54aeff", "#cf222e", "#d4a72c"
SUBTITLES = {"Outrigger": "as the chart has it", "Valkey": "Sentinel waits 5 s", "durable Valkey": "Sentinel waits 1 s"}

Starter = Callable[[Machines, str], Running]


class Call(NamedTuple):
    job: str
    # In seconds from the fault.
    began: float
    ended: float
    error: str


@dataclass
class Run:
    fault: str
    # Of each pod, first the one on the server's machine.
    pods: list[list[Call]]
    stored: Counter[str]

    def calls(self) -> Iterator[Call]:
        return (call for pod in self.pods for call in pod)

    def is_lost(self, call: Call) -> bool:
        return not call.error and not self.stored[call.job]

    def lost(self) -> int:
        return sum(map(self.is_lost, self.calls()))

    def errors(self, pods: slice = slice(None)) -> int:
        return sum(bool(call.error) for pod in self.pods[pods] for call in pod)

    def pause(self) -> float:
        # A pod that has not recovered in the end has waited until then.
        pods = self.pods[self.fault == "cut off" :]
        ends = ([call.ended for call in pod if not call.error] + [pod[-1].ended] for pod in pods)
        return max(later - earlier for pod in ends for earlier, later in pairwise(pod) if later > 0)

    def usual_ms(self) -> float:
        return 1000 * median(call.ended - call.began for call in self.calls() if call.ended < 0)


def tell(program: subprocess.Popen[str]) -> None:
    print(file=program.stdin, flush=True)


def disturb(fault: str, machines: Machines, host: str, server: int) -> None:
    if fault == "cut off":
        machines.plug(host, False)
    else:
        os.kill(server, signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
    time.sleep(FAULT_SECONDS)
    if fault == "cut off":
        machines.plug(host, True)
    elif fault == "paused":
        os.kill(server, signal.SIGCONT)


def measure(fault: str, victim: str, start: Starter) -> Run:
    hosts = sorted(HOSTS, key=lambda host: host != victim)
    with ExitStack() as stack:
        machines = Machines(stack)
        system, programs = start(machines, victim), []
        for host in hosts:
            settings = json.dumps({"name": host, "sentinels": system.sentinels, "waits": system.waits})
            programs.append(machines.start(host, sys.executable, BENCHES / "failover_program.py", settings))
        for program in programs:
            first_line(program, SETTLE_SECONDS)
        for program in programs:
            tell(program)
        time.sleep(BEFORE_SECONDS)
        zero = time.monotonic()
        disturb(fault, machines, victim, system.servers[victim])
        time.sleep(AFTER_SECONDS)
        for program in programs:
            tell(program)
        reports = [json.loads(first_line(program, SETTLE_SECONDS)) for program in programs]
        system.settle(hosts[fault == "killed" :])
        tell(programs[-1])
        stored = Counter(json.loads(first_line(programs[-1], SETTLE_SECONDS)))
    pods = [[Call(job, began - zero, ended - zero, error) for job, began, ended, error in pod] for pod in reports]
    return Run(fault, pods, stored)


def worst(runs: list[Run]) -> tuple[str, str, str]:
    """The lost writes, the errors and the pause."""
    pause = max(map(Run.pause, runs))
    return f"{max(map(Run.lost, runs)):,}", f"{max(map(Run.errors, runs)):,}", f"{pause:.{2 if pause < 1 else 1}f} s"


def panel(runs: list[Run], left: int, top: int) -> Iterator[str]:
    scale = PANEL_WIDTH / (BEFORE_SECONDS + FAULT_SECONDS + AFTER_SECONDS)

    def column(seconds: float) -> int:
        return min(max(int((seconds + BEFORE_SECONDS) * scale), 0), PANEL_WIDTH - 1)

    run = max(runs, key=Run.pause)
    for lane, pod in enumerate(run.pods):
        y = top + lane * LANE_STEP + 4
        yield f'<path d="M{left} {y}h{PANEL_WIDTH}" stroke="#eaeef2" stroke-width="7"/>'
        ends = [(FAILED if call.error else LOST if run.is_lost(call) else KEPT, column(call.ended)) for call in pod]
        for colour in KEPT, FAILED, LOST:
            if marks := "".join(f"M{left + x} {y}h1.2" for x in sorted({x for own, x in ends if own == colour})):
                yield f'<path d="{marks}" stroke="{colour}" stroke-width="7"/>'
    for seconds in [0] if run.fault == "killed" else [0, FAULT_SECONDS]:
        yield f'<path d="M{left + column(seconds)} {top - 3}v{3 * LANE_STEP + 5}" stroke="#1f2328"/>'
    lost, errors, pause = worst(runs)
    emphasis = f'font-weight="bold" fill="{LOST}"' if lost != "0" else 'font-weight="bold"'
    figures = f"<tspan {emphasis}>{lost} lost</tspan>, {errors} error{'s' * (errors != '1')}, {pause} pause"
    yield text(left, top + 3 * LANE_STEP + 15, figures, 'font-size="11"')


def plot(results: dict[str, dict[str, list[Run]]], version: str) -> str:
    bottom = TOP + len(results) * ROW_STEP
    colours = {KEPT: "acknowledged", LOST: "acknowledged, and lost", FAILED: "error", "#eaeef2": "waiting"}
    legend = "&#160;&#160; ".join(f'<tspan fill="{colour}">&#9632;</tspan> {words}' for colour, words in colours.items())
    lines = heading(bottom + 32, "Three pods write while a voter, or the primary, fails", f"A lane for each pod: {legend}")
    titles = "killed", f"paused for {FAULT_SECONDS} s", f"cut off for {FAULT_SECONDS} s, with a pod"
    lines += (text(LEFT + n * COLUMN_STEP, TOP - 12, title, 'font-weight="bold"') for n, title in enumerate(titles))
    for row, (name, faults) in enumerate(results.items()):
        top = TOP + row * ROW_STEP
        lines.append(text(20, top + 11, name, 'font-weight="bold"'))
        lines.append(text(20, top + 26, SUBTITLES[name], 'font-size="11" fill="#57606a"'))
        for n, fault in enumerate(FAULTS):
            lines += panel(faults[fault], LEFT + n * COLUMN_STEP, top)
    method = f"The worst figures of {ROUNDS} rounds, beside Valkey {version}. The pause is that of pods that are not cut off."
    return "\n".join([*lines, text(20, bottom + 14, method, 'font-size="11" fill="#57606a"'), "</svg>\n"])


def show(results: dict[str, dict[str, list[Run]]]) -> None:
    print("| the server is | | acknowledged writes lost | errors | of these, in the other machines' pods | longest pause |")
    print("| --- " * 6 + "|")
    for fault in FAULTS:
        for name, faults in results.items():
            lost, errors, pause = worst(faults[fault])
            elsewhere = max(run.errors(slice(1, None)) for run in faults[fault])
            print(f"| {fault} | {name} | {lost} | {errors} | {elsewhere:,} | {pause} |")
    usual = (f"{name} {median(run.usual_ms() for run in faults['killed']):.2f} ms" for name, faults in results.items())
    print(f"\nThe median write before the fault: {', '.join(usual)}.")


def main() -> None:
    if sys.argv[2:] or not all(name.endswith(".svg") for name in sys.argv[1:]):
        sys.exit(__doc__)
    program = Path(install([]))
    for ending in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    systems: dict[str, Starter] = {"Outrigger": outrigger}
    systems |= {"Valkey": partial(valkey, program, False), "durable Valkey": partial(valkey, program, True)}
    results = {name: {fault: list[Run]() for fault in FAULTS} for name in systems}
    with ThreadPoolExecutor() as pool:
        for turn in range(ROUNDS):
            for fault in FAULTS:
                runs = pool.map(partial(measure, fault, HOSTS[turn % len(HOSTS)]), systems.values())
                for name, run in zip(systems, runs, strict=True):
                    results[name][fault].append(run)
                    errors = Counter(call.error[:60] for call in run.calls() if call.error).most_common(3)
                    figures = f"{run.lost()} lost, pause {run.pause():.2f} s, errors {errors}"
                    print(f"round {turn + 1} of {ROUNDS}, {fault}, {name}: {figures}", file=sys.stderr)
    show(results)
    ours, theirs = (subprocess.check_output([each, "--version"], text=True).split() for each in (BINARY, program))
    version = next(word for word in theirs if word.startswith("v=")).removeprefix("v=")
    print(f"Outrigger {ours[1]}; Valkey {version}.")
    for name in sys.argv[1:]:
        Path(name).write_text(plot(results, version))
    if any(run.lost() or max(run.stored.values()) > 1 for runs in results["Outrigger"].values() for run in runs):
        sys.exit("FAILED: Outrigger lost an acknowledged job, or has one twice")


if __name__ == "__main__":
    main()
