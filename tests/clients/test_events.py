"""Keyspace events say what happened, on a node other than the writer's."""

from typing import Any

import pytest
from conftest import PATIENCE, Cluster

# Redis 8.8 reports the same, except that it has `incrby` for the counter, and an event for each call of a script.
EVENTS = [
    ("SET a 1", "a set"),
    ("EXPIRE a 100", "a expire"),
    ("INCR a", "a set"),
    ("PERSIST a", "a persist"),
    ("SET a 1 EX 200", "a set, a expire"),
    ("GETEX a EX 300", "a expire"),
    ("RENAME a b", "a rename_from, b rename_to"),
    ("RENAME b a", "b rename_from, a rename_to"),
    ("COPY a b", "b copy_to"),
    ("HSET h f v", "h hset"),
    ("RENAME h b", "h rename_from, b rename_to"),
    # No event of one write contradicts what the key is in the end.
    ("EVAL redis.call('EXPIRE',KEYS[1],100);redis.call('SET',KEYS[1],2) 1 a", "a set"),
    ("EVAL redis.call('HSET',KEYS[1],1,2);redis.call('SET',KEYS[1],2) 1 c", "c set"),
    ("EXPIRE a 100", "a expire"),
    ("EVAL redis.call('PERSIST',KEYS[1]);redis.call('SETEX',KEYS[1],200,2) 1 a", "a set, a expire"),
    # The absent key was reported as deleted.
    ("EVAL redis.call('GET',KEYS[1]);redis.call('DEL',KEYS[2]) 2 absent a", "a del"),
    ("EVAL redis.call('HLEN',KEYS[1]);redis.call('SET',KEYS[2],1) 2 b a", "a set"),
    ("EVAL redis.call('HLEN',KEYS[1]);redis.call('DEL',KEYS[2]) 2 b a", "a del"),
]


class Subscriber:
    def __init__(self, cluster: Cluster, namespace: str, node: str, pattern: str = "__keyspace@0__:*") -> None:
        self.events = cluster.client(namespace, node, decode_responses=True).pubsub()
        self.events.psubscribe(pattern)
        assert self.next()["type"] == "psubscribe"

    def next(self) -> Any:
        return self.events.get_message(timeout=PATIENCE)

    def hear(self, count: int) -> list[str]:
        messages = [self.next() for _ in range(count)]
        return [f"{message['channel'].split(':', 1)[1]} {message['data']}" for message in messages]


@pytest.mark.parametrize("nodes", ["cluster", "observers", "beside_caches"])
def test_events_name_their_commands(request: pytest.FixtureRequest, nodes: str) -> None:
    cluster: Cluster = request.getfixturevalue(nodes)
    client, subscriber = cluster.client("named"), Subscriber(cluster, "named", "b")
    for command, events in EVENTS:
        client.execute_command(*command.split())
        assert ", ".join(subscriber.hear(events.count(",") + 1)) == events, command


@pytest.mark.parametrize("nodes", ["cluster", "beside_caches"])
def test_renames_and_deletions_of_a_pipeline_are_told_apart(request: pytest.FixtureRequest, nodes: str) -> None:
    cluster: Cluster = request.getfixturevalue(nodes)
    client = cluster.client("mixed")
    client.mset({f"{name}{number}": 1 for name in ("old", "gone") for number in range(5)})
    subscriber, pipeline = Subscriber(cluster, "mixed", "b"), client.pipeline(transaction=False)
    for number in range(5):
        pipeline.rename(f"old{number}", f"new{number}").delete(f"gone{number}")
    pipeline.execute()
    expected = [
        event.format(number) for number in range(5) for event in ("old{} rename_from", "new{} rename_to", "gone{} del")
    ]
    assert sorted(subscriber.hear(15)) == sorted(expected)
    # One write cannot tell them apart, and calls no deletion a rename.
    client.pipeline().rename("new0", "newer").delete("new1").execute()
    assert subscriber.hear(3) == ["new0 del", "new1 del", "newer rename_to"]


def test_evictions_are_no_deletions(beside_caches: Cluster) -> None:
    client = beside_caches.client("app-events")
    assert client.config_set("notify-keyspace-events", "Ee")
    patterns = {"b": "__keyevent@0__:evicted", "voter-0": "__keyevent@0__:evicted", "c": "__keyevent@0__:del"}
    pod, voter, deletions = (Subscriber(beside_caches, "app-events", *subscribed) for subscribed in patterns.items())
    for number in range(70):
        client.set(f"cached:{number}", b"v" * 20_000, ex=3_600)
    for event in pod.hear(5) + voter.hear(5):
        assert not client.exists(event.removeprefix("evicted "))
    client.set("last", 1)
    client.delete("last")
    assert deletions.hear(1) == ["del last"]
