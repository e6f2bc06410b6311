"""Job queues with the largest jobs, and with very many."""

import subprocess
import sys

from conftest import PATIENCE, Cluster
from test_queues import HERE, celery_app, needs, run_with_npm_package, urls, workers

VALUE_BYTES_MAX = 8 * 1024 * 1024


def test_celery_runs_a_job_just_below_the_bound(without_copies: Cluster) -> None:
    app, client = celery_app(urls(without_copies, "celery")[0]), without_copies.client("celery")

    def send(length: int):
        return app.send_task("length", ["x" * length], argsrepr="()")

    send(0)
    # The body is in base64.
    length = (VALUE_BYTES_MAX - len(client.rpop("celery"))) // 4 * 3
    result = send(length)
    assert VALUE_BYTES_MAX - 8 < len(client.lindex("celery", 0)) <= VALUE_BYTES_MAX
    start = "import os, test_queues; test_queues.celery_app(os.environ['REDIS_URL']).worker_main('worker -c 1'.split())"
    with workers(without_copies, "celery", sys.executable, "-c", start, nodes="b"):
        assert result.get(2 * PATIENCE) == length


def test_sidekiq_retries_a_job_just_below_the_bound(without_copies: Cluster) -> None:
    needs("sidekiq", "/usr/bin/sidekiq")
    with workers(without_copies, "sidekiq", "sidekiq", "-c", "1", "-r", "./sidekiq_large.rb", nodes="b"):
        command = ["ruby", HERE / "sidekiq_large.rb", urls(without_copies, "sidekiq")[0], str(VALUE_BYTES_MAX)]
        subprocess.run(command, timeout=2 * PATIENCE, check=True)


def test_bullmq_retries_a_job_just_below_the_bound_and_drains_a_long_queue(without_copies: Cluster) -> None:
    run_with_npm_package(without_copies, "bullmq", "bullmq_large.mjs")
