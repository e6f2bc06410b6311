"""Local writes with OUTRIGGER_REPLICATION=log."""

import json
import signal
from collections.abc import Callable

import pytest
import redis
from failures import WITHOUT_COPIES, Installation, Node, until
from test_clocks import FAKETIME, start_with_clock
from test_log import PATIENT, leader

KEYS = "/v1/kv/_/default/"


@pytest.fixture(autouse=True)
def on_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OUTRIGGER_REPLICATION", "log")


def local(node: Node) -> redis.Redis:
    client = node.redis()
    client.execute_command("CLIENT", "WRITES", "LOCAL")
    return client


def outbox(node: Node) -> dict[str, int]:
    return dict(json.loads(node.run("status", "--json").stdout)["outbox"])


def test_a_full_outbox_outlasts_a_crash_and_is_passed_on(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT + WITHOUT_COPIES + "outbox_entries_max = 1200\n", voters=PATIENT).start()
    (pod,), voter = installation.pods, installation.voters[0]
    voter.redis().set("deleted", 1)
    with installation.cut_off(pod):
        version = pod.http("PUT", KEYS + "http?consistency=local", b"1").headers["ETag"]
        client = local(pod)
        assert client.mset(dict.fromkeys(range(1_198), "first")) and client.delete("deleted")
        with pytest.raises(redis.ResponseError, match="^BUSY"):
            client.set("more", 1)
        assert client.set("0", "second") and client.execute_command("WAIT", 1, 50) == 0
        until(lambda: b"outrigger_outbox_writes 1200" in pod.admin("/metrics").body)
        pod.stop()
        pod.start()
        until(lambda: "1200 local writes" in pod.run("status").stdout)
        assert pod.http("GET", KEYS + "0").body == b"second"
    assert pod.redis().execute_command("WAIT", 1, 0) == 1
    assert voter.redis().mget(0, 1, "deleted") == [b"second", b"first", None] and voter.redis().dbsize() == 1_199
    assert voter.http("GET", KEYS + "http").headers["ETag"] == version
    until(lambda: outbox(pod)["drained"] == 1_200)

    client = local(pod)
    assert client.set("listed", 1) and client.keys("l*") == [b"listed"]
    client.mset(dict.fromkeys(range(200), "last"))
    pod.stop(signal.SIGTERM)
    assert voter.redis().mget(range(200)) == [b"last"] * 200


def test_the_later_write_wins_and_an_expiry_is_none(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    first = leader(installation)
    one, other = installation.pods[0], next(voter for voter in installation.voters if voter is not first)
    normal, early, late = first.redis(), local(one), local(other)
    normal.set("watched", 1)
    with installation.cut_off(other):
        with installation.cut_off(one):
            early.set("flushed", 1)
            normal.flushdb()
            normal.set("expired", "normal", px=500)
            early.mset(dict.fromkeys(["expired", "outlived", "overwritten", "late wins", "deleted", "watched"], "early"))
            normal.set("outlived", "normal", px=1)
            normal.set("overwritten", "normal")
            late.mset({"late wins": "late", "early wins": "late"})
            late.delete("deleted")
            assert late.mget("late wins", "deleted") == [b"late", None]
            early.set("early wins", "early")
            normal.execute_command("WATCH", "watched")
            until(lambda: normal.info("stats")["expired_keys"] == 2)
        assert early.execute_command("WAIT", 1, 0) == 1
    assert late.execute_command("WAIT", 1, 0) == 1
    assert [normal.execute_command(*command.split()) for command in ("MULTI", "INCR n", "EXEC")][-1] is None
    expected = {"expired": b"early", "overwritten": b"normal", "late wins": b"late", "early wins": b"early", "watched": b"early"}
    assert {key.decode(): normal.get(key) for key in normal.scan_iter()} == expected


@pytest.mark.skipif(not FAKETIME, reason="needs libfaketime")
def test_a_write_from_the_future_waits_and_holds_up_only_its_key(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), reader = installation.pods, installation.voters[0].redis()
    pod.stop()
    with installation.cut_off(pod):
        start_with_clock(pod, 3_600)
        until(lambda: pod.run("status").returncode == 0)
        assert pod.http("PUT", KEYS + "waits?consistency=local", b"local").status < 300
    until(pod.is_ready)
    assert pod.http("PUT", KEYS + "waits?timeout=200ms", b"normal").status == 503
    assert pod.redis().set("other", "normal") and local(pod).set("now", 1)
    until(lambda: outbox(pod)["entries"] == 1)
    assert reader.mget("waits", "other", "now") == [None, b"normal", b"1"]
