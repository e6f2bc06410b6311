"""Clients in other languages: each is a program that says "ok"."""

import os
import pathlib
import shutil
import subprocess

import pytest
from conftest import TARGET, needs_gem

HERE = pathlib.Path(__file__).parent
PROGRAMS = {
    "client.js": (["node"], "/usr/share/nodejs/redis", {"NODE_PATH": "/usr/share/nodejs"}),
    "rails_cache.rb": (["ruby"], "/usr/share/rubygems-integration/all/gems/activesupport*", {}),
    "client.go": (
        ["go", "run"],
        "/usr/share/gocode/src/github.com/gomodule/redigo",
        {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode"},
    ),
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_program(cluster, program):
    command, library, settings = PROGRAMS[program]
    if not shutil.which(command[0]) or not list(pathlib.Path("/").glob(library[1:])):
        pytest.skip(f"needs {command[0]} and {library}")
    environment = os.environ | settings | {"GOCACHE": str(TARGET / "go-cache")}
    ran = subprocess.run(
        [*command, HERE / program, cluster.socket()], env=environment, capture_output=True, text=True, timeout=300
    )
    assert ran.stdout == "ok\n", ran.stdout + ran.stderr


def test_flipper(observers, monkeypatch):
    needs_gem(monkeypatch, "flipper/adapters/redis.rb")
    urls = [observers.tcp_url("flipper", node) for node in "abc"]
    ran = subprocess.run(["ruby", HERE / "flipper.rb", *urls], capture_output=True, text=True, timeout=300)
    assert ran.stdout == "ok\n", ran.stdout + ran.stderr
