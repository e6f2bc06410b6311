"""The data of the releases with OUTRIGGER_REPLICATION=log, which converts it."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import redis
from node import PATIENCE_SECONDS, PATIENT, Member, Node, until
from redis.backoff import NoBackoff
from redis.retry import Retry
from test_release import assert_has_all, assert_observer_goes_on, of_releases, rows, shop, whole_transfers

LOADED = Path(__file__).parent / "f5b4aa96/loaded.tar.xz"


def start_on_log(*members: Member) -> None:
    for member in members:
        member.variables["OUTRIGGER_REPLICATION"] = "log"
        member.start(member.program)


def await_ready(*members: Member) -> None:
    until(lambda: all(member.is_ready() for member in members))


def unready(member: Member) -> str:
    return json.loads(member.attempt("status", "--json").stdout or "{}").get("unready") or ""


def assert_has_acknowledged_transfers(node: Node, member: Member) -> dict[str, int]:
    acknowledged = json.loads((node.directory / "a/outrigger-acknowledged.json").read_text())
    made = whole_transfers(member)
    assert all(made[by] - count in (0, 1) for by, count in acknowledged.items())
    return made


@of_releases()
def test_a_killed_node_is_converted_whole(node: Node, release: Path) -> None:
    node.unpack(release / "data.tar.xz")
    node.variables["OUTRIGGER_REPLICATION"] = "log"
    with node.serving(node.configure(release)):
        assert node.rows() == rows(release)
        assert_has_all(node, release)
        assert int(node.run("put", "greeting", "new")) > max(int(row["upd"]) for row in rows(release)["_/default"])
    with node.serving(node.configure(release)):
        assert node.run("get", "greeting") == "new" and "converting" not in node.log.read_text()
        assert "checksums" not in node.log.read_text() + node.run("status")
    trailers = [file.read_bytes()[4080:4096] for file in node.directory.glob("*/[!.]*/*.db")]
    assert trailers and all(map(any, trailers))


@of_releases(having="stopped.tar.xz")
def test_a_stopped_cluster_is_converted_with_a_voter_that_was_behind(node: Node, nodes: list[Member], release: Path) -> None:
    node.unpack(release / "stopped.tar.xz")
    due, due_rows = (json.loads((node.directory / f"a/outrigger-{what}.json").read_text()) for what in ("contents", "rows"))
    start_on_log(*nodes)
    await_ready(*nodes)
    for voter in nodes[:3]:
        assert voter.contents() == due and voter.rows() == due_rows
    assert {shard: nodes[3].contents_of(shard) for shard in due} == due
    assert shop(nodes[3]).xadd("events", {"n": 1})


def test_an_observer_keeps_its_local_write(node: Node, members: list[Member], observer: Member) -> None:
    node.unpack(LOADED.with_name("voters.tar.xz"))
    due = json.loads((node.directory / "a/outrigger-contents.json").read_text())
    start_on_log(*members)
    await_ready(*members)
    assert all(member.contents() == due for member in members)
    observer.variables["OUTRIGGER_REPLICATION"] = "log"
    assert_observer_goes_on(observer, members[0], due)
    until(lambda: not any(member.receipts() for member in members))


@pytest.mark.parametrize("away", "ab")
def test_a_majority_converts_what_was_killed_under_load(node: Node, all_nodes: list[Member], away: str) -> None:
    """The voter c lacks a flush and a large transaction."""
    node.unpack(LOADED)
    late = next(member for member in all_nodes if member.directory.name == away)
    first, second = (member for member in all_nodes[:3] if member is not late)
    start_on_log(first, second)
    await_ready(first, second)
    made = assert_has_acknowledged_transfers(node, second)
    assert shop(first).incr("converted") == 1
    start_on_log(late, *all_nodes[3:])
    await_ready(*all_nodes)
    first.kill()
    assert shop(late).incr("converted") == 2
    assert all(whole_transfers(member) == made for member in all_nodes if member is not first)
    assert late.rows() == second.rows()


@pytest.mark.parametrize("killed", "bc")
def test_it_goes_on_after_a_voter_was_killed_in_it(node: Node, members: list[Member], killed: str) -> None:
    """The voter b decides, and c has to get its rows. Both have promised by then."""
    node.unpack(LOADED)
    a, b, c = members
    start_on_log(b, c)
    until(lambda: (c.directory / "outrigger-data/.outrigger/conversion").exists() or c.is_ready())
    victim, other = (b, c) if killed == "b" else (c, b)
    victim.kill()
    start_on_log(a, victim)
    await_ready(*members)
    made = assert_has_acknowledged_transfers(node, victim)
    assert whole_transfers(other) == made and a.rows() == b.rows() == c.rows()


def test_a_voter_that_was_upgraded_alone_can_go_back(node: Node, members: list[Member], built: Callable[[str], str]) -> None:
    node.unpack(LOADED)
    (a, b, c), earlier = members, built("f5b4aa96")
    # A Redis client waits that long for the conversion.
    a.variables["OUTRIGGER__TIMEOUTS__PROPOSE"] = "1s"
    start_on_log(a)
    a.variables |= PATIENT
    for member in b, c:
        member.start(earlier)
    until(lambda: "go back to the earlier program" in unready(a) and "a majority of the voters, and lacks b, c" in unready(a))
    with pytest.raises(redis.BusyLoadingError, match="converted"):
        redis.Redis(unix_socket_path=str(a.socket), retry=Retry(NoBackoff(), 0)).set("refused", 1)
    a.start(earlier)
    await_ready(*members)
    assert shop(a).incr("between") == 1

    # A voter on an empty disk runs a replica from its start, which must not pass for the converted cluster.
    for member in members:
        member.kill()
        member.program = node.program
    shutil.rmtree(c.directory / "outrigger-data")
    start_on_log(a, c)
    until(lambda: "lacks b, c" in unready(a) and "connected peer=c" in a.log.read_text().rpartition("open files")[2])
    start_on_log(b)
    await_ready(*members)
    assert shop(c).incr("between") == 2 and assert_has_acknowledged_transfers(node, c)

    a.start(earlier)
    assert a.process and a.process.wait(PATIENCE_SECONDS) > 0
    assert "the node header is of a later version" in a.log.read_text()


def test_one_voter_recovers_without_a_majority(node: Node, members: list[Member]) -> None:
    node.unpack(LOADED)
    _, b, c = members
    start_on_log(b)
    until(lambda: "lacks a, c" in unready(b))
    b.run("cluster", "recover", "--force")
    assert shop(b).incr("recovered") == 1 and shop(b, "acme/flushed").keys() == [b"1"]
    start_on_log(c)
    await_ready(c)
    assert shop(c).incr("recovered") == 2


def test_a_journal_that_is_damaged_while_its_voter_waits_takes_its_vote(node: Node, members: list[Member]) -> None:
    node.unpack(LOADED)
    a, b, c = members
    start_on_log(b)
    until(lambda: "lacks a, c" in unready(b))
    b.kill()
    for segment in (b.directory / "outrigger-data/.outrigger").glob("journal-*.log"):
        segment.unlink()
    start_on_log(b, c)
    until(lambda: "b cannot take part: its disk has no vote" in unready(c))
    start_on_log(a)
    await_ready(*members)
    assert_has_acknowledged_transfers(node, b)
