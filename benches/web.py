#!/usr/bin/env python3
"""A web application on several pods, 1 ms each way from the voters, in turns with a Redis that is as far away.

    cargo build --release && benches/web.py

A request goes to any pod. It reads two flags, its session and three keys of a cache, one after the other.
One request in five then counts against a rate limit, and saves its session. The cache's keys are read by Zipf's law,
and one of them is replaced for each 100 reads. Requests arrive at random, whether or not earlier ones have ended.

Prints the median and p99 of a request's time, the share of reads without a round trip, and the processor time of the
three voters together, or of Redis. Needs redis-server. These may be set:

    BINARY        target/release/outrigger
    PODS          4
    RATE          40 requests a second for each pod
    SECONDS_EACH  6
"""

import asyncio
import multiprocessing
import random
import time
from concurrent.futures import Executor, ProcessPoolExecutor
from contextlib import ExitStack
from itertools import accumulate
from statistics import median, quantiles

from pods import Servers, leased_share
from queues import Refused, ask, positive

PODS, RATE, SECONDS = positive("PODS", 4), positive("RATE", 40), positive("SECONDS_EACH", 6)
DELAY_SECONDS, POOL_SIZE, VALUE = 0.001, 8, "x" * 256
FLAGS = [f"flag:{n}" for n in range(20)]
SESSIONS = [f"session:{n}" for n in range(500)]
CACHE = [f"cache:{n}" for n in range(2000)]
ZIPF = list(accumulate(1 / rank for rank in range(1, len(CACHE) + 1)))
CACHE_READS, WRITING_SHARE, CACHE_WRITES_PER_READ = 3, 0.2, 0.01
# The user of each row. Redis has none.
USERS = {"Redis": None, "plain URL": "default", "`~quorum`": "default~quorum", "`~local`": "default~local"}


class Connection:
    """Sends each call at once, also while others wait for their replies."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer, self.turn = reader, writer, asyncio.Lock()

    async def call(self, *commands: str) -> None:
        self.writer.write("".join(map(encoded, commands)).encode())
        # The lock is fair, so calls read in the order in which they wrote.
        async with self.turn:
            for _ in commands:
                await self.skip_reply()

    async def skip_reply(self) -> None:
        line = (await self.reader.readuntil()).decode()
        if line[0] == "-":
            raise Refused(line)
        if line[0] == "$" and (size := int(line[1:])) >= 0:
            await self.reader.readexactly(size + 2)
        for _ in range(int(line[1:]) if line[0] == "*" else 0):
            await self.skip_reply()


def encoded(command: str) -> str:
    words = command.split()
    return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)


async def connect(address: str | int, user: str | None) -> Connection:
    if isinstance(address, int):
        connection = Connection(*await asyncio.open_connection("127.0.0.1", address))
    else:
        connection = Connection(*await asyncio.open_unix_connection(address))
    await connection.call(f"AUTH {user} any" if user else "PING")
    return connection


async def handle(connection: Connection, writes: bool) -> None:
    session = random.choice(SESSIONS)
    for key in *random.sample(FLAGS, 2), session, *random.choices(CACHE, cum_weights=ZIPF, k=CACHE_READS):
        await connection.call(f"GET {key}")
    if writes:
        await connection.call("MULTI", f"INCR limit:{session}", f"EXPIRE limit:{session} 600", "EXEC")
        await connection.call(f"SET {session} {VALUE} EX 3600")
        if random.random() < CACHE_READS * CACHE_WRITES_PER_READ / WRITING_SHARE:
            await connection.call(f"SET {random.choice(CACHE)} {VALUE} EX 3600")


async def serve(address: str | int, user: str | None, is_shared: bool) -> list[tuple[bool, float]]:
    """For each request, whether it wrote, and its seconds."""
    idle = [await connect(address, user) for _ in range(1 if is_shared else POOL_SIZE)]
    free = asyncio.Semaphore(POOL_SIZE)

    async def request(arrival: float) -> tuple[bool, float]:
        await asyncio.sleep(arrival)
        writes, began = random.random() < WRITING_SHARE, time.perf_counter()
        if is_shared:
            await handle(idle[0], writes)
        else:
            async with free:
                await handle(connection := idle.pop(), writes)
                idle.append(connection)
        return writes, time.perf_counter() - began

    times = await asyncio.gather(*(request(random.uniform(0, SECONDS)) for _ in range(RATE * SECONDS)))
    for connection in idle:
        connection.writer.close()
    return times


def pod(address: str | int, user: str | None, is_shared: bool) -> list[tuple[bool, float]]:
    return asyncio.run(serve(address, user, is_shared))


def warm(path: str) -> None:
    """Reads each key as often as a pod that has long been running would have since its last write, up to three times."""
    # A pod's reads of a key, and the writes of all pods, in the same time.
    rates = dict.fromkeys(FLAGS, (1.0, 0.0)) | dict.fromkeys(SESSIONS, (1.0, PODS * WRITING_SHARE))
    for rank, key in enumerate(CACHE, 1):
        rates[key] = 1 / rank / ZIPF[-1], PODS * CACHE_WRITES_PER_READ / len(CACHE)
    for _ in range(3):
        rates = {key: rate for key, rate in rates.items() if random.random() < rate[0] / sum(rate)}
        ask(path, *(["GET", key] for key in rates))


def processor_seconds(pids: list[int]) -> float:
    """By the processes' own clocks, as in clock_getcpuclockid(3)."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def measure(servers: Servers, processes: Executor, user: str | None, is_shared: bool) -> list[str]:
    pids = servers.voter_pids if user else [servers.redis_pid]
    reads, spent, began = servers.fresh_reads(), processor_seconds(pids), time.monotonic()
    runs = [processes.submit(pod, path if user else servers.redis_port, user, is_shared) for path in servers.sockets]
    requests = [request for run in runs for request in run.result()]
    millicores = 1000 * (processor_seconds(pids) - spent) / (time.monotonic() - began)
    cells = []
    for writes in False, True:
        times = [1000 * seconds for wrote, seconds in requests if wrote == writes]
        cells.append(f"{median(times):.1f} ms; {quantiles(times, n=100, method='inclusive')[-1]:.0f} ms")
    local = "100 %" if user == "default~local" else leased_share(servers.fresh_reads() - reads)
    return [*cells, local, f"{millicores:.0f} millicores"]


def main() -> None:
    with ExitStack() as stack:
        servers = Servers(stack, PODS, DELAY_SECONDS)
        # This process is left to the relay.
        processes = stack.enter_context(ProcessPoolExecutor(PODS, multiprocessing.get_context("spawn")))
        # Half of the flags are not set.
        servers.fill(FLAGS[::2] + SESSIONS + CACHE, VALUE)
        list(processes.map(warm, servers.sockets))
        print("| | connections | a request that reads: median; p99 | one that writes too | local reads | voters, or Redis |")
        print("| --- " * 6 + "|")
        for title, user in USERS.items():
            for is_shared in False, True:
                cells = [title, "one" if is_shared else "a pool", *measure(servers, processes, user, is_shared)]
                print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
