"""What earlier builds make of this one's files and probes."""

import contextlib
import sqlite3
import urllib.error
from collections.abc import Callable
from pathlib import Path

import pytest
from node import ROLLED_FROM, Node, until


def segments(node: Node) -> set[Path]:
    return set(node.directory.glob("outrigger-data/.outrigger/journal-*.log"))


def outlive_segments(node: Node) -> None:
    """Each start begins a segment, and at the fourth the others are given up."""
    old = segments(node)
    while old & segments(node):
        is_due = len(segments(node)) >= 3
        with node.serving():
            node.run("put", "--ns=other", "k", "v")
            if is_due:
                until(lambda: not old & segments(node))


def fill(node: Node, *flags: str) -> None:
    with node.serving():
        node.run("put", "session", "ada", *flags)
        node.run("backup", "backup")
    outlive_segments(node)


@pytest.mark.parametrize("flags", [[], ["--ttl=1h"]])
def test_files_have_the_lowest_format_that_holds_their_values(node: Node, flags: list[str]) -> None:
    fill(node, *flags)
    assert (node.backup_format(), node.backup_format("manifest.json")) == (1, 2 if flags else 1)
    with contextlib.closing(sqlite3.connect(node.directory / "outrigger-data/_/default.db")) as file:
        assert file.execute("SELECT value FROM outrigger_meta WHERE key = 'format'").fetchall() == [(1,)]


@pytest.mark.parametrize("flags", [[], ["--ttl=1h"]])
@pytest.mark.parametrize("commit", ROLLED_FROM)
def test_earlier_builds_read_all(node: Node, built: Callable[[str], str], commit: str, flags: list[str]) -> None:
    earlier = Node(built(commit), node.directory)
    fill(node, *flags)
    with earlier.serving():
        assert earlier.admin("/livez?socket") == "alive\n"
        assert earlier.run("get", "session") == "ada"
        earlier.run("del", "session")
        earlier.run("restore", "backup", "--yes")
    with node.serving():
        assert node.run("get", "session") == "ada"


def test_the_probe_that_earlier_builds_take_still_tries_the_socket(node: Node) -> None:
    with node.serving():
        in_the_way = node.directory / "file"
        in_the_way.touch()
        in_the_way.replace(node.socket)
        assert node.admin("/livez") == "alive\n"
        with pytest.raises(urllib.error.HTTPError, match="503"):
            node.admin("/livez?socket")


@pytest.mark.parametrize("commit", ROLLED_FROM)
def test_counts_are_right_after_an_earlier_build_has_written(node: Node, built: Callable[[str], str], commit: str) -> None:
    earlier = Node(built(commit), node.directory)
    for number, writer in enumerate([node, earlier, node, earlier, node], start=1):
        with writer.serving():
            writer.run("put", f"key {number}", "v")
            assert f'"keys":{number},' in "".join(writer.run("shards", "--json").split())
