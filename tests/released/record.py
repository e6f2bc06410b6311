"""Has a released program write the files that later builds are tried on: record.py release|redis PROGRAM FOLDER"""

import contextlib
import json
import lzma
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from node import PATIENCE_SECONDS, Node, until

Command = Sequence[str | bytes | float]

PAY = ("--org=acme", "--ns=pay")
# So many elements take 30 KiB. A collection lies in pages from 16 KiB on.
LARGE = 150
NINETY_YEARS_SECONDS = 90 * 365 * 86_400


def pack(node: Node, name: str, archive: Path) -> None:
    anonymous = ["--owner=0", "--group=0", "--numeric-owner", "--sort=name"]
    subprocess.run(["tar", *anonymous, "-C", node.directory, "-cJf", archive, name], check=True)


def write(path: Path, content: dict[str, object]) -> None:
    lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in content.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def send(node: Node, user: str, *commands: Command) -> None:
    """Over the Redis protocol. Each command has to answer with one line."""
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.settimeout(PATIENCE_SECONDS)
        connection.connect(str(node.socket))
        for command in (["AUTH", user, "any"], *commands):
            words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
            connection.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
            reply = replies.readline()
            assert reply[:1] in (b"+", b":"), (command[:2], reply)


def name(number: int) -> str:
    """Long, so that few elements fill several pages, and alike, so that the archives stay small."""
    return f"{number:04}" + "." * 196


def added(prefix: str, numbers: range) -> list[Command]:
    """To a collection of each kind."""
    return [
        ["HSET", f"{prefix}/hash", *(word for n in numbers for word in (name(n), n * n))],
        ["RPUSH", f"{prefix}/list", *map(name, numbers)],
        ["SADD", f"{prefix}/set", *map(name, numbers)],
        ["ZADD", f"{prefix}/zset", *(word for n in numbers for word in (n % 7 - 2.5, name(n)))],
    ]


def edited(prefix: str, number: int) -> list[Command]:
    """Few enough changes for the head of a large collection to hold them."""
    return [
        ["HDEL", f"{prefix}/hash", name(number)],
        ["HINCRBY", f"{prefix}/hash", name(number + 1), 1],
        ["LSET", f"{prefix}/list", number, "set anew"],
        ["LPUSH", f"{prefix}/list", f"before {number}"],
        ["SREM", f"{prefix}/set", name(number)],
        ["ZREM", f"{prefix}/zset", name(number)],
        ["ZADD", f"{prefix}/zset", "inf", name(number + 1)],
        *added(prefix, range(1000 + number, 1001 + number)),
    ]


def write_early(node: Node) -> None:
    node.run("put", "greeting", "hello")
    node.run("put", *PAY, "wf/pay/grüße", "-", stdin="\0\1\n" * 10)
    node.run("put", *PAY, "empty", "")
    node.run("put", *PAY, "session", "ada", "--ttl=90y")
    node.run("put", *PAY, "deleted", "soon")
    for prefix, count in (("filed/small", 5), ("filed/large", LARGE), ("both/small", 5), ("both/large", LARGE)):
        send(node, "acme/shop", *added(prefix, range(count)), *edited(prefix, 0))
    send(
        node,
        "acme/shop",
        ["HSET", "bytes/hash", b"\xff", b"\0\xfe", "", ""],
        ["RPUSH", "bytes/list", b"\xff", "", "twice", "twice"],
        ["SADD", "bytes/set", b"\xff", "", 7],
        ["ZADD", "bytes/zset", "-inf", b"\xff", 0.1, ""],
        ["RPUSH", "deleted", *map(name, range(LARGE))],
        ["SADD", "old name", *map(name, range(LARGE))],
        ["EXPIRE", "filed/small/set", NINETY_YEARS_SECONDS],
        ["EXPIRE", "filed/large/hash", NINETY_YEARS_SECONDS],
        ["SELECT", 3],
        ["SET", "database", 3],
        ["SET", b"key \xff", "is no text"],
    )


