#!/usr/bin/env python3
"""Ten million sessions (random names, 256 bytes, an expiry) on three voters with a memory_max of 1 GiB.

    cargo build --release && benches/size.py [DIRECTORY]
    PHASES=replace,backup benches/size.py DIRECTORY

    load      stores the sessions through node a, or those that an earlier run did not reach
    count     times DBSIZE, INFO and SCAN
    restart   rewrites up to 150,000 sessions. Node c gets SIGKILL after a third, and starts again after two thirds
    replace   gives c an empty disk
    backup    replaces DIRECTORY/backup. Deletes c first if the disk has no room for five copies of the shard
    restore   deletes the cluster, and restores the backup into a new one

A second client reads and rewrites sessions through b all the time. After each phase, every node's own copy must have the
right count and a sample of the values. Ends with status 1 if not, or if a client got an error. DIRECTORY keeps the data and
the logs; sessions last a week. Needs Linux, and disk for four copies, 2.3 KB a key. These may be set:

    BINARY  target/release/outrigger
    KEYS    10000000, or what DIRECTORY was last run with. Raise it to load more
    PHASES  all, or some of the above, parted by commas
    FILL    1 puts the sessions straight into the files of a new DIRECTORY, which saves the time of loading
"""

import base64
import hashlib
import json
import os
import random
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Event

from fleet import VOTERS, Node, free_ports
from queues import BINARY, READ_LOCALLY, Refused, ask, chosen, positive
from sessions import CONNECTIONS, PIPELINE
from snapshot import SHARD, fill, is_healthy, name, spread, stop, written_mib
from usage import begin, files_mib, memory_mib, p99, say

PHASES = ["load", "count", "restart", "replace", "backup", "restore"]
WEEK_SECONDS, COPY_SECONDS, PATIENCE_SECONDS, PROGRESS_SECONDS = 604_800, 3_600, 600, 30
POLL_SECONDS, PAUSE_SECONDS = 0.2, 0.02
STEP, REWRITTEN, SAMPLE, SCAN_PAGES, FREE_MIB_MIN = 100_000, 150_000, 2_000, 100, 512
SET = f"*5\r\n$3\r\nSET\r\n$40\r\n%s\r\n$256\r\n%s\r\n$2\r\nEX\r\n$6\r\n{WEEK_SECONDS}\r\n"
FIRST_TAG = "0" * 8


def value(number: int, tag: str = FIRST_TAG) -> str:
    """The tag tells a rewritten session from the one before."""
    return tag + base64.b64encode(hashlib.shake_128(b"%d" % number).digest(186)).decode()


def has_values(node: Node, numbers: Sequence[int], tag: str = "") -> bool:
    found = ask(node.socket, READ_LOCALLY, *(f"GET {name(n)}" for n in numbers))[1:]
    return all(text and text == value(n, tag or text[: len(FIRST_TAG)]) for n, text in zip(numbers, found, strict=True))


