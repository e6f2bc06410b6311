#!/usr/bin/env python3
"""GET on an observer: local, leased (the plain URL) and checked (~quorum), in turns with a redis-server over TCP.

    cargo build --release && benches/reads.py

10,000 keys of 256 bytes, which nobody writes meanwhile. Prints the medians of the rounds, and each rate as a multiple
of the local one. Needs redis-server and redis-benchmark. BINARY and ROUNDS (3) may be set.
"""

import subprocess
from contextlib import ExitStack
from statistics import median

from pods import Servers, leased_share
from queues import ROUNDS, ask

KEYS = [f"key:{n:012}" for n in range(10_000)]
LOADS = {"1 client": "-c 1 -n 12000", "50 clients": "-c 50 -n 60000", "50, pipelines of 16": "-c 50 -P 16 -n 600000"}


def rate(server: list[str], load: str) -> float:
    command = ["redis-benchmark", *server, *load.split(), "-t", "get", "-r", str(len(KEYS)), "--csv"]
    table = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return float(table.splitlines()[-1].split(",")[1].strip('"'))


def main() -> None:
    with ExitStack() as stack:
        servers = Servers(stack, pods=1)
        servers.fill(KEYS, "x" * 256)
        (pod,) = servers.sockets
        # The second read asks for the lease.
        ask(pod, *(["GET", key] for key in KEYS * 3))
        sides = [["-s", pod, "--user", f"default{suffix}", "-a", "any"] for suffix in ("~local", "", "~quorum")]
        sides.append(["-p", str(servers.redis_port)])
        print("| load | local | leased | checked | Redis | leased, as a multiple of Redis |\n" + "| --- " * 6 + "|")
        before = servers.fresh_reads()
        for title, load in LOADS.items():
            rounds = [[rate(side, load) for side in sides] for _ in range(ROUNDS)]
            local, leased, checked, redis = map(median, zip(*rounds, strict=True))
            ratios = " | ".join(f"{each / local:.2f} x" for each in (leased, checked, redis))
            print(f"| {title} | {round(local, -2):,.0f}/s | {ratios} | {leased / redis:.2f} |", flush=True)
        print(f"\n{leased_share(servers.fresh_reads() - before)} of the plain URL's reads were answered by a lease.")


if __name__ == "__main__":
    main()
