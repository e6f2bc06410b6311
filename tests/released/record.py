"""Has a released program write the files that later builds are tried on: record.py release|voters|loaded|stopped|redis PROGRAM FOLDER"""

import contextlib
import itertools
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
import threading
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

from node import (
    ACCOUNTS,
    FIELDS_EXPIRE_AT,
    LARGE_TRANSACTION_KEYS,
    PATIENCE_SECONDS,
    RECORDED_COPY_SIZE_MAX,
    Member,
    Node,
    at_once,
    cluster,
    until,
)

Command = Sequence[str | bytes | float]

PAY = ("--org=acme", "--ns=pay")
REMOTE = ("--org=acme", "--ns=large")
# So many elements take 30 KiB. A collection lies in pages from 16 KiB on.
LARGE = 150
NINETY_YEARS_SECONDS = 90 * 365 * 86_400


def pack(node: Node, pattern: str, archive: Path) -> None:
    anonymous = ["--owner=0", "--group=0", "--numeric-owner", "--sort=name"]
    names = sorted(path.relative_to(node.directory) for path in node.directory.glob(pattern))
    subprocess.run(["tar", *anonymous, "-C", node.directory, "-cJf", archive, *names], check=True)


def blank_spares(node: Node) -> None:
    """They only hold room, with noise that would not compress."""
    for spare in node.directory.glob("outrigger-data/.outrigger/spare*"):
        spare.write_bytes(bytes(spare.stat().st_size))


def write(path: Path, content: dict[str, object]) -> None:
    lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in content.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def skip_reply(replies: BinaryIO, command: Command) -> None:
    line = replies.readline()
    assert line[:1] in (b"+", b":", b"$", b"*") and line[:2] not in (b"$-", b"*-"), (command[:2], line)
    if line[:1] == b"$":
        replies.read(int(line[1:]) + 2)
    elif line[:1] == b"*":
        for _ in range(int(line[1:])):
            skip_reply(replies, command)


def send(node: Node, user: str, *commands: Command) -> None:
    """Over the Redis protocol. No command may answer with an error or with nil."""
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
        connection.settimeout(PATIENCE_SECONDS)
        connection.connect(str(node.socket))
        for command in (["AUTH", user, "any"], *commands):
            words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
            connection.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
            skip_reply(replies, command)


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
        *(("XADD", f"{prefix}/stream", f"{n}-1", "name", name(n), "square", str(n * n)) for n in numbers),
    ]


def made(prefix: str, count: int) -> list[Command]:
    """A collection of each kind, and a hash of which two fields expire.

    Most of the stream's entries are pending, and one of its groups has read none.
    """
    stream = f"{prefix}/stream"
    return [
        *added(prefix, range(count)),
        ["HSET", f"{prefix}/sessions", *(word for n in range(count) for word in (name(n), n))],
        ["HEXPIREAT", f"{prefix}/sessions", FIELDS_EXPIRE_AT, "FIELDS", 2, name(1), name(count - 1)],
        ["XGROUP", "CREATE", stream, "billing", 0],
        ["XGROUP", "CREATE", stream, "idle", "$"],
        ["XGROUP", "CREATECONSUMER", stream, "idle", "nobody"],
        ["XREADGROUP", "GROUP", "billing", "ada", "COUNT", count - 1, "STREAMS", stream, ">"],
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
        ["XACK", f"{prefix}/stream", "billing", f"{number}-1"],
        ["XDEL", f"{prefix}/stream", f"{number}-1"],
        ["XCLAIM", f"{prefix}/stream", "billing", "bob", 0, f"{number + 1}-1"],
        *added(prefix, range(1000 + number, 1001 + number)),
    ]


