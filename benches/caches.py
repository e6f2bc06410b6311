#!/usr/bin/env python3
"""The hit rate of a cache on three observers with the plain URL, beside Redis' allkeys-lru with as many keys.

    cargo build --release && benches/caches.py

Keys are drawn by Zipf's law, a miss is followed by a SET, and the cache holds a tenth of the keys. Both sides get the
same requests, of which the first third is not counted. Ends with status 1 if Redis is over five points ahead.
Needs redis-server. BINARY and KEYS (20000) may be set.
"""

import random
import re
import sys
import time
from contextlib import ExitStack
from statistics import mean

from pods import Servers
from queues import READ_LOCALLY, ask, positive

KEYS = [f"key:{n:012}" for n in range(positive("KEYS", 20_000))]
VALUE = "x" * 1000
# A key counts 32 bytes more, and a cache is between 75 and 90 % full.
BOUND = round(len(KEYS) / 10 * (len(KEYS[0]) + len(VALUE) + 32) / 0.825)
SETTINGS = f'[limits]\nshards = [{{ shard = "*/*", bytes_max = "{BOUND}B", evict = true }}]\n'
PIPELINE = 25
POINTS_BEHIND_MAX = 5
# Redis tells uses apart by whole seconds, so it would evict at random in a short run.
REDIS_SECONDS = 25


def set_command(key: str) -> str:
    """Every second key has a time to live."""
    return f"SET {key} {VALUE}" + " EX 3600" * (int(key[-1]) % 2)


def play(sockets: list[str], requests: list[str], seconds_min: float = 0) -> tuple[float, float]:
    """The hit rate in percent, and the mean number of keys."""
    hits, sizes, began = [], [], time.monotonic()
    for turn, start in enumerate(range(0, len(requests), PIPELINE)):
        path, keys = sockets[turn % len(sockets)], requests[start : start + PIPELINE]
        values = ask(path, *(["GET", key] for key in keys))
        missed = [key for key, value in zip(keys, values, strict=True) if value is None]
        # Redis knows no such user.
        count = [READ_LOCALLY, "DBSIZE"] if len(sockets) > 1 else ["DBSIZE"]
        size = int(ask(path, *map(set_command, missed), *count)[-1])
        if start >= len(requests) / 3:
            hits.append(100 - 100 * len(missed) / len(keys))
            sizes.append(size)
        time.sleep(max(0, began + seconds_min * start / len(requests) - time.monotonic()))
    return mean(hits), mean(sizes)


def limit_redis(path: str, keys: int, requests: list[str]) -> None:
    """Gives Redis the memory that so many keys take."""
    for key in KEYS[:keys]:
        ask(path, set_command(key))
    (used,) = re.findall(r"used_memory:(\d+)", ask(path, "INFO memory")[0])
    ask(path, "FLUSHALL", f"CONFIG SET maxmemory {used} maxmemory-policy allkeys-lru")
    # Buffers and statistics count too. A trial run shows how many keys they displace.
    displaced = keys - play([path], requests)[1]
    key_bytes = int(ask(path, set_command(KEYS[0]), f"MEMORY USAGE {KEYS[0]}")[1])
    ask(path, "FLUSHALL", f"CONFIG SET maxmemory {int(used) + round(displaced * key_bytes)}")


def main() -> None:
    requests = random.Random(1).choices(KEYS, [1 / rank for rank in range(1, len(KEYS) + 1)], k=2 * len(KEYS))
    with ExitStack() as stack:
        servers = Servers(stack, pods=3, settings=SETTINGS)
        rate, keys = play(servers.sockets, requests)
        limit_redis(servers.redis_socket, round(keys), requests)
        redis_rate, redis_keys = play([servers.redis_socket], requests, REDIS_SECONDS)
    print("| | keys held | hit rate |\n| --- | --- | --- |")
    print(f"| Outrigger | {keys:,.0f} | {rate:.1f} % |\n| Redis | {redis_keys:,.0f} | {redis_rate:.1f} % |")
    if redis_rate - rate > POINTS_BEHIND_MAX:
        sys.exit(f"Redis is more than {POINTS_BEHIND_MAX} points ahead")


if __name__ == "__main__":
    main()
