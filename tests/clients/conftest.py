"""A cluster of three nodes for clients of Redis."""

import os
import pathlib
import re
import shutil
import subprocess
import time

import pytest
import redis

PATIENCE = 60


def until(is_so):
    deadline = time.monotonic() + PATIENCE
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def needs_gems(gems, file):
    """Skips the test unless Ruby finds that file of the gems. Gems that are there and do not load are a failure."""
    find = ["ruby", "-e", "exit Gem.find_files(ARGV[0]).any?", file]
    if not shutil.which("ruby") or subprocess.run(find, timeout=PATIENCE).returncode != 0:
        # --conservative keeps Debian's redis gem, which the other tests in Ruby use.
        pytest.skip(f"needs ruby and `gem install --conservative {gems}`")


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
        return kind(unix_socket_path=self.socket(node), username=f"acme/{namespace}", password="any", **options)


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    yield from run_cluster(tmp_path_factory)


def run_cluster(tmp_path_factory):
    # A socket's path is short.
    home = tmp_path_factory.mktemp("c")
    with open(home / "log", "w") as log:
        command = [os.environ["OUTRIGGER"], "dev", "--nodes", "3", "--dir", str(home / "d")]
        nodes = subprocess.Popen(command, stdout=log, stderr=log)
    cluster = Cluster(home / "d")
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            if all(cluster.client("ready", node).set("ready", 1) for node in "abc"):
                break
        except redis.RedisError:
            assert nodes.poll() is None and time.monotonic() < deadline, (home / "log").read_text()
            time.sleep(0.1)
    yield cluster
    nodes.terminate()
    assert nodes.wait(PATIENCE) == 0
