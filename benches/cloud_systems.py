"""For cloud.py: Outrigger and Valkey on a network and on disks that are as slow as a cloud's."""

import ctypes
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "tests/support"))

from deployment import VOTERS
from ports import free_port
from queues import BENCHES, BINARY, Connection, ask, folder, process, soon
from relay import HOST, Relay
from remote import Cluster

PARTS = BENCHES / "cloud-parts"
DELAY_SECONDS, SYNC_SECONDS, PODS = 0.0005, 0.002, 4
# `WAITAOF 1 1` would take up to a second: the replica answers the primary's question before it has synced, and
# tells of the sync only with its next heartbeat. But with `appendfsync always` that first answer leaves after the sync.
# So these two promise the same, in two round trips and two syncs. `Cloud.valkey` checks that.
WAITS = ["WAIT 1 0", "WAITAOF 1 0 0"]
DURABLE_SECONDS_MIN = 4 * DELAY_SECONDS + 2 * SYNC_SECONDS


@dataclass
class System:
    name: str
    # The port that each pod's clients use.
    ports: list[int]
    pids: dict[str, int]
    # The commands that follow each write.
    waits: list[str]


def timed(call: Callable[[], object], count: int) -> list[float]:
    times = []
    for _ in range(count):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return times


class FastRelay(Relay):
    """The relay of the tests in C, since Python's would be the bottleneck of a busy queue."""

    def __init__(self, child: subprocess.Popen[str]) -> None:
        super().__init__(DELAY_SECONDS)
        self.child = child

    def ask(self, line: str) -> list[int]:
        assert self.child.stdin and self.child.stdout
        if self.child.poll() is not None:
            sys.exit("the relay has ended")
        print(line, file=self.child.stdin, flush=True)
        return [int(word) for word in self.child.stdout.readline().split()]

    def udp(self, name: str, port: int) -> int:
        return self.ask(f"udp {port}")[0]

    def tcp(self, port: int) -> int:
        return self.ask(f"tcp {port}")[0]

    def delays(self) -> tuple[float, float]:
        """The median and p99 of the seconds that packets took since the last call."""
        _, middle, p99 = self.ask("late")
        return self.delay + middle / 1e6, self.delay + p99 / 1e6


class Cloud:
    """Starts systems, which end with the stack."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.home = stack, Path(stack.enter_context(folder()))
        self.slow_sync = self.compile("slow_sync", f"-DSYNC_NANOS={SYNC_SECONDS * 1e9:.0f}", "-shared", "-fPIC")
        relay, pipe = self.compile("relay", f"-DDELAY_NANOS={DELAY_SECONDS * 1e9:.0f}"), subprocess.PIPE
        child = stack.enter_context(subprocess.Popen(relay, stdin=pipe, stdout=pipe, text=True, start_new_session=True))
        self.relay = FastRelay(child)

    def compile(self, name: str, *flags: str) -> str:
        output = str(self.home / name)
        subprocess.run(["cc", "-O2", "-Wall", "-Wextra", *flags, "-o", output, PARTS / f"{name}.c"], check=True)
        return output

    def sync_times(self, count: int) -> list[float]:
        sync = ctypes.CDLL(self.slow_sync).fdatasync
        with (self.home / "probe").open("wb", buffering=0) as file:
            return timed(lambda: (file.write(bytes(256)), sync(file.fileno())), count)

    def checked(self, system: System) -> System:
        for name, pid in system.pids.items():
            if self.slow_sync not in Path(f"/proc/{pid}/maps").read_text():
                sys.exit(f"{system.name}: {name} ignores LD_PRELOAD, so its syncs are fast: use a dynamically linked build")
        return system

    def outrigger(self, has_copies: bool) -> System:
        cluster = self.stack.enter_context(Cluster(BINARY, PODS, self.relay))
        cluster.environment["LD_PRELOAD"] = self.slow_sync
        cluster.start(VOTERS)
        cluster.start(cluster.pods, "" if has_copies else "0B", "SET ready 1")
        name, wanted = ("Outrigger with copies", "copy: complete") if has_copies else ("Outrigger", "copy: none")
        if not soon(lambda: cluster.copies(cluster.pods) == wanted):
            sys.exit(f"{name}: the pods say `{cluster.copies(cluster.pods)}`, and not `{wanted}`")
        settings = (tomllib.loads((cluster.home / pod / "node.toml").read_text()) for pod in cluster.pods)
        ports = [int(each["socket"]["listen"].rpartition(":")[2]) for each in settings]
        return self.checked(System(name, ports, {node: child.pid for node, child in cluster.processes.items()}, []))

    def valkey(self, program: str, is_durable: bool) -> System:
        name, home = "durable Valkey" if is_durable else "Valkey", Path(self.stack.enter_context(folder()))
        port, pids = free_port(), {}
        distant = self.relay.tcp(port)
        roles = {"primary": f"--port {port}", "replica": f"--port {free_port()} --replicaof {HOST} {distant}"}
        syncs = "--appendonly yes --appendfsync always" if is_durable else ""
        for role, flags in roles.items():
            (home / role).mkdir()
            words = f"--bind {HOST} --logfile log --repl-diskless-sync-delay 0 {flags} {syncs}".split()
            server = process("env", f"LD_PRELOAD={self.slow_sync}", program, "--dir", home / role, *words)
            pids[role] = self.stack.enter_context(server).pid
        ready, wanted = ("WAITAOF 1 1 1500", ["1", "1"]) if is_durable else ("WAIT 1 100", "1")
        if not soon(lambda: ask(port, "SET ready 1", ready)[1] == wanted):
            sys.exit(f"{name} and its replica did not start:\n" + "".join(map(Path.read_text, home.glob("*/log"))))
        system = self.checked(System(name, [distant] * PODS, pids, WAITS if is_durable else []))
        if is_durable:
            with Connection(distant) as client:
                fastest = min(timed(lambda: client.ask("INCR ready", *WAITS), 50))
            if fastest < DURABLE_SECONDS_MIN:
                sys.exit(f"{name} took a write in {1000 * fastest:.1f} ms, so it does not wait for both disks")
        return system
