"""Nodes that disagree on a bound refuse what one of them could not take."""

import redis
from node import Member, Node, until
from test_protocol_level import await_whole, client, start

JOB = b"j" * 2_000_000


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


def test_no_job_is_queued_that_a_node_with_a_lower_bound_would_lose(node: Node, members: list[Member]) -> None:
    set_value_size(members[2], "1MiB")
    start(members, node.program)
    await_whole(members)
    until(lambda: "1048576 on the node c" in refusal_of_job(members[0]))
    assert client(members[0]).lpush("jobs", JOB[: 1 << 20]) == 1
