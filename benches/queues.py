#!/usr/bin/env python3
"""Queues and rate limiters on a three-node dev cluster, in turns with a Redis that syncs and has two replicas.

    cargo build --release && benches/queues.py
    ROWS=limiter TARGETS=one ROUNDS=1 SECONDS_EACH=2 benches/queues.py
    ROWS=hot DISTURB=kill:each benches/queues.py

Prints the medians of the rounds' rates and p99, and the longest wait and the errors of all rounds.
Checks what each run left behind, and ends with status 1 if that is not what was acknowledged.
Needs redis-server and cargo; for Bull, BullMQ and ioredis, node and npm. These may be set, and lists are parted by commas:

    BINARY        target/release/outrigger
    ROWS          all. `hot` is limiter,limiters,multi,enqueue,lmove. `plain` is set,hset,hincrby,get,own,mset,sets.
                  `streams` is xadd,xreadgroup,bullmq. `pipelines` is incr,sets16,mixed,ioredis. And there is bull.
    TARGETS       redis,one,three: Redis, Outrigger through one node, and through all three
    ROUNDS        3
    SECONDS_EACH  3
    CLIENTS       48, each with one call under way. Bull and BullMQ have half as many producers.
    BACKLOG       30000: the entries that xreadgroup finds in its stream, for each second of the run
    PIPELINED     1 puts all clients of a node on one connection. ioredis always does that, Bull and BullMQ never.
    DISTURB       kill:NODE or pause:NODE, where NODE is a, b, c or each. Halfway through a run on three nodes, that node
                  gets SIGKILL or SIGSTOP. Waits and errors are then those of the other nodes' clients.
                  Each such run has a new cluster, and TARGETS is three unless set.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

BENCHES = Path(__file__).resolve().parent
LOAD = BENCHES / "queue-load/target/release/examples/queue-load"
KEYS = 10_000
LIST_LENGTH = 2_000
JOB = "x" * 200
PATIENCE_SECONDS = 30
# A node lets commits gather for this long, and only then writes them into the shard's file (src/store/shard/queue.rs).
APPLY_DELAY_SECONDS = 5
SIGNALS = {"kill": signal.SIGKILL, "pause": signal.SIGSTOP}

# The window outlasts any run, so that the counters can be checked.
SCRIPTS = {
    "LIMIT": """local n = redis.call('INCR', KEYS[1])
if n == 1 then redis.call('PEXPIRE', KEYS[1], 3600000) end
return n""",
    "ENQUEUE": """local id = redis.call('INCR', KEYS[1])
redis.call('HSET', ARGV[1] .. id, 'data', ARGV[2])
redis.call('LPUSH', KEYS[2], id)
return id""",
    "FILL": """for _ = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'job', ARGV[2]) end
