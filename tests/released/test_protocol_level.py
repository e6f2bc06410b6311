"""An upgrade from a84aa74 leaves the way back open, until a request needs a higher protocol level."""

import concurrent.futures
import contextlib
import json
import re
import threading
from collections.abc import Callable, Iterator

import pytest
import redis
from node import ON_LOOPBACK, PATIENCE_SECONDS, Member, Node, until
from redis.backoff import NoBackoff
from redis.retry import Retry

MANY = {f"k{n}": n for n in range(2_000)}


@pytest.fixture
def earlier(built: Callable[[str], str]) -> str:
    return built("a84aa74")


def client(node: Node) -> redis.Redis:
    return redis.Redis(unix_socket_path=str(node.socket), socket_timeout=PATIENCE_SECONDS, retry=Retry(NoBackoff(), 0))


def level(node: Node) -> int:
    return int(json.loads(node.run("status", "--json"))["protocol_level"])


def set_many(node: Node) -> None:
    pipeline = client(node).pipeline()
    pipeline.mset(MANY)
    assert pipeline.execute() == [True]


class Load:
    """Counts in two keys at once, through one node."""

    def __init__(self, node: Node) -> None:
        self.node, self.keys = node, [f"{node.directory.name}/{n}" for n in range(2)]
        self.tried = self.acknowledged = 0

    def run(self, is_over: threading.Event) -> None:
        while not is_over.wait(0.01):
            self.tried += 1
            with contextlib.suppress(redis.RedisError), client(self.node).pipeline() as pipeline:
                for key in self.keys:
                    pipeline.incr(key)
                one, other = pipeline.execute()
                self.acknowledged += 1
                assert self.acknowledged <= one == other <= self.tried

    def goes_on(self) -> None:
        before = self.acknowledged
        until(lambda: self.acknowledged > before + 10)


@contextlib.contextmanager
def under_load(members: list[Member]) -> Iterator[list[Load]]:
    loads, is_over = [Load(member) for member in members], threading.Event()
    with concurrent.futures.ThreadPoolExecutor(len(loads)) as threads:
        running = [threads.submit(load.run, is_over) for load in loads]
        try:
            yield loads
        finally:
            is_over.set()
            for one in running:
                one.result()


def test_a_large_mset_raises_the_level_and_a_pipeline_does_not(node: Node) -> None:
    with node.serving():
        pipeline = client(node).pipeline(transaction=False)
        for key, value in MANY.items():
            pipeline.set(key, value)
        pipeline.execute()
        assert level(node) == 1
        client(node).mset(MANY)
    with node.serving():
        assert level(node) == 4
        assert "protocol level 4" in node.run("status")


def test_the_earlier_build_leaves_a_raised_directory_alone(node: Node, earlier: str) -> None:
    with node.serving():
        set_many(node)
    assert "is of a later version" in Node(earlier, node.directory).attempt("serve", *ON_LOOPBACK).stderr
    with node.serving():
        assert client(node).dbsize() == len(MANY)


def test_a_rolling_upgrade_under_load_sends_nothing_new_early(node: Node, members: list[Member], earlier: str) -> None:
    a, b, c = members
    for member in members:
        member.start(earlier)
    with under_load(members) as loads:

        def roll(member: Member, program: str) -> None:
            until(lambda: all(one.sees_all() for one in members))
            member.start(program)
            until(lambda: all(one.sees_all() for one in members))
            for load in loads:
                load.goes_on()

        def is_held_back_by(name: str) -> None:
            with pytest.raises(redis.ResponseError, match=f"needs protocol level 4: {name} speaks version 1"):
                set_many(a)
            assert client(a).mset(MANY)

        roll(a, node.program)
        is_held_back_by("b")
        roll(b, node.program)
        is_held_back_by("c")
        roll(c, node.program)
        roll(b, earlier)
        is_held_back_by("b")
        roll(b, node.program)
        c.stop()
        set_many(a)
        # Its directory has not heard of the level. That is 6 if rounds have fought meanwhile, as hot keys use receipts.
        c.start(earlier)
        until(lambda: re.search("protocol level [46]|protocol versions [46] to", c.log.read_text()))
        c.start(node.program)
        loads[2].goes_on()
        until(lambda: level(c) == level(a) >= 4)
    assert not any("a batch was dropped" in member.log.read_text() for member in members)


def test_a_collection_stays_one_value_until_every_member_knows_pages(
    node: Node, members: list[Member], built: Callable[[str], str]
) -> None:
    before_pages = built("b5a954e")
    a, b, c = members
    for member, program in zip(members, [node.program, node.program, before_pages], strict=True):
        member.start(program)
    until(lambda: all(one.sees_all() for one in members))
    jobs = [b"%01000d" % n for n in range(1_200)]
    assert client(a).rpush("jobs", *jobs[:900]) == 900 and client(c).rpush("jobs", jobs[900]) == 901
    with pytest.raises(redis.ResponseError, match="needs protocol level 6: c speaks version 5"):
        client(b).rpush("jobs", *jobs[901:])
    assert level(a) == 5

    def is_pushed() -> bool:
        with contextlib.suppress(redis.ResponseError):
            return bool(client(b).rpush("jobs", *jobs[901:]))
        return False

    c.start(node.program)
    until(is_pushed)
    until(lambda: all(one.sees_all() for one in members) and client(c).lrange("jobs", 0, -1) == jobs)
    assert level(b) == 6
    b.stop()
    assert "later version" in Node(before_pages, b.directory).attempt("serve", "--config=outrigger.toml").stderr


def test_a_stream_waits_until_every_member_knows_streams(
    node: Node, members: list[Member], built: Callable[[str], str]
) -> None:
    before_streams = built("2a3430ef")
    a, b, c = members
    for member, program in zip(members, [node.program, node.program, before_streams], strict=True):
        member.start(program)
    until(lambda: all(one.sees_all() for one in members))
    with pytest.raises(redis.ResponseError, match="needs protocol level 10: c speaks version 7"):
        client(a).xadd("events", {"n": 1})

    def is_added() -> bool:
        with contextlib.suppress(redis.ResponseError):
            return bool(client(a).xadd("events", {"n": 1}))
        return False

    c.start(node.program)
    until(is_added)
    until(lambda: all(one.sees_all() for one in members) and client(c).xlen("events") > 0 and level(b) == 10)
    b.run("backup", "backup")
    b.stop()
    earlier = Node(before_streams, b.directory)
    assert "later version" in earlier.attempt("serve", "--config=outrigger.toml").stderr
    assert "is of format 5" in earlier.attempt("restore", "backup", "--yes").stderr
