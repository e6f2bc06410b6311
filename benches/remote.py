#!/usr/bin/env python3
"""What remote shards cost: pods that use a shard without a copy, beside a Redis that syncs and has two replicas.

    cargo build --release && benches/remote.py target/release/outrigger [PART...]

    start      a new pod on a large shard: its first answer, the growth of its disk, DBSIZE and a whole SCAN
    bystander  a pod that has read ten keys and waits in BLPOP, while another writes 300 other keys a second
    paced      processor time for 300 new sessions a second (a GET and a SET), and for as many writes or reads alone
    wakeups    how often a write and a read without a lease wake a thread, at 100 calls a second from five pods
    queues     rate limiters and queues, as fast as the clients go

Runs all parts unless some are named. Ends with status 1 after an error or a wrong answer. Needs Linux and redis-server.
These may be set:

    COPY_SIZE_MAX  the pods' store.copy_size_max: 0B, and 16MiB for start. Empty leaves it unset, so that they copy.
    KEYS           1000000, for start
    PODS           20,50 for paced, and 12 for queues
    CLIENTS        48, for queues
    SECONDS_EACH   15, and 3 for queues
"""

import asyncio
import os
import random
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/support"))

from deployment import VOTERS, configure, fresh_reads
from fleet import SETTLE_SECONDS, processor_seconds
from pods import leased_share
from queues import CLIENTS, JOB, PATIENCE_SECONDS, SCRIPTS, SECONDS, Refused, ask, folder, positive, redis, rest, soon
from relay import Relay
from snapshot import KEYS, SHARD, fill, name, wait, written_mib
from usage import files_mib, memory_mib, p99, say
from writers import command

Commands = list[str | list[str]]
Client = Callable[[Commands], Awaitable[None]]

RATE, PACED_SECONDS = 300, positive("SECONDS_EACH", 15)
# So few calls a second share no message and no sync.
LONE_RATE = 100
CALLS, START_CALLS, OWN_KEYS = RATE * PACED_SECONDS, 1_000, 10_000
COPY_SIZE_MAX = os.environ.get("COPY_SIZE_MAX", "0B")
WAIT: Commands = ["WAIT 1 1000"]
# Each takes a random number below OWN_KEYS.
QUEUES: dict[str, Callable[[int], Commands]] = {
    "limiter": lambda _: [["EVAL", SCRIPTS["LIMIT"], "1", "rate"]],
    "limiter-own": lambda n: [["EVAL", SCRIPTS["LIMIT"], "1", f"rate:{n}"]],
    "enqueue-multi": lambda _: ["MULTI", "SADD queues default", f"LPUSH queue {JOB}", "EXEC"],
    "enqueue-script": lambda _: [["EVAL", SCRIPTS["ENQUEUE"], "2", "id", "wait", "job:", JOB]],
    "session-multi": lambda n: ["MULTI", f"HSET s:{n} v {JOB}", f"EXPIRE s:{n} 600", "EXEC"],
}


