"""A cluster of 0.3.0 gets the id of its founding in a rolling upgrade, and can still go back."""

import contextlib
import shutil
import sqlite3
from collections.abc import Callable

from node import Member, until

RELEASE = "486adcdb"


def founding(member: Member) -> list[object]:
    """As far as it has reached the files."""
    found = []
    for file in member.directory.glob("outrigger-data/[!.]*/*.db"):
        with contextlib.closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as shard:
            found += shard.execute("SELECT value FROM kv WHERE key = 'founding'").fetchall()
    return found


def start(members: list[Member], program: str) -> None:
    for member in members:
        member.start(program)
    for member in members:
        until(member.sees_all)


def test_the_id_outlasts_the_way_back(nodes: list[Member], built: Callable[[str], str]) -> None:
    this, old, (a, b, c, observer) = nodes[0].program, built(RELEASE), nodes
    start([a, b, c], old)
    start([a], this)
    until(lambda: founding(a) and founding(a) == founding(b) == founding(c))
    first = founding(a)
    start([a], old)
    # Older nodes rewrite the configuration for it.
    start([observer], this)
    start([b], this)
    until(lambda: all(founding(node) == first for node in nodes))


def test_an_observer_without_an_id_is_kept_out(
    members: list[Member], observer: Member, built: Callable[[str], str]
) -> None:
    this = observer.program
    start([*members, observer], built(RELEASE))
    observer.run("put", "old", "yes")
    for member in members:
        member.stop()
        shutil.rmtree(member.directory / "outrigger-data")
    members[0].start(this)
    until(lambda: "only from its voters" in observer.log.read_text())
    start(members[1:], this)
    until(lambda: "another founding" in observer.log.read_text())
    start([observer], this)
    assert observer.objects("list") == members[1].objects("list") == []
