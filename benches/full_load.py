#!/usr/bin/env python3
"""The manual's table of full loads, from one run: plain reads and writes by peers.sh, a job queue by queues.py, and web.py.

    cargo build --release && SECONDS_EACH=2 benches/full_load.py

Prints it as Markdown, and then the tables of writers beside a Redis that syncs, and of web requests.
Needs what those benchmarks need, and passes BINARY, ROUNDS and SECONDS_EACH on to them.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

BENCHES = Path(__file__).resolve().parent
# The manual's title, the row of peers.sh, and the manual's name for the peer.
PLAIN_ROWS = [
    ("writes, 64 clients", "SET, 64 clients", "etcd, three nodes"),
    ("one writer, median (lower is better)", "SET, 1 client, median", "etcd"),
    ("reads through the quorum, 64 clients", "quorum GET, 64 clients", "etcd, linearizable"),
    ("local reads, 50 clients", "GET, 50 clients", "`redis-server`"),
    ("the same, 16 in each pipeline", "GET, 50 clients, 16 in a pipeline", "`redis-server`"),
    ("writes, 64 clients that wait for a replica", "SET, 64 at a time", "Redis, two replicas, syncing"),
]


def output_of(benchmark: str, *arguments: str, **settings: str) -> str:
    command = [str(BENCHES / benchmark), *arguments]
    ran = subprocess.run(command, env=os.environ | settings, stdout=subprocess.PIPE, text=True, check=False)
    if ran.returncode:
        sys.exit(f"{ran.stdout}{benchmark} ended with status {ran.returncode}")
    return ran.stdout


def shown(figure: float, unit: str) -> str:
    """With three significant digits."""
    return f"{figure:.2f} ms" if unit == "ms" else f"{float(f'{figure:.3g}'):,.0f}/s"


def print_row(title: str, ours: float, theirs: float, unit: str, peer: str = "") -> None:
    name = f"{peer}: " if peer else ""
    print(f"| {title} | {shown(ours, unit)} | {name}{shown(theirs, unit)} | {ours / theirs:.2f} |")


def main() -> None:
    plain = {row["what"]: row for row in json.loads(output_of("peers.sh", "--json", ONLY=""))["rows"]}
    queue_lines = map(str.split, output_of("queues.py", ROWS="bull,bullmq", TARGETS="redis,three").splitlines())
    jobs = {(cells[0], cells[1]): float(cells[2]) for cells in queue_lines if cells[:1] in (["bull"], ["bullmq"])}

    print("| | Outrigger | peer | ratio |\n| --- | --- | --- | --- |")
    for title, what, peer in PLAIN_ROWS:
        # Without etcd, peers.sh says so and gives no row for it.
        if row := plain.get(what):
            print_row(title, row["outrigger"], row["peer"], row["unit"], peer)
    for name in "Bull", "BullMQ":
        ours, theirs = (jobs[name.lower(), target] for target in ("three", "redis"))
        print_row(f"jobs of {name}, through all nodes", ours, theirs, "/s", "that Redis, without `WAIT`")
    web_table = output_of("web.py")
    web_rows = (line.strip("| ").split(" | ") for line in web_table.splitlines())
    web = {cells[0]: float(cells[2].split()[0]) for cells in web_rows if cells[1] == "a pool"}
    title = "a web request of six reads, in a pod 1 ms from the servers (lower is better)"
    print_row(title, web["plain URL"], web["Redis"], "ms", "`redis-server`")

    print("\n| clients | Outrigger | Redis | ratio |\n| --- | --- | --- | --- |")
    for clients in (1, 16, 64):
        row = plain[f"SET, {clients} at a time"]
        print_row(str(clients), row["outrigger"], row["peer"], row["unit"])
    print("\n" + web_table)


if __name__ == "__main__":
    main()
