"""Nodes that disagree on a bound refuse what one of them could not take."""

from collections.abc import Callable

import pytest
import redis
from node import ROLLED_FROM, Member, Node, until
from test_protocol_level import await_whole, client, start

JOB = b"j" * 2_000_000
MANY_KEYS = "for n = 1, 17000 do redis.call('SET', n, '') end"


def refusal_of_job(member: Member) -> str:
    try:
        client(member).lpush("jobs", JOB)
    except redis.ResponseError as error:
        return str(error)
    assert client(member).rpop("jobs") == JOB
    return ""


def set_value_size(member: Member, size: str) -> None:
    with (member.directory / "outrigger.toml").open("a") as configuration:
        configuration.write(f"store = {{ value_size_max = '{size}' }}\n")


@pytest.mark.parametrize("commit", ROLLED_FROM)
def test_the_new_bounds_wait_for_the_last_node(
    node: Node, members: list[Member], built: Callable[[str], str], commit: str
) -> None:
    a, b, c = members
    set_value_size(b, "8MiB")
    start([a, b], node.program)
    c.start(built(commit))
    await_whole(members)
    until(lambda: "on the node c, where a worker could lose it: upgrade it" in refusal_of_job(a))
    with pytest.raises(redis.ResponseError, match="on the node c"):
        client(a).zadd("schedule", {JOB: 1})
    assert not refusal_of_job(b), "a bound that is set is taken to be set on all nodes"
    assert client(a).set("cached", JOB)
    until(lambda: client(c).get("cached") == JOB)
    with pytest.raises(redis.ResponseError, match="more than 16384 keys needs protocol level 14: c "):
        client(a).eval(MANY_KEYS, 0)
    with pytest.raises(redis.ResponseError, match="fields expire needs protocol level 14: c "):
        client(a).execute_command("HSETEX", "hash", "EX", 60, "FIELDS", 1, "field", "value")
    assert client(a).mget(range(17_000)) == [None] * 17_000

    c.start(node.program)
    await_whole(members)
    until(lambda: not refusal_of_job(a))
    assert a.level() == 10
    client(a).eval(MANY_KEYS, 0)
    assert a.level() == 14 and client(c).get(17_000) == b""

    c.start(built(commit))
    assert c.process.wait(60) != 0 and "protocol level is of a later version" in c.log.read_text()


def test_no_job_is_queued_that_a_node_with_a_lower_bound_would_lose(node: Node, members: list[Member]) -> None:
    set_value_size(members[2], "1MiB")
    start(members, node.program)
    await_whole(members)
    until(lambda: "1048576 on the node c" in refusal_of_job(members[0]))
    assert client(members[0]).lpush("jobs", JOB[: 1 << 20]) == 1
