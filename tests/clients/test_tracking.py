"""Caches in the client (`CLIENT TRACKING`), while other nodes write."""

import threading

import pytest
import redis
from conftest import PATIENCE, Cluster, until


class Tracked:
    """A connection to node a that shows its invalidations, and a writer on node b."""

    def __init__(self, cluster: Cluster, namespace: str, options: str = "") -> None:
        self.client = cluster.client(namespace, protocol=3, single_connection_client=True, socket_timeout=PATIENCE)
        self.writer = cluster.client(namespace, "b")
        self.told: list[bytes | None] = []
        self.client.connection._parser.set_invalidation_push_handler(lambda push: self.told.extend(push[1] or [None]))
        # A new node flushes its clients' caches until its messages flow. This waits for that.
        self.client.publish("ready", "")
        self.ask(f"CLIENT TRACKING ON {options}")

    def ask(self, *commands: str) -> None:
        for command in commands:
            self.client.execute_command(*command.split())

    def told_after_writes(self, *keys: bytes) -> list[bytes | None]:
        """The last key has to be one that is told."""
        self.told.clear()
        for key in keys:
            self.writer.incr(key)
        until(lambda: self.client.ping() and keys[-1] in self.told)
        return self.told


def test_keys_that_were_read_are_told_once(cluster: Cluster) -> None:
    tracked = Tracked(cluster, "tracked-once")
    tracked.ask("GET a", "MGET b c", "MULTI", "PTTL d", "EXEC", "EVAL return(1) 1 e")
    tracked.client.get(b"\xff")
    read = [b"a", b"b", b"c", b"d", b"e", b"\xff"]
    assert tracked.told_after_writes(b"unread", b"a", *read) == read


@pytest.mark.parametrize(("mode", "word", "told"), [("OPTIN", "YES", b"ac"), ("OPTOUT", "NO", b"bd")])
def test_caching_is_about_the_next_command_or_transaction(cluster: Cluster, mode: str, word: str, told: bytes) -> None:
    tracked = Tracked(cluster, f"tracked-{word}", mode)
    tracked.ask(f"CLIENT CACHING {word}", "GET a", "GET b")
    tracked.ask(f"CLIENT CACHING {word}", "MULTI", "PING", "GET c", "EXEC", "GET d")
    keys = sorted([b"a", b"b", b"c", b"d"], key=lambda key: key in told)
    assert tracked.told_after_writes(*keys) == keys[2:]


def test_prefixes_are_told_each_time_and_follow_the_database(cluster: Cluster) -> None:
    tracked = Tracked(cluster, "tracked-prefix", "BCAST PREFIX u: PREFIX v:")
    assert tracked.told_after_writes(b"u:1", b"w:1", b"u:1", b"v:1") == [b"u:1", b"u:1", b"v:1"]
    tracked.ask("SELECT 3")
    tracked.writer = cluster.client("tracked-prefix", "b", db=3)
    assert tracked.told_after_writes(b"u:3") == [b"u:3"]
    for options, words in [("BCAST PREFIX u:1", "overlaps"), ("", "switch BCAST"), ("REDIRECT 0", "does not exist")]:
        with pytest.raises(redis.ResponseError, match=words):
            tracked.ask(f"CLIENT TRACKING ON {options}")


def test_select_does_not_count_a_connections_prefixes_twice(cluster: Cluster) -> None:
    """At the bound of a namespace's prefixes, a SELECT that added none ended the connection."""
    options = "BCAST" + "".join(f" PREFIX {number}:" for number in range(256))
    connections = [Tracked(cluster, "tracked-full", options) for _ in range(16)]
    before = connections[0].client.client_id()
    connections[0].ask("SELECT 0")
    assert connections[0].client.client_id() == before