class Cluster(ExitStack):
    """Voters and pods, each of which runs once it is started."""

    def __init__(self, program: Path, pods: int, relay: Relay | None = None) -> None:
        super().__init__()
        self.program, self.home = program, Path(self.enter_context(folder()))
        self.pods = [f"pod-{n}" for n in range(pods)]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = dict(os.environ)
        configure(self.home, self.pods, relay)

    def start(self, nodes: list[str], copy_size_max: str = "", first: str = "DEL ready") -> list[object]:
        """Returns each node's first answer that is no error."""
        env = self.environment | ({"OUTRIGGER__STORE__COPY_SIZE_MAX": copy_size_max} if copy_size_max else {})
        for node in nodes:
            words = [str(self.program), "serve", "--exit-with-parent", f"--config={self.home}/{node}/node.toml"]
            with (self.home / node / "log").open("a") as log:
                self.processes[node] = subprocess.Popen(words, stdin=subprocess.PIPE, stderr=log, env=env)
            self.callback(self.enter_context(self.processes[node]).kill)
        answers: list[object] = []

        def serves(node: str) -> bool:
            if self.processes[node].poll() is not None:
                sys.exit(f"{node} has ended:\n" + (self.home / node / "log").read_text())
            answers.extend(ask(self.socket(node), first))
            return True

        for node in nodes:
            if not soon(partial(serves, node), 10 * PATIENCE_SECONDS):
                sys.exit(f"{node} does not serve:\n" + (self.home / node / "log").read_text())
        return answers

    def start_all(self) -> list[str]:
        """Returns the pods' sockets."""
        self.start(VOTERS)
        self.start(self.pods, COPY_SIZE_MAX)
        time.sleep(SETTLE_SECONDS)
        return [self.socket(pod) for pod in self.pods]

    def socket(self, node: str) -> str:
        return f"{self.home}/{node}/outrigger.sock"

    def is_healthy(self, node: str) -> bool:
        return subprocess.run([self.program, "health", "--socket", self.socket(node)], capture_output=True).returncode == 0

    def pids(self, nodes: list[str]) -> list[int]:
        return [self.processes[node].pid for node in nodes]

    def rest(self) -> None:
        rest({node: process.pid for node, process in self.processes.items()})

    def copies(self, pods: list[str]) -> str:
        """What the pods say of their shards, so that no figure is taken for that of another state."""
        states = set()
        for pod in pods:
            admin = tomllib.loads((self.home / pod / "node.toml").read_text())["admin"]["listen"]
            with closing(HTTPConnection(admin, timeout=PATIENCE_SECONDS)) as connection:
                connection.request("GET", "/metrics")
                metrics = connection.getresponse().read().decode()
            states.update(re.findall(r'outrigger_used_shards\{copy="(\w+)"\} [1-9]', metrics))
        return "copy: " + (", ".join(sorted(states)) or "not reported")


def redis_pids(primary: str) -> list[int]:
    infos = (ask(str(path), "INFO server")[0] for path in sorted(Path(primary).parent.glob("r?.sock")))
    return [int(info.split("process_id:")[1].split()[0]) for info in infos]


@asynccontextmanager
async def connected(paths: list[str], seconds: float) -> AsyncIterator[list[Client]]:
    """A client for each path, for a run of this length. It sends commands in one piece, and raises their first error."""

    async def send(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, commands: Commands) -> None:
        words = (each.split() if isinstance(each, str) else each for each in commands)
        writer.write(b"".join(command(*map(str.encode, each)) for each in words))
        due = len(commands)
        while due:
            line = await reader.readuntil(b"\r\n")
            kind, text, due = line[:1], line[1:-2], due - 1
            if kind == b"-" or line == b"*-1\r\n":
                raise Refused(line.decode().strip())
            if kind == b"*":
                due += int(text)
            elif kind == b"$" and text != b"-1":
                await reader.readexactly(int(text) + 2)

    streams = [await asyncio.open_unix_connection(path) for path in paths]
    try:
        async with asyncio.timeout(seconds + 10 * PATIENCE_SECONDS):
            yield [partial(send, *stream) for stream in streams]
    finally:
        for _, writer in streams:
            writer.close()


async def pace(paths: list[str], calls: list[list[Commands]], groups: list[list[int]]) -> list[tuple[float, float]]:
    """Makes RATE calls a second, each of some round trips. Returns each group's µs of processor and KiB to disk per call."""

    def used() -> list[tuple[float, float]]:
        return [(1e6 * sum(map(processor_seconds, pids)), 1024 * sum(map(written_mib, pids))) for pids in groups]

    async def run(first: int, client: Client) -> None:
        for number in range(first, len(calls), len(paths)):
            await asyncio.sleep(began + number / RATE - time.monotonic())
            for commands in calls[number]:
                await client(commands)

    async with connected(paths, len(calls) / RATE) as clients:
        before, began = used(), time.monotonic()
        await asyncio.gather(*(run(*each) for each in enumerate(clients)))
        after, rate = used(), len(calls) / (time.monotonic() - began)
    if rate < 0.9 * RATE:
        say(f"  (only {rate:.0f} of {RATE} calls a second were made)")
    return [((b[0] - a[0]) / len(calls), (b[1] - a[1]) / len(calls)) for a, b in zip(before, after, strict=True)]


