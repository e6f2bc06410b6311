"""A repository's life with three real nodes, by a seed, beside a plain model of what each restore must bring.

SEEDS="1 2 3" plays others, and EVENTS="stop clocks" these events alone. `src/backup/tests/lifecycle.rs` plays many more without nodes.
"""

import glob
import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
from servers import Node, Site, secret, until
from stand_in import StandIn, refusal
from test_backups import client, holder, rows

NAMESPACES = "xy"
# `key` begins with `install`, and `archive` with another `stop`.
EVENTS = os.environ.get("EVENTS", "stop key clocks by_hand archive failed_fill").split()
FAKETIME = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
DAY = 86_400


class Life:
    def __init__(self, site: Site, store: StandIn, seed: int) -> None:
        self.site, self.store, self.chance = site, store, random.Random(seed)
        self.prefix, self.key_file = "p", site.directory / "key"
        self.target = site.lone_node(key_file=secret(self.key_file, self.chance.randbytes(32).hex()))
        # The model: each namespace's counter, and what they were at earlier moments.
        self.state: dict[str, int] = {}
        self.moments: dict[str, dict[str, int]] = {}
        self.set_clocks(0)
        self.found()
        self.write()

    def set_clocks(self, days: int) -> None:
        os.rename(secret(self.site.directory / "clock.new", f"{days:+}d"), self.site.directory / "clock")

    def found(self) -> None:
        faked = {"LD_PRELOAD": FAKETIME[0], "FAKETIME_TIMESTAMP_FILE": str(self.site.directory / "clock")}
        faked |= {"FAKETIME_CACHE_DURATION": "1", "DONT_FAKE_MONOTONIC": "1"}
        self.nodes = self.site.cluster(3, faked, to=f"s3://b/{self.prefix}", key_file=str(self.key_file), restore_if_new="true")

    def start(self, **backup: str) -> None:
        for node in self.nodes:
            node.environment |= {f"OUTRIGGER__BACKUP__{key.upper()}": value for key, value in backup.items()}
            node.start()
        self.wait()

    def wait(self) -> None:
        for node in self.nodes:
            node.wait()

    def write(self) -> None:
        self.wait()
        for namespace in NAMESPACES:
            self.state[namespace] = self.state.get(namespace, 0) + 1
            assert client(self.chance.choice(self.nodes), namespace).incr("n") == self.state[namespace]

    def restored(self, *flags: str, prefix: str = "") -> dict[str, int]:
        for namespace in NAMESPACES:
            client(self.target, namespace).delete("n")
        self.target.objects("restore", f"s3://b/{prefix or self.prefix}", "--yes", *flags)
        return contents(self.target)

    def note_moment(self) -> None:
        now, shipped = time.time(), lambda: self.nodes[0].metric("shipped_timestamp_seconds")
        until(lambda: now < shipped() < now + DAY and self.restored() == self.state)
        self.moments[datetime.now(UTC).isoformat()] = dict(self.state)

    def halt(self) -> None:
        """Stops the nodes in any order, at once or in turn, with writes as long as there is a majority."""
        order, in_turn = self.chance.sample(self.nodes, 3), self.chance.choice([0, 1, 2])
        self.write()
        if in_turn:
            assert order[0].stop() == 0
            self.state["x"] = client(self.chance.choice(order[1:]), "x").incr("n")
        if in_turn == 2:
            assert order[1].stop() == 0
        with ThreadPoolExecutor() as pool:
            assert set(pool.map(Node.stop, order[in_turn:])) == {0}
        assert self.restored() == self.state

    def stop(self) -> None:
        self.halt()
        self.start()

    def install(self) -> None:
        self.halt()
        self.found()
        self.write()

    def key(self) -> None:
        """Leaves a history behind that only the old key opens."""
        self.install()
        self.halt()
        new = self.chance.randbytes(32).hex()
        self.key_file.write_text(f"{new}\n{self.key_file.read_text()}")
        self.start()
        self.note_moment()
        self.key_file.write_text(new)
        self.moments.clear()
        assert self.restored() == self.state

    def clocks(self) -> None:
        self.note_moment()
        for days in (self.chance.choice([60, 60, -60]), 0):
            self.write()
            self.set_clocks(days)
            dated = lambda: self.nodes[0].metric("last_success_timestamp_seconds") - time.time()  # noqa: E731
            until(lambda days=days, dated=dated: round(dated() / DAY) == days)
        self.write()
        self.note_moment()
        self.write()

    def by_hand(self) -> None:
        prefix, node, only = f"hand{len(self.site.nodes)}", self.nodes[0], self.chance.choice(NAMESPACES)
        node.objects("backup", f"s3://b/{prefix}")
        before, flags = dict(self.state), ["--org=acme", f"--ns={only}"]
        self.write()
        node.objects("backup", f"s3://b/{prefix}", *flags)
        assert self.restored(*flags, prefix=prefix) == {only: self.state[only]}
        assert self.restored(prefix=prefix) == before | {only: self.state[only]}

    def archive(self) -> None:
        """Every chunk is archived or lost, and the cluster goes on."""
        client(self.nodes[0], "idle").set("k", "never changes", nx=True)
        self.stop()
        self.halt()
        for name in self.store.names(f"{self.prefix}/rows/"):
            if random.Random(name[-8:]).random() < 0.5:
                self.store.archived[name] = "GLACIER"
            else:
                del self.store.objects[name]
        self.moments.clear()
        halted = time.time()
        self.start()
        self.nodes[0].wait_for("last_success", since=halted)
        assert self.restored() == self.state

    def failed_fill(self) -> None:
        """The last changes are damaged, and the operator does what the message says."""
        self.note_moment()
        before = set(self.store.objects)
        client(self.nodes[0], "idle").set("lost", "with its segment")
        until(lambda: any("/changes/" in name for name in set(self.store.objects) - before))
        for node in self.nodes:
            node.kill()
        self.store.objects[self.store.names(f"{self.prefix}/changes/")[-1]] = b"cut off"
        self.found()
        until(lambda: all("is damaged" in node.attempt("health").stderr for node in self.nodes))
        message = self.nodes[0].attempt("health").stderr
        assert [node.stop() for node in self.nodes] == [0, 0, 0]
        self.prefix, self.moments = self.prefix + "p", {}
        self.start(restore_if_new="false", to=f"s3://b/{self.prefix}")
        command, flags = re.search("`outrigger (.*)`", message)[1], re.search(r"--history \S+ --at \S+", message)[0]
        self.nodes[0].objects(*command.split(), *flags.split(), "--yes")
        assert contents(self.nodes[0]) == self.state


