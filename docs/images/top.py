#!/usr/bin/env python3
"""Draws top.svg: what `outrigger top` prints on a dev cluster under load, before and after node c is killed.

    cargo build --release && docs/images/top.py

BINARY names another program than target/release/outrigger.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from html import escape
from pathlib import Path

HERE = Path(__file__).resolve().parent
BINARY = str(HERE.parent.parent / (os.environ.get("BINARY") or "target/release/outrigger"))
TIMEOUT_SECONDS = 30
CHARACTER_WIDTH, LINE_HEIGHT, MARGIN = 7.85, 19, 18


def start(stack: ExitStack, *arguments: str) -> subprocess.Popen[str]:
    child = stack.enter_context(subprocess.Popen([BINARY, *arguments], stdout=subprocess.PIPE, text=True))
    stack.callback(child.terminate)
    return child


def top(socket: str, is_wanted: Callable[[str], object]) -> list[str]:
    """The lines of the first table that is wanted."""
    deadline, command = time.monotonic() + TIMEOUT_SECONDS, [BINARY, "top", "-n", "1", "--socket", socket]
    while not is_wanted(table := subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout):
        if time.monotonic() > deadline:
            sys.exit(f"after {TIMEOUT_SECONDS} s, top still shows:\n{table}")
        time.sleep(0.5)
    return table.rstrip().splitlines()


def is_loaded(table: str) -> bool:
    """Whether a and b serve requests, and all three nodes have counted the load's keys."""
    return len(re.findall(r"^ *[ab] +voter +\S+ +[1-9]", table, re.M)) == 2 and table.count(" 1000 ") >= 3


def record() -> list[str]:
    with ExitStack() as stack:
        dev = start(stack, "dev", "--dir", stack.enter_context(tempfile.TemporaryDirectory(prefix="og-top.")))
        assert dev.stdout
        nodes = [dev.stdout.readline().split() for _ in range(4)][1:]
        if not all(nodes) or not any("Ctrl-C" in line for line in dev.stdout):
            sys.exit(f"{BINARY} dev did not start")
        (_, _, a, *_), (_, _, b, *_), (_, victim, *_) = nodes
        for name, socket in ("a", a), ("b", b):
            load = ["--clients", "2", "--keys", "500", "--reads", "0.8", "--seconds", str(2 * TIMEOUT_SECONDS)]
            start(stack, "--socket", socket, "--ns", name, "bench", *load)
        before = top(a, is_loaded)
        os.kill(int(victim), signal.SIGKILL)
        # Nodes measure themselves every two seconds: all rates are to be from after the kill.
        time.sleep(5)
        after = top(a, lambda table: re.search(r"^ *c +away", table, re.M))
    return ["$ outrigger top", *before, "", f"$ kill -9 {victim}  # node c", "$ outrigger top", *after]


def draw(lines: list[str]) -> str:
    width = round(2 * MARGIN + CHARACTER_WIDTH * max(map(len, lines)))
    height = 2 * MARGIN + LINE_HEIGHT * len(lines)
    svg = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}"'
        ' font-family="Menlo, DejaVu Sans Mono, Consolas, monospace" font-size="13">',
        f'<rect x=".5" y=".5" width="{width - 1}" height="{height - 1}" rx="8" fill="#161b22" stroke="#57606a"/>',
    ]
    for n, line in enumerate(lines):
        colour = "#79c0ff" if line.startswith("$") else "#ff7b72" if re.match(r" *c +away", line) else "#e6edf3"
        y = MARGIN + LINE_HEIGHT * n + 14
        svg.append(f'<text x="{MARGIN}" y="{y}" fill="{colour}" xml:space="preserve">{escape(line)}</text>')
    return "\n".join([*svg, "</svg>\n"])


if __name__ == "__main__":
    if not os.access(BINARY, os.X_OK):
        sys.exit(f"{BINARY} is no program: build it, or set BINARY")
    (HERE / "top.svg").write_text(draw(record()))
