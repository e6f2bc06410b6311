"""Changes of voters with OUTRIGGER_REPLICATION=log."""

import contextlib
import itertools
import json
import re
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from failures import Installation, Node, until
from test_log import DEFAULT_GROUP, PATIENT, leader, on_log, stored_rows
from test_log_copies import file_of, local
from test_log_watches import Watcher

__all__ = ["on_log"]


def change(node: Node, *words: str) -> list[str]:
    """Returns the new voters."""
    done = node.run("cluster", *words, "--within", "40s")
    assert done.returncode == 0, done.stderr
    return done.stdout.strip().partition("voters ")[2].split(", ")


def roles_changed(node: Node) -> int:
    return node.log.read_text().count(f"has changed its role in the log group={DEFAULT_GROUP} ")


@contextlib.contextmanager
def counting(*nodes: Node) -> Iterator[None]:
    """One connection to each node counts without an error, and its local reads show each write."""
    done = threading.Event()

    def count(node: Node) -> None:
        client = local(node)
        number = int(node.redis().get(node.name) or 0)
        while not done.wait(0.005):
            number += 1
            assert (client.incr(node.name), client.get(node.name)) == (number, b"%d" % number)

    with ThreadPoolExecutor(len(nodes)) as threads:
        clients = [threads.submit(count, node) for node in nodes]
        try:
            yield
        finally:
            done.set()
        for client in clients:
            client.result()


def test_all_voters_are_replaced_while_their_clients_count(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, PATIENT, voters=PATIENT).start()
    (one, other), first = installation.pods, leader(installation)
    second, third = (voter for voter in installation.voters if voter is not first)
    keys = [f"k{number}" for number in range(500)]
    assert first.redis().mset(dict.fromkeys(keys, "v"))
    one.wait_for_copy()
    with counting(one, other, first, second):
        assert one.name in change(one, "add", one.name)
        assert first.name not in change(first, "replace", first.name, "--with", other.name)
        change(other, "remove", second.name)
        assert change(second, "remove", third.name) == [one.name, other.name]
        until(lambda: all(roles_changed(node) == 1 for node in installation.nodes))
        assert first.name in change(one, "add", first.name)
    for node in installation.nodes:
        node.stop()
    installation.start(one, first)
    assert first.redis().mget(keys) == local(one).mget(keys) == [b"v"] * len(keys)
    installation.start(second)
    assert second.redis().dbsize() == len(keys) + 4


def test_a_voter_that_was_removed_while_it_was_down_returns_as_an_observer(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), (gone, wiped, kept) = installation.pods, installation.voters
    assert gone.redis().mset({"deleted": 1, "kept": 1})
    gone.stop()
    change(pod, "replace", gone.name, "--with", pod.name)
    assert pod.redis().delete("deleted")
    installation.start(gone)
    until(lambda: roles_changed(gone))
    gone.wait_for_copy()
    assert local(gone).mget("deleted", "kept") == [None, b"1"]

    # The file of settings names one of them as a voter, and not the other.
    change(pod, "replace", wiped.name, "--with", gone.name)
    for node in wiped, pod:
        node.stop(signal.SIGTERM)
        shutil.rmtree(node.directory / "data")
        installation.start(node)
    until(lambda: stored_rows(pod) == 1)
    kept.stop()
    assert wiped.redis().incr("kept") == 2


def recover(node: Node) -> None:
    """It is refused until the node has noticed that the others are gone."""
    until(lambda: node.run("cluster", "recover", "--force").returncode == 0)


