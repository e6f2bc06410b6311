"""No job is taken, and no write is dropped, without its client being told."""

import re
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
import redis
from failures import WITHOUT_COPIES, Node, paused, until

# Each takes the only job of the key KEY: how the job gets there, the command, and what shows whether the job is still there.
LIST = ("RPUSH KEY job", "LLEN KEY")
SORTED_SET = ("ZADD KEY 1 job", "ZCARD KEY")
STREAM = ("XGROUP CREATE KEY g $ MKSTREAM; XADD KEY * job 1", "XREADGROUP GROUP g other STREAMS KEY >")
POPS = {
    "RPOP KEY": LIST,
    "LMPOP 1 KEY LEFT": LIST,
    "ZPOPMIN KEY": SORTED_SET,
    "SPOP KEY": ("SADD KEY job", "SCARD KEY"),
}
OTHER_TAKERS = {
    "LMOVE KEY KEY:taken LEFT LEFT": LIST,
    "XREADGROUP GROUP g me STREAMS KEY >": STREAM,
    "EVAL return(redis.call('lpop',KEYS[1])) 1 KEY": LIST,
    "MULTI; LRANGE KEY 0 0; LTRIM KEY 1 -1; EXEC": LIST,
}
BLOCKING = {
    "BLMOVE KEY KEY:taken LEFT LEFT 1": LIST,
    "XREADGROUP GROUP g me BLOCK 1000 STREAMS KEY >": STREAM,
}


class Client:
    """Sends commands without waiting. `KEY` in them stands for its key."""

    def __init__(self, node: Node, key: str = "key") -> None:
        self.node, self.key, self.redis = node, key, node.redis()
        self.connection = self.redis.connection

    def send(self, commands: str) -> None:
        words = [command.split() for command in commands.replace("KEY:", self.key + ":").split("; ")]
        packed = self.connection.pack_commands([[self.key if w == "KEY" else w for w in each] for each in words])
        self.connection.send_packed_command(packed)
        self.unread = len(words)

    def last_reply(self) -> object:
        for _ in range(self.unread):
            try:
                reply = self.connection.read_response()
            except redis.ResponseError as error:
                reply = str(error)
        return reply

    def ask(self, commands: str) -> object:
        self.send(commands)
        return self.last_reply()

    def has_job(self) -> bool:
        reply = self.last_reply()
        assert not str(reply).startswith("TIMEOUT"), self.key
        return "b'job'" in str(reply)


def until_without_majority(*nodes: Node) -> None:
    """By then the writes from before have outlasted their timeout. Its database has no workers, whose commands would wait."""
    clients = [Client(node) for node in nodes]
    for client in clients:
        client.send("SELECT 1; SET KEY 1")
    for client in clients:
        client.last_reply()
        until(lambda client=client: str(client.ask("SET KEY 1")).startswith("NOQUORUM") and not client.node.is_ready())


def forwarded_commands(node: Node) -> int:
    return int(re.search(rb"^outrigger_shipped_commands_total (\d+)", node.admin("/metrics").body, re.MULTILINE)[1])


@contextmanager
def loading_without_replies(node: Node) -> Iterator[None]:
    with closing(node.connect()) as connection:
        connection.sendall(b"CLIENT REPLY OFF\r\nSET unheard 1\r\nCLIENT REPLY ON\r\n")
        yield
        assert connection.recv(100) == b""


def test_a_stall_loses_no_job_and_no_write_in_silence(install) -> None:
    installation = install("", WITHOUT_COPIES).start()
    nodes = [installation.voters[0], *installation.pods]
    stayers, leavers = [], []
    for node in nodes:
        for clients, commands in [(stayers, POPS | OTHER_TAKERS), (leavers, POPS)]:
            for command, (fill, check) in commands.items():
                client = Client(node, f"{node.name}:{len(stayers)}:{len(leavers)}:{command.split()[0]}")
                client.ask(f"CLIENT SETNAME {'stays' if clients is stayers else 'leaves'}; {fill}")
                clients.append((client, command, check))

    with paused(*installation.voters[1:]), loading_without_replies(installation.pods[1]):
        for client, command, _ in stayers + leavers:
            client.send(command)
        until_without_majority(*nodes)
        for client, _, _ in leavers:
            client.connection.disconnect()
        # A pop that waits holds up no other client of its key.
        for client, command, _ in stayers:
            if command == "RPOP KEY":
                assert str(Client(client.node, client.key).ask("LREM KEY 0 none")).startswith("NOQUORUM")

    told = [client.has_job() for client, _, _ in stayers] + [False] * len(leavers)
    for node in nodes:
        until(node.is_ready)
        until(lambda node=node: all(client["name"] != "leaves" for client in node.redis().client_list()))
    for (client, _, check), has_job in zip(stayers + leavers, told, strict=True):
        assert bool(Client(client.node, client.key).ask(check)) != has_job, client.key

    # A node whose client waits for an outcome still stops.
    pod = installation.pods[1]
    client, process = Client(pod), pod.process
    client.ask("RPUSH KEY job")
    with paused(*installation.voters[1:]):
        client.send("RPOP KEY")
        pod.stop(signal.SIGTERM)
    assert process.returncode == 0


