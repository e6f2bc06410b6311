"""Blocking pops over several nodes. Most tests retell a bug that another store has had."""

import collections
import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis
from conftest import PATIENCE, Cluster, run_cluster, until, wait_for

pytestmark = pytest.mark.xdist_group("blocking")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster apart: blocked clients are counted, and the last test kills a node."""
    yield from run_cluster(tmp_path_factory)


class Line:
    """One connection, whose replies are read apart from its commands. Commands are parted by `; `."""

    def __init__(self, url: str) -> None:
        self.other = redis.from_url(url, decode_responses=True, protocol=2, socket_timeout=PATIENCE)
        self.connection = self.other.connection_pool.make_connection()
        self.id = self.ask("CLIENT ID")

    def send(self, commands: str) -> None:
        self.connection.send_packed_command(self.connection.pack_commands(map(str.split, commands.split("; "))))

    def read(self) -> Any:  # noqa: ANN401
        try:
            return self.connection.read_response()
        except redis.ResponseError as error:
            return str(error).split()[0]

    def ask(self, commands: str) -> Any:  # noqa: ANN401
        """The last reply."""
        self.send(commands)
        return [self.read() for _ in commands.split("; ")][-1]

    def blocked_clients(self) -> int:
        return self.other.info("clients")["blocked_clients"]

    def block(self, commands: str) -> "Line":
        before = self.blocked_clients()
        self.send(commands)
        until(lambda: self.blocked_clients() > before)
        return self


Connect = Callable[[str], Line]


@pytest.fixture(params=["url", "tcp_url"])
def at(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Connects to a node, in a shard that nobody has written yet."""
    lines, namespace = [], f"t{time.monotonic_ns()}"

    def connect(node: str) -> Line:
        lines.append(Line(getattr(cluster, request.param)(namespace, node)))
        return lines[-1]

    yield connect
    for line in lines:
        line.connection.disconnect()
    until(lambda: not any(line.blocked_clients() for line in lines))


def test_every_way_to_make_a_list_wakes(at: Connect) -> None:
    """Redis' clients slept through SORT STORE and RENAME, Dragonfly's through LMOVE and a script's push."""
    writer = at("a")
    dump = writer.ask("RPUSH from x") and writer.other.dump("from")
    for node in "ab":
        waiter = at(node)
        for commands in [
            "RENAME from l",
            "COPY from l",
            "SORT from ALPHA STORE l",
            "SET l string; SORT from ALPHA STORE l",
            "ZADD l 1 member; DEL l; LMOVE from l LEFT LEFT",
            "BRPOPLPUSH from l 0",
            "EVAL redis.call('rpush','l','x') 0",
            "MULTI; RPUSH l gone; LPOP l; EXEC; RPUSH l x",
            "MULTI; RPUSH l gone; PEXPIREAT l 1; EXEC; FLUSHALL; RPUSH l x",
        ]:
            waiter.block("BLPOP other l l 0")
            writer.ask(f"DEL from; RPUSH from x; {commands}")
            assert waiter.read() == ["l", "x"], commands
        waiter.block("BLPOP l 0")
        writer.other.restore("l", 0, dump)
        assert waiter.read() == ["l", "x"]
        waiter.block("BZPOPMIN z 0")
        writer.ask("ZADD y 1 x; ZUNIONSTORE z 1 y")
        assert waiter.read() == ["z", "x", "1"]


def test_a_client_that_has_left_takes_nothing(at: Connect) -> None:
    """Ghosts of crashed clients moved elements in Redis, and popped them in jedis-mock."""
    onlooker = at("a")

    def push_and_pop(writer: Line, command: str, element: str) -> None:
        # An observer's pop waits at a voter, and on the log every pop waits at the leader. There the push may overtake the news that the
        # client has left.
        # A popped element is then put back, but a moved one stays moved.
        if (os.environ.get("WITHOUT_COPIES") or os.environ.get("OUTRIGGER_REPLICATION")) and command.startswith("BLMOVE"):
            until(lambda: onlooker.blocked_clients() == 0)
        assert writer.ask(f"RPUSH l {element}") == 1
        until(lambda: onlooker.blocked_clients() == 0)
        assert (writer.ask("LPOP l"), writer.ask("EXISTS to")) == (element, 0)

    for node in "ab":
        writer = at(node)
        for command in ["BLPOP l 0", "BLMOVE l to LEFT LEFT 0", "BLPOP l 0; BLPOP l 0; PING"]:
            at("a").block(command).connection._sock.shutdown(socket.SHUT_RDWR)
            killed = at("a")
            push_and_pop(writer, command, "x")
            assert at("a").ask(f"CLIENT KILL ID {killed.block(command).id}") == 1
            push_and_pop(writer, command, "y")


def test_the_clients_of_a_node_are_served_in_the_order_in_which_they_came(at: Connect) -> None:
    for node in "ab":
        commands = ["BLPOP l 0", "BLMOVE l to LEFT LEFT 0", "BLMPOP 0 2 other l LEFT COUNT 2", "BRPOPLPUSH l too 0"]
        waiters = [at("a").block(command) for command in commands]
        assert at(node).ask("RPUSH l 1 2 3 4 5") == 5
        assert [waiter.read() for waiter in waiters] == [["l", "1"], "2", ["l", ["3", "4"]], "5"]


