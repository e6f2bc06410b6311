"""Nodes go from a release to this build and back, one by one, while clients write through all of them."""

import concurrent.futures
import contextlib
import itertools
import json
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator

import pytest
import redis
from node import PATIENCE_SECONDS, ROLLED_FROM, Member, Node, at_once, until
from redis.backoff import NoBackoff
from redis.retry import Retry

# Makes elements so long that a few changes of a large collection fill its head, and go into pages.
PAD = "." * 400
BALLAST = [f"ballast-{n}" for n in range(60)]
SCRIPT = "redis.call('HINCRBY', KEYS[1], ARGV[1], 1) return redis.call('APPEND', KEYS[2], ARGV[1] .. ' ')"
NOT_WRITTEN = re.compile(r"\b(BUSY|NOQUORUM|REJECTED)\b")
# Without it, the clients of the hot key would starve the others.
HOT_REST_SECONDS = 0.05


def client(node: Node, user: str = "acme/shop") -> redis.Redis:
    return redis.Redis(
        unix_socket_path=str(node.socket),
        username=user,
        password="any",
        decode_responses=True,
        socket_timeout=PATIENCE_SECONDS,
        retry=Retry(NoBackoff(), 0),
    )


def small(kind: str, mark: str) -> str:
    """A key for every twenty turns, which all clients share."""
    return f"small/{kind}/{int(mark.partition('-')[2]) // 20}"


# Each leaves a mark that no other turn uses. All but SET and SADD would show a second time as a second mark.
WRITES: dict[str, Callable[[redis.Redis, str], object]] = {
    "key": lambda to, mark: to.set(f"key/{mark}", mark, ex=86_400),
    "string": lambda to, mark: to.append("string", f"{mark} "),
    "transaction": lambda to, mark: to.pipeline().rpush("txn/list", mark + PAD).hincrby("txn/hash", mark).execute(),
    "script": lambda to, mark: to.eval(SCRIPT, 2, "script/hash", "script/string", mark),
    "small/hash": lambda to, mark: to.hincrby(small("hash", mark), mark),
    "small/list": lambda to, mark: to.rpush(small("list", mark), mark),
    "small/set": lambda to, mark: to.sadd(small("set", mark), mark),
    "small/zset": lambda to, mark: to.zincrby(small("zset", mark), 1, mark),
    "large/hash": lambda to, mark: to.hincrby("large/hash", mark + PAD),
    "large/list": lambda to, mark: to.rpush("large/list", mark + PAD),
    "large/set": lambda to, mark: to.sadd("large/set", mark + PAD),
    "large/zset": lambda to, mark: to.zincrby("large/zset", 1, mark + PAD),
    "queue": lambda to, mark: to.rpush("queue/waiting", mark + PAD),
    "stream": lambda to, mark: to.xadd("stream", {"mark": mark + PAD}),
    "hot": lambda to, mark: to.rpush("hot", mark),
}
# One of them in each turn. The ballast keeps the queue from running empty.
TAKES: dict[str, Callable[[redis.Redis], str | None]] = {
    "pop": lambda to: to.lpop("queue/waiting"),
    "move": lambda to: to.blmove("queue/waiting", "queue/moved", 1),
}
# What a client does in each turn, beside one of those.
TURN = [*(kind for kind in WRITES if kind != "hot"), "deliver"]


def lay_ballast(node: Node) -> None:
    to, padded = client(node), [mark + PAD for mark in BALLAST]
    to.hset("large/hash", mapping=dict.fromkeys(padded, 1))
    to.rpush("large/list", *padded)
    to.sadd("large/set", *padded)
    to.zadd("large/zset", dict.fromkeys(padded, 1))
    to.rpush("queue/waiting", *padded)
    entries = to.pipeline().xgroup_create("stream", "workers", 0, mkstream=True)
    for mark in padded:
        entries.xadd("stream", {"mark": mark})
    entries.execute()
    # Only a collection in pages is listed with its length.
    assert ["length" in row for row in node.rows()["acme/shop"]] == [True] * 6


def own_copy(node: Node) -> redis.Redis:
    return client(node, "acme/shop~local")


def marks(source: redis.Redis, pattern: str) -> list[str]:
    """Those in the keys of this pattern, each as often as it was made."""
    found: list[str] = []
    for key in sorted(source.keys(pattern)):
        match source.type(key):
            case "string":
                found += source.get(key).split()
            case "list":
                found += source.lrange(key, 0, -1)
            case "set":
                found += sorted(source.smembers(key))
            case "hash":
                found += (mark for mark, times in sorted(source.hgetall(key).items()) for _ in range(int(times)))
            case "zset":
                found += (mark for mark, times in source.zrange(key, 0, -1, withscores=True) for _ in range(int(times)))
            case "stream":
                found += (fields["mark"] for _, fields in source.xrange(key))
    return [mark.removesuffix(PAD) for mark in found]


