"""This build beside the programs before 0.3.0. It is run by hand: see README.md."""

import json
from collections.abc import Callable

import pytest
import redis
from node import HERE, ON_LOOPBACK, PATIENCE_SECONDS, Member, Node, until

BOTH_WAYS = "roll all nodes to 0.4.0 first, or stop all nodes and start the new program"


@pytest.mark.parametrize("commit", ["a84aa74", "2a3430ef"])
def test_a_node_that_is_upgraded_by_mistake_names_both_ways_and_can_go_back(
    node: Node, nodes: list[Member], built: Callable[[str], str], commit: str
) -> None:
    earlier, (a, _, _, observer) = built(commit), nodes
    for member in nodes:
        member.start(earlier)
    until(lambda: all(member.sees_all() for member in nodes))
    a.run("put", "k", "v")
    for member in (a, observer):
        member.stop()
        member.log.write_text("")
        member.start(node.program)

        def refusals(member: Member = member) -> list[str]:
            return list(json.loads(member.attempt("status", "--json").stdout or "{}").get("refusals", []))

        until(lambda: len(refusals()) >= 2)
        assert all(BOTH_WAYS in refusal for refusal in refusals())
        assert BOTH_WAYS in member.attempt("status").stdout
        log = member.log.read_text()
        assert BOTH_WAYS in log and "one release at a time" not in log
        member.start(earlier)
        until(lambda: all(one.sees_all() for one in nodes))
        assert member.run("get", "k") == "v"


@pytest.mark.parametrize(
    ("commit", "command", "backup_format"),
    [
        ("ec689ab", ("SET", "k", "v", "EX", "3600"), 2),
        ("a84aa74", ("RPUSH", "k", "a"), 3),
        ("2a3430ef", ("XADD", "k", "*", "n", "1"), 5),
    ],
)
def test_what_they_cannot_read_is_refused_and_left_alone(
    node: Node, built: Callable[[str], str], commit: str, command: tuple[str, ...], backup_format: int
) -> None:
    earlier = Node(built(commit), node.directory)
    with node.serving():
        redis.Redis(unix_socket_path=str(node.socket), socket_timeout=PATIENCE_SECONDS).execute_command(*command)
        node.run("backup", "backup")
    assert "later version" in earlier.attempt("serve", *ON_LOOPBACK).stderr
    assert f"is of format {backup_format}" in earlier.attempt("restore", "backup", "--yes").stderr
    with node.serving():
        assert [row["key"] for row in node.objects("list")] == ["k"]


def test_the_first_release_refuses_a_file_with_a_collection(
    node: Node, built: Callable[[str], str], tmp_path_factory: pytest.TempPathFactory
) -> None:
    with node.serving():
        node.run("txn", stdin=r'{"then":[{"put":{"key":"k","type":"list","text":"[\"a\"]"}}]}')
        node.run("backup", "backup")
    elsewhere = Node(built("a84aa74"), tmp_path_factory.mktemp("file"))
    with elsewhere.serving():
        (node.directory / "backup/_").rename(elsewhere.directory / "outrigger-data/acme")
        assert "format 2 is newer" in elsewhere.attempt("get", "--org=acme", "k").stderr


@pytest.mark.parametrize(("commit", "source"), [("a84aa74", "backup"), ("2a3430ef", "backup"), ("2a3430ef", "file://repository")])
def test_they_restore_a_backup_of_their_own_data_by_this_build(
    node: Node, built: Callable[[str], str], commit: str, source: str
) -> None:
    node.unpack(HERE / commit / "data.tar.xz")
    with node.serving():
        due = node.contents()
        node.run("backup", source)
    (node.directory / "outrigger-data").rename(node.directory / "upgraded")
    earlier = Node(built(commit), node.directory)
    with earlier.serving():
        earlier.run("restore", source, "--yes")
        assert earlier.contents() == due
