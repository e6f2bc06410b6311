"""An S3 server behind a wire that can be cut, and clusters of real nodes. All of it listens on loopback."""

import contextlib
import json
import os
import re
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ports import free_port

PATIENCE_SECONDS = 180
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "a-secret/of+the-tests"}
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def until(is_so: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        with contextlib.suppress(OSError):
            if is_so():
                return
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.05)


def fetch(url: str, method: str = "GET", body: bytes | None = None) -> bytes:
    headers = {"Accept": "application/json", "Content-Type": "application/octet-stream"}
    with DIRECT.open(urllib.request.Request(url, body, headers, method=method), timeout=PATIENCE_SECONDS) as answer:
        return bytes(answer.read())


def secret(path: Path, text: str) -> str:
    path.touch(0o600)
    path.write_text(text)
    return str(path)


class S3:
    """SeaweedFS with the bucket `tests`. It checks signatures. Its filer lets a test look behind S3."""

    def __init__(self, directory: Path) -> None:
        key = {"accessKey": CREDENTIALS["AWS_ACCESS_KEY_ID"], "secretKey": CREDENTIALS["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "tester", "credentials": [key], "actions": ["Read", "Write", "List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        self.certificate = directory / "cert.pem"
        make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3 -keyout key.pem"
        make += " -out cert.pem -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        subprocess.run(make.split(), cwd=directory, check=True, capture_output=True)
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        ports = {name: free_port() for name in [*names, "s3.port.https"]}
        flags = "-ip=127.0.0.1 -ip.bind=127.0.0.1 -dir=. -master.telemetry=false -master.volumeSizeLimitMB=64"
        flags += " -master.raftHashicorp -master.electionTimeout=1s -volume.max=32 -filer.localSocket=filer.sock"
        flags += " -s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
        flags += " -s3.cert.file=cert.pem -s3.key.file=key.pem"
        command = [os.environ["WEED"], "server", *flags.split(), *(f"-{name}={port}" for name, port in ports.items())]
        with (directory / "log").open("w") as log:
            self.process = subprocess.Popen(command, cwd=directory, env={}, stdout=log, stderr=log)
        self.port, self.https = ports["s3.port"], f"https://127.0.0.1:{ports['s3.port.https']}"
        self.bucket = f"http://127.0.0.1:{ports['filer.port']}/buckets/tests"

    def wait(self) -> None:
        until(lambda: fetch(f"{self.bucket}/first", "PUT", b"x" * 4096))
        until(lambda: fetch(f"http://127.0.0.1:{self.port}/healthz") is not None)

    def objects(self, folder: str) -> list[str]:
        found: list[str] = []
        for entry in json.loads(fetch(f"{self.bucket}/{folder}/?limit=10000"))["Entries"] or []:
            name = entry["FullPath"].removeprefix("/buckets/tests/")
            found += self.objects(name) if entry["Mode"] >> 31 else [name]
        return found

    def read(self, name: str) -> bytes:
        return fetch(f"{self.bucket}/{name}")

    def write(self, name: str, content: bytes) -> None:
        fetch(f"{self.bucket}/{name}", "PUT", content)


class Wire:
    """Leads to a port, and drops all connections while it is cut."""

    def __init__(self, port: int) -> None:
        self.is_cut = False
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, args=[port], daemon=True).start()

    def accept(self, port: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                ends = self.listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self.carry, args=pair, daemon=True).start()

    def carry(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (piece := source.recv(1 << 16)) and not self.is_cut:
                sink.sendall(piece)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
        source.close()


class Node:
    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        directory.mkdir()
        self.directory, self.environment = directory, environment
        self.socket, self.admin = str(directory / "outrigger.sock"), f"127.0.0.1:{free_port()}"
        self.peer = f"127.0.0.1:{free_port()}"
        self.flags = [f"--name={directory.name}", f"--admin={self.admin}", f"--listen={self.peer}"]
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with (self.directory / "log").open("a") as log:
            command = [os.environ["OUTRIGGER"], "serve", *self.flags]
            self.process = subprocess.Popen(command, cwd=self.directory, env=self.environment, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        self.process = None

    def stop(self) -> int:
        assert self.process
        self.process.terminate()
        status, self.process = self.process.wait(PATIENCE_SECONDS), None
        return status

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def wait(self) -> None:
        until(lambda: fetch(f"http://{self.admin}/readyz"))

    def metric(self, name: str) -> float:
        text = fetch(f"http://{self.admin}/metrics").decode()
        found = re.search(rf"^outrigger_backup_{name} (.*)", text, re.MULTILINE)
        return float(found[1]) if found else 0

    def wait_for(self, what: str, since: float | None = None) -> None:
        """Until the last backup, or the last shipped change, is later than `since` or now."""
        date = since or time.time()
        until(lambda: self.metric(f"{what}_timestamp_seconds") > date)

    def attempt(self, *arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [os.environ["OUTRIGGER"], *arguments],
            cwd=self.directory,
            env=self.environment | environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )

    def objects(self, *arguments: str, **environment: str) -> list[dict[str, Any]]:
        done = self.attempt(*arguments, "--json", **environment)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]


class Site:
    """The clusters of one test."""

    def __init__(self, directory: Path, s3: S3) -> None:
        self.directory, self.wire = directory, Wire(s3.port)
        self.nodes: list[Node] = []
        self.endpoint = self.wire.url

    def cluster(self, size: int = 1, more: dict[str, str] | None = None, **backup: str) -> list[Node]:
        """Starts nodes with these keys of [backup], and does not wait for them."""
        environment = CREDENTIALS | {"AWS_ENDPOINT_URL": self.endpoint, "OUTRIGGER__TIMEOUTS__PROPOSE": "60s"}
        environment |= {f"OUTRIGGER__BACKUP__{key.upper()}": value for key, value in backup.items()} | (more or {})
        nodes = [Node(self.directory / f"n{len(self.nodes) + number}", dict(environment)) for number in range(size)]
        self.nodes += nodes
        key = secret(self.directory / "cluster.key", "0123456789abcdef" * 2)
        for node in nodes:
            if size > 1:
                node.flags += [f"--key-file={key}", *(f"--voter={other.directory.name}" for other in nodes)]
                node.flags += [f"--seed={other.peer}" for other in nodes]
            node.start()
        return nodes

    def lone_node(self, **backup: str) -> Node:
        [node] = self.cluster(1, None, **backup)
        node.wait()
        return node

    def close(self) -> None:
        self.wire.listener.close()
        for node in self.nodes:
            node.kill()
            print(f"{node.directory.name}:\n{node.log()}")
