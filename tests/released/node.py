"""One node of some build, in a directory of its own."""

import contextlib
import json
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
RELEASE = HERE / "a84aa74"
PATIENCE_SECONDS = 120
PATIENT = {"OUTRIGGER__TIMEOUTS__PROPOSE": "60s"}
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

    def unpack(self, archive: Path) -> None:
        shutil.unpack_archive(archive, self.directory, filter="data")

    @contextlib.contextmanager
    def serving(self, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
        with self.log.open("w") as log:
            command = [self.program, "serve", *ON_LOOPBACK, *flags]
            process = subprocess.Popen(command, cwd=self.directory, env=PATIENT, stderr=log)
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
        address = told.findall(self.log.read_text())[0]
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{address}{path}", timeout=PATIENCE_SECONDS) as answer:
            return str(answer.read(), "utf-8")

    def rows(self) -> dict[str, list[dict[str, Any]]]:
        """All rows, by shard."""
        shards = [(shard["org"], shard["namespace"]) for shard in self.objects("shards")]
        return {f"{org}/{ns}": self.objects("list", "--org", org, "--ns", ns) for org, ns in shards}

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