class Clerk:
    """Writes through one node, and notes every answer."""

    def __init__(self, name: str, node: Node, kinds: Iterable[str]) -> None:
        self.name, self.client, self.kinds = name, client(node), [*kinds]
        self.acknowledged: dict[str, list[str]] = defaultdict(list)
        self.unknown: dict[str, list[str]] = defaultdict(list)

    def attempt(self, kind: str, mark: str) -> None:
        try:
            if kind in WRITES:
                WRITES[kind](self.client, mark)
                self.acknowledged[kind].append(mark)
            elif kind == "deliver":
                for _, entries in self.client.xreadgroup("workers", self.name, {"stream": ">"}, count=1):
                    self.acknowledged[kind] += (entry for entry, _ in entries)
            elif job := TAKES[kind](self.client):
                self.acknowledged[kind].append(job.removesuffix(PAD))
        except redis.ConnectionError:
            self.unknown[kind].append(mark)
        except redis.ResponseError as error:
            if re.search(r"\bTIMEOUT\b", str(error)):
                self.unknown[kind].append(mark)
            elif not NOT_WRITTEN.search(str(error)):
                raise

    def is_heard(self) -> bool:
        with contextlib.suppress(redis.ConnectionError, redis.ResponseError):
            return self.client.ping()
        return False

    def run(self, is_over: threading.Event) -> None:
        for turn in itertools.count():
            for kind in self.kinds:
                if kind == "hot":
                    is_over.wait(HOT_REST_SECONDS)
                # What is sent to a node that is down would count as unknown, and of that the oracle asks less.
                until(lambda: is_over.is_set() or self.is_heard())
                if is_over.is_set():
                    return
                self.attempt(kind, f"{self.name}-{turn}")


@contextlib.contextmanager
def under_load(clerks: list[Clerk], turns: int) -> Iterator[Callable[[], None]]:
    """Gives what waits until every kind of request has succeeded so many times more through every node."""
    is_over = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(len(clerks)) as threads:
        running = [threads.submit(clerk.run, is_over) for clerk in clerks]

        def goes_on() -> None:
            lists = [clerk.acknowledged[kind] for clerk in clerks for kind in clerk.kinds]
            for done, wanted in [(done, len(done) + turns) for done in lists]:
                until(lambda done=done, wanted=wanted: len(done) >= wanted or any(one.done() for one in running))
            assert not any(one.done() for one in running)

        try:
            yield goes_on
        finally:
            is_over.set()
            for one in running:
                one.result()


def judge(source: redis.Redis, clerks: list[Clerk]) -> None:
    def acknowledged(kind: str) -> list[str]:
        return [mark for clerk in clerks for mark in clerk.acknowledged[kind]]

    def unknown(kind: str) -> list[str]:
        return [mark for clerk in clerks for mark in clerk.unknown[kind]]

    def is_once_each(kind: str, found: Iterable[str], ballast: Iterable[str] = (), lost_max: int = 0) -> None:
        times, due = Counter(found), {*acknowledged(kind), *ballast}
        assert not [mark for mark in times if times[mark] > 1], f"{kind}: doubled"
        assert len(due - times.keys()) <= lost_max, f"{kind}: lost"
        assert not times.keys() - due - set(unknown(kind)), f"{kind}: written, though refused"

    def is_in_order(kind: str, found: list[str]) -> None:
        for clerk in clerks:
            own = set(clerk.acknowledged[kind])
            assert [mark for mark in found if mark in own] == clerk.acknowledged[kind], f"{kind}: out of order"

    for kind in WRITES.keys() - {"transaction", "script", "queue", "stream"}:
        is_once_each(kind, marks(source, f"{kind}*"), BALLAST if kind.startswith("large/") else ())
    for kind, one, other in (("transaction", "txn/list", "txn/hash"), ("script", "script/string", "script/hash")):
        is_once_each(kind, marks(source, one))
        is_in_order(kind, marks(source, one))
        assert sorted(marks(source, one)) == sorted(marks(source, other)), f"{kind}: there in part"
    is_in_order("string", marks(source, "string"))
    is_in_order("large/list", marks(source, "large/list"))
    is_in_order("hot", marks(source, "hot"))
    # A job is lost with the answer to its pop. One that is moved never is.
    is_once_each("queue", marks(source, "queue/*") + acknowledged("pop"), BALLAST, lost_max=len(unknown("pop")))
    is_in_order("move", marks(source, "queue/moved"))
    if acknowledged("stream"):
        is_once_each("stream", marks(source, "stream"), BALLAST)
        is_in_order("stream", marks(source, "stream"))
        entries = [entry for entry, _ in source.xrange("stream")]
        pending = source.xpending_range("stream", "workers", "-", "+", len(entries))
        # No entry is acknowledged, so each stays with the consumer that got it, even if the answer was lost.
        assert [one["message_id"] for one in pending] == entries[: len(pending)], "deliver: skipped"
        for clerk in clerks:
            own = [one["message_id"] for one in pending if one["consumer"] == clerk.name]
            got = clerk.acknowledged["deliver"]
            assert [entry for entry in own if entry in got] == got, "deliver: not pending"
            assert len(own) <= len(got) + len(clerk.unknown["deliver"]), "deliver: doubled"


