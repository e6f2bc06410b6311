#!/usr/bin/env python3
"""One writer's latency while another of three nodes gets SIGKILL, beside three nodes of etcd with default settings.

    cargo build --release && benches/failover.py docs/images/failover.svg

Prints a table, and draws a plot if a file is named. Takes about half a minute. Each run has a new cluster.
Outrigger runs twice, once for each of the writer's two peers, and the plot shows the run with the longer wait.
etcd's writer is on a follower. One run kills the leader, and one the other follower.

The writer uses HTTP on both sides, and sends a write again if it has no answer within 0.1 s: without that, a write
that etcd has forwarded to its dead leader waits for the server's timeout. Latency counts from the first attempt.

    BINARY  target/release/outrigger
    ETCD    etcd
"""

import base64
import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import median

from queues import BINARY, folder, outrigger, soon

ETCD = os.environ.get("ETCD") or "etcd"
KEYS, VALUE = 100, b"x" * 256
WARM_UP_SECONDS, BEFORE_SECONDS, AFTER_SECONDS = 1, 1, 3
ATTEMPT_SECONDS, GIVE_UP_SECONDS = 0.1, 10
# The plot: a bar for each interval, on a logarithmic axis from 0.1 ms to 10 s.
BAR_SECONDS = 0.02
TICKS = ["0.1 ms", "1 ms", "10 ms", "100 ms", "1 s", "10 s"]
WIDTH, LEFT, RIGHT, TOP, PANEL_HEIGHT, PANEL_STEP = 760, 70, 736, 92, 110, 152

Request = tuple[str, str, bytes]


@dataclass
class Run:
    title: str
    colour: str
    # Of each write, in seconds: when it began, counted from the kill, and how long it took.
    writes: list[tuple[float, float]]

    def median_before(self) -> float:
        return median(took for began, took in self.writes if began < 0)

    def longest_after(self) -> float:
        return max(took for began, took in self.writes if began + took >= 0)


class UnixConnection(HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("outrigger")
        self.path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(ATTEMPT_SECONDS)
        self.sock.connect(self.path)


def write(connection: HTTPConnection, request: Request) -> None:
    """Sends the request until it succeeds."""
    give_up, failure = time.monotonic() + GIVE_UP_SECONDS, ""
    while time.monotonic() < give_up:
        try:
            connection.request(*request)
            response = connection.getresponse()
            body = response.read()
            if response.status < 300:
                return
            failure = f"{response.status} {body!r}"
        except (OSError, HTTPException) as error:
            failure = repr(error)
            connection.close()
    sys.exit(f"{request[1]} took no write for {GIVE_UP_SECONDS} s: {failure}")


def measure(connection: HTTPConnection, request: Callable[[int], Request], victim: int) -> list[tuple[float, float]]:
    """Writes one key after the other. A timer kills the victim, so that a write can be under way at that moment."""
    killed_at: list[float] = []

    def kill() -> None:
        killed_at.append(time.monotonic())
        os.kill(victim, signal.SIGKILL)

    timer = threading.Timer(WARM_UP_SECONDS + BEFORE_SECONDS, kill)
    writes: list[tuple[float, float]] = []
    with closing(connection), ExitStack() as stack:
        write(connection, request(0))
        timer.start()
        stack.callback(timer.cancel)
        while not killed_at or time.monotonic() < killed_at[0] + AFTER_SECONDS:
            began = time.monotonic()
            write(connection, request(len(writes) % KEYS))
            writes.append((began, time.monotonic() - began))
    return [(began - killed_at[0], took) for began, took in writes if began >= killed_at[0] - BEFORE_SECONDS]


def run_outrigger(victim: int) -> Run:
    def request(key: int) -> Request:
        return "PUT", f"/v1/kv/bench/failover/{key}", VALUE

    with outrigger() as nodes:
        writes = measure(UnixConnection(next(iter(nodes))), request, list(nodes.values())[victim])
    return Run(f"Outrigger, node {'abc'[victim]} is killed", "#0969da", writes)


def etcd_role(port: int) -> str | None:
    """None while the node does not answer, or knows no leader."""
    with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", port, timeout=1)) as connection:
        connection.request("POST", "/v3/maintenance/status", b"{}")
        response = connection.getresponse()
        if response.status == 200 and (status := json.load(response)).get("leader"):
            return "leader" if status["leader"] == status["header"]["member_id"] else "follower"
    return None


@contextmanager
def etcd() -> Iterator[dict[int, int]]:
    """Three nodes that have a leader: the process id of each client port."""
    with ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(6)]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    with folder() as path, ExitStack() as stack:
        nodes, log = {}, stack.enter_context(Path(path, "log").open("w"))
        for n in range(3):
            flags = {
                "name": f"e{n}",
                "data-dir": f"{path}/e{n}",
                "initial-cluster": ",".join(f"e{peer}={urls[3 + peer]}" for peer in range(3)),
                "listen-client-urls": urls[n],
                "advertise-client-urls": urls[n],
                "listen-peer-urls": urls[3 + n],
                "initial-advertise-peer-urls": urls[3 + n],
            }
            command = [ETCD, *(f"--{flag}={value}" for flag, value in flags.items())]
            node = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(node.kill)
            nodes[ports[n]] = node.pid
        if not soon(lambda: all(map(etcd_role, nodes)), GIVE_UP_SECONDS):
            sys.exit("etcd elected no leader:\n" + Path(path, "log").read_text())
        yield nodes


