#!/usr/bin/env python3
"""How long three voters take to convert their data for the Raft log, beside a restart on the same data without that.

    cargo build --release && benches/conversion.py

The sessions (random names, 256 bytes, an expiry) are put into the files directly. In the second case one voter has missed the last
thousand writes, and all are killed. Each time runs from the start of the processes until all three are healthy. Ends with status 1 if
a key is missing. Needs Linux. These may be set:

    BINARY  target/release/outrigger
    KEYS    1000000
"""

import os
import secrets
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from fleet import VOTERS, free_ports
from queues import READ_LOCALLY, ask
from snapshot import KEYS, SHARD, fill, start, stop, wait

MISSED = 1_000


def seconds_to_serve(stopped: Path, ports: list[int], keys: int, replication: str) -> float:
    """On a copy of the stopped voters."""
    with tempfile.TemporaryDirectory(prefix="conversion") as directory, ExitStack() as stack:
        home = Path(shutil.copytree(stopped, Path(directory) / "voters", ignore=shutil.ignore_patterns("*.sock")))
        os.sync()
        os.environ["OUTRIGGER_REPLICATION"], began = replication, time.monotonic()
        nodes = start(home, ports, stack)
        seconds = time.monotonic() - began
        del os.environ["OUTRIGGER_REPLICATION"]
        if any(ask(node.socket, "READWRITE", "DBSIZE")[1] != str(keys) for node in nodes):
            sys.exit("keys are missing")
        return seconds


def compare(case: str, stopped: Path, ports: list[int], keys: int) -> None:
    restart, conversion = (seconds_to_serve(stopped, ports, keys, replication) for replication in ("", "log"))
    print(f"{case}: the conversion {conversion:.1f} s, a restart {restart:.1f} s ({conversion / restart:.1f} x)", flush=True)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="conversion") as directory, ExitStack() as stack:
        home, ports = Path(directory), free_ports(len(VOTERS))
        (home / "key").touch(0o600)
        (home / "key").write_text(secrets.token_hex(32))
        stop(start(home, ports, stack))
        fill([home / voter / SHARD for voter in VOTERS])
        nodes = start(home, ports, stack)
        wait("the voters have compared rows", lambda: all(ask(node.socket, "READWRITE", "SCAN 0") for node in nodes))
        for node in nodes:
            ask(node.socket, READ_LOCALLY, "DBSIZE")
        stop(nodes)
        compare(f"{KEYS} keys, stopped in order", home, ports, KEYS)

        a, b, c = start(home, ports, stack)
        c.process.kill()
        ask(a.socket, *(f"SET missed:{number} 1" for number in range(MISSED)))
        for node in a, b, c:
            node.process.kill()
            node.process.wait()
        compare("killed, with a voter that is behind", home, ports, KEYS + MISSED)


if __name__ == "__main__":
    main()
