#!/usr/bin/env python3
"""What one change costs in a collection of ten elements and in one of a million, on a three-node dev cluster, in turns.

    cargo build --release && benches/large.py [PROGRAM [ELEMENTS]]

One client. Each change replaces an element at random, or adds one and takes another, so sizes stay. Bytes are per change: all traffic on
the loopback interface, what the three nodes write to their journals, and that with their shard files. The last row is for comparison:
`SET` among as many keys, a row for each. Needs Linux.
"""

import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import mean, median

Command = tuple[object, ...]
CHANGES, ROUNDS, PORTION = 4_000, 3, 10_000
# The two sizes take so many turns at being timed, with so many commands each: the machine's speed changes within seconds.
TURNS, TURN_COMMANDS = 40, 100
VALUE = "v" * 20
# Frames reach their files within this time.
APPLIED_SECONDS = 6


class Client:
    def __init__(self, path: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(path)
        self.replies = self.socket.makefile("rb")

    def send(self, *words: object) -> None:
        texts = [str(word) for word in words]
        self.socket.sendall((f"*{len(texts)}\r\n" + "".join(f"${len(text)}\r\n{text}\r\n" for text in texts)).encode())

    def receive(self) -> None:
        line = self.replies.readline()
        if line[:1] in (b"", b"-"):
            sys.exit(f"the node answered {line!r}")
        if line[:1] == b"$" and int(line[1:]) >= 0:
            self.replies.read(int(line[1:]) + 2)
        for _ in range(int(line[1:]) if line[:1] == b"*" else 0):
            self.receive()

    def ask(self, *words: object) -> None:
        self.send(*words)
        self.receive()

    def timed(self, commands: Iterable[Command]) -> float:
        """Microseconds for each."""
        began, count = time.perf_counter(), 0
        for command in commands:
            self.ask(*command)
            count += 1
        return (time.perf_counter() - began) / count * 1e6


def name(number: int) -> str:
    return f"name:{number:07}"


# By type: the command that fills it, the words of one element, changes of an element, and a read.
TYPES: dict[str, tuple[str, Callable[[int], Command], Callable[[int], list[Command]], Callable[[int], Command]]] = {
    "hash": (
        "HSET",
        lambda n: (name(n), VALUE),
        lambda n: [("HSET", name(n), f"{random.getrandbits(64):020}")],
        lambda n: ("HGET", name(n)),
    ),
    "list": ("RPUSH", lambda n: (name(n) + VALUE,), lambda n: [("RPUSH", name(n) + VALUE), ("LPOP",)], lambda n: ("LINDEX", n)),
    "set": ("SADD", lambda n: (name(n),), lambda n: [("SREM", name(n)), ("SADD", name(n))], lambda n: ("SISMEMBER", name(n))),
    "zset": ("ZADD", lambda n: (n, name(n)), lambda n: [("ZADD", random.random() * 1e6, name(n))], lambda n: ("ZRANK", name(n))),
    "keys": ("MSET", lambda n: (name(n), VALUE), lambda n: [("SET", name(n), f"{random.getrandbits(64):020}")], lambda n: ("GET", name(n))),
}
COLLECTIONS = [kind for kind in TYPES if kind != "keys"]


def addressed(kind: str, size: int, command: Command) -> Command:
    """The command for the collection of this size. Plain keys get its name before theirs."""
    if kind in COLLECTIONS:
        return (command[0], f"{kind}:{size}", *command[1:])
    return tuple(f"{size}:{word}" if place % 2 else word for place, word in enumerate(command))


def changes(kind: str, size: int, count: int) -> list[Command]:
    change = TYPES[kind][2]
    return [addressed(kind, size, command) for _ in range(count) for command in change(random.randrange(size))][:count]


def reads(kind: str, size: int, count: int) -> list[Command]:
    return [addressed(kind, size, TYPES[kind][3](random.randrange(size))) for _ in range(count)]


def written(task: Path) -> int:
    return int((task / "io").read_text().split("wchar:")[1].split()[0])


def is_journal(task: Path) -> bool:
    try:
        return (task / "comm").read_text() == "journal\n"
    except OSError:  # The thread has ended.
        return False


def counters(dev: int) -> list[int]:
    """Bytes so far: on the wire, to journals, to all files."""
    nodes = [Path("/proc", pid) for task in Path(f"/proc/{dev}/task").iterdir() for pid in (task / "children").read_text().split()]
    journals = [task for node in nodes for task in (node / "task").iterdir() if is_journal(task)]
    wire = int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])
    return [wire, sum(map(written, journals)), sum(map(written, nodes))]