def test_nil_means_that_nothing_was_moved_or_delivered(install) -> None:
    installation = install("", WITHOUT_COPIES).start()
    voter, workers = installation.voters[0], []
    for pod in installation.pods:
        for command, (fill, check) in BLOCKING.items():
            worker = Client(pod, f"{pod.name}:{command.split()[0]}")
            *create, push = fill.split("; ")
            worker.ask("; ".join([*create, "SET KEY:used 1"]))
            workers.append((worker, command, push, check))
    for worker, command, _, _ in workers:
        # The second one waits, and has found its pod ready for that.
        worker.ask(command.replace(" 1000 ", " 10 ").replace("LEFT 1", "LEFT 0.01"))
    for worker, command, _, _ in workers:
        worker.send(command)
    for pod in installation.pods:
        client = pod.redis()
        until(lambda client=client: client.info()["blocked_clients"] == 2 or workers[-1][0].connection.can_read())
        # The request that stands for them has left before this write.
        client.incr("after")

    with installation.cut_off(*installation.pods):
        for worker, _, push, _ in workers:
            Client(voter, worker.key).ask(push)
        until_without_majority(*installation.pods)

    for worker, _, _, check in workers:
        has_job = worker.has_job()
        assert bool(Client(voter, worker.key).ask(check)) != has_job, worker.key


def test_a_voter_that_was_cut_off_learns_what_it_has_taken_from_a_busy_queue(install) -> None:
    installation, is_over = install().start(), threading.Event()
    installation.voters[0].redis().rpush("jobs", "a", "b")
    replies: dict[Node, list[object]] = {voter: [] for voter in installation.voters}

    def work(voter: Node) -> None:
        client = Client(voter, "jobs")
        while not is_over.wait(0.001):
            # The queue never runs out.
            replies[voter].append(client.ask("LMOVE KEY KEY LEFT RIGHT"))

    def until_they_take(count: int, voters: list[Node]) -> None:
        for voter, before in [(voter, len(replies[voter])) for voter in voters]:
            until(lambda voter=voter, before=before: sum(r in (b"a", b"b") for r in replies[voter][before:]) >= count)

    with ThreadPoolExecutor(6) as pool:
        workers = [pool.submit(work, voter) for voter in installation.voters * 2]
        try:
            until(lambda: sum(forwarded_commands(voter) > 10 for voter in installation.voters) >= 2)
            # Unlike the others, it has no receipt that would tell the outcome.
            home, *others = sorted(installation.voters, key=forwarded_commands)
            with installation.cut_off(home):
                # More writes than a key's lineage holds.
                until_they_take(20, others)
        finally:
            is_over.set()
    assert [worker.result() for worker in workers] == [None] * 6
    assert not any(str(reply).startswith("TIMEOUT") for reply in replies[home])


def test_a_node_that_was_cut_off_learns_what_it_has_taken_from_a_queue_that_it_had_to_itself(install) -> None:
    installation, is_over = install("").start(), threading.Event()
    voter, other, pod = *installation.voters[:2], installation.pods[0]
    # The cut catches some of them between their write and its answer.
    workers = [Client(node, f"{node.name}:{number}") for node in (voter, pod) for number in range(8)]
    replies: dict[Client, list[object]] = {worker: [] for worker in workers}

    def work(worker: Client) -> None:
        worker.ask("RPUSH KEY a b")
        while not is_over.is_set():
            replies[worker].append(worker.ask("LMOVE KEY KEY LEFT RIGHT"))

    with ThreadPoolExecutor(len(workers)) as pool:
        working = [pool.submit(work, worker) for worker in workers]
        try:
            until(lambda: all(len(each) > 3 for each in replies.values()))
            with installation.cut_off(voter, pod):
                is_over.set()
                for producer in [Client(other, worker.key) for worker in workers]:
                    # More writes than a key's lineage holds.
                    until(lambda producer=producer: producer.ask("RPUSH KEY later") in range(22, 100))
        finally:
            is_over.set()
    assert [each.result() for each in working] == [None] * len(workers)
    assert [worker.key for worker in workers if str(replies[worker][-1]).startswith("TIMEOUT")] == []


def test_only_errors_that_redis_lacks_disconnect_a_client_without_replies(install) -> None:
    voter = install().start().voters[0]
    muted = Client(voter)
    muted.send("CLIENT REPLY OFF; SET KEY text; LPUSH KEY 1; INCR KEY; INCRBYFLOAT KEY 1; NOTHING; CLIENT REPLY ON")
    assert muted.connection.read_response() == b"OK"
    for refused in ["SETRANGE KEY 100000000 x", f"SET {'k' * 100_000} 1", "MOVE KEY 1"]:
        muted = Client(voter)
        muted.send(f"PING; CLIENT REPLY SKIP; {refused}; PING")
        assert muted.connection.read_response() == b"PONG"
        with pytest.raises(redis.ConnectionError):
            muted.connection.read_response()
