#!/usr/bin/env python3
"""Compares builds of the program: rows of queues.py on each in turns, with a new cluster for every run.

    ROWS=set,get,hot TARGETS=three SECONDS_EACH=1 ROUNDS=5 benches/builds.py BEFORE target/release/outrigger

Prints each build's median rate, and the median of its ratios to the first build in the same round. Takes the settings of queues.py.
From six rounds on, the median's 95 % confidence interval follows. If that includes 1, the difference is within the noise.
Four times the rounds halve its width.
"""

import sys
from itertools import accumulate
from math import comb
from operator import truediv
from pathlib import Path
from statistics import median

import queues


def rate(row: str, target: str, program: Path) -> float:
    # Two clusters of one build differ too, and one that stayed would write its files during the next run.
    with queues.outrigger(program) as nodes:
        result, wrong = queues.measure(row, target, f"{row}-{target}:", nodes)
    if wrong or result.errors:
        sys.exit(f"FAILED: {row}, {target}: {wrong}; errors: {result.errors}")
    return result.done / result.seconds


def summarize(ratios: list[float]) -> str:
    """The median and its confidence interval, by the sign test. That assumes no particular distribution of the noise."""
    ratios, count = sorted(ratios), len(ratios)
    # The chances that at most 0, 1, 2 and so on of the ratios lie below the true median.
    chances = accumulate(comb(count, below) / 2**count for below in range(count))
    rank = sum(chance <= 0.025 for chance in chances)
    interval = f" ({ratios[rank - 1]:.2f} to {ratios[-rank]:.2f})" if rank else ""
    return f"{median(ratios):.2f}{interval}"


def main() -> None:
    programs = [Path(argument).resolve() for argument in sys.argv[1:]]
    if len(programs) < 2:
        sys.exit(__doc__)
    for program in programs:
        queues.install(program)
    rows = [(row, target) for row in queues.ROWS for target in queues.TARGETS if target != "redis"]
    rates: dict[tuple[str, str], list[list[float]]] = {row: [[] for _ in programs] for row in rows}
    for turn in range(queues.ROUNDS):
        print(f"round {turn + 1} of {queues.ROUNDS}", file=sys.stderr)
        for row in rows:
            for build, program in list(enumerate(programs))[:: -1 if turn % 2 else 1]:
                rates[row][build].append(rate(*row, program))
    for (name, target), (first, *others) in rates.items():
        cells = (f"{median(own):10.0f} {summarize(list(map(truediv, own, first)))}" for own in others)
        print(f"{name:12}{target:6} {median(first):10.0f}", *cells)


if __name__ == "__main__":
    main()
