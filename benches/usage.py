"""For size.py and soak.py: the memory and disk that nodes take, and the directory of a long run."""

import math
import os
import signal
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

from queues import BINARY, folder


def say(*words: object) -> None:
    print(*words, flush=True)


def p99(times: list[float]) -> float:
    return sorted(times)[len(times) * 99 // 100] if times else math.nan


def memory_mib(pid: int, field: str = "VmRSS") -> float:
    """0 once the process has ended."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split(f"{field}:")[1].split()[0]) / 1024
    return 0


def files_mib(directory: Path, ending: str = "") -> float:
    """Files may come and go meanwhile."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size if name.endswith(ending) else 0
    return total / 2**20


def begin(stack: ExitStack, usage: str | None) -> Path:
    """Checks the command line, and returns the directory that it names, or a temporary one."""
    if sys.argv[2:] or any(word.startswith("-") for word in sys.argv[1:]):
        sys.exit(usage)
    if not os.access(BINARY, os.X_OK):
        sys.exit(f"{BINARY} is no program: build it, or set BINARY")
    for ending in signal.SIGINT, signal.SIGTERM:
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    home = Path(sys.argv[1] if sys.argv[1:] else stack.enter_context(folder())).resolve()
    home.mkdir(parents=True, exist_ok=True)
    return home
