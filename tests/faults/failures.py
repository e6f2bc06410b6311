"""Three voters and an application's pods on loopback, with the means to make them fail."""

import contextlib
import os
import signal
import socket
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPConnection
from pathlib import Path

import redis
from deployment import VOTERS, configure
from redis.backoff import NoBackoff
from redis.retry import Retry
from relay import Relay

PATIENCE_SECONDS = 60
# As the chart's `preset: redis` has it.
WITHOUT_COPIES = '[store]\ncopy_size_max = "0B"\n'


def until(is_so: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@dataclass
class Answer:
    status: int
    headers: Message
    body: bytes


def request(
    connection: HTTPConnection, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
) -> Answer:
    with contextlib.closing(connection):
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return Answer(response.status, response.headers, response.read())


class Node:
    def __init__(self, home: Path, name: str) -> None:
        self.name = name
        self.directory = home / name
        self.settings = self.directory / "node.toml"
        self.socket = self.directory / "outrigger.sock"
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes] | None = None

    def address(self, section: str) -> str:
        """The TCP port of `socket` or `admin`."""
        return str(tomllib.loads(self.settings.read_text())[section]["listen"])

    def start(self, **variables: str) -> None:
        with self.log.open("a") as log:
            command = [os.environ["OUTRIGGER"], "serve", "--config", str(self.settings)]
            self.process = subprocess.Popen(command, stderr=log, env=os.environ | variables)

    def is_ready(self) -> bool:
        assert self.process and self.process.poll() is None, self.log.read_text()
        with contextlib.suppress(OSError):
            return self.admin("/readyz").status == 200
        return False

    def stop(self, by: signal.Signals = signal.SIGKILL) -> None:
        if self.process:
            self.process.send_signal(by)
            self.process.wait(PATIENCE_SECONDS)
            self.process = None

    def redis(self) -> redis.Redis:
        """A client with a connection of its own, which never sends a command twice."""
        return redis.Redis(
            unix_socket_path=str(self.socket),
            socket_timeout=PATIENCE_SECONDS,
            retry=Retry(NoBackoff(), 0),
            single_connection_client=True,
            protocol=2,
        )

    def connect(self) -> "socket.socket":
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(PATIENCE_SECONDS)
        connection.connect(str(self.socket))
        return connection

    def http(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Answer:
        connection = HTTPConnection("localhost")
        connection.sock = self.connect()
        return request(connection, method, path, body, headers)

    def wait_for_copy(self, namespace: str = "default") -> None:
        """A command is answered while the copy is on its way, but a list over HTTP is not."""
        until(lambda: self.http("GET", f"/v1/kv/_/{namespace}").status == 200)

    def admin(self, path: str) -> Answer:
        return request(HTTPConnection(self.address("admin"), timeout=PATIENCE_SECONDS), "GET", path)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """The command line, on this node's socket."""
        command = [os.environ["OUTRIGGER"], "--socket", str(self.socket), *arguments]
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
        )


class Installation:
    """`pods` has the further settings of each pod, and `voters` those of all voters. No node runs yet."""

    def __init__(self, home: Path, relay: Relay, pods: list[str], voters: str) -> None:
        self.relay = relay
        self.voters = [Node(home, name) for name in VOTERS]
        self.pods = [Node(home, f"pod-{number}") for number in range(len(pods))]
        self.nodes = self.voters + self.pods
        configure(home, [pod.name for pod in self.pods], relay)
        for node, settings in zip(self.nodes, [voters] * len(VOTERS) + pods, strict=True):
            node.settings.write_text(node.settings.read_text() + settings)

    def start(self, *nodes: Node) -> "Installation":
        """These, or else all. Returns when they are ready."""
        for node in nodes or self.nodes:
            node.start()
        until(lambda: all(node.is_ready() for node in nodes or self.nodes))
        return self

    @contextlib.contextmanager
    def cut_off(self, *nodes: Node) -> Iterator[None]:
        """No packet reaches or leaves them."""
        self.relay.cut_off |= {node.name for node in nodes}
        try:
            yield
        finally:
            self.relay.cut_off -= {node.name for node in nodes}

    @contextlib.contextmanager
    def without_link(self, one: Node, other: Node) -> Iterator[None]:
        """No packet passes between these two."""
        both_ways = {(one.name, other.name), (other.name, one.name)}
        self.relay.broken |= both_ways
        try:
            yield
        finally:
            self.relay.broken -= both_ways


@contextlib.contextmanager
def paused(*nodes: Node) -> Iterator[None]:
    processes = [node.process for node in nodes if node.process]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)
