"""What users of the last release have. All of this passes with that release's program too."""

import json
import subprocess
import sys

import pytest
from node import PATIENCE_SECONDS, RELEASE, Node, until

CONFIGURATION = f"--config={RELEASE / 'outrigger.toml'}"
ROWS = json.loads((RELEASE / "rows.json").read_text())


@pytest.mark.parametrize(("interpreter", "program"), [("bash", "script.sh"), (sys.executable, "application.py")])
def test_programs_run(node: Node, interpreter: str, program: str) -> None:
    with node.serving(CONFIGURATION):
        subprocess.run([interpreter, RELEASE / program], cwd=node.directory, timeout=PATIENCE_SECONDS, check=True)


def test_the_data_directory_of_a_killed_node_opens_whole(node: Node) -> None:
    node.unpack(RELEASE / "data.tar.xz")
    with node.serving(CONFIGURATION):
        assert node.rows() == ROWS
        node.run("scrub")
        assert int(node.run("put", "greeting", "new")) > max(int(row["upd"]) for row in ROWS["_/default"])


def test_the_backup_is_restored(node: Node) -> None:
    node.unpack(RELEASE / "backup.tar.xz")
    with node.serving(CONFIGURATION):
        node.run("restore", "backup", "--yes")
        restored = node.rows()
    assert restored.keys() == ROWS.keys()
    for shard, rows in ROWS.items():
        for was, row in zip(rows, restored[shard], strict=True):
            assert (row["key"], row["value"]) == (was["key"], was["value"])
            assert abs(int(row.get("expires", 0)) - int(was.get("expires", 0))) < PATIENCE_SECONDS * 10**9


def test_commands_and_flags_are_there(node: Node) -> None:
    today = node.flags()
    for command, flags in json.loads((RELEASE / "flags.json").read_text()).items():
        assert set(flags) <= set(today[command]), command


def test_metrics_and_probes_are_there(node: Node) -> None:
    node.unpack(RELEASE / "data.tar.xz")
    with node.serving(CONFIGURATION):
        node.run("backup", "backup")
        node.rows()
        until(lambda: set((RELEASE / "metrics.txt").read_text().splitlines()) <= set(node.metrics()))
        assert node.admin("/livez") == node.admin("/livez?socket") == "alive\n"
        assert node.admin("/readyz").startswith("ready\n")