def write_early(node: Node) -> None:
    node.run("put", "greeting", "hello")
    node.run("put", *PAY, "wf/pay/grüße", "-", stdin="\0\1\n" * 10)
    node.run("put", *PAY, "empty", "")
    node.run("put", *PAY, "session", "ada", "--ttl=90y")
    node.run("put", *PAY, "deleted", "soon")
    for prefix, count in (("filed/small", 5), ("filed/large", LARGE), ("both/small", 5), ("both/large", LARGE)):
        send(node, "acme/shop", *made(prefix, count), *edited(prefix, 0))
    send(
        node,
        "acme/shop",
        ["HSET", "bytes/hash", b"\xff", b"\0\xfe", "", ""],
        ["RPUSH", "bytes/list", b"\xff", "", "twice", "twice"],
        ["SADD", "bytes/set", b"\xff", "", 7],
        ["ZADD", "bytes/zset", "-inf", b"\xff", 0.1, ""],
        ["XADD", "bytes/stream", "*", b"\xff", b"\0\xfe", "", ""],
        ["XGROUP", "CREATE", "empty stream", "billing", "$", "MKSTREAM"],
        ["PFADD", "visitors", *range(100)],
        ["RPUSH", "deleted", *map(name, range(LARGE))],
        ["SADD", "old name", *map(name, range(LARGE))],
        ["EXPIRE", "filed/small/set", NINETY_YEARS_SECONDS],
        ["EXPIRE", "filed/large/hash", NINETY_YEARS_SECONDS],
        ["EXPIRE", "filed/large/stream", NINETY_YEARS_SECONDS],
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
        # As one write, which ends before the node has filed any of it.
        ["MULTI"],
        *made("journal/small", 5),
        *made("journal/large", LARGE),
        ["EXEC"],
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
        blank_spares(node)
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


def outgrow_copy(observer: Member, voter: Member) -> None:
    """The observer copies acme/large, gives that up when the shard grows, and then writes more to it."""
    send(observer, "acme/large", ["SET", "copied", "once"], ["SET", "late", "is replaced"])
    until(lambda: "acme/large" in observer.rows())
    send(voter, "acme/large", *(("SET", f"ballast/{n}", name(n) * 250) for n in range(10)))
    until(lambda: observer.run("get", *REMOTE, "copied") and observer.is_remote("acme/large"))
    send(observer, "acme/large", *added("remote", range(5)), ["SET", "remote/string", "without a copy"])


def voters(node: Node, folder: Path) -> None:
    """Three voters that were killed after forwarding commands on hot keys, so that they hold receipts, and their observer.

    It has a copy of one shard and none of another, for which it holds a local write that no voter has seen.
    """
    *members, observer = cluster(node, observers="x")
    observer.limit_copies(RECORDED_COPY_SIZE_MAX)

    def contend(member: Node) -> None:
        by = member.directory.name
        once: list[Command] = [["MULTI"], ["HINCRBY", "counts", by, 1], ["XADD", "events", "*", "by", by], ["EXEC"]]
        for _ in range(20):
            send(member, "acme/shop", *once)

    def have_forwarded() -> bool:
        at_once(contend, members)
        return sum(member.forwarded() > 0 for member in members) >= 2

    try:
        for member in (*members, observer):
            member.start(node.program)
        until(lambda: all(member.sees_all() for member in (*members, observer)))
        outgrow_copy(observer, members[0])
        send(members[0], "acme/shop", ["XGROUP", "CREATE", "events", "billing", 0, "MKSTREAM"])
        until(have_forwarded)
        until(lambda: all(one.contents() == members[0].contents() and one.receipts() >= 2 for one in members))
        send(observer, "acme/shop", ["HLEN", "counts"])
        until(lambda: observer.contents() == {"acme/shop": members[0].contents()["acme/shop"]})
        write(members[0].directory / "outrigger-contents.json", {**members[0].contents()})
        members[0].run("backup", "outrigger-backup")
        for member in members:
            member.kill()
        observer.run("put", *REMOTE, "late", "from the outbox", "--consistency=local")
        assert observer.is_remote("acme/large")
    finally:
        for member in (*members, observer):
            member.kill()
    for member in (*members, observer):
        blank_spares(member)
    pack(node, "?/outrigger-*", folder / "voters.tar.xz")


def loaded(node: Node, folder: Path) -> None:
    """Three voters and two observers that were killed in the middle of their clients' transactions, with their repository.

    Voter c was killed earlier, and lacks the last transfers, a very large transaction and a flush.
    """
    a, b, c, _, without_copies = nodes = cluster(node, observers="xy")
    without_copies.limit_copies("0B")
    # If voter c made the backups, its death would leave a gap in them.
    for voter in (a, b):
        with (voter.directory / "outrigger.toml").open("a") as configuration:
            configuration.write("backup = { to = '../repository', keep = '100years' }\n")
    writers = [member for member in nodes if member is not c]
    acknowledged = {member.directory.name: 0 for member in writers}

    def transfer(member: Member) -> None:
        by = member.directory.name
        try:
            for n in itertools.count():
                source, target = (f"account/{(n * step + ord(by)) % ACCOUNTS}" for step in (1, 3))
                once: list[Command] = [["DECRBY", source, n], ["INCRBY", target, n], ["RPUSH", f"transfers/{by}", name(n) * 5]]
                send(member, "acme/bank", ["MULTI"], *once, ["EXEC"])
                acknowledged[by] += 1
        except (OSError, AssertionError) as end:
            print(f"the client of {by} has ended after {acknowledged[by]} transfers: {end}")

    def go_on(transfers: int) -> None:
        due = max(acknowledged.values()) + transfers
        until(lambda: min(acknowledged.values()) >= due or not all(client.is_alive() for client in clients))
        assert min(acknowledged.values()) >= due, "a client has failed"

    clients = [threading.Thread(target=transfer, args=[member]) for member in writers]
    try:
        for member in nodes:
            member.start(node.program)
        until(lambda: all(member.sees_all() for member in nodes))
        send(a, "acme/bank", *(("SET", f"account/{n}", 0) for n in range(ACCOUNTS)))
        send(a, "acme/flushed", ["MSET", *(word for n in range(5_000) for word in (n, "old"))])
        until(lambda: any(voter.gauge("outrigger_backup_last_success_timestamp_seconds") for voter in (a, b)))
        for client in clients:
            client.start()
        go_on(25)
        c.kill()
        fill = "for n = 1, tonumber(ARGV[1]) do redis.call('SET', n, 'at once') end return 1"
        send(b, "acme/large", ["EVAL", fill, 0, LARGE_TRANSACTION_KEYS])
        send(b, "acme/flushed", ["FLUSHDB"], ["SET", 1, "new"])
        max(a, b, key=lambda voter: voter.gauge("outrigger_backup_holder")).await_shipping()
        go_on(5)
    finally:
        at_once(Member.kill, nodes)
    for client in clients:
        client.join()
    write(a.directory / "outrigger-acknowledged.json", {**acknowledged})
    (node.directory / "repository").rename(a.directory / "outrigger-repository")
    for member in nodes:
        blank_spares(member)
    pack(node, "?/outrigger-*", folder / "loaded.tar.xz")


def stopped(node: Node, folder: Path) -> None:
    """Three voters and an observer of 0.1.0 or 0.2.0, stopped for an upgrade. Voter c was killed earlier, and lacks the last writes."""
    a, b, c, observer = nodes = cluster(node, observers="x")

    def write_collections(member: Member, prefix: str) -> None:
        # 0.1.0 has none, and 0.2.0 no streams.
        if folder.name != "a84aa74":
            commands = [*added(f"{prefix}/small", range(5)), *added(f"{prefix}/large", range(LARGE))]
            send(member, "acme/shop", *(command for command in commands if command[0] != "XADD"))

    try:
        for member in nodes:
            member.start(node.program)
        until(lambda: all(member.sees_all() for member in nodes))
        for member in nodes:
            member.run("put", *PAY, f"by/{member.directory.name}", "early")
        a.run("put", *PAY, "session", "ada", "--ttl=90y")
        a.run("put", *PAY, "deleted", "soon")
        write_collections(c, "early")
        until(lambda: c.contents() == a.contents())
        c.kill()
        a.run("del", *PAY, "deleted")
        b.run("txn", *PAY, stdin=json.dumps({"then": [{"put": {"key": key, "value": "NTA="}} for key in ("alice", "by/c")]}))
        b.run("put", "greeting", "late")
        write_collections(b, "late")
        until(lambda: a.contents() == b.contents())
        write(a.directory / "outrigger-contents.json", {**a.contents()})
        write(a.directory / "outrigger-rows.json", {**a.rows()})
        observer.stop()
        at_once(Member.stop, [a, b])
    finally:
        for member in nodes:
            member.kill()
    for member in nodes:
        blank_spares(member)
    pack(node, "?/outrigger-*", folder / "stopped.tar.xz")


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
    kinds = {"release": release, "voters": voters, "loaded": loaded, "stopped": stopped, "redis": redis}
    if len(sys.argv) != 4 or sys.argv[1] not in kinds:
        sys.exit(__doc__)
    program, folder = (Path(path).resolve() for path in sys.argv[2:])
    with tempfile.TemporaryDirectory() as directory:
        kinds[sys.argv[1]](Node(str(program), Path(directory)), folder)


if __name__ == "__main__":
    main()