def test_a_transaction_that_fills_several_keys_keeps_their_priority(at: Connect) -> None:
    """The queues of both keys raced for a waiter, so a job of low priority could overtake an urgent one."""
    for node in "abab":
        waiters = [at("a").block("BLPOP high low 0") for _ in range(3)]
        at(node).ask("MULTI; RPUSH low 3; RPUSH high 1 2; EXEC")
        assert [waiter.read() for waiter in waiters] == [["high", "1"], ["high", "2"], ["low", "3"]]


def test_moves_wake_each_other_in_a_circle(at: Connect) -> None:
    """Dragonfly did not wake those who waited for the target of a move."""
    circle = zip("abca", ["1 2", "2 3", "3 1", "4 4"], strict=True)
    waiters = [at(node).block(f"BLMOVE {keys} LEFT LEFT 0") for node, keys in circle]
    writer = at("b")
    writer.ask("RPUSH 1 x; RPUSH 4 x")
    assert [waiter.read() for waiter in waiters] == ["x"] * 4
    assert [writer.ask(f"LLEN {key}") for key in "1234"] == [1, 0, 0, 1]


def test_a_move_to_another_type_leaves_the_element_to_the_next(at: Connect) -> None:
    """The next blocking pop after it ended Dragonfly."""
    first, second = at("a").block("BRPOPLPUSH l to 0"), at("a").block("BRPOPLPUSH l too 0")
    at("b").ask("SET to string; RPUSH l x")
    assert (first.read(), second.read()) == ("WRONGTYPE", "x")
    first.block("BRPOPLPUSH l too 0")
    at("b").ask("RPUSH l y")
    assert first.read() == "y"


def test_pipelines_go_on_around_a_pop(at: Connect) -> None:
    """Dragonfly held back the replies before a pop. Kvrocks never began a second one."""
    waiter, writer = at("a").block("INCR n; BLPOP l 0; BLPOP l 0; INCR n"), at("b")
    assert waiter.read() == 1
    for element in "xy":
        assert writer.ask("GET n") == "1"
        writer.ask(f"RPUSH l {element}")
        assert waiter.read() == ["l", element]
    assert waiter.read() == 2


def test_a_pop_ends_with_one_reply(at: Connect) -> None:
    """Garnet answered an unblocked BLMPOP twice. Redis took 0.001 seconds for ever."""
    waiter, other = at("a"), at("a")
    for command in ["BLMPOP 0 1 l LEFT", "BLMOVE l to LEFT LEFT 0", "BZPOPMAX z 0"]:
        for how, reply in [("ERROR", "UNBLOCKED"), ("TIMEOUT", None)]:
            waiter.block(command)
            assert other.ask(f"CLIENT UNBLOCK {waiter.id} {how}") == 1
            assert (waiter.read(), waiter.ask("PING")) == (reply, "PONG")
    assert waiter.ask("BZPOPMIN z 0.001") is None
    assert waiter.ask("MULTI; BLPOP l 0; BLMOVE l to LEFT LEFT 0; EXEC") == [None, None]


def test_a_wait_is_not_made_longer_by_elements_that_others_get(at: Connect) -> None:
    """Redis began the time anew with each look at the key."""
    waiter, writer = at("a"), at("b")
    waiter.send("BLPOP l 0.3")
    until(lambda: writer.ask("MULTI; RPUSH l x; DEL l; ZADD l 1 x; DEL l; EXEC") and waiter.connection.can_read())
    assert waiter.read() is None


def test_no_element_is_moved_twice_or_lost_when_a_node_is_killed(cluster: Cluster) -> None:
    """A pop whose answer is lost with its node takes its element along, so each client of that node may cost one."""
    pushed: list[bytes] = []
    taken: dict[str, list[bytes]] = {"move": [], "pop": []}
    is_over = threading.Event()

    def push(client: redis.Redis, name: str) -> None:
        element = f"{name}-{time.monotonic_ns()}".encode()
        client.rpush("move", element)
        client.rpush("pop", element)
        pushed.append(element)
        time.sleep(0.02)

    def move(client: redis.Redis, _: str) -> None:
        taken["move"].extend(filter(None, [client.blmove("move", "moved", 0.2)]))

    def pop(client: redis.Redis, _: str) -> None:
        taken["pop"].extend((client.blpop(["none", "pop"], 0.2) or [])[1:])

    unknown: collections.Counter[object] = collections.Counter()

    def repeat(step: Callable[[redis.Redis, str], None], node: str) -> None:
        client = cluster.client("killed", node, retry=None, socket_timeout=PATIENCE)
        with contextlib.suppress(redis.ConnectionError):
            while not is_over.is_set():
                try:
                    step(client, node)
                except redis.ResponseError as error:
                    unknown[step] += not str(error).startswith("BUSY")

    def wait_for_more() -> None:
        wanted = {kind: len(elements) + 20 for kind, elements in taken.items()}
        wait_for("elements to take", lambda: sum(max(count - len(taken[kind]), 0) for kind, count in wanted.items()))

    threads = [threading.Thread(target=repeat, args=(step, node)) for step in (push, move, pop) for node in "abc"]
    for thread in threads:
        thread.start()
    try:
        wait_for_more()
        os.kill(cluster.client("killed", "c").info("server")["process_id"], signal.SIGKILL)
        wait_for_more()
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    look = cluster.client("killed").pipeline()
    waiting, moved, left = look.lrange("move", 0, -1).lrange("moved", 0, -1).lrange("pop", 0, -1).execute()
    for elements in waiting + moved, taken["move"], taken["pop"] + left:
        assert len(elements) == len(set(elements))
    assert set(pushed) <= set(waiting + moved) and set(taken["move"]) <= set(moved)
    assert len(set(pushed) - set(taken["pop"] + left)) <= 1 + unknown[pop]