def test_an_own_write_an_expiry_and_too_many_keys_are_told(cluster: Cluster) -> None:
    tracked = Tracked(cluster, "tracked-own")
    # The key has to outlive its write and the next read.
    tracked.ask("GET a", "SET a 1 PX 8000", "GET a")
    assert tracked.told == [b"a"]
    until(lambda: tracked.client.ping() and tracked.told == [b"a", b"a"])
    tracked.client.exists(*range(16_385))
    tracked.ask("PING")
    assert tracked.told[-1] is None


def test_resp2_is_told_on_another_connection(cluster: Cluster) -> None:
    reader, listener = (cluster.client("tracked-resp2", protocol=2, single_connection_client=True) for _ in "ab")
    reader.client_tracking_on(clientid=listener.client_id())
    listener.execute_command("SUBSCRIBE", "__redis__:invalidate")
    reader.get("k")
    cluster.client("tracked-resp2", "c").set("k", 1)
    assert listener.connection.can_read(PATIENCE)
    assert listener.connection.read_response() == [b"message", b"__redis__:invalidate", [b"k"]]


@pytest.mark.parametrize("reads", ["", "local", "quorum"])
def test_no_old_value_stays_in_a_cache(cluster: Cluster, reads: str) -> None:
    tracked = Tracked(cluster, f"tracked-reads{reads}")
    if reads:
        tracked.ask(f"AUTH acme/tracked-reads{reads}~{reads} any")
    writer = threading.Thread(target=lambda: [tracked.writer.incr("n") for _ in range(200)])
    writer.start()
    while tracked.client.get("n") != b"200":
        tracked.told.clear()
        until(lambda: tracked.client.ping() and bool(tracked.told))
    writer.join()


OWN_WRITES = [
    "SET k 1",
    "INCR k",
    "EXPIRE k 100",
    "DEL k",
    "HSET k f v",
    "MSET k 1 j 1",
    "RENAME k j",
    "EVAL redis.call('SET',KEYS[1],2);return(redis.call('GET',KEYS[1])) 1 k",
    "DEL k j",
]


@pytest.mark.parametrize("nodes", ["cluster", "observers"])
@pytest.mark.parametrize("mode", ["", "BCAST"])
def test_noloop_skips_only_the_connections_own_writes(request: pytest.FixtureRequest, nodes: str, mode: str) -> None:
    cluster: Cluster = request.getfixturevalue(nodes)
    namespace = f"noloop-{nodes}{mode}"
    # This waits for an observer's copy. While that is on its way, the node is in doubt about a deletion, and tells of it.
    cluster.client(namespace).dbsize()
    tracked = Tracked(cluster, namespace, f"NOLOOP {mode}")
    tracked.ask("MGET k j last", *OWN_WRITES, "MULTI", "INCR k", "INCR k", "EXEC")
    # A pipeline on this very connection.
    connection = tracked.client.connection
    connection.send_packed_command(connection.pack_commands([("INCR", "k")] * 5))
    assert [connection.read_response() for _ in range(5)] == [3, 4, 5, 6, 7]
    tracked.writer.incr("last")
    until(lambda: tracked.client.ping() and b"last" in tracked.told)
    assert tracked.told == [b"last"]
    assert b"noloop" in tracked.client.execute_command("CLIENT", "TRACKINGINFO")[b"flags"]
    # The keys are still tracked, for writers on other nodes and on this one.
    assert set(tracked.told_after_writes(b"k")) == {b"k"}
    tracked.writer = cluster.client(namespace)
    assert b"j" in tracked.told_after_writes(b"j")


@pytest.mark.parametrize("node", ["a", "b"])
def test_noloop_misses_no_write_that_races_with_its_own(cluster: Cluster, node: str) -> None:
    tracked = Tracked(cluster, f"noloop-race-{node}", "NOLOOP")
    rival = cluster.client(f"noloop-race-{node}", node)
    for turn in range(40):
        key = f"hash{turn}".encode()
        tracked.client.hgetall(key)
        racing = threading.Thread(target=rival.hset, args=(key, "theirs", 1))
        racing.start()
        tracked.client.hset(key, "mine", 1)
        racing.join()
        until(lambda key=key: tracked.client.ping() and key in tracked.told)
