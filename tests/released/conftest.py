"""Nodes of the program under test, and the earlier programs."""

import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from node import Member, Node, cluster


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
def nodes(node: Node) -> Iterator[list[Member]]:
    """Three voters and an observer. None runs yet."""
    made = cluster(node, observers="x")
    yield made
    for member in reversed(made):
        member.stop()
        # pytest shows it where a test has failed.
        if member.log.exists():
            print(f"The log of {member.directory.name} ends:", *member.log.read_text().splitlines()[-40:], sep="\n")


@pytest.fixture
def members(nodes: list[Member]) -> list[Member]:
    return nodes[:3]


@pytest.fixture
def observer(nodes: list[Member]) -> Member:
    return nodes[3]
