"""Nodes of the program under test, and the earlier programs."""

import os
import socket
import tempfile
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest
from node import Member, Node


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and os.environ.get("RELEASED_MUST_RUN"):
        report.outcome, report.longrepr = "failed", f"all earlier programs are there, yet it skipped: {report.longrepr}"
    return report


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


def free_address() -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


@pytest.fixture
def members(node: Node) -> Iterator[list[Member]]:
    key = node.directory / "key"
    key.touch(0o600)
    key.write_text(os.urandom(32).hex())
    addresses = {name: free_address() for name in "abc"}
    made = [Member(node.program, node.directory / name) for name in addresses]
    for member, (name, address) in zip(made, addresses.items(), strict=True):
        member.directory.mkdir()
        (member.directory / "outrigger.toml").write_text(
            f"node = {{ name = '{name}' }}\n"
            f"peer = {{ listen = '{address}', seeds = {list(addresses.values())} }}\n"
            f"cluster = {{ id = 'test', voters = {list(addresses)}, key_file = '{key}' }}\n"
        )
    yield made
    for member in made:
        member.stop()
        # pytest shows it where a test has failed.
        if member.log.exists():
            print(f"The log of {member.directory.name} ends:", *member.log.read_text().splitlines()[-40:], sep="\n")
