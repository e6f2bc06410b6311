"""Workers go on by themselves when their node restarts or has no majority, and every job that was acknowledged is done.

Each test has a cluster of its own, with the default timeouts. All four programs run on it at once.
"""

import contextlib
import functools
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator

import pytest
import redis
from conftest import PATIENCE, Cluster, serving, until, wait_for
from test_queues import HERE, celery_app, double, needs, workers

PROGRAMS = ["celery", "rq", "sidekiq", "bull"]
BACKLOG_MAX = 8
CELERY = "import os, test_queues; test_queues.celery_app(os.environ['REDIS_URL']).worker_main"


class Nodes:
    def __init__(self, cluster: Cluster, processes: list[subprocess.Popen], variables: dict[str, str]) -> None:
        self.cluster, self.processes, self.variables = cluster, processes, variables

    def send(self, name: str, how: int) -> None:
        self.processes["abc".index(name)].send_signal(how)

    def stop(self, names: str, how: int) -> None:
        stopped = [self.processes["abc".index(name)] for name in names]
        for process in stopped:
            process.send_signal(how)
        assert {process.wait(PATIENCE) for process in stopped} <= {0, -signal.SIGKILL}

    def start(self, names: str) -> None:
        for name in names:
            command = [os.environ["OUTRIGGER"], "serve", "--config", self.cluster.home / name / "node.toml"]
            with (self.cluster.home / "log").open("a") as log:
                self.processes["abc".index(name)] = subprocess.Popen(command, stderr=log, env=os.environ | self.variables)

    def wait_until_backed_up(self) -> None:
        def shipped_until(name: str) -> float:
            settings = (self.cluster.home / name / "node.toml").read_text()
            admin = re.search(r'^\[admin\].*?^listen = "(.*?)"', settings, re.MULTILINE | re.DOTALL)[1]
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{admin}/metrics") as answer:
                found = re.search(r"^outrigger_backup_shipped_timestamp_seconds (\S+)", answer.read().decode(), re.MULTILINE)
            return float(found[1]) if found else 0

        now = time.time()
        until(lambda: time.sleep(0.1) or max(map(shipped_until, "abc")) > now)

    def wait_until_ready(self) -> None:
        def are_ready() -> bool:
            with contextlib.suppress(redis.RedisError):
                return all(self.cluster.client("ready", name).set("ready", 1) for name in "abc")
            return False

        until(are_ready)


