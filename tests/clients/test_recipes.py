"""The programs of docs/guide/connect.md, over TCP."""

import os
import pathlib
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator

import pytest
import redis
from conftest import TARGET, dev_directory

pytestmark = pytest.mark.xdist_group("recipes")

HERE = pathlib.Path(__file__).parent
PAGE = (HERE / "../../docs/guide/connect.md").read_text()
RECIPES = re.findall(r"^(\S+):\n\n```(\w+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
COMMANDS = {"python": [sys.executable], "js": ["node", "--input-type=module"], "ruby": ["ruby"]}

Nodes = list[tuple[str, str]]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """The process and URL of each node, as `dev` prints them. A cluster apart, as the last test kills one."""
    command = [os.environ["OUTRIGGER"], "dev", "--dir", str(dev_directory(tmp_path_factory))]
    patient = os.environ | {"OUTRIGGER__TIMEOUTS__PROPOSE": "30s"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=patient) as dev:
        try:
            rows = (line.split() for line in dev.stdout if "redis://" in line)
            yield [(row[1], row[-1]) for row in (next(rows), next(rows), next(rows))]
        finally:
            dev.terminate()


def run(language: str, program: str, *arguments: str, url: str = "") -> None:
    command = COMMANDS[language]
    folder = os.environ.get("NODE_PACKAGES", "") if language == "js" else "."
    if not shutil.which(command[0]) or not os.path.isdir(folder):
        pytest.skip(f"needs {command[0]}, and the packages that tests/clients/run installs")
    env = os.environ | {"REDIS_URL": url}
    subprocess.run([*command, "-", *arguments], input=program, text=True, cwd=folder, env=env, timeout=120, check=True)


@pytest.mark.parametrize("name", ["redis-py", "node-redis", "ioredis", "redis-rb"])
def test_recipe(nodes: Nodes, name: str) -> None:
    [(language, program)] = [recipe for title, *recipe in RECIPES if title == name]
    url = nodes[0][1].replace("//", f"//acme%2F{name}:any@") + "/3"
    run(language, program, url=url)
    assert redis.from_url(url).get("visits") == b"1"


def test_go_recipe(nodes: Nodes, tmp_path: pathlib.Path) -> None:
    if not shutil.which("go") or not os.path.isdir("/usr/share/gocode/src/gopkg.in/redis.v5"):
        pytest.skip("needs go, and the packages that tests/clients/run installs")
    [program] = [program for title, _, program in RECIPES if title == "go-redis"]
    (tmp_path / "main.go").write_text(program)
    url = nodes[0][1] + "/3"
    settings = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": str(TARGET / "go-cache"), "REDIS_URL": url}
    subprocess.run(["go", "run", tmp_path / "main.go"], env=os.environ | settings, timeout=300, check=True)
    assert redis.from_url(url).get("visits") == b"1"


def test_the_cache_of_node_redis_hears_of_another_node(nodes: Nodes) -> None:
    program = """
        import assert from "node:assert";
        import { once } from "node:events";
        import { BasicClientSideCache, createClient } from "redis";

        const cache = new BasicClientSideCache();
        const reader = await createClient({ url: process.argv[2], RESP: 3, clientSideCache: cache }).connect();
        const writer = await createClient({ url: process.argv[3] }).connect();
        await reader.set("cached", "old");
        assert.deepEqual([await reader.get("cached"), await reader.get("cached")], ["old", "old"]);
        assert.equal(cache.stats().hitCount, 1);
        await Promise.all([once(cache, "invalidate"), writer.set("cached", "new")]);
        assert.equal(await reader.get("cached"), "new");
        await Promise.all([reader.close(), writer.close()]);
    """
    run("js", program, nodes[0][1], nodes[1][1])


def test_socket_io_goes_on_when_a_node_is_killed(nodes: Nodes) -> None:
    run("js", (HERE / "socket_io.mjs").read_text(), nodes[-1][0], *(url for _, url in nodes))
