"""`socket.quorum_reads`: clients that ask for nothing read through a quorum."""

import os
import pathlib
import subprocess

import pytest
import redis
from conftest import PATIENCE, PATIENT, serving

PROGRAM = os.environ["OUTRIGGER"]


def test_named_shards_are_read_through_a_quorum_and_others_are_not(tmp_path_factory: pytest.TempPathFactory) -> None:
    with serving(tmp_path_factory, PATIENT | {"OUTRIGGER__SOCKET__QUORUM_READS": "acme/limits*"}) as (cluster, nodes):
        limiters = [cluster.client("limits", node, db=3) for node in "abc"]
        for limiter in limiters * 20:
            limiter.set("n", int(limiter.get("n") or 0) + 1)
        assert limiters[0].mget("n") == [b"60"]

        cluster.client("other").set("n", 1)
        for node in nodes[1:]:
            node.kill()
            node.wait()
        assert cluster.client("other~local").get("n") == b"1"
        with pytest.raises(redis.ResponseError, match="NOQUORUM"):
            limiters[0].get("n")
        over_http = [PROGRAM, "--socket", cluster.socket(), "--org", "acme", "--ns", "limits.3", "get", "n"]
        assert subprocess.run(over_http, timeout=PATIENCE, check=False).returncode == os.EX_UNAVAILABLE


def test_an_entry_without_its_org_is_refused(tmp_path: pathlib.Path) -> None:
    (tmp_path / "c.toml").write_text('[node]\nname = "a"\n[socket]\nquorum_reads = ["limits"]\n')
    command = [PROGRAM, "check-config", tmp_path / "c.toml"]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert checked.returncode != 0
    assert "org/namespace" in checked.stderr