async def flood(paths: list[str], call: Callable[[int], Commands], tail: Commands) -> tuple[float, float]:
    """Calls a second, and their p99 in milliseconds."""
    times: list[float] = []

    async def run(client: Client) -> None:
        while (sent := time.monotonic()) < began + SECONDS:
            await client(call(random.randrange(OWN_KEYS)) + tail)
            times.append(time.monotonic() - sent)

    async with connected([paths[n % len(paths)] for n in range(CLIENTS)], SECONDS) as clients:
        began = time.monotonic()
        await asyncio.gather(*map(run, clients))
        return len(times) / (time.monotonic() - began), 1000 * p99(times)


def store(number: int) -> str:
    return f"SET {name(number)} {secrets.token_urlsafe(192)} EX 3600"


def paced_calls(row: str, tail: Commands) -> list[list[Commands]]:
    """Each read is of a key that the row `write` has stored through another pod, so that no lease serves it."""
    rows: dict[str, Callable[[int], list[Commands]]] = {
        "idle": lambda _: [],
        "session": lambda n: [[f"GET {name(CALLS + n)}"], [store(CALLS + n), *tail]],
        "write": lambda n: [[store(n), *tail]],
        "read": lambda n: [[f"GET {name((n + 1) % CALLS)}"]],
    }
    return [rows[row](n) for n in range(CALLS)]


def expect(what: str, got: object, wanted: object) -> None:
    if got != wanted:
        sys.exit(f"{what}: got {got!r}, want {wanted!r}")


def listing_ms(path: str) -> dict[str, float]:
    began = time.monotonic()
    expect("DBSIZE", ask(path, "DBSIZE"), [str(KEYS)])
    counted, cursor, keys = time.monotonic(), "", set()
    while cursor != "0":
        [[cursor, page]] = ask(path, f"SCAN {cursor or 0} COUNT 1000")
        keys.update(page)
    expect("keys of SCAN", len(keys), KEYS)
    return {"DBSIZE": 1000 * (counted - began), "a whole SCAN": 1000 * (time.monotonic() - counted)}


def start(program: Path) -> None:
    with redis() as primary:
        # Redis lists keys without touching their values, so short ones save memory.
        for first in range(0, KEYS, 10_000):
            ask(primary, *(f"SET {name(n)} x EX 3600" for n in range(first, min(first + 10_000, KEYS))))
        ask(primary, "DEL ready", "WAIT 2 10000")
        theirs = listing_ms(primary)
    with Cluster(program, 1) as cluster:
        cluster.start(VOTERS, first="PING")
        wait("the voters serve", lambda: all(map(cluster.is_healthy, VOTERS)))
        for process in cluster.processes.values():
            process.terminate()
        for process in cluster.processes.values():
            process.wait()
        file, *others = (cluster.home / voter / "data" / SHARD for voter in VOTERS)
        fill([file, *others])
        cluster.start(VOTERS, first=f"SET {name(0)} right")
        wait("the voters have compared rows", lambda: all(ask(cluster.socket(v), "READWRITE", "SCAN 0") for v in VOTERS))
        cluster.rest()

        [pod], began = cluster.pods, time.monotonic()
        answers = cluster.start([pod], os.environ.get("COPY_SIZE_MAX", "16MiB"), f"GET {name(0)}")
        seconds, data, path = time.monotonic() - began, cluster.home / pod / "data", cluster.socket(pod)
        expect("the first answer", answers, ["right"])
        say(f"start: {KEYS:,} keys, {file.stat().st_size / 2**20:.0f} MiB\n  first right answer after {seconds:.2f} s")
        before, draw = files_mib(data), partial(random.randrange, KEYS)
        asyncio.run(pace([path] * 10, [[[f"GET {name(draw())}"], [store(draw())]] for _ in range(START_CALLS)], []))
        time.sleep(SETTLE_SECONDS)
        say(f"  data directory: {before:.2f} MiB, {files_mib(data) - before:+.2f} after {START_CALLS:,} reads and writes")
        for what, ms in listing_ms(path).items():
            say(f"  {what}: {ms:,.1f} ms, Redis {theirs[what]:,.1f} ms: {ms / theirs[what]:.1f} x")
        memory = memory_mib(cluster.processes[pod].pid)
        say(f"  in the end {files_mib(data):.2f} MiB of files, {memory:.0f} MiB of memory, {cluster.copies([pod])}")