@pytest.mark.parametrize("commit", ROLLED_FROM)
def test_a_rolling_upgrade_and_the_way_back_lose_and_double_nothing(
    node: Node,
    members: list[Member],
    observer: Member,
    second_observer: Member,
    built: Callable[[str], str],
    commit: str,
) -> None:
    earlier, voter = built(commit), members[0]
    second_observer.limit_copies("0B")
    # Observers go first both ways, so those of each build meet voters of the other.
    steps = [[observer, second_observer], *([member] for member in members)]
    members = [member for step in steps for member in step]
    with_copy = [member for member in members if member is not second_observer]

    def await_forwarding(before: dict[Member, float]) -> None:
        """Until all nodes but the shard's home have had more commands run there."""
        until(lambda: sum(member.forwarded() == count for member, count in before.items()) <= 1)

    def is_whole() -> bool:
        return all(member.sees_all() for member in members)

    def all_know_versions() -> bool:
        """Each has met the programs that run now."""
        running = {member.directory.name: member.run("--version").split()[1] for member in members}
        told = [json.loads(member.run("status", "--json"))["versions"] for member in members]
        return all({name: version.split()[0] for name, version in one.items()} == running for one in told)

    def copies_agree() -> bool:
        """In rows and their versions, and in all elements."""
        first, *others = [(member.rows(), marks(own_copy(member), "*")) for member in with_copy]
        return all(other == first for other in others)

    def judge_through(member: Member) -> None:
        # Without a copy, local reads are fresh ones.
        if member in with_copy:
            judge(own_copy(member), clerks)
        judge(client(member), clerks)
        assert "a batch was dropped" not in member.log.read_text()

    for member in members:
        member.start(earlier)
    until(is_whole)
    lay_ballast(voter)
    takes = itertools.cycle(TAKES)
    clerks = [Clerk(one.directory.name, one, [*TURN, next(takes)]) for one in members]
    clerks += [Clerk(f"hot.{one.directory.name}", one, ["hot"]) for one in members]
    with under_load(clerks, turns=1) as goes_on:
        goes_on()
        for program, step in itertools.product((node.program, earlier), steps):
            at_once(Member.stop, step)
            for member in step:
                assert member.process.returncode == 0, member.log.read_text()
                member.start(program)
            until(is_whole)
            until(all_know_versions)
            before = {one: one.forwarded() for one in members}
            goes_on()
            assert second_observer.is_remote("acme/shop") and not observer.is_remote("acme/shop")
            # After the last step only the earlier build runs, and its forwarding is not under test.
            if (program, step) != (earlier, steps[-1]):
                await_forwarding(before)

    for clerk in clerks:
        acknowledged, unknown = (sum(map(len, noted.values())) for noted in (clerk.acknowledged, clerk.unknown))
        print(f"through {clerk.name}: {acknowledged} acknowledged, {unknown} unknown")
    until(copies_agree)
    judge(client(voter, "acme/shop~quorum"), clerks)
    at_once(judge_through, members)


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (("DEL", "key/a-1"), "key: lost"),
        (("HINCRBY", "large/hash", f"a-1{PAD}", 1), "large/hash: doubled"),
        (("SADD", "small/set/0", "a-9"), "small/set: written, though refused"),
        (("LMOVE", "large/list", "large/list", "RIGHT", "LEFT"), "large/list: out of order"),
        (("HDEL", "txn/hash", "a-1"), "transaction: there in part"),
        (("LPOP", "queue/waiting"), "queue: lost"),
        (("RPUSH", "queue/waiting", BALLAST[0]), "queue: doubled"),
        (("XTRIM", "stream", "MAXLEN", len(BALLAST)), "stream: lost"),
        (("XGROUP", "DELCONSUMER", "stream", "workers", "a"), "deliver: not pending"),
        (("XREADGROUP", "GROUP", "workers", "a", "COUNT", 1, "STREAMS", "stream", ">"), "deliver: doubled"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[0],
)
def test_the_oracle_finds_faults(node: Node, fault: tuple[str | int, ...], verdict: str) -> None:
    with node.serving():
        lay_ballast(node)
        clerk = Clerk("a", node, [*TURN, "hot", *TAKES])
        for turn, kind in itertools.product(range(2), clerk.kinds):
            clerk.attempt(kind, f"a-{turn}")
        judge(clerk.client, [clerk])
        clerk.client.execute_command(*fault)
        with pytest.raises(AssertionError, match=verdict):
            judge(clerk.client, [clerk])
