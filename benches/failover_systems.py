"""For failover.py: Outrigger, and Valkey with Sentinel, on three machines that are network namespaces."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from cloud_systems import WAITS
from failover_program import SENTINEL_PORT, SERVER_PORT, SERVICE
from queues import BINARY, folder, kill_group, soon

HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
VOTER_PORT, SIDECAR_PORT = 7000, 7001
# Sentinel tells a primary that has come back of its successor only after eight seconds or more.
SETTLE_SECONDS = 60


class Machines:
    """One for each of HOSTS, on a switch. Nothing leads out, and the namespaces end with the stack's processes."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.home = stack, Path(stack.enter_context(folder()))
        self.log = stack.enter_context((self.home / "log").open("a"))
        self.switch = self.namespace()
        self.holders = {host: self.namespace() for host in HOSTS}
        self.ip(self.switch, "link add switch up type bridge")
        for n, (host, holder) in enumerate(self.holders.items()):
            self.ip(self.switch, f"link add port{n} up master switch type veth peer name eth0 netns {holder}")
            self.ip(holder, "link set lo up", "link set eth0 up", f"address add {host}/24 dev eth0")

    def spawn(self, *command: str | Path) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=self.log, text=True, start_new_session=True)
        self.stack.enter_context(child)
        self.stack.callback(kill_group, child.pid)
        return child

    def namespace(self) -> int:
        holder = self.spawn("unshare", "--net", "sh", "-c", "echo && exec cat")
        assert holder.stdout
        if not holder.stdout.readline():
            self.fail("no network namespace could be made. Run this as root, or under `unshare --map-root-user`")
        return holder.pid

    def ip(self, holder: int, *commands: str) -> None:
        subprocess.run([*inside(holder), "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)

    def start(self, host: str, *command: str | Path) -> subprocess.Popen[str]:
        return self.spawn(*inside(self.holders[host]), *command)

    def output(self, host: str, *command: str | Path) -> str:
        return subprocess.run([*inside(self.holders[host]), *command], capture_output=True, text=True, check=False).stdout

    def plug(self, host: str, is_plugged: bool) -> None:
        """The machine's link stays up, so it is not told: its packets just vanish."""
        self.ip(self.switch, f"link set port{HOSTS.index(host)} {'master switch' if is_plugged else 'nomaster'}")

    def wait(self, what: str, is_so: Callable[[], object]) -> None:
        if not soon(is_so, SETTLE_SECONDS):
            self.fail(f"never came true: {what}")

    def fail(self, why: str) -> None:
        sys.exit(f"{(self.home / 'log').read_text()[-4000:]}\nFAILED: {why}")


def inside(holder: int) -> list[str]:
    return ["nsenter", f"--net=/proc/{holder}/ns/net"]


@dataclass
class Running:
    # The process id of the voter, primary or replica on each host.
    servers: dict[str, int]
    # For failover_program.py.
    sentinels: list[str]
    waits: list[str]
    # Returns once the servers on these hosts agree on what is stored.
    settle: Callable[[list[str]], None]


def outrigger(machines: Machines, _first: str) -> Running:
    """A voter on each machine, and a pod's sidecar without a copy, as `preset: redis` has them."""
    key = machines.home / "cluster.key"
    key.touch(0o600)
    key.write_text(os.urandom(32).hex())
    voters = [f"voter-{n}" for n in range(len(HOSTS))]

    def start(host: str, name: str, port: int, rest: str = "") -> int:
        home = machines.home / name
        home.mkdir()
        (home / "node.toml").write_text(f"""
            node = {{ name = "{name}", data_dir = "{home}/data" }}
            admin.listen = "127.0.0.1:0"
            peer = {{ listen = "{host}:{port}", seeds = {json.dumps([f"{seed}:{VOTER_PORT}" for seed in HOSTS])} }}
            cluster = {{ key_file = "{key}", voters = {json.dumps(voters)} }}
            socket.path = "{home}/outrigger.sock"
            {rest}
        """)
        return machines.start(host, BINARY, "serve", "--exit-with-parent", f"--config={home}/node.toml").pid

    def is_healthy(name: str) -> bool:
        check = [str(BINARY), "cluster", "check", "--socket", f"{machines.home}/{name}/outrigger.sock"]
        return subprocess.run(check, capture_output=True, check=False).returncode == 0

    servers = {host: start(host, name, VOTER_PORT) for host, name in zip(HOSTS, voters, strict=True)}
    for n, host in enumerate(HOSTS):
        start(host, f"pod-{n}", SIDECAR_PORT, f'socket.listen = "127.0.0.1:{SERVER_PORT}"\nstore.copy_size_max = "0B"')
    machines.wait("every voter finds the cluster healthy", lambda: all(map(is_healthy, voters)))
    # A read sees every acknowledged write at once.
    return Running(servers, [], [], lambda _: None)


def valkey(program: Path, is_durable: bool, machines: Machines, first: str) -> Running:
    """The primary on the host `first`, two replicas, and a Sentinel on each machine."""
    durable = ["appendonly yes", "appendfsync always", "min-replicas-to-write 1"] if is_durable else []
    sentinel = [
        f"sentinel monitor {SERVICE} {first} {SERVER_PORT} 2",
        f"sentinel down-after-milliseconds {SERVICE} {1000 if is_durable else 5000}",
        # After a split vote, Sentinel waits twice this long. The default is three minutes.
        f"sentinel failover-timeout {SERVICE} 2000",
    ]

    def start(host: str, name: str, lines: list[str], *flags: str) -> int:
        home = machines.home / f"{name}-{host}"
        home.mkdir()
        common = [f"dir {home}", f"logfile {machines.home}/log", "protected-mode no"]
        (home / "conf").write_text("\n".join(common + lines) + "\n")
        return machines.start(host, program, home / "conf", *flags).pid

    def ask(host: str, port: int, *command: str) -> str:
        return machines.output(host, program.with_name("valkey-cli"), "-p", str(port), *command)

    def is_replicated(hosts: list[str]) -> bool:
        replies = [ask(host, SERVER_PORT, "INFO", "replication") for host in hosts]
        return sorted("master_link_status:up" in reply for reply in replies) == [False] + [True] * (len(hosts) - 1)

    def is_monitored(host: str) -> bool:
        return "slaves=2,sentinels=3" in ask(host, SENTINEL_PORT, "INFO", "sentinel")

    def settle(hosts: list[str]) -> None:
        machines.wait("one server is the primary of the others", lambda: is_replicated(hosts))

    servers = {}
    for host in HOSTS:
        role = "repl-diskless-sync-delay 0" if host == first else f"replicaof {first} {SERVER_PORT}"
        servers[host] = start(host, "server", [role, *durable])
    settle(HOSTS)
    for host in HOSTS:
        start(host, "sentinel", [f"port {SENTINEL_PORT}", *sentinel], "--sentinel")
    machines.wait("the Sentinels know each other and the replicas", lambda: all(map(is_monitored, HOSTS)))
    return Running(servers, HOSTS, WAITS if is_durable else [], settle)
