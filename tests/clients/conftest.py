"""Clusters for clients of Redis: three voters, or three observers beside them."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator

import pytest
import redis
from deployment import VOTERS, configure
from ports import free_port
from relay import Relay

PATIENCE = 60
# A build for tests on a busy machine may need more than the default for a key that all nodes write.
PATIENT = {"OUTRIGGER__TIMEOUTS__PROPOSE": "30s"}
EXPIRING_CACHES = """\
[store]
copy_size_max = "0B"
[limits]
orgs = [{ org = "small", bytes_max = "2MiB" }]
shards = [{ shard = "*/app*", bytes_max = "1MiB", evict = "expiring" }]
"""
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()


def until(is_so):
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def wait_for(what: str, missing: Callable[[], object]) -> None:
    """Waits until nothing is missing. Gives up when what is missing has stayed the same for long."""
    last, deadline = None, 0.0
    while now := missing():
        if now != last:
            last, deadline = now, time.monotonic() + 2 * PATIENCE
        assert time.monotonic() < deadline, f"{what}: {now}"
        time.sleep(0.05)


def installed(package, program):
    """A program that .ci/install has taken from conda-forge."""
    return shutil.which(TARGET / package / "bin" / program) or pytest.skip(f"needs {package} (.ci/install clients)")


def redis_server(version="7.2"):
    return os.environ.get("REDIS_SERVER") or installed(f"redis-{version}", "redis-server")


def needs_gem(monkeypatch, file):
    """Skips the test unless Ruby finds that file of a gem. A gem that is there and does not load is a failure."""
    monkeypatch.setenv("GEM_HOME", str(TARGET / "gems"))
    find = ["ruby", "-e", "print Gem.find_files(ARGV[0]).first", file]
    if shutil.which("ruby") and subprocess.check_output(find, timeout=PATIENCE):
        return
    if (TARGET / "gems/unreachable").exists():
        pytest.skip(f"gems: no registry was in reach for {file}")
    pytest.skip(f"needs ruby and {file} (.ci/install clients)")


def dev_directory(tmp_path_factory):
    """A directory for `dev`, with ports that no other test takes while a node is down."""
    # A socket's path is short.
    home = tmp_path_factory.mktemp("c") / "d"
    home.mkdir()
    (home / "cluster.key").touch(0o600)
    (home / "cluster.key").write_text(os.urandom(32).hex())
    node = '[[node]]\nname = "{}"\npeer = "127.0.0.1:{}"\nadmin = "127.0.0.1:{}"\n'
    (home / "dev.toml").write_text("".join(node.format(name, free_port(), free_port()) for name in "abc"))
    return home


class Cluster:
    """The nodes' sockets, and who connects to them. Each user has a shard of its own."""

    def __init__(self, home):
        self.home = home

    def socket(self, node="a"):
        return f"{self.home}/{node}/outrigger.sock"

    def url(self, namespace, node="a"):
        return f"unix://acme%2F{namespace}:any@{self.socket(node)}"

    def tcp_url(self, namespace, node="a"):
        settings = pathlib.Path(self.home, node, "node.toml").read_text()
        address = re.search(r'^\[socket\].*?^listen = "(.*?)"', settings, re.MULTILINE | re.DOTALL)[1]
        return f"redis://acme%2F{namespace}:any@{address}"

    def client(self, namespace, node="a", kind=redis.Redis, **options):
        # By default redis-py sends a command again after five seconds, so a slow write would count twice.
        options.setdefault("socket_timeout", PATIENCE)
        return kind(unix_socket_path=self.socket(node), username=f"acme/{namespace}", password="any", **options)


# Each module starts these anew: an idle node of a debug build takes processor time that the heavy tests of other modules lack.
@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    yield from run_cluster(tmp_path_factory)


def run_cluster(tmp_path_factory):
    with (remote if os.environ.get("WITHOUT_COPIES") else serving)(tmp_path_factory, PATIENT) as (cluster, _):
        yield cluster


@pytest.fixture(scope="module")
def observers(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    if os.environ.get("WITHOUT_COPIES"):
        yield request.getfixturevalue("cluster")
        return
    with deployed(tmp_path_factory, PATIENT) as (cluster, _):
        yield cluster


@pytest.fixture(scope="module")
def without_copies(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with remote(tmp_path_factory, PATIENT) as (cluster, _):
        yield cluster


@pytest.fixture(scope="module")
def beside_caches(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Observers without copies. The namespaces that begin with `app` hold 1 MiB, and evict only keys with a time to live."""
    cluster = Cluster(tmp_path_factory.mktemp("o"))
    configure(cluster.home, [*"abc"])
    for settings in cluster.home.glob("*/node.toml"):
        settings.write_text(settings.read_text() + EXPIRING_CACHES)
    with running(cluster, [*"abc", *VOTERS], PATIENT):
        yield cluster


Started = tuple[Cluster, list[subprocess.Popen[bytes]]]


def deployed(
    tmp_path_factory: pytest.TempPathFactory,
    variables: dict[str, str],
    relay: Relay | None = None,
    pod_variables: dict[str, str] | None = None,
) -> contextlib.AbstractContextManager[Started]:
    """A cluster whose nodes a, b and c are observers, as in an application's pods. The voters' processes come last."""
    cluster = Cluster(tmp_path_factory.mktemp("o"))
    configure(cluster.home, [*"abc"], relay)
    return running(cluster, [*"abc", *VOTERS], variables, pod_variables)


def remote(
    tmp_path_factory: pytest.TempPathFactory, variables: dict[str, str]
) -> contextlib.AbstractContextManager[Started]:
    """The same, with observers that keep no copies."""
    return deployed(tmp_path_factory, variables | {"OUTRIGGER__STORE__COPY_SIZE_MAX": "0B"})


def serving(
    tmp_path_factory: pytest.TempPathFactory, variables: dict[str, str]
) -> contextlib.AbstractContextManager[Started]:
    """The nodes of `dev`, each a process of this one, with these variables."""
    cluster, program = Cluster(dev_directory(tmp_path_factory)), os.environ["OUTRIGGER"]
    with subprocess.Popen([program, "dev", "--dir", cluster.home], stdout=subprocess.PIPE, text=True) as dev:
        assert any("Ctrl-C" in line for line in dev.stdout)
        dev.terminate()
    return running(cluster, [*"abc"], variables)


@contextlib.contextmanager
def running(
    cluster: Cluster, names: list[str], variables: dict[str, str], pod_variables: dict[str, str] | None = None
) -> Iterator[Started]:
    log, program, nodes = cluster.home / "log", os.environ["OUTRIGGER"], []

    def is_ready() -> bool:
        assert all(node.poll() is None for node in nodes), log.read_text()
        with contextlib.suppress(redis.RedisError):
            return all(cluster.client("ready", node).set("ready", 1) for node in "abc")
        return False

    with log.open("w") as output, contextlib.ExitStack() as stack:
        for name in names:
            command = [program, "serve", "--config", cluster.home / name / "node.toml"]
            environment = os.environ | variables | ({} if name in VOTERS else pod_variables or {})
            nodes.append(stack.enter_context(subprocess.Popen(command, stderr=output, env=environment)))
            stack.callback(nodes[-1].kill)
        until(is_ready)
        yield cluster, nodes
        for node in nodes:
            node.terminate()
        assert {node.wait(PATIENCE) for node in nodes} <= {0, -signal.SIGKILL}
