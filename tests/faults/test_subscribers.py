"""No message, event or invalidation is lost without a sign."""

import contextlib
import itertools
import re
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

    def hears_all_up_to(self, text: bytes) -> bytes:
        while text not in self.heard:
            more = self.socket.recv(65_536)
            assert more
            self.heard += more
        return self.heard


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


@pytest.mark.parametrize("other_end", ["pod", "voter"])
def test_messages_go_round_a_failed_link(install: Callable[..., Installation], other_end: str) -> None:
    """Both ends kept a majority, so their publishers were told success and their subscribers stayed, but got nothing."""
    installation = install(WITHOUT_COPIES).start()
    until(lambda: all(map(hears_all_voters, installation.nodes)))
    ends = [installation.voters[0], installation.pods[0] if other_end == "pod" else installation.voters[1]]
    listening = [Client(end, f"SUBSCRIBE to-{end.name}") for end in ends]
    for end, other in itertools.permutations(ends):
        counts(end, f"to-{other.name}", 1)
    publishers, numbers = [end.redis() for end in ends], itertools.count()

    def publish() -> bool:
        number = next(numbers)
        for publisher, other in zip(publishers, reversed(ends), strict=True):
            publisher.publish(f"to-{other.name}", f"<{number}>")
        return True

    publish()
    with installation.without_link(*ends):
        until(lambda: publish() and not hears_all_voters(ends[1]))
        publish()
    until(lambda: publish() and all(map(hears_all_voters, ends)))
    for end, other in itertools.permutations(ends):
        counts(end, f"to-{other.name}", 1)
    sent = [b"%d" % number for number in range(next(numbers))]
    for publisher, other, subscriber in zip(publishers, reversed(ends), reversed(listening), strict=True):
        publisher.publish(f"to-{other.name}", "last")
        assert re.findall(rb"<(\d+)>", subscriber.hears_all_up_to(b"last")) == sent


@pytest.mark.parametrize("settings", [WITHOUT_COPIES, ""], ids=["without_copies", "with_copies"])
def test_a_write_is_not_acknowledged_without_its_message(install: Callable[..., Installation], settings: str) -> None:
    """A pod that was cut off between a script's write and its message replied as if it had published."""
    installation = install(settings).start()
    (pod,), voter = installation.pods, installation.voters[0]
    until(lambda: hears_all_voters(pod))
    subscriber, reader, publisher = Client(voter, "SUBSCRIBE orders"), voter.redis(), Client(pod, "SET order old")
    counts(pod, "orders", 1)
    # The pod learns late that the write is done. By then nothing that it sends arrives.
    installation.relay.slow = {(each.name, pod.name): 0.1 for each in installation.voters}
    script = "redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) .. 'er') redis.call('PUBLISH', 'orders', 'placed')"
    publisher.socket.sendall(f'EVAL "{script} return \'done\'" 1 order\r\nQUIT\r\n'.encode())
    until(lambda: reader.get("order") == b"older")
    installation.relay.broken = {(pod.name, each.name) for each in installation.voters}
    is_acknowledged = publisher.hears(b"done")
    reader.publish("orders", "last")
    assert not is_acknowledged or b"placed" in subscriber.hears_all_up_to(b"last")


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
