"""Files that hold a collection have a format by which the builds before it refuse them. `test_oldest_programs.py` tries those builds."""

import contextlib
import sqlite3

import pytest
import redis
from node import PATIENCE_SECONDS, Node


@pytest.mark.parametrize(
    ("command", "of_file", "of_backup"),
    [(("RPUSH", "k", "a"), 2, 3), (("RPUSH", "k", *["." * 1000] * 100), 3, 4), (("XADD", "k", "*", "n", "1"), 4, 5)],
    ids=["small", "in pages", "stream"],
)
def test_a_collection_raises_the_formats(node: Node, command: tuple[str, ...], of_file: int, of_backup: int) -> None:
    with node.serving():
        redis.Redis(unix_socket_path=str(node.socket), socket_timeout=PATIENCE_SECONDS).execute_command(*command)
        node.run("backup", "backup")
    assert node.backup_format() == node.backup_format("manifest.json") == of_backup
    for folder in ("outrigger-data", "backup"):
        with contextlib.closing(sqlite3.connect(node.directory / folder / "_/default.db")) as file:
            assert file.execute("SELECT value FROM outrigger_meta WHERE key = 'format'").fetchall() == [(of_file,)]
