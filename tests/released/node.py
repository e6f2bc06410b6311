"""One node of some build, in a directory of its own, alone or as a member of a cluster."""

import concurrent.futures
import contextlib
import json
import os
import re
import shutil
import sqlite3
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ports import free_port

HERE = Path(__file__).resolve().parent
RELEASES = [HERE / "a84aa74", HERE / "2a3430ef", HERE / "486adcdb", HERE / "441ff3f6", HERE / "f5b4aa96"]
# The commits of the releases from which this one upgrades node by node.
ROLLED_FROM = ["f5b4aa96"]
# The recorded observer copies acme/shop, and uses acme/large without a copy.
RECORDED_COPY_SIZE_MAX = "256KiB"
# In the recorded hashes named `sessions`, in Unix seconds.
FIELDS_EXPIRE_AT = 4_500_000_000
# Of the cluster that was killed under load. A transaction of more than 16,384 keys has a form of its own in the journal.
ACCOUNTS = 10
LARGE_TRANSACTION_KEYS = 17_000
PATIENCE_SECONDS = 120
PATIENT = {"OUTRIGGER__TIMEOUTS__PROPOSE": "60s"}
LOCAL = "--consistency=local"
ON_LOOPBACK = ("--listen=127.0.0.1:0", "--admin=127.0.0.1:0")


def until(is_so: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not is_so():
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.02)


