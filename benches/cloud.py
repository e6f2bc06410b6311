#!/usr/bin/env python3
"""Applications as in a cloud, on Outrigger and on Valkey in turns: 0.5 ms each way between machines, and 2 ms for a sync.

    cargo build --release && benches/cloud.py
    ROUNDS=1 SECONDS_EACH=1 benches/cloud.py lock bullmq-rate

Clients run in four pods. With Outrigger each pod has a sidecar without a copy, and three voters are the other machines.
Valkey is a primary and a replica with their default settings. The durable Valkey syncs every write on both, and its
clients send WAIT and WAITAOF in one piece with each write.

    reads          six GETs, one after another, of 20 keys that nobody writes
    session        GET of one of 100 sessions, then EXPIRE
    lock           SET NX PX, then the script that frees the lock
    limit          the script that counts a request of one of 100 users
    leaderboard    ZINCRBY among 10,000 players, then a pipeline that reads the player's rank and the best ten
    sidekiq-start  from the call that adds a job to its start in another pod, whose worker is idle
    bullmq-start
    sidekiq-rate   jobs a second, from 24 producers in two pods to the other two, whose workers run 16 at a time
    bullmq-rate

Runs all rows unless some are named. The first five make one request at a time, each in any pod. Prints the medians of the
rounds as Markdown, and what the network and the disk really took. Ends with status 1 after an error or a wrong answer.
All processes share this machine's processors: with few of them, these bound the jobs a second, and the links do not.
Needs Linux, cc and Valkey; for Sidekiq, Debian's ruby-sidekiq 6; for BullMQ, node and npm. These may be set:

    BINARY         target/release/outrigger
    VALKEY_SERVER  valkey-server, from PATH
    ROUNDS         3
    SECONDS_EACH   3
    COPIES         1 adds a table for a second cluster, whose pods keep copies
    WAITERS        all. With `producers`, the durable Valkey's workers do not wait, so a failover may run a job twice.
"""

import json
import os
import random
import secrets
import select
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NoReturn

from cloud_systems import DURABLE_SECONDS_MIN, PARTS, PODS, Cloud, System, timed
from full_load import shown
from queues import (
    BENCHES,
    BINARY,
    JOB,
    PATIENCE_SECONDS,
    ROUNDS,
    SCRIPTS,
    SECONDS,
    Connection,
    Refused,
    ask,
    chosen,
    folder,
    install_libraries,
    process,
    rest,
    soon,
)
from usage import p99

COPIES = chosen("COPIES", "0", ["0", "1"]) == ["1"]
WORKERS_WAIT = chosen("WAITERS", "all", ["all", "producers"]) == ["all"]
USERS, PLAYERS, PRODUCERS, CONCURRENCY, PROBES = 100, 10_000, 24, 16, 300
READS, READ_KEYS = 6, 20
# What begins in this time does not count: it opens connections and loads scripts.
WARM_UP_SECONDS = 0.5
# Means. One request or job is over before the next begins.
REQUEST_PAUSE_SECONDS, JOB_PAUSE_SECONDS = 0.01, 0.1
UNLOCK = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
ENDINGS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


class Wrong(Exception):
    """A row's result is not what it must be."""


def expect(what: str, got: object, wanted: object) -> None:
    if got != wanted:
        raise Wrong(f"{what}: got {got!r}, want {wanted!r}")


class Client(Connection):
    def __init__(self, port: int, waits: list[str]) -> None:
        super().__init__(port)
        self.waits = waits

    def write(self, *commands: str | list[str]) -> list[Any]:
        return self.ask(*commands, *self.waits)[: len(commands)]


