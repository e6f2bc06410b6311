"""Nodes of the program under test, and the earlier programs."""

import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from node import Member, Node, at_once, cluster


@pytest.fixture
def built() -> Callable[[str], str]:
    """The program of an earlier commit."""

    def find(commit: str) -> str:
        variable = f"PROGRAM_{commit.upper()}"
        return os.environ.get(variable) or pytest.skip(f"{variable} is not set: tests/released/run builds that commit")

    return find


@pytest.fixture
def node() -> Iterator[Node]:
    # The paths of pytest's own directories may be too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        yield Node(os.environ["OUTRIGGER"], Path(directory))


@pytest.fixture
def all_nodes(node: Node) -> Iterator[list[Member]]:
    """Three voters and two observers. None runs yet."""
    made = cluster(node, observers="xy")
    yield made
    # Observers need the voters to deregister.
    at_once(Member.stop, made[3:])
    at_once(Member.stop, made[:3])
    for member in reversed(made):
        # pytest shows it where a test has failed.
        if member.log.exists():
            print(f"The log of {member.directory.name} ends:", *member.log.read_text().splitlines()[-40:], sep="\n")


@pytest.fixture
def nodes(all_nodes: list[Member]) -> list[Member]:
    """The voters and the first observer."""
    return all_nodes[:4]


@pytest.fixture
def members(nodes: list[Member]) -> list[Member]:
    return nodes[:3]


@pytest.fixture
def observer(nodes: list[Member]) -> Member:
    return nodes[3]


@pytest.fixture
def second_observer(all_nodes: list[Member]) -> Member:
    return all_nodes[4]
