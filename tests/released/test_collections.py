"""What builds before collections make of files that hold one."""

from collections.abc import Callable

import pytest
from node import ON_LOOPBACK, Node


def test_the_first_release_refuses_what_holds_a_collection(
    node: Node, built: Callable[[str], str], tmp_path_factory: pytest.TempPathFactory
) -> None:
    program = built("a84aa74")
    with node.serving():
        node.run("txn", stdin=r'{"then":[{"put":{"key":"k","type":"list","text":"[\"a\"]"}}]}')
        node.run("backup", "backup")
    earlier = Node(program, node.directory)
    assert "is of a later version" in earlier.attempt("serve", *ON_LOOPBACK).stderr
    assert "is of format 3" in earlier.attempt("restore", "backup", "--yes").stderr
    elsewhere = Node(program, tmp_path_factory.mktemp("file"))
    with elsewhere.serving():
        (node.directory / "backup/_").rename(elsewhere.directory / "outrigger-data/acme")
        assert "format 2 is newer" in elsewhere.attempt("get", "--org=acme", "k").stderr
