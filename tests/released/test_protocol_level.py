"""Clusters are at protocol level 10, from their start or once all members can."""

import json
from collections.abc import Callable

import pytest
import redis
from node import HERE, PATIENCE_SECONDS, ROLLED_FROM, Member, Node, until
from redis.backoff import NoBackoff
from redis.retry import Retry

MANY = {f"k{n}": n for n in range(2_000)}
# The releases before 0.3.0, and the level at which their recorded clusters are.
STOPPED_AT = {"a84aa74": 1, "2a3430ef": 6}


def client(node: Node) -> redis.Redis:
    return redis.Redis(unix_socket_path=str(node.socket), socket_timeout=PATIENCE_SECONDS, retry=Retry(NoBackoff(), 0))


def set_many(node: Node) -> None:
    pipeline = client(node).pipeline()
    pipeline.mset(MANY)
    assert pipeline.execute() == [True]


def start(members: list[Member], program: str) -> None:
    for member in members:
        member.start(program)


def await_whole(members: list[Member]) -> None:
    until(lambda: all(member.sees_all() for member in members))


def test_a_single_node_begins_at_level_10(node: Node) -> None:
    with node.serving():
        assert node.level() == 10
        assert "protocol level" not in node.run("status")
    assert node.saved_level() == 10


@pytest.mark.parametrize("commit", ROLLED_FROM)
def test_a_new_cluster_begins_at_level_10_and_can_go_back(
    node: Node, members: list[Member], built: Callable[[str], str], commit: str
) -> None:
    earlier = built(commit)
    start(members, node.program)
    await_whole(members)
    assert [member.level() for member in members] == [10] * 3
    assert not any("level is raised" in member.log.read_text() for member in members)
    set_many(members[0])
    for member in members:
        member.start(earlier)
        await_whole(members)
    assert client(members[1]).dbsize() == len(MANY)


@pytest.mark.parametrize(("release", "level"), STOPPED_AT.items())
def test_a_cluster_of_a_release_before_0_3_0_opens_whole_after_a_full_stop(
    node: Node, nodes: list[Member], release: str, level: int
) -> None:
    node.unpack(HERE / release / "stopped.tar.xz")
    a, b, c, observer = nodes
    due, rows = (json.loads((a.directory / f"outrigger-{what}.json").read_text()) for what in ("contents", "rows"))

    # While c is down, and was last seen with the old program, the level stays and so does the way back.
    start([a, b], node.program)
    until(lambda: all("cannot rise to 10 yet: c " in member.log.read_text() for member in (a, b)))
    until(a.is_ready)
    assert f"protocol level {level} " in a.run("status")
    assert client(a).set("plain", "goes on") and client(a).delete("plain")
    with pytest.raises(redis.ResponseError, match="a stream needs protocol level 10: c "):
        client(a).xadd("events", {"n": 1})
    if level == 1:
        with pytest.raises(redis.ResponseError, match="needs protocol level 4: c "):
            client(a).mset(MANY)
        with pytest.raises(redis.ResponseError, match="needs protocol level 5: c "):
            client(a).hset("hash", "field", 1)
        assert client(a).mget(MANY) == [None] * len(MANY)
    else:
        assert client(a).rpush("jobs", *[b"." * 1000] * 100) and client(a).delete("jobs")
    assert a.saved_level() == b.saved_level() == level

    start([c, observer], node.program)
    await_whole(nodes)
    until(lambda: all(member.level() == 10 for member in nodes))
    for member in (a, b, c):
        until(lambda member=member: member.contents() == due)
        assert member.rows() == rows
    assert {shard: observer.contents_of(shard) for shard in due} == due
    c.run("scrub")
    set_many(observer)
    assert client(c).xadd("events", {"n": 1})