class Requests:
    """A row of requests. Since one runs at a time, every reply is known beforehand."""

    def __init__(self, clients: list[Client], prefix: str) -> None:
        self.clients, self.prefix = clients, prefix
        self.counts: Counter[int] = Counter()

    def load(self, script: str) -> str:
        return str([client.ask(["SCRIPT", "LOAD", script]) for client in self.clients][0][0])

    def prepare(self) -> None:
        raise NotImplementedError

    def request(self, client: Client) -> None:
        raise NotImplementedError

    def check(self) -> None:
        raise NotImplementedError


class Reads(Requests):
    def prepare(self) -> None:
        self.clients[0].write(*(f"SET {self.prefix}{n} {n}{JOB}" for n in range(READ_KEYS)))

    def request(self, client: Client) -> None:
        for n in random.sample(range(READ_KEYS), READS):
            expect("GET", client.ask(f"GET {self.prefix}{n}"), [f"{n}{JOB}"])

    def check(self) -> None:
        self.clients[0].write(*(f"SET {self.prefix}{n} new" for n in range(READ_KEYS)))
        for client in self.clients:
            expect("after a write", set(client.ask(*(f"GET {self.prefix}{n}" for n in range(READ_KEYS)))), {"new"})


class Sessions(Requests):
    def prepare(self) -> None:
        self.clients[0].write(*(f"SET {self.prefix}{user} {user}{JOB} EX 86400" for user in range(USERS)))

    def request(self, client: Client) -> None:
        user = random.randrange(USERS)
        expect("GET", client.ask(f"GET {self.prefix}{user}"), [f"{user}{JOB}"])
        expect("EXPIRE", client.write(f"EXPIRE {self.prefix}{user} 172800"), ["1"])
        self.counts[user] += 1

    def check(self) -> None:
        left = self.clients[-1].ask(*(f"TTL {self.prefix}{user}" for user in range(USERS)))
        expect("the extended sessions", {user for user in range(USERS) if int(left[user]) > 86400}, set(self.counts))


class Locks(Requests):
    def prepare(self) -> None:
        self.unlock = self.load(UNLOCK)

    def request(self, client: Client) -> None:
        key, token = f"{self.prefix}{random.randrange(USERS)}", secrets.token_hex(16)
        expect("taking a lock", client.write(f"SET {key} {token} NX PX 30000"), ["OK"])
        expect("freeing a lock", client.write(f"EVALSHA {self.unlock} 1 {key} {token}"), ["1"])

    def check(self) -> None:
        keys = [f"{self.prefix}{user}" for user in range(USERS)]
        expect("locks that are still held", self.clients[-1].ask(["EXISTS", *keys]), ["0"])
        takers = [client.write(f"SET {keys[0]} {pod} NX PX 30000")[0] for pod, client in enumerate(self.clients)]
        expect("one lock for all pods", takers, ["OK"] + [None] * (PODS - 1))


class Limits(Requests):
    def prepare(self) -> None:
        self.limit = self.load(SCRIPTS["LIMIT"])

    def request(self, client: Client) -> None:
        user = random.randrange(USERS)
        self.counts[user] += 1
        expect("a counter", client.write(f"EVALSHA {self.limit} 1 {self.prefix}{user}"), [str(self.counts[user])])

    def check(self) -> None:
        found = self.clients[-1].ask(*(f"GET {self.prefix}{user}" for user in self.counts))
        expect("the counters", found, [str(count) for count in self.counts.values()])


class Leaderboard(Requests):
    def prepare(self) -> None:
        self.key, self.scores = f"{self.prefix}board", {f"player-{n}": n for n in range(PLAYERS)}
        self.seen: list[tuple[str, int, list[Any]]] = []
        pairs = [f"{score} {player}" for player, score in self.scores.items()]
        for first in range(0, PLAYERS, 1000):
            self.clients[0].write(f"ZADD {self.key} {' '.join(pairs[first : first + 1000])}")

    def request(self, client: Client) -> None:
        player, points = f"player-{random.randrange(PLAYERS)}", random.randrange(1, 1000)
        replies = client.write(f"ZINCRBY {self.key} {points} {player}")
        replies += client.ask(f"ZREVRANK {self.key} {player}", f"ZREVRANGE {self.key} 0 9")
        self.seen.append((player, points, replies))

    def check(self) -> None:
        # Sorting takes as long as a request, so it is left until now.
        for player, points, replies in self.seen:
            self.scores[player] += points
            order = sorted(self.scores, key=lambda name: (self.scores[name], name), reverse=True)
            expect("score, rank and best ten", replies, [str(self.scores[player]), str(order.index(player)), order[:10]])