class Load:
    """Hands in jobs of each program through node b, one at a time, and notes those that were acknowledged."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack) -> None:
        self.cluster, self.is_over = cluster, threading.Event()
        self.turns = {program: threading.Lock() for program in PROGRAMS}
        self.acknowledged: dict[str, list[int]] = {program: [] for program in PROGRAMS}
        self.threads = [
            threading.Thread(target=self.produce, args=(program, self.producer(program, stack))) for program in PROGRAMS
        ]
        for thread in self.threads:
            thread.start()
        stack.callback(self.end)

    def producer(self, program: str, stack: contextlib.ExitStack) -> Callable[[int], object]:
        import rq

        url = self.cluster.tcp_url(program, "b")
        if program == "celery":
            app = celery_app(url)
            return lambda number: app.send_task("double", [number], ignore_result=True)
        if program == "rq":
            queue = rq.Queue(connection=redis.from_url(url))
            return lambda number: queue.enqueue(double, number)
        command = ["ruby", "sidekiq_load.rb"] if program == "sidekiq" else ["node", "bull_load.cjs", "produce"]
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1, "cwd": HERE}
        process = stack.enter_context(subprocess.Popen(command, env=os.environ | {"REDIS_URL": url}, **options))
        stack.callback(process.kill)

        def hand_in(number: int) -> None:
            print(number, file=process.stdin)
            if process.stdout.readline() != "ok\n":
                raise OSError("not acknowledged")

        return hand_in

    def produce(self, program: str, hand_in: Callable[[int], object]) -> None:
        number, client = 0, self.cluster.client(program)
        while not self.is_over.wait(0.05):
            number += 1
            with self.turns[program], contextlib.suppress(Exception):
                # A slow machine gets fewer jobs.
                if len(self.acknowledged[program]) < client.llen("done") + BACKLOG_MAX:
                    hand_in(number)
                    self.acknowledged[program].append(number)

    def missing(self, program: str, count: int) -> set[int]:
        """Those of the first so many jobs that are not done."""
        jobs = set(self.acknowledged[program][:count])
        return jobs - set(map(int, self.cluster.client(program).lrange("done", 0, -1)))

    def wait_for_more_jobs(self) -> None:
        for program, count in [(program, len(self.acknowledged[program]) + 10) for program in PROGRAMS]:
            self.wait_for_jobs(program, count)

    def wait_for_jobs(self, program: str, count: int) -> None:
        wait_for(f"{program} takes no more jobs", lambda: max(count - len(self.acknowledged[program]), 0))
        wait_for(f"{program} has not done", lambda: self.missing(program, count))

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """All jobs are done, and no more are handed in."""
        with contextlib.ExitStack() as stack:
            for program in PROGRAMS:
                stack.enter_context(self.turns[program])
                self.wait_for_jobs(program, len(self.acknowledged[program]))
            yield

    def end(self) -> None:
        self.is_over.set()
        for thread in self.threads:
            thread.join(PATIENCE)


@contextlib.contextmanager
def loaded(cluster: Cluster, nodes: str) -> Iterator[Load]:
    """With a worker of each program on these nodes. Fails if one has ended, or takes no more jobs."""
    needs("sidekiq", "/usr/bin/sidekiq")
    needs("node", f"{os.environ.get('NODE_PACKAGES')}/node_modules/bull")
    commands = {
        "celery": [sys.executable, "-c", CELERY + "('worker -c 1 -n {}@here'.split())"],
        "rq": [sys.executable, "-c", "import test_queues; test_queues.rq_worker()"],
        "sidekiq": ["sidekiq", "-c", "2", "-r", "./sidekiq_load.rb"],
        "bull": ["node", "bull_load.cjs", "work"],
    }
    with contextlib.ExitStack() as stack:
        for program, command in commands.items():
            stack.enter_context(workers(cluster, program, *command, nodes=nodes))
        wait_for_workers(cluster, nodes)
        load = Load(cluster, stack)
        load.wait_for_more_jobs()
        yield load
        load.wait_for_more_jobs()
        with load.paused():
            wait_for_workers(cluster, nodes)


def wait_for_workers(cluster: Cluster, nodes: str) -> None:
    for program, node in itertools.product(PROGRAMS, nodes):
        until(functools.partial(has_worker, cluster.client(program, node), program))


def has_worker(client: redis.Redis, program: str) -> bool:
    time.sleep(0.05)
    with contextlib.suppress(redis.ConnectionError):
        return any("b" in one["flags"] and program in one["user"] for one in client.client_list())
    return False


@contextlib.contextmanager
def own_cluster(tmp_path_factory: pytest.TempPathFactory, variables: dict[str, str], start=serving) -> Iterator[Nodes]:
    with start(tmp_path_factory, variables) as (cluster, processes):
        try:
            yield Nodes(cluster, processes, variables)
        except BaseException:
            for process in processes:
                process.kill()
            raise


def test_each_node_restarts(tmp_path_factory: pytest.TempPathFactory) -> None:
    with own_cluster(tmp_path_factory, {}) as nodes, loaded(nodes.cluster, "abc") as load:
        for name in "abc":
            nodes.stop(name, signal.SIGTERM)
            nodes.start(name)
            nodes.wait_until_ready()
            load.wait_for_more_jobs()
            with load.paused():
                wait_for_workers(nodes.cluster, name)


def test_ten_seconds_without_a_majority(tmp_path_factory: pytest.TempPathFactory) -> None:
    with own_cluster(tmp_path_factory, {}) as nodes, loaded(nodes.cluster, "a"):
        nodes.stop("bc", signal.SIGKILL)
        time.sleep(10)
        with pytest.raises(redis.ResponseError, match="NOQUORUM"):
            nodes.cluster.client("without-workers").set("refused", "at once")
        nodes.start("bc")
        nodes.wait_until_ready()


def test_a_new_cluster_fills_itself(tmp_path_factory: pytest.TempPathFactory) -> None:
    place = str(tmp_path_factory.mktemp("backups"))
    variables = {"OUTRIGGER__BACKUP__TO": place, "OUTRIGGER__BACKUP__RESTORE_IF_NEW": "true"}
    with own_cluster(tmp_path_factory, variables) as nodes, loaded(nodes.cluster, "a") as load:
        with load.paused():
            nodes.wait_until_backed_up()
            nodes.stop("abc", signal.SIGTERM)
            for name in "abc":
                shutil.rmtree(nodes.cluster.home / name / "data")
            # It cannot fill itself without the others.
            nodes.start("a")
            client = nodes.cluster.client("sidekiq", retry=None)
            until(lambda: is_loading(client))
            with pytest.raises(redis.BusyLoadingError):
                client.get("key")
            with pytest.raises(redis.BusyLoadingError):
                client.set("lock", 1, px=1_000)
            with pytest.raises(redis.BusyLoadingError):
                client.publish("news", "of nothing")
            until(lambda: client.info()["total_connections_received"] > 20)
            nodes.start("bc")
            nodes.wait_until_ready()
        assert client.info()["loading"] == 0


def is_loading(client: redis.Redis) -> bool:
    with contextlib.suppress(redis.ConnectionError):
        return client.info()["loading"] == 1
    return False


def test_celery_with_a_hundred_queues(cluster: Cluster) -> None:
    queues = ",".join(f"q{number}" for number in range(100))
    with workers(cluster, "queues", sys.executable, "-c", CELERY + f"('worker -c 1 -Q {queues}'.split())", nodes="a"):
        app = celery_app(cluster.tcp_url("queues", "b"))
        results = [app.send_task("double", [number], queue=f"q{number}") for number in (0, 50, 99)]
        assert [result.get(PATIENCE) for result in results] == [0, 100, 198]