class Cluster:
    def __init__(self, home: Path, stack: ExitStack) -> None:
        self.home, self.stack = home, stack
        if (home / "state.json").exists():
            state = json.loads((home / "state.json").read_text())
        elif any(home.iterdir()):
            sys.exit(f"{home} has other files: name a new directory")
        else:
            state = {"keys": 10_000_000, "loaded": 0, "first_rate": 0, "ports": free_ports(len(VOTERS))}
        self.keys = positive("KEYS", state["keys"])
        if self.keys < (least := state["keys"] if state["loaded"] else 10_000):
            sys.exit(f"KEYS is {self.keys}: give at least {least}")
        self.loaded: int = state["loaded"]
        self.first_rate: float = state["first_rate"]
        self.ports: list[int] = state["ports"]
        self.rewritten = range(min(REWRITTEN, self.keys // 2))
        self.nodes: dict[str, Node] = {}
        self.commands: dict[str, subprocess.Popen[bytes]] = {}
        self.errors: list[tuple[str, str]] = []
        self.acknowledged: list[int] = []
        self.doing = ""
        self.save()
        if not (home / "key").exists():
            (home / "key").touch(0o600)
            (home / "key").write_text(secrets.token_hex(32))

    def save(self) -> None:
        state = {field: getattr(self, field) for field in ("keys", "loaded", "first_rate", "ports")}
        (self.home / "state.new").write_text(json.dumps(state))
        (self.home / "state.new").replace(self.home / "state.json")

    def wait(self, what: str, is_so: Callable[[], object], seconds: float = PATIENCE_SECONDS) -> None:
        self.doing, end, refusal = f"waiting until {what}", time.monotonic() + seconds, ""
        while time.monotonic() < end:
            for voter, node in self.nodes.items():
                if node.process.poll() is not None:
                    log = (self.home / f"{voter}.log").read_text()[-2000:]
                    sys.exit(f"FAILED: {voter} ended with status {node.process.returncode}:\n{log}")
            try:
                if is_so():
                    return
            except (OSError, Refused) as error:
                refusal = f"; the last error: {error}"
            time.sleep(POLL_SECONDS)
        sys.exit(f"FAILED: never came true: {what}{refusal}")

    def start(self, *voters: str) -> None:
        began = time.monotonic()
        for voter in voters:
            self.nodes[voter] = Node(voter, self.ports[VOTERS.index(voter)], self.ports, self.home, self.stack)
        self.wait("all are healthy", lambda: all(map(is_healthy, self.nodes.values())), COPY_SECONDS)
        say(f"  {', '.join(voters)}: healthy {time.monotonic() - began:.1f} s after the start")

    def kill(self, voter: str) -> None:
        if node := self.nodes.pop(voter, None):
            node.process.kill()
            node.process.wait()

    def erase(self, directory: str) -> None:
        self.kill(directory)
        with suppress(FileNotFoundError):
            shutil.rmtree(self.home / directory)

    def run(self, verb: str, *flags: str) -> None:
        self.doing = f"outrigger {verb}"
        command = subprocess.Popen([BINARY, verb, *flags, "--socket", self.nodes["a"].socket, self.home / "backup"])
        self.stack.callback(command.kill)
        self.commands[verb] = command
        if command.wait():
            sys.exit(f"FAILED: {verb} ended with status {command.returncode}")
        del self.commands[verb]

    def store(self, numbers: range, tag: str = FIRST_TAG) -> None:
        """A write that fails is counted and sent again."""

        def send(part: range) -> None:
            with socket.socket(socket.AF_UNIX) as client, client.makefile("rb") as replies:
                client.settimeout(PATIENCE_SECONDS)
                client.connect(self.nodes["a"].socket)
                for first in range(0, len(part), PIPELINE):
                    due, end = list(part[first : first + PIPELINE]), time.monotonic() + PATIENCE_SECONDS
                    while due:
                        client.sendall("".join(SET % (name(n), value(n, tag)) for n in due).encode())
                        failed = {n: reply for n in due if (reply := replies.readline()) != b"+OK\r\n"}
                        self.acknowledged.append(len(due) - len(failed))
                        self.errors.extend(("loader", reply.decode().strip("-\r\n")) for reply in failed.values())
                        if due := list(failed):
                            if b"" in failed.values() or time.monotonic() > end:
                                sys.exit(f"FAILED: a takes no writes: {failed[due[-1]].decode() or 'it hung up'}")
                            time.sleep(POLL_SECONDS)

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            list(pool.map(send, [numbers[n::CONNECTIONS] for n in range(CONNECTIONS)]))

    def has_count(self, node: Node) -> bool:
        if (found := int(ask(node.socket, READ_LOCALLY, "DBSIZE")[1])) != self.keys:
            raise Refused(f"DBSIZE is {found}")
        return True

    def verify(self) -> None:
        began, sample = time.monotonic(), random.sample(range(self.keys), SAMPLE)
        for voter, node in self.nodes.items():
            self.wait(f"{voter} has {self.keys:,} keys", partial(self.has_count, node))
            self.wait(f"{voter} has the sample's values", partial(has_values, node, sample))
        say(f"  verified in {time.monotonic() - began:.1f} s: {self.keys:,} keys and {SAMPLE:,} values on each node")

    def load(self) -> None:
        def used() -> list[float]:
            nodes = self.nodes.values()
            written = sum(written_mib(node.process.pid) for node in nodes) * 2**20 / len(nodes)
            return [self.loaded, time.monotonic(), sum(node.processor_seconds() for node in nodes), written]

        step, before = min(STEP, self.keys // 10), used()
        while (first := self.loaded) < self.keys:
            self.doing, end = f"{first:,} keys", min((first // step + 1) * step, self.keys)
            self.store(range(first, end))
            self.loaded = end
            if not first or end % (10 * step) == 0 or end == self.keys:
                keys, seconds, processor, written = (now - then for now, then in zip(used(), before, strict=True))
                rate, before = keys / seconds, used()
                self.first_rate = self.first_rate if first else rate
                say(
                    f"  to {end:,}: {rate:,.0f} a second ({rate / self.first_rate:.2f} x the first); for each key",
                    f"{written / keys:,.0f} bytes written to one disk, and {processor / keys * 1e6:.0f} us on all nodes",
                )
            self.save()

    def fill(self) -> None:
        self.start(*VOTERS)
        stop([self.nodes.pop(voter) for voter in VOTERS])
        fill([self.home / voter / SHARD for voter in VOTERS], self.keys, lambda number: value(number).encode(), WEEK_SECONDS)
        self.loaded = self.keys
        self.save()
        # Nodes first count the rows of a file that another program has written.
        self.start(*VOTERS)
        self.verify()

    def count(self) -> None:
        path = self.nodes["a"].socket
        for command in "DBSIZE", "INFO keyspace", "INFO", "SCAN 0", "SCAN {} COUNT 1000":
            self.doing, cursor, times = command.format("cursor"), "0", []
            try:
                for _ in range(SCAN_PAGES if "{}" in command else 5):
                    began = time.perf_counter()
                    [reply] = ask(path, command.format(cursor))
                    times.append(1000 * (time.perf_counter() - began))
                    cursor = reply[0]
                say(f"  {self.doing}, {len(times)} times: the first {times[0]:.1f} ms, {spread(times)}")
            except (OSError, Refused) as error:
                self.errors.append((self.doing, str(error)))

    def restart(self) -> None:
        tag, third = secrets.token_hex(4), len(self.rewritten) // 3
        self.doing, self.acknowledged = "rewriting sessions", []
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(self.store, self.rewritten, tag)
            for count, act in (third, self.kill), (2 * third, self.start):
                while sum(self.acknowledged) < count and not writing.done():
                    time.sleep(PAUSE_SECONDS)
                say(f"  {act.__name__} c, after {sum(self.acknowledged):,} of {len(self.rewritten):,} writes")
                began = time.monotonic()
                act("c")
            writing.result()
        say(f"  the writes were over {time.monotonic() - began:.1f} s after the start")
        self.wait("c has caught up", partial(self.has_count, self.nodes["c"]), COPY_SECONDS)
        say(f"  c answered DBSIZE {time.monotonic() - began:.1f} s after the start")
        for first in self.rewritten[::PIPELINE]:
            is_there = partial(has_values, self.nodes["c"], self.rewritten[first : first + PIPELINE], tag)
            self.wait(f"c has the writes from {first:,} on", is_there, COPY_SECONDS)
        say(f"  all were read back from c's copy {time.monotonic() - began:.1f} s after the start")

    def replace(self) -> None:
        self.erase("c")
        self.start("c")
        c = self.nodes["c"]
        self.wait("c has the rows", lambda: ask(c.socket, "SCAN 0") and self.has_count(c), COPY_SECONDS)

    def backup(self) -> None:
        self.erase("backup")
        # The node makes a temporary copy, beside the backup itself.
        if shutil.disk_usage(self.home).free >> 20 < 2 * (files_mib(self.home / "a") + FREE_MIB_MIN):
            say("  the disk has no room for two more copies: c is deleted, and this phase has two voters")
            self.erase("c")
        self.run("backup")
        say(f"  the backup has {files_mib(self.home / 'backup'):,.0f} MiB")

    def restore(self) -> None:
        self.run("restore", "--yes")
        self.loaded = self.keys
        self.save()


class Meter:
    """The second client, and what the processes take during one phase."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.began, self.is_over = cluster, time.monotonic(), Event()
        self.times: dict[str, list[float]] = {"GET": [], "SET": []}
        self.memory: dict[str, float] = {}
        self.files: dict[str, float] = {}
        self.before = {node: (node.processor_seconds(), written_mib(node.process.pid)) for node in cluster.nodes.values()}
        for node in cluster.nodes.values():
            # Resets VmHWM, the peak of resident memory: see proc(5).
            Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")

    def probe(self) -> None:
        cluster = self.cluster
        while not self.is_over.wait(PAUSE_SECONDS):
            read, written = random.randrange(cluster.loaded or 1), random.randrange(len(cluster.rewritten), cluster.keys)
            for command in f"GET {name(read)}", f"SET {name(written)} {value(written)} EX {WEEK_SECONDS}":
                began, must_exist = time.perf_counter(), command.startswith("GET") and cluster.loaded
                try:
                    [reply] = ask(cluster.nodes["b"].socket, command)
                    if must_exist and not (reply or "").endswith(value(read, "")):
                        raise Refused(f"wrong answer to {command}: {reply}")
                except (OSError, Refused) as error:
                    cluster.errors.append(("second client", str(error)))
                self.times[command[:3]].append(1000 * (time.perf_counter() - began))

    def watch(self) -> None:
        cluster, said, is_last = self.cluster, self.began, False
        while not is_last:
            is_last = self.is_over.wait(POLL_SECONDS)
            processes = {voter: node.process for voter, node in cluster.nodes.copy().items()} | cluster.commands
            for who, process in processes.items():
                self.memory[who] = max(self.memory.get(who, 0), memory_mib(process.pid, "VmHWM"))
            files = {voter: files_mib(cluster.home / voter) for voter in VOTERS}
            self.files = {voter: max(size, self.files.get(voter, 0)) for voter, size in files.items()}
            if (free := shutil.disk_usage(cluster.home).free >> 20) < FREE_MIB_MIN:
                say(f"FAILED: only {free} MiB of the disk are free, so the nodes are killed")
                for process in processes.values():
                    process.kill()
                return
            if time.monotonic() > said + PROGRESS_SECONDS:
                said = time.monotonic()
                say(
                    f"    {said - self.began:.0f} s, {cluster.doing}: peak memory {listed(self.memory)};",
                    f"files {listed(files)}; {free:,} MiB free; {len(cluster.errors)} errors",
                )

    def report(self) -> None:
        cluster, processor, written = self.cluster, {}, {}
        for voter, node in cluster.nodes.items():
            seconds, mib = self.before.get(node, (0, 0))
            with suppress(OSError):
                processor[voter], written[voter] = node.processor_seconds() - seconds, written_mib(node.process.pid) - mib
        shard = {voter: files_mib((cluster.home / voter / SHARD).parent, Path(SHARD).name) for voter in VOTERS}
        say(f"  peak resident memory: {listed(self.memory)}")
        say(f"  the shard's file: {listed(shard)}; all files at their peak: {listed(self.files)}")
        say(f"  written: {listed(written)}; processor time: {listed(processor, 's')}")
        for verb, times in self.times.items():
            say(f"  second client, {len(times):,} x {verb}: p99 {p99(times):.1f} ms, longest {max(times, default=0):.1f} ms")
        say(f"  errors: {len(cluster.errors)}")
        examples = {(who, text.partition(" ")[0]): text for who, text in cluster.errors}
        for (who, word), count in Counter((who, text.partition(" ")[0]) for who, text in cluster.errors).items():
            say(f"    {who}: {count:,} like {examples[who, word]}")


def listed(figures: dict[str, float], unit: str = "MiB") -> str:
    return ", ".join(f"{who} {figure:,.0f}" for who, figure in sorted(figures.items())) + f" {unit}"


@contextmanager
def measured(cluster: Cluster) -> Iterator[None]:
    """Reports on a phase that fails, too."""
    meter = Meter(cluster)
    with ThreadPoolExecutor() as pool:
        threads = [pool.submit(meter.probe), pool.submit(meter.watch)]
        try:
            yield
        finally:
            meter.is_over.set()
            say(f"  time: {time.monotonic() - meter.began:.1f} s")
            for thread in threads:
                thread.result()
            meter.report()


def main() -> None:
    words, failed = chosen("PHASES", "all", ["all", *PHASES]), []
    os.environ["OUTRIGGER__NODE__MEMORY_MAX"] = "1GiB"
    socket.setdefaulttimeout(PATIENCE_SECONDS)
    with ExitStack() as stack:
        cluster = Cluster(begin(stack, __doc__), stack)
        if os.environ.get("FILL") == "1" and not cluster.loaded:
            cluster.fill()
        for phase in PHASES if "all" in words else words:
            say(f"{phase}, at {time.strftime('%X')}")
            if phase == "restore":
                if not (cluster.home / "backup/_manifest.json").exists():
                    sys.exit("there is no finished backup: run the phase backup first")
                cluster.loaded = 0
                cluster.save()
                for voter in VOTERS:
                    cluster.erase(voter)
            elif phase != "load" and cluster.loaded < cluster.keys:
                sys.exit(f"{cluster.loaded:,} of {cluster.keys:,} keys are stored: run the phase load or restore first")
            if not cluster.nodes:
                cluster.start(*(VOTERS[:2] if phase == "replace" else VOTERS))
            with measured(cluster):
                getattr(cluster, phase)()
            cluster.verify()
            if cluster.errors:
                failed.append(phase)
                cluster.errors.clear()
        stop(list(cluster.nodes.values()))
    if failed:
        sys.exit(f"FAILED: clients got errors during {', '.join(failed)}")


if __name__ == "__main__":
    main()
