"""Has a released program write the files that later builds are tried on: record.py release|redis PROGRAM FOLDER"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from node import Node


def pack(node: Node, name: str, archive: Path) -> None:
    anonymous = ["--owner=0", "--group=0", "--numeric-owner", "--sort=name"]
    subprocess.run(["tar", *anonymous, "-C", node.directory, "-cJf", archive, name], check=True)


def write(path: Path, content: dict[str, object]) -> None:
    lines = [f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in content.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def release(node: Node, folder: Path) -> None:
    """Some rows are in the shard files alone, and some in the journal alone."""
    pay = ("--org=acme", "--ns=pay")
    with node.serving():
        node.run("put", "greeting", "hello")
        node.run("put", *pay, "wf/pay/grüße", "-", stdin="\0\1\n" * 10)
        node.run("put", *pay, "empty", "")
        node.run("put", *pay, "session", "ada", "--ttl=90y")
        node.run("put", *pay, "deleted", "soon")
    # Each start begins a segment of the journal, and old ones are given up.
    for start in range(6):
        with node.serving():
            node.run("put", "starts", str(start))
    with node.serving() as process:
        node.run("del", *pay, "deleted")
        node.run("put", "greeting", "hello again")
        both = [{"put": {"key": key, "value": "NTA="}} for key in ("alice", "bob")]
        node.run("txn", *pay, stdin=json.dumps({"then": both}))
        process.kill()
    pack(node, "outrigger-data", folder / "data.tar.xz")
    with node.serving():
        node.run("backup", "backup")
        write(folder / "rows.json", {**node.rows()})
        (folder / "metrics.txt").write_text("\n".join(node.metrics()) + "\n")
    pack(node, "backup", folder / "backup.tar.xz")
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
