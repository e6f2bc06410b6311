"""Ports on loopback for tests that run side by side."""

import contextlib
import socket

# Above those that `outrigger dev` and the Rust tests choose, and below those that the system hands out.
PORTS = iter(range(30_000, 32_768))
CLAIMS: list[socket.socket] = []


def free_port() -> int:
    """A port for TCP and UDP that no other test takes while this process lives, even while its server is down."""
    for port in PORTS:
        with (
            contextlib.suppress(OSError),
            socket.socket(socket.AF_UNIX) as claim,
            socket.socket() as tcp,
            socket.socket(type=socket.SOCK_DGRAM) as udp,
        ):
            # An abstract name has one holder, and ends with it.
            claim.bind(f"\0outrigger-test-port-{port}")
            tcp.bind(("127.0.0.1", port))
            udp.bind(("127.0.0.1", port))
            CLAIMS.append(claim.dup())
            return port
    raise RuntimeError("all ports for tests are taken")