def write_late(node: Node) -> None:
    node.run("del", *PAY, "deleted")
    node.run("put", "greeting", "hello again")
    both = [{"put": {"key": key, "value": "NTA="}} for key in ("alice", "bob")]
    node.run("txn", *PAY, stdin=json.dumps({"then": both}))
    send(
        node,
        "acme/shop",
        *added("journal/small", range(5)),
        *added("journal/large", range(LARGE)),
        *edited("both/small", 2),
        *edited("both/large", 2),
        ["DEL", "deleted"],
        ["RENAME", "old name", "new name"],
        ["EXPIRE", "journal/large/zset", NINETY_YEARS_SECONDS],
        ["EVAL", "return redis.call('HSET', KEYS[1], 'by', 'a script')", 1, "journal/script"],
        ["SET", "expired", "by now", "PX", 1000],
    )


def check_places(data: Path) -> None:
    """Rows lie where their names say."""
    journal = b"".join(segment.read_bytes() for segment in data.glob(".outrigger/journal-*.log"))
    with contextlib.closing(sqlite3.connect(data / "acme/shop.db")) as file:
        filed = {key.partition("/")[0] for (key,) in file.execute("SELECT key FROM kv WHERE key >= char(1)")}
    assert "filed" in filed and b"filed/" not in journal, "the journal still has the first writes: run this again"
    assert "journal" not in filed and b"journal/" in journal, "the file already has the last writes: run this again"


def release(node: Node, folder: Path) -> None:
    """Some rows are in the shard files alone, and some in the journal alone. The repository has those as changes."""
    configuration = node.configure(folder)
    with node.serving():
        write_early(node)
    # Each start begins a segment of the journal, and old ones are given up.
    for start in range(6):
        with node.serving():
            node.run("put", "starts", str(start))
    with node.serving(configuration) as process:
        node.await_backup()
        early = {"at": datetime.now(UTC).isoformat(), "contents": node.contents()}
        node.await_shipping()
        write_late(node)
        # It leaves what a killed node leaves, and can still ship these changes afterwards.
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        # These only hold room, with noise that would not compress.
        for spare in node.directory.glob("outrigger-data/.outrigger/spare*"):
            spare.write_bytes(bytes(spare.stat().st_size))
        pack(node, "outrigger-data", folder / "data.tar.xz")
        process.send_signal(signal.SIGCONT)
        node.await_shipping()
        process.kill()
    with tempfile.TemporaryDirectory() as copy:
        shutil.unpack_archive(folder / "data.tar.xz", copy, filter="data")
        check_places(Path(copy, "outrigger-data"))
    pack(node, "repository", folder / "repository.tar.xz")

    shutil.rmtree(node.directory / "outrigger-data")
    node.unpack(folder / "data.tar.xz")
    with node.serving(configuration):
        until(lambda: node.attempt("get", "--org=acme", "--ns=shop", "expired").returncode == 1)
        node.run("backup", "backup")
        node.run("backup", "file://by-hand")
        write(folder / "rows.json", {**node.rows()})
        contents = {"early": early, "last": node.contents()}
        (folder / "contents.json.xz").write_bytes(lzma.compress(json.dumps(contents, indent=1).encode()))
        node.await_backup()
        node.await_shipping()
        (folder / "metrics.txt").write_text("\n".join(node.metrics()) + "\n")
    pack(node, "backup", folder / "backup.tar.xz")
    pack(node, "by-hand", folder / "by-hand.tar.xz")
    write(folder / "flags.json", {**node.flags()})


def redis(node: Node, folder: Path) -> None:
    """Keys of Redis clients that name a namespace, and keys of HTTP clients beside them."""
    commands = ["SET id/42 anonymous", "AUTH other/web any", "SET id/42 other", "AUTH acme/web any"]
    keys = ["plain", "id/web/own", "id/42", "id/43", "id/44", "wf/mail/7", *(f"idem/pay/{n}" for n in range(100))]
    commands += [f"SET {key} of-{key}" for key in keys]
    with node.serving():
        subprocess.run(["redis-cli", "-s", node.socket], input="\n".join(commands), text=True, check=True)
        for key in ("wf/pay/1", "idem/payments/1", "order/pay/1"):
            node.run("put", "--org=acme", "--ns=pay", key, "over-http")
    pack(node, "outrigger-data", folder / "data.tar.xz")


def main() -> None:
    kinds = {"release": release, "redis": redis}
    if len(sys.argv) != 4 or sys.argv[1] not in kinds:
        sys.exit(__doc__)
    program, folder = (Path(path).resolve() for path in sys.argv[2:])
    with tempfile.TemporaryDirectory() as directory:
        kinds[sys.argv[1]](Node(str(program), Path(directory)), folder)


if __name__ == "__main__":
    main()