def bystander(program: Path) -> None:
    with redis() as primary:
        [(theirs, _)] = asyncio.run(pace([primary] * 10, paced_calls("write", WAIT), [redis_pids(primary)[-1:]]))
    say(f"bystander: {RATE} writes a second, each of which takes a Redis replica {theirs:.0f} µs")
    with Relay().running() as relay, Cluster(program, 3, relay) as cluster:
        writer, *pods = cluster.pods
        cluster.start([*VOTERS, pods[1]])
        cluster.start([writer, pods[0]], COPY_SIZE_MAX)
        path = cluster.socket(writer)
        ask(path, *(f"SET flag:{n} on" for n in range(10)))
        waiters = {pod: cluster.enter_context(socket.socket(socket.AF_UNIX)) for pod in pods}
        for pod, waiter in waiters.items():
            expect("the flags", ask(cluster.socket(pod), *(f"GET flag:{n}" for n in range(10))), ["on"] * 10)
            waiter.settimeout(PATIENCE_SECONDS)
            waiter.connect(cluster.socket(pod))
            waiter.sendall(command(b"BLPOP", pod.encode(), b"0"))
        time.sleep(SETTLE_SECONDS)

        def measure(row: str) -> list[tuple[float, float]]:
            calls, before = paced_calls(row, []), relay.received_bytes.copy()
            costs = asyncio.run(pace([path] * 10, calls, [cluster.pids([pod]) for pod in pods]))
            return [(costs[n][0], (relay.received_bytes[pod] - before[pod]) / CALLS) for n, pod in enumerate(pods)]

        for pod, idle, busy in zip(pods, measure("idle"), measure("write"), strict=True):
            say(f"  {'the bystander' if pod == pods[0] else 'a pod that copies'} ({cluster.copies([pod])})")
            for what, (micros, received) in ("idle", idle), ("beside writes", busy):
                say(f"    {what}: {micros * RATE / 1000:.1f} millicores, {received * RATE:,.0f} B/s received")
            micros = busy[0] - idle[0]
            say(f"    a write: {busy[1] - idle[1]:+.1f} B, {micros:+.1f} µs: {micros / theirs:.2f} x the replica")
            ask(path, f"RPUSH {pod} job")
            expect("BLPOP", waiters[pod].recv(1024), command(pod.encode(), b"job"))


def pod_counts(default: str) -> list[int]:
    text = os.environ.get("PODS") or default
    if not re.fullmatch(r"[1-9]\d*(,[1-9]\d*)*", text):
        sys.exit(f"PODS is {text}: give whole numbers above 0, parted by commas")
    return [int(word) for word in text.split(",")]