return 1""",
}
# What each client repeats. `@` is the run's own prefix of keys; queue-load/load.rs explains the braces.
CALLS = {
    "limiter": "EVALSHA LIMIT 1 @n",
    "limiters": "EVALSHA LIMIT 1 @{key}",
    "multi": "MULTI ; SADD @queues default ; LPUSH @queue JOB ; EXEC",
    "enqueue": "EVALSHA ENQUEUE 2 @id @wait @job: JOB",
    "lmove": "LMOVE @{side} @{other} RIGHT LEFT",
    "bull": "",
    "set": "SET @{key} JOB",
    "hset": "HSET @{key} field JOB",
    "hincrby": "HINCRBY @n field 1",
    "get": "GET @{key}",
    "own": "MULTI ; INCR @{client} ; EXEC",
    "mset": "MSET @{key} JOB @second:{key} JOB",
    "sets": "SET @{key} JOB ; SET @second:{key} JOB",
    "xadd": "XADD @stream * job JOB",
    "xreadgroup": "XREADGROUP GROUP workers worker-{client} COUNT 1 STREAMS @stream > then XACK @stream workers {2}",
    "bullmq": "",
    "incr": "INCR @n",
    "sets16": " ; ".join(f"SET @{n}:{{client}} JOB" for n in range(16)),
    "mixed": "HSET @{key} field JOB ; EXPIRE @{key} 3600 ; PUBLISH changed @{key}",
    "ioredis": "",
}
GROUPS = {"all": list(CALLS), "hot": list(CALLS)[:5], "plain": list(CALLS)[6:13], "streams": list(CALLS)[13:16]}
GROUPS["pipelines"] = list(CALLS)[16:]
LIBRARIES = ["bull", "bullmq", "ioredis"]


def chosen(name: str, default: str, known: list[str]) -> list[str]:
    words = (os.environ.get(name) or default).split(",")
    if not set(words) <= set(known):
        sys.exit(f"{name} is {','.join(words)}: choose from {', '.join(known)}")
    return words


def positive(name: str, default: int) -> int:
    text = os.environ.get(name) or str(default)
    if not text.isdecimal() or int(text) == 0:
        sys.exit(f"{name} is {text}: give a whole number above 0")
    return int(text)


BINARY = BENCHES.parent / (os.environ.get("BINARY") or "target/release/outrigger")
ROWS = [row for word in chosen("ROWS", "all", [*GROUPS, *CALLS]) for row in GROUPS.get(word, [word])]
DISTURB = chosen("DISTURB", "no", ["no"] + [f"{how}:{node}" for how in SIGNALS for node in [*"abc", "each"]])
TARGETS = chosen("TARGETS", "redis,one,three" if DISTURB == ["no"] else "three", ["redis", "one", "three"])
ROUNDS, SECONDS, CLIENTS = positive("ROUNDS", 3), positive("SECONDS_EACH", 3), positive("CLIENTS", 48)
BACKLOG = positive("BACKLOG", 30_000)
PIPELINED = chosen("PIPELINED", "0", ["0", "1"])[0]


@dataclass
class Result:
    done: int
    seconds: float
    p99_ms: float
    longest_ms: float
    errors: dict[str, int]
    unknown: int = 0
    lead: int = 0
    keys: list[int] = field(default_factory=list)
    lost: int = 0
    doubled: int = 0


class Refused(Exception):
    """A server answered with an error."""


class Connection(ExitStack):
    """To a Unix socket, or to a port on loopback."""

    def __init__(self, address: str | int) -> None:
        super().__init__()
        with ExitStack() as stack:
            if isinstance(address, int):
                self.client = stack.enter_context(socket.create_connection(("127.0.0.1", address), PATIENCE_SECONDS))
                self.client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            else:
                self.client = stack.enter_context(socket.socket(socket.AF_UNIX))
                self.client.settimeout(PATIENCE_SECONDS)
                self.client.connect(address)
            self.address, self.replies = address, stack.enter_context(self.client.makefile("rb"))
            self.push(stack.pop_all())

    def read(self) -> object:
        line = self.replies.readline().decode()
        if not line:
            raise ConnectionError(f"{self.address} closed the connection")
        kind, text = line[0], line[1:-2]
        if kind == "-":
            raise Refused(text)
        if kind in "$*" and text == "-1":
            return None
        if kind == "$":
            return self.replies.read(int(text) + 2)[:-2].decode()
        return [self.read() for _ in range(int(text))] if kind == "*" else text

    def send(self, *commands: str | list[str]) -> None:
        batch = (each.split() if isinstance(each, str) else each for each in commands)
        texts = (f"*{len(words)}\r\n" + "".join(f"${len(w)}\r\n{w}\r\n" for w in words) for words in batch)
        self.client.sendall("".join(texts).encode())

    def ask(self, *commands: str | list[str]) -> list[Any]:
        """The replies to commands, which are sent a thousand at a time."""
        answers = []
        for start in range(0, len(commands), 1000):
            batch = commands[start : start + 1000]
            self.send(*batch)
            answers += [self.read() for _ in batch]
        return answers


READ_LOCALLY = "AUTH default~local any"


def ask(address: str | int, *commands: str | list[str]) -> list[Any]:
    with Connection(address) as connection:
        return connection.ask(*commands)


def soon(is_so: Callable[[], object], seconds: float = PATIENCE_SECONDS) -> bool:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        with suppress(OSError, Refused):
            if is_so():
                return True
        time.sleep(0.02)
    return False


def kill_group(leader: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


@contextmanager
def process(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Runs a program, and in the end kills it with its children."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as child:
        try:
            yield child
        finally:
            kill_group(child.pid)


@contextmanager
def folder() -> Iterator[str]:
    path = tempfile.mkdtemp(prefix="og-queues.")

    def is_removed() -> bool:
        shutil.rmtree(path, ignore_errors=True)
        return not os.path.exists(path)

    try:
        yield path
    finally:
        # A killed server may still finish one write.
        soon(is_removed)


@contextmanager
def outrigger(program: Path = BINARY) -> Iterator[dict[str, int]]:
    """Three nodes: the process id of each socket."""
    with folder() as path, process(program, "dev", "--nodes", "3", "--dir", path) as dev, ExitStack() as ends:
        assert dev.stdout
        lines = [dev.stdout.readline().split() for _ in range(4)][1:]
        if not all(lines):
            sys.exit(f"{program} dev did not start")
        nodes = {words[2]: int(words[1]) for words in lines}
        # Each node has a process group of its own, and a paused one does not end with its parent.
        for pid in nodes.values():
            ends.callback(kill_group, pid)
        if not soon(lambda: all(ask(node, "MSET ready 1 steady 1", "HSET go f v") for node in nodes)):
            sys.exit("the nodes take no writes")
        yield nodes


@contextmanager
def redis() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with folder() as path, process(BENCHES / "synced-redis.sh", path, str(port)):
        primary = f"{path}/r0.sock"
        if not soon(lambda: ask(primary, "SET ready 1", "WAIT 2 100")[1] == "2"):
            sys.exit("Redis and its two replicas did not start")
        yield primary


def rest(nodes: dict[str, int]) -> None:
    """Waits until the nodes have done what a load left them to do: no other figure pays for that."""

    def cpu_seconds() -> float:
        stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in nodes.values())
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def is_quiet() -> bool:
        before = cpu_seconds()
        time.sleep(0.2)
        return cpu_seconds() - before < 0.03

    time.sleep(APPLY_DELAY_SECONDS)
    soon(is_quiet, 10)


def elements() -> list[str]:
    return [f"{n:0{len(JOB)}}" for n in range(2 * LIST_LENGTH)]


def prepare(row: str, prefix: str, sockets: list[str]) -> list[str]:
    """Makes what a row needs, and returns the words of its call."""
    names = {"JOB": JOB}
    for name, script in SCRIPTS.items():
        for path in sockets:
            names[name] = ask(path, ["SCRIPT", "LOAD", script])[0]
    if row == "lmove":
        jobs = elements()
        ask(sockets[0], *(["RPUSH", f"{prefix}{n // 100 % 2}", *jobs[n : n + 100]] for n in range(0, len(jobs), 100)))
    if row == "xreadgroup":
        ask(sockets[0], f"XGROUP CREATE {prefix}stream workers 0 MKSTREAM")
        for _ in range(0, BACKLOG * SECONDS, 250):
            ask(sockets[0], f"EVALSHA {names['FILL']} 1 {prefix}stream 250 {JOB}")
    if row == "get":
        ask(sockets[0], *(f"SET {prefix}{key} {JOB}" for key in range(KEYS)))
        soon(lambda: all(all(ask(path, *(f"GET {prefix}{key}" for key in range(KEYS)))) for path in sockets))
    return [names.get(word, word.replace("@", prefix)) for word in CALLS[row].split()]


def faults(row: str, prefix: str, path: str, result: Result) -> Iterator[str]:
    """Where the data differs from what was acknowledged."""

    def agreed(*reads: str) -> list[Any]:
        # A plain read may come from the copy. One in a transaction that writes does not.
        commands = ["MULTI", f"INCR {prefix}checks", *(read.replace("@", prefix) for read in reads), "EXEC"]
        for _ in range(4):
            with suppress(Refused):
                return list(ask(path, *commands)[-1][1:])
        return list(ask(path, *commands)[-1][1:])

    def count(what: str, found: int | str | None) -> Iterator[str]:
        if not result.done <= int(found or 0) <= result.done + result.unknown:
            yield f"{what} is {found}, after {result.done} acknowledged calls and {result.unknown} on a dead node"

    def present(reads: list[str]) -> Iterator[str]:
        if not soon(lambda: set(ask(path, *(read.replace("@", prefix) for read in reads))) <= {JOB}, 10):
            yield "an acknowledged value is missing"

    if not result.done:
        yield "nothing was acknowledged"
    match row:
        case "limiter" | "incr":
            yield from count("the counter", *agreed("GET @n"))
        case "hincrby":
            yield from count("the counter", *agreed("HGET @n field"))
        case "limiters" | "own" | "ioredis":
            reads = [f"GET @{key}" for key in range(KEYS if row == "limiters" else CLIENTS)]
            values = (value for n in range(0, len(reads), 500) for value in agreed(*reads[n : n + 500]))
            yield from count("the sum of the counters", sum(int(value or 0) for value in values))
        case "multi":
            length, queues = agreed("LLEN @queue", "SMEMBERS @queues")
            yield from count("the list's length", length)
            if queues != ["default"]:
                yield f"the set is {queues}"
        case "enqueue":
            last, length = agreed("GET @id", "LLEN @wait")
            yield from count("the last id", last)
            if int(last or 0) != int(length):
                yield f"the last id is {last}, but the list has {length}"
            yield from present([f"HGET @job:{n + 1} data" for n in range(int(last or 0))])
        case "lmove":
            first, second = agreed("LRANGE @0 0 -1", "LRANGE @1 0 -1")
            if sorted(first + second) != elements():
                yield f"{len(first + second)} elements are left, {len(set(first + second))} of them different"
            if abs(len(second) - LIST_LENGTH - result.lead) > result.unknown:
                yield f"a list has {len(second)} elements, and {LIST_LENGTH + result.lead} by the acknowledged moves"
        case "xadd":
            length, first, last = agreed("XLEN @stream", "XRANGE @stream - + COUNT 1", "XREVRANGE @stream + - COUNT 1")
            yield from count("the stream's length", length)
            if any(fields != ["job", JOB] for _, fields in first + last):
                yield f"the stream's ends are {first} and {last}"
        case "xreadgroup":
            [[words]] = agreed("XINFO GROUPS @stream")
            group = dict(zip(words[::2], words[1::2], strict=True))
            # An entry that two consumers got would be two calls, and count once here.
            yield from count("the count of entries worked off", int(group["entries-read"] or 0) - int(group["pending"]))
            if int(group["pending"]) > result.unknown:
                yield f"{group['pending']} entries are pending, after {result.unknown} calls on a dead node"
            if "nil" in result.errors:
                yield f"a consumer got no entry, with {group['lag']} left: if that is 0, raise BACKLOG"
        case "set":
            yield from present([f"GET @{key}" for key in result.keys])
        case "sets16":
            yield from present([f"GET @{n}:0" for n in range(16)])
        case "hset" | "mixed":
            yield from present([f"HGET @{key} field" for key in result.keys])
        case "mset" | "sets":
            yield from present([f"GET @{which}{key}" for key in result.keys for which in ("", "second:")])
        case "get" if "nil" in result.errors:
            yield "a key had no value"
        case "bull" | "bullmq" if result.lost or result.doubled:
            yield f"{result.lost} acknowledged jobs were not done, and {result.doubled} were done twice"


def measure(row: str, target: str, prefix: str, nodes: dict[str, int]) -> tuple[Result, list[str]]:
    sockets = list(nodes)[: 1 if target == "one" else 3]
    how, _, node = target.partition(":")
    doomed = sockets["abc".index(node)] if node else ""
    settings: dict[str, object] = {"sockets": sockets, "doomed": doomed, "seconds": SECONDS}
    command: list[str | Path]
    if row == "ioredis":
        settings |= {"prefix": prefix, "handlers": CLIENTS, "job": JOB}
        command = ["node", BENCHES / "bull/shared.js", json.dumps(settings)]
    elif row in LIBRARIES:
        settings |= {"library": row, "name": prefix.rstrip(":"), "producers": max(CLIENTS // 2, 1), "job": JOB}
        command = ["node", BENCHES / "bull/load.js", json.dumps(settings)]
    else:
        settings |= {"sockets": ",".join(sockets), "clients": CLIENTS, "keys": KEYS, "pipelined": PIPELINED}
        settings["wait"] = int(target == "redis" and row != "get")
        command = [LOAD, *(f"{name}={value}" for name, value in settings.items()), "--", *prepare(row, prefix, sockets)]
        if row == "xreadgroup" and target != "redis":
            rest(nodes)
    with process(*command) as load:
        assert load.stdout
        if load.stdout.readline() and doomed:
            time.sleep(SECONDS / 2)
            os.kill(nodes[doomed], SIGNALS[how])
        if not (line := load.stdout.readline()):
            sys.exit(f"the load of {row} on {target} ended without a result")
    result = Result(**json.loads(line))
    try:
        return result, list(faults(row, prefix, next(path for path in sockets if path != doomed), result))
    except (OSError, Refused) as error:
        return result, [f"the result could not be read: {error}"]


def show(results: dict[tuple[str, str], list[Result]], failed: set[tuple[str, str]]) -> None:
    rates = {key: median(run.done / run.seconds for run in runs) for key, runs in results.items()}
    line = "{:12}{:9}{:>10}{:>9}{:>9}{:>12}  {:8}{}".format
    print(line("row", "target", "a second", "x redis", "p99 ms", "longest ms", "check", "errors"))
    for (row, target), runs in results.items():
        rate, peer = rates[row, target], rates.get((row, "redis"))
        errors = sum((Counter(run.errors) for run in runs), Counter[str]())
        p99, longest = median(run.p99_ms for run in runs), max(run.longest_ms for run in runs)
        figures = f"{rate:.0f}", f"{rate / peer:.2f}" if peer else "-", f"{p99:.1f}", f"{longest:.1f}"
        words = ", ".join(f"{word} {count}" for word, count in errors.most_common())
        print(line(row, target, *figures, "FAILED" if (row, target) in failed else "ok", words or "-"))
    for (row, target), rate in rates.items():
        if row == "mset" and (sets := rates.get(("sets", target))):
            print(f"MSET is {rate / sets:.2f} x two SETs: {target}")


def install(program: Path = BINARY) -> None:
    if not os.access(program, os.X_OK) and TARGETS != ["redis"]:
        sys.exit(f"{program} is no program: build it, or set BINARY")
    if not LOAD.exists() or LOAD.stat().st_mtime < (BENCHES / "queue-load/load.rs").stat().st_mtime:
        build = ["cargo", "build", "--release", "--quiet", "--examples", "--target-dir", "target"]
        subprocess.run(build, cwd=BENCHES / "queue-load", check=True)
    if any(row in LIBRARIES and not (BENCHES / "bull/node_modules" / row).exists() for row in ROWS):
        install_libraries()


def install_libraries() -> None:
    npm = ["npm", "ci", "--omit=optional", "--ignore-scripts", "--no-audit", "--no-fund"]
    subprocess.run(npm, cwd=BENCHES / "bull", stdout=sys.stderr, check=True)


def main() -> None:
    if sys.argv[1:]:
        sys.exit(__doc__)
    for ending in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    install()
    targets = TARGETS
    if "three" in TARGETS and DISTURB != ["no"]:
        disturbed = [word.replace("each", node) for word in DISTURB if word != "no" for node in "abc"]
        targets = [target for target in TARGETS if target != "three"] + list(dict.fromkeys(disturbed))
    runs = [(row, target) for _ in range(ROUNDS) for row in ROWS for target in targets]
    results: dict[tuple[str, str], list[Result]] = {}
    failed = set()
    with ExitStack() as servers:
        ours = servers.enter_context(outrigger()) if {"one", "three"} & set(targets) else {}
        peer = {servers.enter_context(redis()): 0} if "redis" in targets else {}
        if ours:
            print("process ids of nodes a, b and c:", *ours.values(), file=sys.stderr)
        for n, (row, target) in enumerate(runs):
            if n and ours:
                rest(ours)
            with ExitStack() as own:
                nodes = own.enter_context(outrigger()) if ":" in target else peer if target == "redis" else ours
                result, wrong = measure(row, target, f"run{n}:", nodes)
            results.setdefault((row, target), []).append(result)
            print(f"{n + 1}/{len(runs)} {row}, {target}: {result.done / result.seconds:.0f}", file=sys.stderr)
            for fault in wrong:
                print(f"FAILED: {row}, {target}: {fault}; errors: {result.errors}", file=sys.stderr)
                failed.add((row, target))
    show(results, failed)
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