def request_ms(kind: type[Requests], system: System, name: str) -> float:
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(port, system.waits)) for port in system.ports]
        row, times = kind(clients, f"{name}:"), list[float]()
        row.prepare()
        rest(system.pids)
        warm = time.monotonic() + WARM_UP_SECONDS
        while (began := time.monotonic()) < warm + SECONDS or not times:
            took = timed(partial(row.request, random.choice(clients)), 1)
            times += took if began >= warm else []
            time.sleep(REQUEST_PAUSE_SECONDS * random.uniform(0.5, 1.5))
        row.check()
    return 1000 * median(times)


@dataclass
class Library:
    """`@` stands for the queue's name."""

    worker: list[str]
    producers: list[str]
    # The lists that are empty when all jobs are done.
    lists: list[str]


RUBY, NODE = str(PARTS / "sidekiq.rb"), str(BENCHES / "bull/cloud.js")
SIDEKIQ = Library(["sidekiq", "-r", RUBY, "-c", str(CONCURRENCY), "-q", "@"], ["ruby", RUBY], ["queue:@"])
BULLMQ = Library(["node", NODE, "work"], ["node", NODE], ["bull:@:wait", "bull:@:active"])


def run_jobs(library: Library, system: System, name: str, producers: int, pause: float) -> list[tuple[float, float]]:
    """When each job was added and when it started, in seconds of CLOCK_MONOTONIC.

    The programs find JSON in the variable SETTINGS, and end at their first error. Each uses the queue `name` at `urls`,
    and follows its writes with `waits`. A worker prints `ready`, and appends a line to the file `starts` for each job:
    its number and the two times. `concurrency` producers add jobs with `payload` for `seconds`, at each URL in turn,
    with a mean `pause` after each. They number them from 1, and print the last number.
    """
    urls = [f"redis://127.0.0.1:{port}" for port in system.ports]
    with ExitStack() as stack:
        starts = Path(stack.enter_context(folder()), "starts")

        def start(command: list[str], **own: object) -> subprocess.Popen[str]:
            settings = json.dumps({"name": name, "payload": JOB, "starts": str(starts), **own})
            words = (name if word == "@" else word for word in command)
            return stack.enter_context(process("env", f"SETTINGS={settings}", *words))

        waits = system.waits if WORKERS_WAIT else []
        workers = [start(library.worker, urls=[url], waits=waits, concurrency=CONCURRENCY) for url in urls[PODS // 2 :]]
        for worker in workers:
            expect("a worker's first line", first_line(worker, PATIENCE_SECONDS), "ready")
        seconds = WARM_UP_SECONDS + SECONDS
        load = {"urls": urls[: PODS // 2], "waits": system.waits, "concurrency": producers, "pause": pause}
        count = int(first_line(start(library.producers, seconds=seconds, **load), seconds + PATIENCE_SECONDS))

        # The file's size tells of the end without a load on the servers.
        size = -1
        while size < (size := starts.stat().st_size):
            time.sleep(0.3)
        lengths = [f"LLEN {key.replace('@', name)}" for key in library.lists]
        is_done = soon(lambda: starts.read_text().count("\n") >= count and set(ask(system.ports[0], *lengths)) == {"0"})
        expect("the workers' exit statuses", {worker.poll() for worker in workers}, {None})
        jobs = [line.split() for line in starts.read_text().splitlines()]
    ran, added = Counter(int(number) for number, _, _ in jobs), Counter(range(1, count + 1))
    if ran != added:
        raise Wrong(f"of {count} jobs, {(added - ran).total()} did not run, and {(ran - added).total()} runs were extra")
    if not is_done:
        raise Wrong("all jobs ran, but the queue is not empty")
    return [(float(at), float(started)) for _, at, started in jobs]


def first_line(child: subprocess.Popen[str], seconds: float) -> str:
    assert child.stdout
    if not select.select([child.stdout], [], [], seconds)[0]:
        raise Wrong(f"a worker or the producers said nothing for {seconds:.0f} s")
    if not (line := str(child.stdout.readline())):
        raise Wrong(f"a worker or the producers ended with status {child.wait()}")
    return line.strip()


def start_ms(library: Library, system: System, name: str) -> float:
    jobs = run_jobs(library, system, name, 1, JOB_PAUSE_SECONDS)
    if system.waits and WORKERS_WAIT and any(started - added < DURABLE_SECONDS_MIN for added, started in jobs):
        raise Wrong("a job started before both disks could have it")
    warm = min(min(jobs)[0] + WARM_UP_SECONDS, max(jobs)[0])
    return 1000 * median(started - added for added, started in jobs if added >= warm)


def job_rate(library: Library, system: System, name: str) -> float:
    """Counts until the last job has started, also if the workers fall behind."""
    jobs = run_jobs(library, system, name, PRODUCERS, 0)
    warm = min(jobs)[0] + WARM_UP_SECONDS
    if not (starts := [started for _, started in jobs if started > warm]):
        raise Wrong("no job started after the warm-up: raise SECONDS_EACH")
    return len(starts) / (max(starts) - warm)


# The title, the unit, and what measures it on a system, with a name for its keys.
ROWS: dict[str, tuple[str, str, Callable[[System, str], float]]] = {
    "reads": ("six reads of keys that are read often", "ms", partial(request_ms, Reads)),
    "session": ("a session is read and extended", "ms", partial(request_ms, Sessions)),
    "lock": ("a lock is taken and freed", "ms", partial(request_ms, Locks)),
    "limit": ("a rate limit", "ms", partial(request_ms, Limits)),
    "leaderboard": ("a leaderboard: a score, its rank, the best ten", "ms", partial(request_ms, Leaderboard)),
    "sidekiq-start": ("Sidekiq, from adding a job to its start", "ms", partial(start_ms, SIDEKIQ)),
    "bullmq-start": ("BullMQ, from adding a job to its start", "ms", partial(start_ms, BULLMQ)),
    "sidekiq-rate": ("Sidekiq, jobs", "/s", partial(job_rate, SIDEKIQ)),
    "bullmq-rate": ("BullMQ, jobs", "/s", partial(job_rate, BULLMQ)),
}


def install(rows: list[str]) -> str:
    """Makes sure of all that the rows need, and returns Valkey's program."""
    if not os.access(BINARY, os.X_OK):
        sys.exit(f"{BINARY} is no program: build it, or set BINARY")
    name = os.environ.get("VALKEY_SERVER") or "valkey-server"
    if not (valkey := shutil.which(name)):
        sys.exit(
            f"{name} was not found. Put valkey-server on PATH, or get it like this:\n"
            "    micromamba create --yes --prefix ./target/valkey --channel conda-forge valkey-server\n"
            "    export VALKEY_SERVER=$PWD/target/valkey/bin/valkey-server"
        )
    libraries = {row.partition("-")[0] for row in rows}
    needs = {"cc": "gcc"}
    needs |= {"ruby": "ruby", "sidekiq": "ruby-sidekiq"} if "sidekiq" in libraries else {}
    needs |= {"node": "nodejs", "npm": "npm"} if "bullmq" in libraries else {}
    for program, package in needs.items():
        if not shutil.which(program):
            sys.exit(f"{program} is not on PATH: Debian has it in the package {package}")
    if "bullmq" in libraries and not (BENCHES / "bull/node_modules/bullmq").exists():
        install_libraries()
    return valkey


def spread(middle: float, tail: float) -> str:
    return f"{1000 * middle:.2f} ms (p99 {1000 * tail:.2f})"


def probe(cloud: Cloud, valkey: System) -> str:
    with Connection(valkey.ports[0]) as client:
        trips, syncs = timed(lambda: client.ask("PING"), PROBES), cloud.sync_times(PROBES)
    trip, sync = (spread(median(times), p99(times)) for times in (trips, syncs))
    return f"At rest, a `PING` to Valkey took {trip}, and a sync {sync}."


def show(figures: dict[tuple[str, str], list[float]], rows: list[str], ours: System, peers: list[System]) -> None:
    print(f"| | {ours.name} |", *(f"{peer.name} | ratio |" for peer in peers))
    print("| --- " * (2 + 2 * len(peers)) + "|")
    for row in rows:
        title, unit, _ = ROWS[row]
        own, *others = (median(figures[row, system.name]) for system in (ours, *peers))
        cells = (f"{shown(theirs, unit)} | {own / theirs:.2f} |" for theirs in others)
        print(f"| {title} | {shown(own, unit)} |", *cells)
    print()


def end(number: int, _: object) -> NoReturn:
    # A second Ctrl-C must not cut the cleaning short.
    for ending in ENDINGS:
        signal.signal(ending, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> None:
    rows = list(dict.fromkeys(sys.argv[1:] or ROWS))
    if not set(rows) <= set(ROWS):
        sys.exit(__doc__)
    for ending in ENDINGS:
        signal.signal(ending, end)
    valkey = install(rows)
    figures: dict[tuple[str, str], list[float]] = defaultdict(list)
    delays: dict[str, list[tuple[float, float]]] = defaultdict(list)
    with ExitStack() as stack:
        print("starting the servers", file=sys.stderr)
        cloud = Cloud(stack)
        clusters = [cloud.outrigger(has_copies) for has_copies in [False, True][: 1 + COPIES]]
        peers = [cloud.valkey(valkey, is_durable) for is_durable in (False, True)]
        systems = clusters + peers
        pids = {f"{system.name}, {name}": pid for system in systems for name, pid in system.pids.items()}
        rest(pids)
        print(at_rest := probe(cloud, peers[0]), file=sys.stderr)
        # Another system goes first in each round.
        orders = (systems[turn % len(systems) :] + systems[: turn % len(systems)] for turn in range(ROUNDS))
        runs = [run for order in orders for run in product(rows, order)]
        for n, (row, system) in enumerate(runs, 1):
            _, unit, measure = ROWS[row]
            rest(pids)
            cloud.relay.delays()
            try:
                figure = measure(system, f"run{n}")
            except (Wrong, Refused, OSError) as error:
                sys.exit(f"FAILED: {row}, {system.name}: {error}")
            figures[row, system.name].append(figure)
            delays[system.name].append(delay := cloud.relay.delays())
            progress = f"{n}/{len(runs)} {row}, {system.name}: {shown(figure, unit)}; one way {spread(*delay)}"
            print(progress, file=sys.stderr)
    for cluster in clusters:
        show(figures, rows, cluster, peers)
    print("A ratio is Outrigger's figure over the peer's: lower is better for times, and higher for rates.")
    print(at_rest)
    worst = (f"{name} {spread(*map(max, zip(*own, strict=True)))}" for name, own in delays.items())
    print(f"In the worst run, a packet's way took: {', '.join(worst)}.")
    versions = (subprocess.check_output([program, "--version"], text=True) for program in (str(BINARY), valkey))
    print("; ".join(" ".join(version.split()[:3]) for version in versions) + ".")


if __name__ == "__main__":
    main()