def contents(node: Node) -> dict[str, int]:
    return {namespace: int(value) for namespace in NAMESPACES for value in rows(node, namespace).values()}


@pytest.mark.skipif(not FAKETIME, reason="needs libfaketime")
@pytest.mark.parametrize("seed", os.environ.get("SEEDS", "1").split())
def test_every_restore_agrees_with_the_model(site: Site, store: StandIn, seed: str) -> None:
    life = Life(site, store, int(seed))
    for event in life.chance.sample(EVENTS, len(EVENTS)):
        print(datetime.now(UTC), event)
        getattr(life, event)()
        for moment, state in life.moments.items():
            assert life.restored(f"--at={moment}") == state, moment
    life.halt()


@pytest.mark.parametrize("is_holder", [True, False])
def test_the_last_node_backs_up_its_copy_unless_another_may_go_on(site: Site, store: StandIn, is_holder: bool) -> None:
    """The majority ended before any backup had the first key."""
    store.intercept = lambda request: refusal(403, "AccessDenied") if "/rows/" in request.name else None
    nodes = site.cluster(3, to="s3://b/p")
    for node in nodes:
        node.wait()
    first = holder(nodes)
    last = next(node for node in nodes if (node is first) == is_holder)
    client(last, "x").incr("n")
    until(lambda: "AccessDenied" in last.attempt("status").stdout)
    for node in set(nodes) - {last}:
        node.kill()
    store.intercept = lambda _: None
    assert last.stop() == (0 if is_holder else 75)
    assert sum(line["keys"] for line in last.objects("restore", "s3://b/p", "--list")) == int(is_holder)
    if not is_holder:
        # It exited with 0 the second time, as it had acknowledged nothing since its start.
        last.start()
        until(lambda: last.attempt("status").stdout)
        assert last.stop() == 75
