"""Chromium, and nodes for it to look at."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import redis
from playwright.sync_api import Browser, Page, expect, sync_playwright

PATIENCE_SECONDS = 90
expect.set_options(timeout=PATIENCE_SECONDS * 1000)


class Node:
    """A node by itself. It keeps its data and its TCP port over restarts."""

    def __init__(self, home: Path, settings: str) -> None:
        self.home, self.port = home, 0
        (home / "node.toml").write_text(settings)
        self.start()

    def start(self) -> None:
        log = self.home / "log"
        flags = ["--config=node.toml", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"]
        with log.open("w") as out:
            command = [os.environ["OUTRIGGER"], "serve", *flags, f"--socket-listen=127.0.0.1:{self.port}"]
            patient = {"OUTRIGGER__TIMEOUTS__PROPOSE": "60s"}
            self.process = subprocess.Popen(command, cwd=self.home, env=patient, stderr=out)
        deadline = time.monotonic() + PATIENCE_SECONDS
        health = [os.environ["OUTRIGGER"], "health"]
        while not (told := re.search(r"tcp\S*?127\.0\.0\.1:(\d+)\D", log.read_text())) or (
            subprocess.run(health, cwd=self.home, env={}, capture_output=True, check=False).returncode
        ):
            assert self.process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.05)
        self.port = int(told[1])
        self.url = f"http://127.0.0.1:{self.port}/"

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def client(self, shard: str, token: str = "any") -> redis.Redis:
        return redis.Redis("127.0.0.1", self.port, username=shard, password=token, socket_timeout=PATIENCE_SECONDS)


class Forward:
    """Another local port that leads to a node's, as `kubectl port-forward` makes one."""

    def __init__(self, target: int) -> None:
        self.target, self.is_cut, self.open = target, False, []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://localhost:{self.listener.getsockname()[1]}/"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            near, _ = self.listener.accept()
            try:
                if self.is_cut:
                    raise ConnectionRefusedError
                far = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                near.close()
                continue
            self.open += [near, far]
            for ends in (near, far), (far, near):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        self.is_cut = True
        for end in self.open:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


@pytest.fixture(scope="session")
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Node]]:
    nodes = []

    def start(settings: str) -> Node:
        nodes.append(Node(tmp_path_factory.mktemp("n"), settings))
        return nodes[-1]

    yield start
    for node in nodes:
        node.kill()


@pytest.fixture(scope="session")
def node(start: Callable[[str], Node]) -> Node:
    return start("socket.browser = true\nsocket.http_without_token = true")


@pytest.fixture(scope="session")
def chromium() -> Iterator[Browser]:
    # One made-up name leads to loopback, as after DNS rebinding. No other name leads anywhere.
    names = "MAP rebound.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1"
    with sync_playwright() as playwright:
        flags = ["--no-proxy-server", f"--host-resolver-rules={names}"]
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=flags)


@pytest.fixture
def page(chromium: Browser) -> Iterator[Page]:
    """Agrees to every question. An error of a script, or anything that the page's policy had to stop, fails the test."""
    page, errors = chromium.new_page(viewport={"width": 1400, "height": 850}), []
    page.set_default_timeout(PATIENCE_SECONDS * 1000)
    page.on("pageerror", lambda error: errors.append(error))
    page.on("console", lambda line: "Content Security Policy" in line.text and errors.append(line.text))
    page.on("dialog", lambda dialog: (dialog.type == "alert" and errors.append(dialog.message), dialog.accept()))
    yield page
    page.context.close()
    assert not errors
