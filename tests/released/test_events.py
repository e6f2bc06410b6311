"""Keyspace events, evictions and NOLOOP while some nodes run 0.4.0, which knows nothing of their causes."""

from collections.abc import Callable

import pytest
from node import PATIENCE_SECONDS, Member, Node, until
from test_rolling import client

# Each command, and its events with and without their causes.
EVENTS = [
    ("SET a 1", ["set"], ["set"]),
    ("PERSIST b", ["persist"], ["set"]),
    ("RENAME a c", ["rename_from", "rename_to"], ["del", "set"]),
    ("COPY c a", ["copy_to"], ["set"]),
    ("HSET h f v", ["hset"], ["hset"]),
    ("RENAME h i", ["rename_from", "rename_to"], ["del", "rename_to"]),
]
CACHE = "limits = { shards = [{ shard = 'acme/cache', bytes_max = '256KiB', evict = true }] }\n"


def check_events(writer: Member, listeners: list[Member]) -> None:
    # A shard without earlier writes, since a subscriber of 0.4.0 may hear of those at any time.
    shard = f"acme/of-{writer.directory.name}"
    subscribers = [client(listener, shard).pubsub() for listener in listeners]
    for subscriber in subscribers:
        subscriber.psubscribe("__keyspace@0__:*")
        subscriber.get_message(timeout=PATIENCE_SECONDS)
    # The second key's event follows all of the first's.
    for key in ("b", "begin"):
        client(writer, shard).set(key, 1, ex=3_600 if key == "b" else None)
        for subscriber in subscribers:
            until(lambda one=subscriber, key=key: one.get_message(timeout=PATIENCE_SECONDS)["channel"].endswith(f":{key}"))
    for command, *allowed in EVENTS:
        client(writer, shard).execute_command(*command.split())
        for subscriber in subscribers:
            heard = [subscriber.get_message(timeout=PATIENCE_SECONDS) for _ in allowed[0]]
            assert all(event["data"] in either for event, *either in zip(heard, *allowed, strict=True)), (command, heard)
    assert all(client(listener, shard).mget("a", "b", "c") == ["1"] * 3 for listener in listeners)


def check_noloop(tracker: Member, rival: Member) -> None:
    tracked, told = client(tracker, "acme/tracked").client(), []
    tracked.connection._parser.set_invalidation_push_handler(lambda push: told.extend(push[1] or ["k"]))
    tracked.execute_command("CLIENT", "TRACKING", "ON", "NOLOOP")
    tracked.delete("k")
    assert tracked.eval("redis.call('HSET', KEYS[1], 'mine', 1) return redis.call('HLEN', KEYS[1])", 1, "k") == 1
    client(rival, "acme/tracked").hset("k", "theirs", 1)
    until(lambda: tracked.ping() and "k" in told)


@pytest.mark.parametrize("upgraded", ["axy", "abc"])
def test_nodes_of_both_releases_report_every_change(
    node: Node, all_nodes: list[Member], built: Callable[[str], str], upgraded: str
) -> None:
    earlier, (voter, *_, pod, pod_without_copy) = built("441ff3f6"), all_nodes
    pod_without_copy.limit_copies("0B")
    for member in all_nodes:
        with (member.directory / "outrigger.toml").open("a") as configuration:
            configuration.write(CACHE)
        member.start(node.program if member.directory.name in upgraded else earlier)
    until(lambda: all(member.sees_all() for member in all_nodes))
    for writer in (voter, pod_without_copy):
        check_events(writer, all_nodes)
    for tracker in (voter, pod, pod_without_copy):
        check_noloop(tracker, all_nodes[1])
    for number in range(40):
        client(voter, "acme/cache").set(f"cached:{number}", "v" * 10_000)
    until(lambda: all(client(member, "acme/cache").dbsize() < 26 for member in all_nodes))
    assert not any("a batch was dropped" in member.log.read_text() for member in all_nodes)
