"""No message, event or invalidation is lost without a sign."""

import contextlib
import signal
from collections.abc import Callable

import pytest
import redis
from failures import WITHOUT_COPIES, Installation, Node, paused, until

EVENTS = "__keyevent@0__:set"
GAP = "__outrigger__:gap"
FLUSH = b">2\r\n$10\r\ninvalidate\r\n_\r\n"


class Client:
    """A bare connection, since a library would hide its end."""

    def __init__(self, node: Node, commands: str) -> None:
        self.socket, self.heard = node.connect(), b""
        self.socket.sendall(f"{commands}\r\nPING ready\r\n".encode())
        assert self.hears(b"ready\r\n")

    def hears(self, text: bytes) -> bool:
        """False if the connection ends first."""
        with contextlib.suppress(ConnectionResetError):
            while text not in self.heard and (more := self.socket.recv(65_536)):
                self.heard += more
        _, found, self.heard = self.heard.partition(text)
        return bool(found)


def subscribers(pods: list[Node]) -> list[Client]:
    commands = ["SUBSCRIBE news", "PSUBSCRIBE new?", "SSUBSCRIBE news", f"SUBSCRIBE {EVENTS}"]
    return [Client(pod, command) for pod in pods for command in commands]


def counts(node: Node, channel: str, count: int) -> None:
    client = node.redis()
    until(lambda: client.pubsub_numsub(channel)[0][1] == count)


def hears_all_voters(pod: Node) -> bool:
    return b"\noutrigger_voters_live 3\n" in pod.admin("/metrics").body


def test_pods_that_are_cut_off_or_stall_say_so(install: Callable[..., Installation]) -> None:
    """Their subscribers missed messages and stayed connected, caches stayed full, and what they published was lost."""
    installation = install(WITHOUT_COPIES, "").start()
    pods, voter = installation.pods, installation.voters[0]
    elsewhere = Client(voter, "SUBSCRIBE orders")
    listening = subscribers(pods)
    told = [Client(pod, f"SUBSCRIBE {GAP} news") for pod in pods]
    caches = [Client(pod, "HELLO 3\r\nCLIENT TRACKING ON\r\nGET cached") for pod in pods]
    for pod in pods:
        counts(pod, "orders", 1)
    worker = Client(pods[1], "SELECT 1\r\nBLPOP jobs 0.01")
    publishers = [(pod.connect(), text) for pod in pods for text in ["{}", "MULTI\r\n{}\r\nEXEC"]]

    with installation.cut_off(*pods):
        # The pods have not noticed yet.
        for publisher, text in publishers:
            publisher.sendall(text.format("PUBLISH orders lost").encode() + b"\r\n")
        for publisher, _ in publishers:
            while answer := publisher.recv(1_024):
                assert b":1" not in answer
                if b"-NOQUORUM" in answer or b"-TIMEOUT" in answer:
                    break
        assert not any(subscriber.hears(b"anything") for subscriber in listening)
        assert all(subscriber.hears(GAP.encode()) for subscriber in told)
        assert all(cache.hears(FLUSH) for cache in caches)
        # Celery then opens all its connections anew, and exits if a command fails.
        worker.socket.sendall(b"QUIT\r\n")
        assert not worker.hears(b"anything")
        worker = Client(pods[1], "SELECT 1")
        worker.socket.sendall(b"INCR restarts\r\nQUIT\r\n")
        late = pods[0].connect()
        late.sendall(b"SUBSCRIBE news\r\n")
        with pytest.raises(redis.ResponseError, match="NOQUORUM"):
            pods[1].redis().publish("orders", "refused")
        while late.recv(1_024):
            pass
    assert all(subscriber.hears(GAP.encode()) for subscriber in told)
    assert worker.hears(b":1\r\n")
    until(lambda: all(map(hears_all_voters, pods)))
    assert pods[0].redis().publish("orders", "back") == 1 and elsewhere.hears(b"back")

    listening = subscribers(pods)
    with paused(*pods):
        for each in installation.voters:
            counts(each, "news", 0)
    assert not any(subscriber.hears(b"anything") for subscriber in listening)
    assert all(subscriber.hears(GAP.encode()) for subscriber in told)


def test_a_rollout_and_a_death_disconnect_nobody(install: Callable[..., Installation]) -> None:
    installation = install(WITHOUT_COPIES, "").start()
    pods, (first, second, third) = installation.pods, installation.voters
    until(lambda: all(map(hears_all_voters, pods)))
    listening = subscribers(pods)
    # As when the pods have not found the first voter again before the second stops.
    for voter in first, second:
        voter.stop(signal.SIGTERM)
    installation.start(first, second)
    until(lambda: all(hears_all_voters(pod) and pod.is_ready() for pod in pods))
    third.stop()
    until(lambda: not any(map(hears_all_voters, pods)))
    counts(pods[0], "news", len(pods))
    pods[0].redis().publish("news", "survived")
    assert all(subscriber.hears(b"survived") for subscriber in listening[:: len(listening) // len(pods)])
    for subscriber in listening:
        subscriber.socket.sendall(b"PING alive\r\n")
        assert subscriber.hears(b"alive")