def run_etcd(role: str, colour: str) -> Run:
    def request(key: int) -> Request:
        put = {"key": base64.b64encode(b"%d" % key).decode(), "value": base64.b64encode(VALUE).decode()}
        return "POST", "/v3/kv/put", json.dumps(put).encode()

    with etcd() as nodes:
        roles = {port: etcd_role(port) for port in nodes}
        if sorted(map(str, roles.values())) != ["follower", "follower", "leader"]:
            sys.exit(f"etcd changed its leader before the run ({roles}): try a quieter machine")
        own = next(port for port in nodes if roles[port] == "follower")
        victim = next(pid for port, pid in nodes.items() if port != own and roles[port] == role)
        writes = measure(HTTPConnection("127.0.0.1", own, timeout=ATTEMPT_SECONDS), request, victim)
    killed = "leader" if role == "leader" else "other follower"
    return Run(f"etcd, writer on a follower, the {killed} is killed", colour, writes)


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:,.{1 if seconds < 0.01 else 0}f} ms"


def x_of(seconds: float) -> float:
    return round(LEFT + (RIGHT - LEFT) * (seconds + BEFORE_SECONDS) / (BEFORE_SECONDS + AFTER_SECONDS), 1)


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" {attributes}>{words}</text>'


def heading(height: int, title: str, legend: str) -> list[str]:
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}"'
        ' font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#1f2328">',
        f'<rect x=".5" y=".5" width="{WIDTH - 1}" height="{height - 1}" rx="8" fill="#fff" stroke="#d0d7de"/>',
        text(20, 30, title, 'font-size="16" font-weight="bold"'),
        text(20, 50, legend),
    ]


def panel(run: Run, top: int) -> Iterator[str]:
    bottom, decade = top + PANEL_HEIGHT, PANEL_HEIGHT / (len(TICKS) - 1)
    yield text(LEFT, top - 10, run.title, f'font-size="13" font-weight="bold" fill="{run.colour}"')
    longest = f"longest wait: {milliseconds(run.longest_after())}"
    yield text(RIGHT, top - 10, longest, 'font-size="13" font-weight="bold" text-anchor="end"')
    for n, tick in enumerate(TICKS):
        yield f'<path d="M{LEFT} {bottom - n * decade}H{RIGHT}" stroke="#d8dee4"/>'
        yield text(LEFT - 8, bottom - n * decade + 4, tick, 'text-anchor="end" fill="#57606a"')
    slowest: dict[int, float] = {}
    for began, took in run.writes:
        interval = math.floor(began / BAR_SECONDS)
        slowest[interval] = max(took, slowest.get(interval, 0))
    bars = "".join(
        f"M{x_of((interval + 0.5) * BAR_SECONDS)} {bottom}v-{max(1, decade * math.log10(took / 0.0001)):.0f}"
        for interval, took in slowest.items()
    )
    yield f'<path d="{bars}" stroke="{run.colour}" stroke-width="2.4"/>'
    yield f'<path d="M{x_of(0)} {top}V{bottom + 5}" stroke="#1f2328" stroke-dasharray="3 3"/>'


def plot(runs: list[Run]) -> str:
    axis = TOP + (len(runs) - 1) * PANEL_STEP + PANEL_HEIGHT + 20
    height = axis + 40
    version = subprocess.run([ETCD, "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    legend = f"Each bar is the slowest write of a {milliseconds(BAR_SECONDS)} interval. In a gap, the writer waits."
    method = f"Outrigger: the worse of two runs. etcd {version}, default settings. All nodes on one machine."
    lines = [
        *heading(height, "A writer's latency while another of three nodes is killed", legend),
        *(line for n, run in enumerate(runs) for line in panel(run, TOP + n * PANEL_STEP)),
        *(
            text(x_of(second), axis, f"{second:+} s" if second else "SIGKILL", 'text-anchor="middle"')
            for second in range(-BEFORE_SECONDS, AFTER_SECONDS + 1)
        ),
        text(20, axis + 26, method, 'fill="#57606a"'),
        "</svg>\n",
    ]
    return "\n".join(lines)


def main() -> None:
    if sys.argv[2:] or not all(name.endswith(".svg") for name in sys.argv[1:]):
        sys.exit(__doc__)
    if not os.access(BINARY, os.X_OK):
        sys.exit(f"{BINARY} is no program: build it, or set BINARY")
    if not shutil.which(ETCD):
        sys.exit(f"{ETCD} is no program: install etcd, or set ETCD")
    for ending in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    ours = [run_outrigger(1), run_outrigger(2)]
    theirs = [run_etcd("leader", "#bc4c00"), run_etcd("follower", "#6e7781")]
    print("| | median before | longest wait |\n| --- | --- | --- |")
    for run in ours + theirs:
        print(f"| {run.title} | {milliseconds(run.median_before())} | {milliseconds(run.longest_after())} |")
    for name in sys.argv[1:]:
        Path(name).write_text(plot([max(ours, key=Run.longest_after), *theirs]))


if __name__ == "__main__":
    main()