def test_after_a_recovery_no_node_shows_a_write_that_was_given_up(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), (survivor, returning, lost) = installation.pods, installation.voters
    assert "majority" in survivor.run("cluster", "recover", "--force").stderr
    assert "observer" in pod.run("cluster", "recover", "--force").stderr
    pod.wait_for_copy()
    assert survivor.redis().mset({"changed": 1, "flushed": 1})
    until(lambda: stored_rows(survivor) == 2)
    survivor.stop(signal.SIGTERM)
    client = pod.redis()
    assert client.flushdb() and client.mset({"changed": 2, "added": 2})
    for node in returning, lost:
        node.stop()
    survivor.start()
    recover(survivor)
    assert survivor.redis().incr("changed", 10) == 11
    installation.start(returning)
    assert change(survivor, "add", returning.name) == [survivor.name, returning.name]
    for node in survivor, pod, returning:
        until(node.is_ready)
        assert node.redis().incr(node.name) == 1
        node.wait_for_copy()
        assert local(node).mget("changed", "flushed", "added") == [b"11", b"1", None], node.name


def test_a_voter_on_an_empty_disk_recovers_with_the_log_of_a_survivor(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT).start()
    empty, lost, survivor = installation.voters
    assert survivor.redis().set("kept", 1)
    for node in empty, lost:
        node.stop()
        shutil.rmtree(node.directory / "data")
    empty.start()
    # The survivor refuses it until it has noticed the end of its last process.
    recover(empty)
    assert empty.redis().get("kept") == b"1"
    until(lambda: roles_changed(survivor) and survivor.is_ready())
    assert survivor.redis().get("kept") == b"1"


def make_single(node: Node) -> None:
    alone = re.sub(r"(?m)^voters = .*", f'voters = ["{node.name}"]', node.settings.read_text())
    node.settings.write_text(re.sub(r"(?m)^seeds = .*", "seeds = []", alone))


def test_a_single_node_resumes_a_watch_and_gives_up_a_lost_file_only_on_command(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT)
    node = installation.voters[0]
    make_single(node)
    installation.start(node)
    watcher = Watcher()
    assert node.redis().set("k1", 1) and list(itertools.islice(watcher.events(node), 3)) == ["snapshot", "k1", "snapshot-end"]
    node.stop()
    installation.start(node)
    assert node.redis().set("k2", 1) and watcher.take(node, 1) == ["k2"]
    assert "majority" in node.run("cluster", "recover", "--force").stderr

    node.stop(signal.SIGTERM)
    file_of(node).unlink()
    node.start()
    until(lambda: "is lost" in node.run("status").stdout)
    with pytest.raises(redis.ResponseError, match="lost"):
        node.redis().get("k1")
    recovered = node.run("cluster", "recover", "--force")
    assert "The files of _/default failed here" in recovered.stdout + recovered.stderr
    assert node.redis().incr("new") == 1


def has_three_voters(node: Node) -> bool:
    status = json.loads(node.run("status", "--json").stdout)
    return len(status["voters"]) == 3 and not status.get("joint")


def test_a_first_voter_that_has_begun_alone_on_a_new_disk_rejoins(install: Callable[..., Installation]) -> None:
    installation = install(voters=PATIENT)
    first, *others = installation.voters
    for node in installation.voters:
        node.settings.write_text(re.sub(r"(?m)^voters = .*", f'voters = ["{first.name}"]', node.settings.read_text()))
    installation.start()
    assert first.redis().set("kept", 1)
    for node in others:
        change(first, "add", node.name)
    until(lambda: all(has_three_voters(node) for node in others))
    first.stop()
    shutil.rmtree(first.directory / "data")
    with installation.cut_off(first):
        first.start()
        until(first.is_ready)
        assert first.redis().set("foreign", 1) and others[0].redis().incr("kept") == 2
    until(lambda: roles_changed(first) == 2 and first.is_ready())
    others[0].stop()
    assert first.redis().incr("kept") == 3 and local(first).mget("kept", "foreign") == [b"3", None]


def test_what_the_log_lacks_is_refused(install: Callable[..., Installation]) -> None:
    voter = install().start().voters[0]
    refused = voter.run("migrate", "--org", "_", "--namespace", "default", "--to", voter.name)
    assert refused.returncode and "not available with OUTRIGGER_REPLICATION=log" in refused.stderr
