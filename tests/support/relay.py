"""A network on loopback whose links take time. It needs no root, and no netem in the kernel."""

import contextlib
import heapq
import itertools
import select
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

HOST = "127.0.0.1"
READ_BYTES_MAX = 65_536
# How soon the thread notices a new socket, or that it should end.
POLL_SECONDS = 0.05


class Relay:
    """Passes everything on after `delay` seconds, or after `slow[sender, receiver]` between these two nodes.

    It drops the packets from and to the nodes in `cut_off`, and those of each sender and receiver in `broken`.
    """

    def __init__(self, delay: float = 0) -> None:
        self.delay = delay
        self.slow: dict[tuple[str, str], float] = {}
        self.cut_off: set[str] = set()
        self.broken: set[tuple[str, str]] = set()
        self.received_bytes: Counter[str] = Counter()
        self._readers: dict[socket.socket, Callable[[], None]] = {}
        self._nodes: dict[int, tuple[str, socket.socket]] = {}
        self._due: list[tuple[float, int, Callable[[], object]]] = []
        self._serials = itertools.count()
        self._sockets = contextlib.ExitStack()

    def udp(self, name: str, port: int) -> int:
        """The port at which the other nodes reach this one, and from which its packets come."""
        public = self._sockets.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        public.bind((HOST, 0))

        def receive() -> None:
            packet, (_, source) = public.recvfrom(READ_BYTES_MAX)
            if source in self._nodes:
                sender, outlet = self._nodes[source]
                if sender in self.cut_off or name in self.cut_off or (sender, name) in self.broken:
                    return
                self.received_bytes[name] += len(packet)
                self._after(self.slow.get((sender, name), self.delay), partial(outlet.sendto, packet, (HOST, port)))

        self._nodes[port], self._readers[public] = (name, public), receive
        return int(public.getsockname()[1])

    def tcp(self, port: int) -> int:
        """The port at which clients reach this server."""
        listener = self._sockets.enter_context(socket.create_server((HOST, 0)))

        def receive(source: socket.socket, target: socket.socket) -> None:
            if data := source.recv(READ_BYTES_MAX):
                self._after(self.delay, partial(target.sendall, data))
            else:
                del self._readers[source]
                self._after(self.delay, partial(target.shutdown, socket.SHUT_WR))

        def accept() -> None:
            for source, target in itertools.permutations([listener.accept()[0], socket.create_connection((HOST, port))]):
                self._sockets.enter_context(source).setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._readers[source] = partial(receive, source, target)

        self._readers[listener] = accept
        return int(listener.getsockname()[1])

    @contextlib.contextmanager
    def running(self) -> Iterator["Relay"]:
        is_over = threading.Event()
        thread = threading.Thread(target=self._run, args=[is_over])
        with self._sockets:
            thread.start()
            try:
                yield self
            finally:
                is_over.set()
                thread.join()

    def _after(self, seconds: float, send: Callable[[], object]) -> None:
        heapq.heappush(self._due, (time.monotonic() + seconds, next(self._serials), send))

    def _run(self, is_over: threading.Event) -> None:
        while not is_over.is_set():
            timeout = max(0, self._due[0][0] - time.monotonic()) if self._due else POLL_SECONDS
            # poll and epoll would round the timeout up to a millisecond.
            readable = select.select(list(self._readers), [], [], timeout)[0]
            steps: list[Callable[[], object]] = []
            while self._due and self._due[0][0] <= time.monotonic():
                steps.append(heapq.heappop(self._due)[2])
            for step in [*steps, *(self._readers[each] for each in readable)]:
                with contextlib.suppress(OSError):
                    step()
