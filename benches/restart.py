#!/usr/bin/env python3
"""How a voter of a large shard catches up after it was away for five seconds, while the other two take 1,000 writes a second.

    cargo build --release && benches/restart.py

The voters take turns, and are stopped by SIGTERM and SIGKILL alternately. Each round counts, on all nodes, the listings of all keys and
the comparisons that failed or stalled. Ends with status 1 unless both are zero in every round, or if the voter lacks a write once it is
ready. Needs Linux. These may be set:

    BINARY  target/release/outrigger
    KEYS    1000000
    ROUNDS  20
    MIXED   1 writes through a pod with a copy and one without as well. Half of the writes are then deletions, or go to collections.
"""

import os
import re
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event
from unittest.mock import patch
from urllib.request import urlopen

from fleet import VOTERS, Node, free_ports
from queues import READ_LOCALLY, ask, positive
from snapshot import KEYS, SHARD, a_write, fill, name, start, stop, wait

ROUNDS = positive("ROUNDS", 20)
IS_MIXED = os.environ.get("MIXED") == "1"
AWAY_SECONDS, AROUND_SECONDS = 5, 2
RATE, BATCH = 1_000, 25
LOG = "info,outrigger::replication::quorum::catch_up=debug"
LISTING, SETBACKS = "all keys are read", ("comparing rows failed", "its peer has stalled")


def any_write() -> list[str]:
    """`SET`, or in a mixed run one of many kinds."""
    if not IS_MIXED or secrets.randbelow(2):
        return a_write()
    group, member = secrets.randbelow(100), secrets.token_hex(16)
    writes = [
        f"DEL {name(secrets.randbelow(KEYS))}",
        f"HSET hash:{group} {member} {secrets.token_hex(128)}",
        f"ZADD scores:{group} {secrets.randbelow(KEYS)} {member}",
        f"LPUSH queue:{group} {member}",
        f"RPOP queue:{group}",
        f"XADD stream:{group} * field {member}",
    ]
    return [secrets.choice(writes)]


def start_pods(home: Path, seeds: list[int], stack: ExitStack) -> list[Node]:
    """One with a copy, and one without."""
    pods = []
    for pod, size_max, port in zip(("with", "without"), ("1TiB", "0B"), free_ports(2), strict=True):
        with patch.dict(os.environ, OUTRIGGER__STORE__COPY_SIZE_MAX=size_max):
            pods.append(Node(pod, port, seeds, home, stack))
    wait("the pods serve", lambda: all(ask(pod.socket, "SCAN 0") for pod in pods))
    return pods


@contextmanager
def writing(nodes: list[Node]) -> Iterator[None]:
    """Writes through these nodes while the block runs. A batch that is late does not delay the next."""
    is_over = Event()

    def pace(pool: ThreadPoolExecutor) -> None:
        began = time.monotonic()
        sent: list[Future[object]] = []
        while not is_over.wait(began + len(sent) * BATCH / RATE - time.monotonic()):
            commands = [command for _ in range(BATCH) for command in any_write()]
            sent.append(pool.submit(ask, nodes[len(sent) % len(nodes)].socket, *commands))
        if errors := [error for batch in sent if (error := batch.exception())]:
            print(f"{len(errors)} of {len(sent)} batches of writes failed, the first with: {errors[0]}", flush=True)

    with ThreadPoolExecutor(32) as pool:
        pacing = pool.submit(pace, pool)
        try:
            yield
        finally:
            is_over.set()
        pacing.result()


def is_ready(log: Path) -> bool:
    """Asks the readiness probe, on the admin port that the node has logged last."""
    with urlopen(f"http://{re.findall(r' admin=([0-9.:]+)', log.read_text())[-1]}/readyz"):
        return True


def logged(home: Path, *phrases: str) -> int:
    return sum(log.read_text().count(phrase) for log in home.glob("*.log") for phrase in phrases)


def main() -> None:
    os.environ["OUTRIGGER_LOG"] = LOG
    with ExitStack() as stack:
        home, ports = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_ports(len(VOTERS))
        (home / "key").touch(0o600)
        (home / "key").write_text(secrets.token_hex(32))
        stop(start(home, ports, stack))
        fill([home / voter / SHARD for voter in VOTERS])
        nodes = start(home, ports, stack)
        wait("the voters have compared rows", lambda: all(ask(node.socket, "SCAN 0") for node in nodes))
        pods = start_pods(home, ports, stack) if IS_MIXED else []
        seconds, clean = [], 0
        for turn in range(ROUNDS):
            place, stopped_by = turn % len(VOTERS), [signal.SIGTERM, signal.SIGKILL][turn % 2]
            others = nodes[:place] + nodes[place + 1 :]
            listings_before = logged(home, LISTING)
            with writing(others + pods):
                time.sleep(AROUND_SECONDS)
                nodes[place].process.send_signal(stopped_by)
                nodes[place].process.wait()
                ask(others[0].socket, f"SET missed {turn}")
                time.sleep(AWAY_SECONDS)
                # A comparison with the voter may have failed when it stopped.
                began, setbacks_before = time.monotonic(), logged(home, *SETBACKS)
                node = nodes[place] = Node(VOTERS[place], ports[place], ports, home, stack)
                wait("the voter is ready", partial(is_ready, home / f"{VOTERS[place]}.log"))
                seconds.append(time.monotonic() - began)
                if ask(node.socket, READ_LOCALLY, "GET missed")[1] != str(turn):
                    sys.exit("the voter is ready, but lacks a write")
                time.sleep(AROUND_SECONDS)
            listings, setbacks = logged(home, LISTING) - listings_before, logged(home, *SETBACKS) - setbacks_before
            clean += listings + setbacks == 0
            print(
                f"{stopped_by.name}: ready after {seconds[-1]:.1f} s, {listings} listings, {setbacks} failed or stalled",
                flush=True,
            )
    print(f"{clean} of {ROUNDS} without either; ready after {median(seconds):.1f} s, at most {max(seconds):.1f} s")
    sys.exit(clean < ROUNDS)


if __name__ == "__main__":
    main()
