#!/usr/bin/env python3
"""Compares builds of the program: rows of queues.py on a cluster of each, in turns.

    ROWS=set,get,hot TARGETS=three SECONDS_EACH=1 ROUNDS=5 benches/builds.py BEFORE target/release/outrigger

Prints each build's median rate, and the median of its ratios to the first build in the same round. Takes the settings of queues.py.
"""

import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import queues


def rate(row: str, target: str, turn: int, nodes: dict[str, int]) -> float:
    result, wrong = queues.measure(row, target, f"{row}-{target}-{turn}:", nodes)
    if wrong or result.errors:
        sys.exit(f"FAILED: {row}, {target}: {wrong}; errors: {result.errors}")
    queues.rest(nodes)
    return result.done / result.seconds


def main() -> None:
    programs = [Path(argument).resolve() for argument in sys.argv[1:]]
    if len(programs) < 2:
        sys.exit(__doc__)
    with ExitStack() as servers:
        clusters = []
        for program in programs:
            queues.install(program)
            clusters.append(servers.enter_context(queues.outrigger(program)))
        for row in queues.ROWS:
            for target in (target for target in queues.TARGETS if target != "redis"):
                rounds = [[rate(row, target, turn, nodes) for nodes in clusters] for turn in range(queues.ROUNDS)]
                cells = (
                    f"{median(rates[n] for rates in rounds):10.0f} {median(rates[n] / rates[0] for rates in rounds):.2f}"
                    for n in range(len(clusters))
                )
                print(f"{row:12}{target:6}", *cells, flush=True)


if __name__ == "__main__":
    main()