class Node:
    def __init__(self, program: str, directory: Path) -> None:
        self.program = program
        self.directory = directory
        self.socket = directory / "outrigger.sock"
        self.log = directory / "log"
        self.started = 0.0
        self.variables = dict(PATIENT)

    def unpack(self, archive: Path) -> None:
        shutil.unpack_archive(archive, self.directory, filter="data")

    def configure(self, release: Path) -> str:
        """Lays down the keys that the release's configuration names, and gives the flag for it."""
        for key in release.glob("*.key"):
            # Git does not keep a file closed to other users.
            Path(shutil.copy(key, self.directory)).chmod(0o600)
        return f"--config={release / 'outrigger.toml'}"

    @contextlib.contextmanager
    def serving(self, *flags: str, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
        """`settings` are keys of the configuration, such as `backup__to`."""
        variables = self.variables | {f"OUTRIGGER__{key.upper()}": value for key, value in settings.items()}
        self.started = time.time()
        with self.log.open("w") as log:
            command = [self.program, "serve", *ON_LOOPBACK, *flags]
            process = subprocess.Popen(command, cwd=self.directory, env=variables, stderr=log)
        try:
            until(lambda: process.poll() is not None or self.attempt("health").returncode == 0)
            assert process.poll() is None, self.log.read_text()
            yield process
            process.terminate()
            process.wait(PATIENCE_SECONDS)
        finally:
            process.kill()
            process.wait()

    def attempt(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.program, *arguments],
            cwd=self.directory,
            env={},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=PATIENCE_SECONDS,
            check=False,
        )

    def run(self, *arguments: str, stdin: str = "") -> str:
        done = self.attempt(*arguments, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def objects(self, *arguments: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.run(*arguments, "--json").splitlines()]

    def admin(self, path: str) -> str:
        told = re.compile(r"admin\S*?(127\.0\.0\.1:\d+)\D")
        until(lambda: told.search(self.log.read_text()))
        address = told.findall(self.log.read_text())[-1]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{address}{path}", timeout=PATIENCE_SECONDS) as answer:
            return str(answer.read(), "utf-8")

    def rows(self) -> dict[str, list[dict[str, Any]]]:
        """All rows of its own copies, by shard."""
        shards = [(shard["org"], shard["namespace"]) for shard in self.objects("shards")]
        return {f"{org}/{ns}": self.objects("list", LOCAL, "--org", org, "--ns", ns) for org, ns in shards}

    def contents_of(self, shard: str) -> dict[str, Any]:
        """By key: the type, and the string in base64 or all elements. Only a list keeps its order."""
        org, namespace = shard.split("/")
        found = {}
        for row in self.objects("list", LOCAL, "--org", org, "--ns", namespace):
            kind, value = row.get("type", "string"), row.get("value")
            if kind != "string":
                value = json.loads(self.run("get", LOCAL, "--org", org, "--ns", namespace, row["key"]))
                if kind != "list" and isinstance(value, list):
                    value.sort(key=json.dumps)
            found[row["key"]] = [kind, value]
        return found

    def contents(self) -> dict[str, dict[str, Any]]:
        """Those of each shard that it has a copy of, and that is not empty."""
        shards = [f"{shard['org']}/{shard['namespace']}" for shard in self.objects("shards")]
        return {shard: found for shard in shards if (found := self.contents_of(shard))}

    def gauge(self, name: str) -> float:
        """0 until the node tells it."""
        told = re.search(rf"^{name} (\S+)", self.admin("/metrics"), re.MULTILINE)
        return float(told[1]) if told else 0

    def level(self) -> int:
        return int(json.loads(self.run("status", "--json"))["protocol_level"])

    def saved_level(self) -> int:
        """The protocol level in its node header. A program that does not know that level refuses to start."""
        header = (self.directory / "outrigger-data/.outrigger/node").read_bytes()
        found = re.search(rb"\xaeprotocol_level(.)", header, re.DOTALL)
        assert (b"\xa6format\x02" if found else b"\xa6format\x01") in header
        return found[1][0] if found else 1

    def backup_format(self, manifest: str = "_manifest.json") -> int:
        """Of its folder `backup`. A program that does not know that format refuses to restore it."""
        return int(json.loads((self.directory / "backup" / manifest).read_text())["format"])

    def forwarded(self) -> float:
        """How many of its clients' commands on hot keys another node has run, since it started."""
        return self.gauge("outrigger_shipped_commands_total")

    def receipts(self) -> int:
        """How many receipts of forwarded batches the file of acme/shop holds."""
        path = self.directory / "outrigger-data/acme/shop.db"
        with contextlib.closing(sqlite3.connect(f"file:{path}?mode=ro", PATIENCE_SECONDS, uri=True)) as file:
            return sum(key.startswith("\0r") for (key,) in file.execute("SELECT key FROM kv"))

    def await_backup(self) -> None:
        """Until a scheduled backup has ended since the node started."""
        until(lambda: self.gauge("outrigger_backup_last_success_timestamp_seconds") > self.started)

    def await_shipping(self) -> None:
        """Until the repository has all that is written by now."""
        now = time.time()
        until(lambda: self.gauge("outrigger_backup_shipped_timestamp_seconds") > now)

    def flags(self, *command: str) -> dict[str, list[str]]:
        """The flags of this command and of all below it."""
        text = self.run(*command, "-h").partition("EXAMPLES")[0]
        found = {" ".join(command): sorted(re.findall(r"^  (?:-\w,|   ) (--[\w-]+)", text, re.MULTILINE))}
        listed = text.partition("Commands:\n")[2].partition("\n\n")[0]
        for name in re.findall(r"^  (?!help )([\w-]+)", listed, re.MULTILINE):
            found |= self.flags(*command, name)
        return found

    def metrics(self) -> list[str]:
        """Their names and types."""
        return sorted(re.findall(r"^# TYPE (.*)", self.admin("/metrics"), re.MULTILINE))


class Member(Node):
    """A voter or observer that keeps its address and its log from one program to the next."""

    process: subprocess.Popen[bytes] | None = None

    def limit_copies(self, size: str) -> None:
        """From its next start on."""
        with (self.directory / "outrigger.toml").open("a") as configuration:
            configuration.write(f"store = {{ copy_size_max = '{size}' }}\n")

    def is_remote(self, shard: str) -> bool:
        """Whether it uses the shard without a copy, and has no file of it."""
        notes = json.loads(self.run("status", "--json")).get("notes", [])
        has_file = (self.directory / f"outrigger-data/{shard}.db").exists()
        return not has_file and any("without a copy" in note and shard in note for note in notes)

    def start(self, program: str) -> None:
        self.stop()
        self.program = program
        with self.log.open("a") as log:
            command = [program, "serve", "--config=outrigger.toml", "--admin=127.0.0.1:0"]
            self.process = subprocess.Popen(command, cwd=self.directory, env=self.variables, stderr=log)

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            self.process.wait(PATIENCE_SECONDS)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def is_ready(self) -> bool:
        """More than healthy: it has also compared its rows with a majority."""
        return self._reports_none("unready")

    def sees_all(self) -> bool:
        return self._reports_none("unready", "degraded")

    def _reports_none(self, *troubles: str) -> bool:
        status = json.loads(self.attempt("status", "--json").stdout or "{}")
        return bool(status) and not any(status[trouble] for trouble in troubles)


def at_once(action: Callable[[Member], object], members: list[Member]) -> None:
    with concurrent.futures.ThreadPoolExecutor(len(members)) as threads:
        list(threads.map(action, members))


def cluster(node: Node, observers: str = "") -> list[Member]:
    """Configures the voters a, b and c, and an observer for each letter, below the node's directory."""
    key = node.directory / "key"
    key.touch(0o600)
    key.write_text(os.urandom(32).hex())
    voters = "abc"
    addresses = {name: f"127.0.0.1:{free_port()}" for name in voters + observers}
    for name, address in addresses.items():
        (node.directory / name).mkdir()
        (node.directory / name / "outrigger.toml").write_text(
            f"node = {{ name = '{name}' }}\n"
            f"peer = {{ listen = '{address}', seeds = {[addresses[voter] for voter in voters]} }}\n"
            f"cluster = {{ id = 'test', voters = {list(voters)}, key_file = '{key}' }}\n"
        )
    return [Member(node.program, node.directory / name) for name in addresses]
