"""Changes of voters with OUTRIGGER_REPLICATION=log."""

import contextlib
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from failures import Installation, Node, until
from test_log import PATIENT, leader, on_log, stored_rows
from test_log_copies import local

__all__ = ["on_log"]


def change(node: Node, *words: str) -> list[str]:
    """Returns the new voters."""
    done = node.run("cluster", *words, "--within", "40s")
    assert done.returncode == 0, done.stderr
    return done.stdout.strip().partition("voters ")[2].split(", ")


def roles_changed(node: Node) -> int:
    return node.log.read_text().count("has changed its role")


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


def test_what_the_log_cannot_change_is_refused(install: Callable[..., Installation]) -> None:
    voter = install().start().voters[0]
    for words in ["cluster", "replication-factor", "2"], ["cluster", "recover", "--force"]:
        refused = voter.run(*words)
        assert refused.returncode and "not available with OUTRIGGER_REPLICATION=log" in refused.stderr
