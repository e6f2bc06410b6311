#!/usr/bin/env python3
"""How long large writes take from a pod without a copy, and how long another pod's clients wait meanwhile.

    cargo build --release && benches/large_writes.py

All nodes have the chart's 1 GiB. The other pod sends a SET, a script and a GET, each 50 times a second on keys of its own.
Prints the medians of the rounds as Markdown, and ends with status 1 after an error. BINARY and ROUNDS may be set.
Arguments pick the rows whose names contain them.
"""

import re
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from queues import BINARY, ROUNDS, Connection, ask
from remote import Cluster

Commands = list[str | list[str]]

JOBS, MEMBERS, VALUE = 15_000, 1_000_000, "x" * (8 << 20)
# As BullMQ's drain() does, it deletes six names for each job, of which one exists.
DRAIN = """for _, id in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do
  local job = KEYS[1] .. id
  redis.call('DEL', job, job .. ':logs', job .. ':dependencies', job .. ':processed', job .. ':failed', job .. ':lock')
end
return redis.call('DEL', KEYS[1])"""
OTHERS = ["SET other:{} 1", "EVAL return(redis.call('INCR','count')) 0", "GET absent:{}"]


def values(key: str) -> tuple[Commands, Commands]:
    return [], [["SET", f"{key}{n}", VALUE] for n in range(10)]


def jobs(key: str) -> tuple[Commands, Commands]:
    push_and_pop: Commands = [["LPUSH", key, VALUE], ["RPOP", key]]
    return [], 5 * push_and_pop


def on_values(command: str, count: int) -> Callable[[str], tuple[Commands, Commands]]:
    def row(key: str) -> tuple[Commands, Commands]:
        keys = [f"{key}{n}" for n in range(count)]
        return [["SET", each, VALUE] for each in keys], [[command, *keys]]

    return row


def drain(key: str) -> tuple[Commands, Commands]:
    ids = [str(n) for n in range(JOBS)]
    return [*(f"HSET {key}{n} data 1" for n in ids), ["RPUSH", key, *ids]], [["EVAL", DRAIN, "1", key]]


def trim(key: str) -> tuple[Commands, Commands]:
    parts = (" ".join(f"{n} user:{n:08}" for n in range(at, at + 100_000)) for at in range(0, MEMBERS, 100_000))
    return [f"ZADD {key} {part}" for part in parts], [f"ZREMRANGEBYSCORE {key} 0 {MEMBERS // 10}"]


# Each gives the commands that prepare a round, and those that are measured.
ROWS: dict[str, Callable[[str], tuple[Commands, Commands]]] = {
    "ten `SET`s of 8 MiB": values,
    "five jobs of 8 MiB are pushed and popped": jobs,
    "`MGET` of seven values of 8 MiB": on_values("MGET", 7),
    "`EXISTS` of 30 such values": on_values("EXISTS", 30),
    "`DEL` of 30 such values": on_values("DEL", 30),
    "a script deletes 90,000 keys": drain,
    "a tenth of a sorted set of a million is removed": trim,
}


def longest_wait(socket: str, command: str, is_over: threading.Event) -> float:
    longest = 0.0
    with Connection(socket) as client:
        while not is_over.wait(0.02):
            began = time.perf_counter()
            client.ask(command.format(began))
            longest = max(longest, time.perf_counter() - began)
    return longest


def measure(cluster: Cluster, preparation: Commands, commands: Commands) -> list[float]:
    (writer, other), is_over = map(cluster.socket, cluster.pods), threading.Event()
    ask(writer, *preparation)
    cluster.rest()
    with ThreadPoolExecutor(len(OTHERS)) as threads:
        waits = [threads.submit(longest_wait, other, command, is_over) for command in OTHERS]
        try:
            began = time.perf_counter()
            for command in commands:
                ask(writer, command)
            took = time.perf_counter() - began
            # The rows reach the files after the reply.
            time.sleep(2)
        finally:
            is_over.set()
    return [took, *(wait.result() for wait in waits)]


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) // 1024


def main() -> None:
    print("| | takes | longest `SET` | longest script | longest `GET` | most memory of a node |\n" + "| --- " * 6 + "|")
    for name, row in ROWS.items():
        if not any(part in name for part in sys.argv[1:] or [""]):
            continue
        with Cluster(BINARY, 2) as cluster:
            cluster.environment["OUTRIGGER__NODE__MEMORY_MAX"] = "1GiB"
            cluster.start_all()
            rounds = [measure(cluster, *row(f"bull:queue-{n}:")) for n in range(ROUNDS)]
            seconds = " | ".join(f"{median(column):.2f} s" for column in zip(*rounds, strict=True))
            memory = max(peak_mib(node.pid) for node in cluster.processes.values())
            print(f"| {name} | {seconds} | {memory} MiB |", flush=True)


if __name__ == "__main__":
    main()
