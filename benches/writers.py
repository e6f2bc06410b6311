#!/usr/bin/env python3
"""Clients that each send a SET, and the next once it is answered. Prints how many go through in a second.

    benches/writers.py SOCKET CLIENTS SECONDS KEYS SIZE [wait]

With `wait`, each SET goes in one piece with a `WAIT 1 0`, which redis-benchmark cannot send. `peers.sh` calls this.
"""

import itertools
import random
import select
import socket
import sys
import time


def command(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def rate(path: str, clients: int, seconds: int, keys: int, size: int, waits: bool) -> float:
    tail, last_reply = (command(b"WAIT", b"1", b"0"), b":") if waits else (b"", b"+")
    writes = [command(b"SET", b"key:%012d" % key, b"x" * size) + tail for key in range(keys)]
    drawn = itertools.cycle(random.choices(writes, k=10 * keys))
    ready, connections = select.epoll(), {}
    for _ in range(clients):
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        connections[connection.fileno()] = connection
        ready.register(connection, select.EPOLLIN)
    done, began = 0, time.perf_counter()
    for connection in connections.values():
        connection.sendall(next(drawn))
    while (took := time.perf_counter() - began) < seconds:
        for number, _ in ready.poll(1):
            replies = connections[number].recv(256)
            if not replies or b"-" in replies:
                sys.exit(f"{path} answered {replies!r}")
            if last_reply in replies:
                done += 1
                connections[number].sendall(next(drawn))
    return done / took


if __name__ == "__main__":
    clients, seconds, keys, size = map(int, sys.argv[2:6])
    print(f"{rate(sys.argv[1], clients, seconds, keys, size, sys.argv[6:] == ['wait']):.0f}")
