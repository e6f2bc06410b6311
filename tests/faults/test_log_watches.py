"""With OUTRIGGER_REPLICATION=log: a watch resumes on any node, and across restarts."""

import contextlib
import itertools
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPConnection

import pytest
from failures import WITHOUT_COPIES, Installation, Node, until
from test_log import PATIENT, leader, on_log  # noqa: F401


@dataclass
class Watcher:
    """Follows the keys that begin with `k`, and remembers its last id from one connection to the next."""

    id: str = ""
    snapshots: int = 0
    versions: dict[str, int] = field(default_factory=dict)

    def events(self, node: Node) -> Iterator[str]:
        """The key of each change, and the name of every other event. A heartbeat has none."""
        with contextlib.closing(HTTPConnection("localhost")) as connection:
            connection.sock = node.connect()
            connection.request("GET", "/v1/watch/_/default?prefix=k", headers={"Last-Event-ID": self.id})
            response = connection.getresponse()
            assert response.status == 200, response.read()
            while True:
                lines = iter(lambda: response.readline().decode().rstrip(), "")
                fields = {name: text.strip() for name, _, text in (line.partition(":") for line in lines)}
                assert fields and fields.get("event") != "error", fields
                self.id = fields.get("id", self.id)
                yield self.apply(fields.get("event", ""), json.loads(fields.get("data", "{}")))

    def apply(self, event: str, data: dict[str, str]) -> str:
        if event == "snapshot":
            self.snapshots, self.versions = self.snapshots + 1, {}
        elif "key" in data:
            assert int(data["upd"]) > self.versions.get(data["key"], 0), "it has come twice, or out of order"
            self.versions[data["key"]] = int(data["upd"])
        return data.get("key", event)

    def take(self, node: Node, count: int) -> list[str]:
        return list(itertools.islice(filter(None, self.events(node)), count))


def test_a_watcher_hops_between_nodes_while_the_leader_dies(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT + WITHOUT_COPIES, voters=PATIENT).start()
    first_leader, watcher, is_over = leader(installation), Watcher(), threading.Event()
    assert watcher.take(first_leader, 2) == ["snapshot", "snapshot-end"]

    def write() -> None:
        client = installation.pods[0].redis()
        for n in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
            client.mset({f"k{n}-0": n, "other": n, f"k{n}-1": n, f"k{n}-2": n})

    with ThreadPoolExecutor() as threads, contextlib.ExitStack() as ending:
        writing, seen = threads.submit(write), []
        ending.callback(is_over.set)
        for hop in range(24):
            running = [node for node in installation.nodes if node.process]
            events = filter(None, watcher.events(running[hop % len(running)]))
            seen += itertools.islice(events, 7)
            if hop == 9 + (running[9 % len(running)] is first_leader):
                first_leader.stop()
            seen += itertools.islice(events, 7)
        is_over.set()
        writing.result()
    client = installation.pods[0].redis()
    assert client.set("k-last", 1)
    seen += itertools.takewhile(lambda key: key != "k-last", filter(None, watcher.events(installation.pods[0])))
    written = [f"k{n}-{part}" for n in range(int(client.get("other")) + 1) for part in range(3)]
    assert seen == written and watcher.snapshots == 1


def test_a_watch_outlasts_a_restart_of_all_nodes_but_no_flush(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), watcher, keys = installation.pods, Watcher(), [f"k{n:04}" for n in range(2_000)]
    assert watcher.take(pod, 2) == ["snapshot", "snapshot-end"]
    assert pod.redis().mset(dict.fromkeys(keys, "x" * 500)) and watcher.take(pod, 700) == keys[:700]
    for node in installation.nodes:
        node.stop()
    pod.socket.unlink()
    pod.start()
    until(pod.socket.exists)
    with ThreadPoolExecutor() as threads:
        resuming, of_copy = threads.submit(watcher.take, pod, 1_301), Watcher().events(pod)
        assert list(itertools.islice(of_copy, 2_002)) == ["snapshot", *keys, "snapshot-end"]
        assert installation.start(*installation.voters).voters[0].redis().set("k-last", 1)
        assert resuming.result() == [*keys[700:], "k-last"] and next(filter(None, of_copy)) == "k-last"

    founding, version = watcher.id.split(".")
    for unknown in (f"{int(founding, 16) ^ 1:016x}.{version}", f"{founding}.{int(version) + 10**15}", f"{founding}.12"):
        assert Watcher(unknown).take(pod, 1) == ["snapshot"]
    assert pod.redis().flushdb() and pod.redis().set("k", 1)
    events = filter(None, watcher.events(pod))
    assert list(itertools.islice(events, 3)) == ["snapshot", "k", "snapshot-end"]
    assert pod.redis().flushdb() and list(itertools.islice(events, 2)) == ["snapshot", "snapshot-end"]


def test_heartbeats_keep_an_id_within_the_log(install: Callable[..., Installation], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTRIGGER__NODE__MEMORY_MAX", "64MiB")
    installation = install(PATIENT + WITHOUT_COPIES, voters=PATIENT).start()
    (pod,), watcher = installation.pods, Watcher()
    events, client = watcher.events(pod), pod.redis()
    assert list(itertools.islice(events, 2)) == ["snapshot", "snapshot-end"]
    first_id = watcher.id
    assert all(client.set("other", os.urandom(200_000)) for _ in range(80))
    # Earlier heartbeats are from the time of those writes.
    written_at = time.monotonic()
    while time.monotonic() < written_at + 0.1:
        assert next(events) == ""
    assert client.set("k", 1) and watcher.take(installation.voters[0], 1) == ["k"]
    assert Watcher(first_id).take(pod, 1) == ["snapshot"]