def bytes_of_change(client: Client, dev: int, kind: str, size: int) -> list[float]:
    before = counters(dev)
    client.timed(changes(kind, size, CHANGES))
    time.sleep(APPLIED_SECONDS)
    return [(now - then) / CHANGES for now, then in zip(counters(dev), before, strict=True)]


def times(client: Client, commands: Callable[[str, int, int], list[Command]], kind: str, sizes: tuple[int, int]) -> list[float]:
    """Microseconds of one command at each size."""
    turns = [[client.timed(commands(kind, size, TURN_COMMANDS)) for size in sizes] for _ in range(TURNS)]
    return [median(column) for column in zip(*turns, strict=True)]


def compare(client: Client, dev: int, kind: str, large: int) -> None:
    (fill, words, _, _), sizes = TYPES[kind], (10, large)
    began = time.perf_counter()
    for size in sizes:
        for start in range(0, size, PORTION):
            client.ask(*addressed(kind, size, (fill, *(word for n in range(start, min(size, start + PORTION)) for word in words(n)))))
    filled = time.perf_counter() - began
    changed, read = times(client, changes, kind, sizes), times(client, reads, kind, sizes)
    time.sleep(APPLIED_SECONDS)
    rounds = [[bytes_of_change(client, dev, kind, size) for size in sizes] for _ in range(ROUNDS)]
    # Means, as shard files take their logs in only now and then.
    few, many = ([mean(column) for column in zip(*rows, strict=True)] for rows in zip(*rounds, strict=True))
    pairs = zip([changed[0], *few, read[0]], [changed[1], *many, read[1]], strict=True)
    cells = "".join(f"{one:9.0f}{other:7.0f}{other / one:6.2f}" for one, other in pairs)
    print(f"{kind:6}{cells}{filled:10.1f}", flush=True)


def blocked_delay(pusher: Client, waiter: Client) -> float:
    """Microseconds from the answer to a push until a blocked client has the element."""
    delays = []
    for _ in range(300):
        waiter.send("BLPOP", "waited", 0)
        # Its first look, which finds nothing, has ended by then.
        time.sleep(0.01)
        pusher.ask("RPUSH", "waited", VALUE)
        began = time.perf_counter()
        waiter.receive()
        delays.append(time.perf_counter() - began)
    return median(delays) * 1e6


def main(program: str = "target/release/outrigger", elements: str = "1000000") -> None:
    with tempfile.TemporaryDirectory(prefix="og-large.") as home:
        command = [program, "dev", "--nodes", "3", "--dir", home]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as dev:
            try:
                if not any("redis://" in line for line in dev.stdout or []):
                    sys.exit("the cluster did not start")
                client, other, far = (Client(f"{home}/{node}/outrigger.sock") for node in "aab")
                client.ask("AUTH", "default~local", "any")
                columns = ("us a change", "bytes on the wire", "bytes to journals", "bytes to all files", "us a read")
                titles = "".join(f"{title:>22}" for title in columns)
                print(f"{'':6}{titles}{'s to fill':>10}\n{'':6}" + f"{10:9}{'many':>7}{'ratio':>6}" * len(columns))
                for kind in TYPES:
                    compare(client, dev.pid, kind, int(elements))
                here, there = blocked_delay(client, other), blocked_delay(client, far)
                print(f"a blocked client, us after the push's answer: {here:.0f} on its node, {there:.0f} on another")
                deleted = client.timed(("DEL", f"{kind}:{elements}") for kind in COLLECTIONS)
                slowest = max(other.timed([("SET", "beside", n)]) for n in range(5 * CHANGES))
                print(f"DEL of a large one: {deleted:.0f} us; the slowest SET while their pages are swept: {slowest:.0f} us")
            finally:
                dev.terminate()


if __name__ == "__main__":
    main(*sys.argv[1:])