def paced(program: Path) -> None:
    rows = ["idle", "session", "write", "read"]
    for count in pod_counts("20,50"):
        with redis() as primary:
            pids = redis_pids(primary)
            theirs = [asyncio.run(pace([primary] * count, paced_calls(row, WAIT), [pids]))[0] for row in rows]
        with Cluster(program, count) as cluster:
            paths, groups = cluster.start_all(), [cluster.pids(VOTERS), cluster.pids(cluster.pods)]
            say(f"paced: {count} pods ({cluster.copies(cluster.pods)}); processor and disk per call, idle included")
            for row, (micros, kib) in zip(rows, theirs, strict=True):
                voters, pods = asyncio.run(pace(paths, paced_calls(row, []), groups))
                ours = [f"{cost[0]:5.0f} µs {cost[1]:3.0f} KiB {cost[0] / micros:5.1f} x" for cost in (voters, pods)]
                both = (voters[0] + pods[0]) / micros
                say(f"  {row:8} Redis {micros:4.0f} µs {kib:3.0f} KiB | voters {ours[0]} | pods {ours[1]} | {both:.1f} x")
                if row in ("session", "write"):
                    time.sleep(SETTLE_SECONDS)
            reads = sum((Counter(fresh_reads(cluster.home, pod)) for pod in cluster.pods), Counter[str]())
            say(f"  reads by a lease: {leased_share(reads)}")


async def wakeups_per_call(paths: list[str], pids: list[int], tail: Commands) -> dict[str, float]:
    """Of all threads of these processes, less those of as much idle time."""

    def so_far() -> int:
        threads = (status.read_text() for pid in pids for status in Path(f"/proc/{pid}/task").glob("*/status"))
        return sum(int(thread.split("\nvoluntary_ctxt_switches:")[1].split()[0]) for thread in threads)

    counts = {}
    async with connected(paths, 3 * PACED_SECONDS) as clients:
        for row in "idle", "write", "read":
            calls, before, began = paced_calls(row, tail)[: LONE_RATE * PACED_SECONDS], so_far(), time.monotonic()
            for number, call in enumerate(calls):
                await asyncio.sleep(began + number / LONE_RATE - time.monotonic())
                for commands in call:
                    await clients[number % len(clients)](commands)
            counts[row] = (so_far() - before) / len(calls)
    return {row: counts[row] - counts["idle"] for row in ("write", "read")}


def wakeups(program: Path) -> None:
    with redis() as primary:
        theirs = asyncio.run(wakeups_per_call([primary], redis_pids(primary), WAIT))
    with Cluster(program, 5) as cluster:
        ours = asyncio.run(wakeups_per_call(cluster.start_all(), cluster.pids([*VOTERS, *cluster.pods]), []))
        say(f"wakeups: for each call ({cluster.copies(cluster.pods)})")
    for row, count in ours.items():
        say(f"  {row:8} Redis {theirs[row]:4.1f} | {count:4.1f}")


def queues(program: Path) -> None:
    for count in pod_counts("12"):
        with redis() as primary, Cluster(program, count) as cluster:
            paths = cluster.start_all()
            asyncio.run(flood(paths, lambda _: ["MULTI", "INCR warm", "INCR up", "EXEC"], []))
            say(f"queues: {CLIENTS} clients in {count} pods ({cluster.copies(cluster.pods)})")
            for row, call in QUEUES.items():
                cluster.rest()
                theirs, _ = asyncio.run(flood([primary], call, WAIT))
                ours, p99_ms = asyncio.run(flood(paths, call, []))
                say(f"  {row:15} Redis {theirs:6.0f}/s | {ours:6.0f}/s, p99 {p99_ms:4.0f} ms | {ours / theirs:.2f} x")


def main() -> None:
    parts = {part.__name__: part for part in (start, bystander, paced, wakeups, queues)}
    program = shutil.which(sys.argv[1]) if sys.argv[1:] else None
    if not program or not set(sys.argv[2:]) <= set(parts):
        sys.exit(__doc__)
    if not shutil.which("redis-server"):
        sys.exit("redis-server is not on PATH: `.ci/install compare` puts one into target/redis-7.2/bin")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    for part in sys.argv[2:] or parts:
        try:
            parts[part](Path(program).resolve())
        except Refused as error:
            sys.exit(f"{part}: a client got {error}")


if __name__ == "__main__":
    main()
