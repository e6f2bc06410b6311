"""Workers that start on full disks do every job of their backlog, although they write too."""

import contextlib
import os
import subprocess
import sys

import pytest
import redis
from conftest import PATIENCE, PATIENT, Cluster, running, until, wait_for
from deployment import VOTERS, configure
from test_queues import HERE, JOBS, celery_app, double, needs, workers

WORKERS = {
    "celery": [
        sys.executable,
        "-c",
        "import os, test_queues; test_queues.celery_app(os.environ['REDIS_URL']).worker_main('worker -c 1'.split())",
    ],
    "rq": [sys.executable, "-c", "import test_queues; test_queues.rq_worker()"],
    "sidekiq": ["sidekiq", "-c", "2", "-r", "./sidekiq.rb"],
    "bullmq": ["node", "bullmq_backlog.cjs"],
}


def hand_in_jobs(cluster: Cluster) -> None:
    import rq

    app = celery_app(cluster.tcp_url("celery"))
    queue = rq.Queue(connection=redis.from_url(cluster.tcp_url("rq"), socket_timeout=PATIENCE))
    for number in JOBS:
        app.send_task("double", [number])
        queue.enqueue(double, number)
    numbers = "".join(f"{number}\n" for number in JOBS)
    for name, command in [("sidekiq", ["ruby", "sidekiq_load.rb"]), ("bullmq", [*WORKERS["bullmq"], str(len(JOBS))])]:
        environment = os.environ | {"REDIS_URL": cluster.tcp_url(name)}
        subprocess.run(command, input=numbers, text=True, cwd=HERE, env=environment, timeout=2 * PATIENCE, check=True)


def is_full(client: redis.Redis) -> bool:
    """Pushes until nothing fits. Returns whether not even the first push did."""
    before = client.llen("backlog")
    for size in (400_000, 20_000):
        with pytest.raises(redis.ResponseError, match="DISKFULL"):
            while True:
                client.rpush("backlog", os.urandom(size))
    return client.llen("backlog") == before


def done(cluster: Cluster, name: str) -> list[int]:
    client = cluster.client(name)
    if name == "bullmq":
        return sorted(int(number) for number, times in client.hgetall("done").items() for _ in range(int(times)))
    return sorted(map(int, client.lrange("done", 0, -1)))


def test_workers_drain_their_queues(tmp_path_factory: pytest.TempPathFactory) -> None:
    needs("sidekiq", "/usr/bin/sidekiq")
    needs("node", f"{os.environ.get('NODE_PACKAGES')}/node_modules/bullmq")
    cluster = Cluster(tmp_path_factory.mktemp("o"))
    configure(cluster.home, [*"abc"])
    for name in VOTERS:
        settings = cluster.home / name / "node.toml"
        settings.write_text(settings.read_text().replace("[node]", '[node]\ndisk_max = "36MiB"'))
        # So that fewer pushes fill it.
        (cluster.home / name / "data").mkdir()
        (cluster.home / name / "data/ballast").write_bytes(bytes(21 << 20))
    without_copies = {"OUTRIGGER__STORE__COPY_SIZE_MAX": "0B"}
    with running(cluster, [*"abc", *VOTERS], PATIENT, without_copies), contextlib.ExitStack() as stack:
        hand_in_jobs(cluster)
        # The journal and SQLite's log give space back after a refusal.
        while not is_full(cluster.client("other", "voter-0")):
            pass
        for name, command in WORKERS.items():
            stack.enter_context(workers(cluster, name, *command, nodes="b"))
        for name in WORKERS:
            wait_for(f"{name} has not done", lambda name=name: set(JOBS) - set(done(cluster, name)))
            assert done(cluster, name) == list(JOBS)
        until(lambda: cluster.client("bullmq").zcard("bull:jobs:completed") == len(JOBS))
        until(lambda: cluster.client("rq").zcard("rq:finished:default") == len(JOBS))
        until(lambda: len(cluster.client("celery").keys("celery-task-meta-*")) == len(JOBS))
