"""With right clocks on most voters, nothing expires early.

A lock counts as early only if its successor was answered less than its time to live after its own request was sent.
So a slow machine fails no assertion.
"""

import functools
import glob
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import redis
from failures import PATIENCE_SECONDS, WITHOUT_COPIES, Node, until

FAKETIME = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
TTL_MS = 1000
# A time to live is counted in whole milliseconds, and a node learns the time to within the delay of a message.
SLACK_MS = 20


def is_granted(take: Callable[[], object]) -> bool:
    """While voters come and go, a write's outcome may be unknown. Its client then does not hold the lock."""
    try:
        return bool(take())
    except redis.ResponseError as error:
        assert str(error).startswith(("TIMEOUT", "BUSY")), error
        return False


def ways_to_lock(node: Node, name: str, ttl_ms: int) -> dict[str, Callable[[], bool]]:
    """Each tries to take a lock of its own kind, and says whether it has."""
    client = node.redis()

    def in_transaction() -> bool:
        with client.pipeline() as multi:
            return bool(multi.set(f"{name}:multi", 1, nx=True, px=ttl_ms).incr(f"{name}:tries").execute()[0])

    def own() -> bool:
        answer = node.http("POST", f"/v1/locks/_/default/{name}?ttl={ttl_ms}ms", b"holder")
        assert answer.status in (200, 409, 503, 504), answer.body
        return answer.status == 200

    client.hset(f"{name}:hash", "permanent", 1)
    set_field = ("HSETEX", f"{name}:hash", "FNX", "PX", ttl_ms, "FIELDS", 1, "lock", 1)
    ways = {
        "key": lambda: client.set(name, 1, nx=True, px=ttl_ms),
        "transaction": in_transaction,
        "field": lambda: client.execute_command(*set_field) == 1,
        "own": own,
    }
    return {kind: functools.partial(is_granted, take) for kind, take in ways.items()}


def test_a_change_of_voters_frees_no_lock(install):
    # Locks were free up to half a second early, because the new voters' ballots jumped ahead.
    cluster = install("", voters='ceiling_lead = "3s"\n').start()
    done = threading.Event()

    def keep_locking(node: Node) -> list[tuple[str, float]]:
        """How many milliseconds each lock has lasted at most."""
        ways, sent, lasted = ways_to_lock(node, node.name, TTL_MS), {}, []
        passes_after_change = 0
        while passes_after_change < 2:
            passes_after_change += done.wait(0.05)
            for kind, take in ways.items():
                began = time.monotonic()
                if take():
                    if kind in sent:
                        lasted.append((kind, (time.monotonic() - sent[kind]) * 1000))
                    sent[kind] = began
        return lasted

    with ThreadPoolExecutor() as pool:
        lockers = [pool.submit(keep_locking, node) for node in cluster.voters[:2]]
        try:
            for verb in ["add", "remove"]:
                changed = cluster.voters[0].run("cluster", verb, "pod-0")
                assert changed.returncode == 0, changed.stderr
        finally:
            done.set()
    assert [lock for locker in lockers for lock in locker.result() if lock[1] < TTL_MS - SLACK_MS] == []


def set_clock(node: Node, seconds: float) -> None:
    """At once: the file is never seen half written."""
    (node.directory / "next").write_text(f"{seconds:+}\n")
    os.replace(node.directory / "next", node.directory / "clock")


def start_with_clock(node: Node, seconds: float) -> None:
    set_clock(node, seconds)
    node.start(
        LD_PRELOAD=FAKETIME[0],
        FAKETIME_TIMESTAMP_FILE=str(node.directory / "clock"),
        FAKETIME_CACHE_DURATION="1",
        DONT_FAKE_MONOTONIC="1",
    )


@pytest.mark.skipif(not FAKETIME, reason="needs libfaketime")
def test_fast_clocks_of_pods_and_of_one_voter_free_no_lock(install):
    # All nodes followed the fastest clock within max_skew, even that of a pod without clients.
    ahead, ttl = 1200, 900
    # The default allows for 10 s, and a slow machine may need longer than that for this test.
    skew = 'max_skew = "1h"\n'
    cluster = install(skew, skew + WITHOUT_COPIES, voters=skew)
    right, fast = cluster.voters[0], cluster.voters[2]
    start_with_clock(fast, 0)
    cluster.start(*cluster.voters[:2])
    until(fast.is_ready)
    assert all(take() for take in ways_to_lock(right, "first", ttl * 1000).values())

    def check(node: Node) -> None:
        """The lock from the start is still held. One that this node grants ends on time by another's clock."""
        until(node.is_ready)
        for asked in (node, right):
            taken = [kind for kind, take in ways_to_lock(asked, "first", ttl * 1000).items() if take()]
            read = [asked.redis().get("first"), asked.redis().hget("first:hash", "lock")]
            assert (taken, read) == ([], [b"1", b"1"]), asked.name
        node.redis().set("second", 1, px=ttl * 1000)
        assert abs(right.redis().ttl("second") - ttl) < PATIENCE_SECONDS, node.name

    for pod in cluster.pods:
        start_with_clock(pod, ahead)
    for pod in cluster.pods:
        check(pod)

    set_clock(fast, ahead)
    until(lambda: "the cluster's time runs on steadily" in fast.log.read_text())
    check(fast)

    fast.stop()
    (fast.directory / "data/.outrigger/lead").unlink(missing_ok=True)
    start_with_clock(fast, ahead)
    check(fast)

    # The fast voter is now half of those that run.
    cluster.voters[1].stop()
    for node in [fast, *cluster.pods]:
        check(node)


@pytest.mark.skipif(not FAKETIME, reason="needs libfaketime")
def test_a_pod_that_starts_in_an_outage_counts_no_time_to_live_by_its_slow_clock(install):
    # A worker's writes wait for the voters. They were then acknowledged, and had expired.
    skew = 'max_skew = "1h"\n'
    cluster = install(skew, voters=skew).start()
    voter, (pod,) = cluster.voters[0], cluster.pods
    pod.stop()
    with ThreadPoolExecutor(5) as pool:
        with cluster.cut_off(pod):
            start_with_clock(pod, -1200)
            until(lambda: pod.run("health").stdout or pod.run("status").returncode == 0)
            worker, client = pod.redis(), pod.redis()
            worker.connection.send_command("BRPOP", "jobs", 0)
            until(lambda: client.info()["blocked_clients"])
            locks = [pool.submit(pod.redis().set, "key", 1, nx=True, ex=900)]
            locks += [pool.submit(pod.redis().eval, "return redis.call('setex', KEYS[1], 900, 1)", 1, "script")]
            locks += [pool.submit(pod.redis().execute_command, "HSETEX", "field", "EX", 900, "FIELDS", 1, "lock", 1)]
            wait(locks, timeout=1)
            assert pod.http("PUT", "/v1/kv/_/default/http?ttl=900s", b"1").status == 503
            assert pod.http("PUT", "/v1/kv/_/default/local?ttl=1h&consistency=local", b"1").status < 300
        until(pod.is_ready)
    for name, lock in zip(["key", "script", "field"], locks, strict=True):
        assert bool(lock.exception()) != bool(voter.redis().exists(name)), name
    assert client.set("later", 1, ex=900) and voter.redis().ttl("later") > 900 - PATIENCE_SECONDS
