#!/usr/bin/env python3
"""`import --follow` of keys of all types from a Redis that is being written, into a three-node dev cluster.

    cargo build --release && benches/import.py [KEYS]

Prints the rate of the first pass beside that of pipelined `SET`s of as many keys, and reads every key on both sides afterwards. Fails
if they differ, or if the ratio is below 0.5. KEYS is a million by default. BINARY and REDIS_SERVER name the programs, TYPES some of the types,
and WRITES how many a second the source gets. Needs redis-cli.
"""

import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

Command = tuple[object, ...]
KEYS = int(sys.argv[1]) if sys.argv[1:] else 1_000_000
BINARY = str(Path(os.environ.get("BINARY", "target/release/outrigger")).resolve())
WRITES = int(os.environ.get("WRITES", "1000"))
RATIO_MIN, CONNECTIONS, PORTION = 0.5, 8, 1000
VALUE = "v" * 16
# By type: the command that makes or changes a value, with `#` for a number, and the one that reads it.
ALL_TYPES: dict[str, tuple[str, str]] = {
    "string": (f"SET #{VALUE * 4}", "GET"),
    "hash": (f"HSET a {VALUE} b {VALUE} c {VALUE} d #", "HMGET a b c d"),
    "list": (f"RPUSH {VALUE} {VALUE} {VALUE} #", "LRANGE 0 -1"),
    "set": (f"SADD a{VALUE} b{VALUE} c{VALUE} #", "SMEMBERS"),
    "zset": (f"ZADD 1 a{VALUE} 2.5 b{VALUE} # c{VALUE}", "ZRANGE 0 -1 WITHSCORES"),
    "hyperloglog": ("PFADD a b c #", "GET"),
    "stream": (f"XADD * a {VALUE} b {VALUE} n #", "XRANGE - +"),
}
TYPES = [ALL_TYPES[name] for name in os.environ.get("TYPES", ",".join(ALL_TYPES)).split(",")]


def encoded(commands: Iterable[Command]) -> bytes:
    def one(command: Command) -> str:
        return f"*{len(command)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in map(str, command))

    return "".join(map(one, commands)).encode()


class Client:
    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(str(path))
        self.replies = self.socket.makefile("rb")

    def receive(self) -> object:
        line = self.replies.readline()
        if line[:1] in (b"", b"-"):
            sys.exit(f"a server answered {line!r}")
        if line[:1] == b"$" and int(line[1:]) >= 0:
            return self.replies.read(int(line[1:]) + 2)
        return [self.receive() for _ in range(int(line[1:]))] if line[:1] == b"*" else line

    def ask(self, commands: list[Command]) -> list[object]:
        self.socket.sendall(encoded(commands))
        return [self.receive() for _ in commands]


def on_key(template: str, key: int, number: int = 0) -> Command:
    name, *words = template.replace("#", str(number)).split()
    return (name, f"key:{key:08}", *words)


def change(key: int, number: int) -> Command:
    return on_key(TYPES[key % len(TYPES)][0], key, number)


def portions() -> Iterator[range]:
    return (range(start, min(start + PORTION, KEYS)) for start in range(0, KEYS, PORTION))


def set_rate(home: Path, node: Path) -> float:
    """Of new keys, in an order as mixed as that of `SCAN`, into a shard of their own."""
    keys = random.sample(range(KEYS), KEYS)
    files = [home / f"sets{place}" for place in range(CONNECTIONS)]
    for place, file in enumerate(files):
        file.write_bytes(encoded(on_key(ALL_TYPES["string"][0], key) for key in keys[place::CONNECTIONS]))
    pipe = ["redis-cli", "-s", str(node), "--user", "bench/sets", "--pass", "any", "--no-auth-warning", "--pipe"]
    with contextlib.ExitStack() as stack:
        began = time.perf_counter()
        inputs = [stack.enter_context(file.open("rb")) for file in files]
        senders = [subprocess.Popen(pipe, stdin=file, stdout=subprocess.DEVNULL) for file in inputs]
        if any([sender.wait() for sender in senders]):
            sys.exit("a SET has failed")
        return KEYS / (time.perf_counter() - began)


def keep_writing(client: Client, is_done: threading.Event) -> None:
    """Ten times a second. A tenth of the writes are deletions."""
    while not is_done.wait(0.1):
        keys = random.choices(range(KEYS), k=WRITES // 10)
        client.ask([on_key("DEL", key) if n % 10 == 0 else change(key, n) for n, key in enumerate(keys)])


def import_rate(source: Path, node: Path) -> float:
    is_done = threading.Event()
    writer = threading.Thread(target=keep_writing, args=(Client(source), is_done), daemon=True)
    writer.start()
    began = time.perf_counter()
    command = [BINARY, "--socket", str(node), "import", f"unix://{source}", "--follow"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr
        for line in process.stderr:
            print(line, end="", flush=True)
            if "all keys are copied" in line:
                rate = KEYS / (time.perf_counter() - began)
                is_done.set()
                writer.join()
                process.send_signal(signal.SIGTERM)
    if process.returncode != 0:
        sys.exit("the import has failed")
    return rate


def differing(source: Client, node: Client) -> int:
    def contents(client: Client, keys: range) -> Iterator[object]:
        reads = [on_key(TYPES[key % len(TYPES)][1], key) for key in keys]
        expiries = client.ask([on_key("PEXPIRETIME", key) for key in keys])
        for read, value, expiry in zip(reads, client.ask(reads), expiries, strict=True):
            yield sorted(value) if read[0] == "SMEMBERS" and isinstance(value, list) else value, expiry

    pairs = (zip(contents(source, keys), contents(node, keys), strict=True) for keys in portions())
    return sum(there != here for portion in pairs for there, here in portion)


@contextlib.contextmanager
def running(*command: str, until: str) -> Iterator[None]:
    """Goes on once the program has printed `until`."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            if not any(until in line.lower() for line in process.stdout or ()):
                sys.exit(f"{command[0]} did not start")
            yield
        finally:
            process.terminate()


def main(home: Path) -> None:
    source, server = home / "redis.sock", os.environ.get("REDIS_SERVER", "redis-server")
    with running(server, "--port", "0", "--unixsocket", str(source), "--save", "", until="ready to accept"):
        client = Client(source)
        for keys in portions():
            client.ask([change(key, key) for key in keys] + [on_key("EXPIRE 86400", key) for key in keys[::5]])
        # A cluster each, so that neither works off what the other has left.
        with running(BINARY, "dev", "--dir", str(home / "sets"), until="ctrl-c"):
            sets = set_rate(home, home / "sets/a/outrigger.sock")
        with running(BINARY, "dev", "--dir", str(home / "import"), until="ctrl-c"):
            imported = import_rate(source, home / "import/a/outrigger.sock")
            wrong = differing(client, Client(home / "import/b/outrigger.sock"))
    print(f"pipelined SET {sets:.0f}/s, import {imported:.0f} keys/s, ratio {imported / sets:.2f}")
    print(f"{wrong} of {KEYS} keys differ")
    sys.exit(wrong > 0 or imported / sets < RATIO_MIN)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="og") as directory:
        main(Path(directory))
