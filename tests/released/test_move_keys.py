"""Redis clients did not find the keys like id/42 that they had written with ec689ab. `record.py` says what the data holds."""

import contextlib
import os
import subprocess
from collections.abc import Callable, Iterator

import pytest
import redis
from node import HERE, PATIENCE_SECONDS, Node, until

MOVE = ("move-keys", "--org=acme", "--ns=web")
KEYS = ["id/42", "id/43", "id/44", "wf/mail/7", *(f"idem/pay/{n}" for n in range(100))]
VALUES = [f"of-{key}" for key in KEYS]
PREFIXES = ("id/", "idem/", "wf/mail/")


@pytest.fixture(autouse=True)
def upgraded(node: Node) -> Iterator[None]:
    node.unpack(HERE / "ec689ab/data.tar.xz")
    with node.serving():
        yield


def client(node: Node, user: str) -> redis.Redis:
    return redis.Redis(
        unix_socket_path=str(node.socket),
        username=user,
        password="any",
        decode_responses=True,
        socket_timeout=PATIENCE_SECONDS,
    )


@contextlib.contextmanager
def asking(node: Node, *prefixes: str) -> Iterator[tuple[subprocess.Popen[str], Callable[[], int]]]:
    """The command once it has listed its rows, and what tells it to go on."""
    keyboard, terminal = os.openpty()
    pipe = subprocess.PIPE
    command = [node.program, *MOVE, *prefixes]
    with subprocess.Popen(
        command, cwd=node.directory, env={}, stdin=terminal, stdout=pipe, stderr=pipe, text=True
    ) as process:
        try:
            assert any("can be moved" in line for line in process.stderr)
            yield process, lambda: os.write(keyboard, b"y\n")
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)


def test_clients_find_their_keys_again_and_other_rows_stay(node: Node) -> None:
    web = client(node, "acme/web")
    assert web.exists(*KEYS) == 0
    assert node.objects(*MOVE, *PREFIXES, "--yes")[-1] == {"moved": len(KEYS), "left": 0}
    assert web.mget(KEYS) == VALUES
    rows = node.rows()
    assert rows.keys() == {"_/42", "other/42", "acme/pay", "acme/web"}
    assert [row["key"] for row in rows["acme/pay"]] == ["idem/payments/1", "order/pay/1", "wf/pay/1"]
    assert node.run(*MOVE, *PREFIXES, "--yes") == "0 rows moved\n"
    assert node.rows() == rows
    assert node.run("move-keys", "id/", "--yes") == "_/42  id/42\n1 row moved\n"
    assert node.run("get", "id/42") == "anonymous"


def test_nothing_moves_unseen(node: Node) -> None:
    rows = node.rows()
    assert sorted(row["key"] for row in node.objects(*MOVE, "--dry-run")) == sorted([*KEYS, "wf/pay/1"])
    for arguments in (["--yes"], ["", "--yes"], ["order/", "--yes"], ["id/"]):
        assert node.attempt(*MOVE, *arguments).returncode == 2, arguments
    assert node.rows() == rows


def test_no_newer_row_is_lost(node: Node) -> None:
    web, named = client(node, "acme/web"), client(node, "acme/*")
    web.set("id/42", "before the list")
    named.set("id/46", "expires", ex=3600)
    with asking(node, "id/") as (process, go_on):
        web.set("id/43", "after the list")
        named.set("id/44", "changed")
        named.set("id/45", "not listed")
        go_on()
        listed, said = process.communicate(timeout=PATIENCE_SECONDS)
    assert (process.returncode, listed.count("stays: ")) == (1, 4), said
    keys = [f"id/{n}" for n in range(42, 47)]
    assert web.mget(keys) == ["before the list", "after the list", None, None, None]
    assert [named.get(key) for key in keys] == ["of-id/42", "of-id/43", "changed", "not listed", "expires"]


def test_a_run_that_was_killed_is_finished_by_the_next(node: Node) -> None:
    web = client(node, "acme/web")
    # As after an end between the write and the deletion.
    node.run(*MOVE, "id/42", "--copy", "--yes")
    assert web.get("id/42") == client(node, "acme/42").get("id/42") == "of-id/42"
    with asking(node, "idem/") as (_, go_on):
        go_on()
        until(lambda: web.exists("idem/pay/0"))
    # A deletion that was sent may still arrive, and its row then counts as changed.
    node.attempt(*MOVE, *PREFIXES, "--yes")
    assert web.mget(KEYS) == VALUES
    assert node.run(*MOVE, *PREFIXES, "--dry-run") == ""
