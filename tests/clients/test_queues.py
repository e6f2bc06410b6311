"""Job queues as they come, with a worker beside each node. Every job is done once.

Workers in processes of their own import this file, and find their node in REDIS_URL.
"""

import asyncio
import contextlib
import datetime
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest
import redis
from conftest import PATIENCE, Cluster, needs_gem, until, wait_for

HERE = pathlib.Path(__file__).parent
JOBS = range(12)


def double(number: int) -> int:
    with redis.from_url(os.environ["REDIS_URL"], socket_timeout=None) as client:
        client.rpush("done", number)
    return 2 * number


def urls(cluster: Cluster, namespace: str) -> list[str]:
    return [cluster.tcp_url(namespace, node) for node in "abc"]


def patient_urls(cluster: Cluster, namespace: str) -> list[str]:
    """For redis-py, which by default gives up after five seconds, even in a blocking pop."""
    return [f"{url}?socket_timeout={2 * PATIENCE}" for url in urls(cluster, namespace)]


def assert_each_done_once(cluster: Cluster, namespace: str) -> None:
    client = cluster.client(namespace)
    wait_for("jobs left", lambda: max(len(JOBS) - client.llen("done"), 0))
    assert sorted(map(int, client.lrange("done", 0, -1))) == list(JOBS)


@contextlib.contextmanager
def workers(cluster: Cluster, namespace: str, *command: str, nodes: str = "abc") -> Iterator[None]:
    """Runs the command beside each node. `{}` in it stands for the node's name."""
    started = [
        subprocess.Popen(
            [word.replace("{}", node) for word in command],
            cwd=HERE,
            env=os.environ | {"REDIS_URL": cluster.tcp_url(namespace, node)},
            # Not a session: Linux's autogroups would give each worker as much processor time as all nodes and tests together.
            process_group=0,
            stdin=subprocess.DEVNULL,
        )
        for node in nodes
    ]
    try:
        yield
        assert [worker.poll() for worker in started] == [None] * len(nodes), namespace
    finally:
        for worker in started:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()


def needs(program: str, library: str) -> None:
    if not shutil.which(program) or not os.path.exists(library):
        pytest.skip(f"needs {program} and {library}")


def test_rq(observers: Cluster) -> None:
    import rq

    queues = [rq.Queue(connection=redis.from_url(url, socket_timeout=PATIENCE)) for url in urls(observers, "rq")]
    with workers(observers, "rq", sys.executable, "-c", "import test_queues; test_queues.rq_worker(True)"):
        until(lambda: rq.Worker.count(queue=queues[0]) == 3)
        jobs = [queues[number % 3].enqueue(double, number) for number in JOBS[:-2]]
        jobs.append(queues[2].enqueue_in(datetime.timedelta(seconds=1), double, JOBS[-2]))
        jobs.append(queues[1].enqueue(double, JOBS[-1], depends_on=jobs[-1]))
        failing = queues[0].enqueue("math.sqrt", -1, retry=rq.Retry(max=1))
        repeated = queues[2].enqueue("math.sqrt", 4, repeat=rq.Repeat(times=2, interval=1))
        assert_each_done_once(observers, "rq")
        # With a timeout, this waits in XREAD.
        assert [job.latest_result(PATIENCE // 2).return_value for job in jobs] == [2 * number for number in JOBS]
        until(lambda: queues[1].failed_job_registry.get_job_ids() == [failing.id])
        assert "ValueError" in failing.latest_result().exc_string
        until(lambda: [result.return_value for result in repeated.results()] == [2, 2, 2])


def rq_worker(with_scheduler: bool = False) -> None:
    import rq

    rq.Worker(["default"], connection=redis.from_url(os.environ["REDIS_URL"])).work(with_scheduler=with_scheduler)


def test_arq(cluster: Cluster) -> None:
    import arq

    async def job(context: dict, number: int) -> int:
        await context["redis"].rpush("done", number)
        return 2 * number

    async def run() -> None:
        settings = [arq.connections.RedisSettings.from_dsn(url) for url in urls(cluster, "arq")]
        pools = [await arq.create_pool(each) for each in settings]
        functions = [arq.func(job, name="job")]
        jobs = [await pools[n % 3].enqueue_job("job", n, _job_id=str(n), _defer_by=n / 100) for n in JOBS]
        assert await pools[0].enqueue_job("job", 0, _job_id="0") is None
        options = {"burst": True, "handle_signals": False, "poll_delay": 0.05}
        await asyncio.gather(*(arq.Worker(functions, redis_settings=each, **options).main() for each in settings))
        assert [await each.result(PATIENCE, poll_delay=0.05) for each in jobs] == [2 * number for number in JOBS]

    asyncio.run(run())
    assert_each_done_once(cluster, "arq")


def total(numbers: list[int]) -> int:
    return sum(numbers)


def length(text: str) -> int:
    return len(text)


def celery_app(url: str):  # noqa: ANN201
    import celery

    app = celery.Celery(broker=url, backend=url, set_as_current=False)
    app.task(double, name="double", shared=False)
    app.task(total, name="sum", shared=False)
    app.task(length, name="length", shared=False)
    return app


def test_celery(cluster: Cluster) -> None:
    import celery

    apps = [celery_app(url) for url in urls(cluster, "celery")]
    start = "import os, test_queues; test_queues.celery_app(os.environ['REDIS_URL']).worker_main"
    with workers(cluster, "celery", sys.executable, "-c", start + "('worker -c 1 -n {}@here'.split())"):
        # An answer is pushed and popped, which may outlast the default second. A ping before a worker is up costs the whole timeout.
        wait_for("a worker does not answer", lambda: len(apps[0].control.ping(limit=3, timeout=5)) != 3)
        results = [apps[number % 3].send_task("double", [number], countdown=number % 2) for number in JOBS[:8]]
        assert [result.get(PATIENCE) for result in results] == [2 * number for number in JOBS[:8]]
        parts = [apps[1].signature("double", [number]) for number in JOBS[8:]]
        assert celery.chord(parts, app=apps[1])(apps[1].signature("sum")).get(PATIENCE) == 2 * sum(JOBS[8:])
        assert_each_done_once(cluster, "celery")


def test_dramatiq(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    monkeypatch.setenv("REDIS_URL", cluster.tcp_url("dramatiq"))
    actors = []
    with contextlib.ExitStack() as stack:
        for url in patient_urls(cluster, "dramatiq"):
            # Every call looks after dead workers, with `KEYS`.
            broker = RedisBroker(url=url, maintenance_chance=1_000_000)
            broker.client.zadd("dramatiq:__heartbeats__", {"dead": 0})
            broker.add_middleware(Results(backend=RedisBackend(url=url)))
            actors.append(dramatiq.actor(double, broker=broker, store_results=True))
            worker = dramatiq.Worker(broker, worker_threads=2, worker_timeout=100)
            worker.start()
            stack.callback(worker.stop)
        sent = [actors[number % 3].send_with_options(args=(number,), delay=number % 2 * 100 or None) for number in JOBS]
        backend = actors[0].broker.get_results_backend()
        results = [message.get_result(backend=backend, block=True, timeout=PATIENCE * 1000) for message in sent]
    assert results == [2 * number for number in JOBS]
    assert_each_done_once(cluster, "dramatiq")


@pytest.mark.parametrize("kind", ["RedisHuey", "PriorityRedisHuey"])
def test_huey(cluster: Cluster, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import huey

    monkeypatch.setenv("REDIS_URL", cluster.tcp_url(kind))
    hueys = [getattr(huey, kind)(url=url) for url in patient_urls(cluster, kind)]
    tasks = [each.task()(double) for each in hueys]
    is_over = threading.Event()

    def consume(each: huey.Huey) -> None:
        worker = huey.consumer.Worker(each, is_over, default_delay=0.01, max_delay=0.01, backoff=1)
        while not is_over.is_set():
            worker.loop()

    threads = [threading.Thread(target=consume, args=(each,)) for each in hueys]
    for thread in threads:
        thread.start()
    try:
        results = [tasks[number % 3](number) for number in JOBS]
        assert [result.get(blocking=True, timeout=PATIENCE) for result in results] == [2 * number for number in JOBS]
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    assert_each_done_once(cluster, kind)


def test_sidekiq(cluster: Cluster) -> None:
    needs("sidekiq", "/usr/bin/sidekiq")
    with workers(cluster, "sidekiq", "sidekiq", "-c", "2", "-r", "./sidekiq.rb"):
        subprocess.run(["ruby", HERE / "sidekiq.rb", *urls(cluster, "sidekiq")], timeout=2 * PATIENCE, check=True)
        assert_each_done_once(cluster, "sidekiq")


def test_resque(observers: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    needs_gem(monkeypatch, "resque.rb")
    with workers(observers, "resque", "ruby", "resque.rb", "{}"):
        subprocess.run(["ruby", HERE / "resque.rb", *urls(observers, "resque")], timeout=2 * PATIENCE, check=True)
        assert_each_done_once(observers, "resque")


def test_laravel(cluster: Cluster) -> None:
    needs("php", "/usr/share/php/Illuminate/Queue")
    with workers(cluster, "laravel", "php", "laravel.php"):
        subprocess.run(["php", HERE / "laravel.php", *urls(cluster, "laravel")], timeout=2 * PATIENCE, check=True)
        assert_each_done_once(cluster, "laravel")


def run_with_npm_package(cluster: Cluster, package: str, file: str) -> None:
    """Runs the file with the nodes' URLs, in a namespace that is named after the package."""
    packages = os.environ.get("NODE_PACKAGES", "NODE_PACKAGES")
    needs("node", f"{packages}/node_modules/{package}")
    command, program = ["node", "--input-type=module", "-", *urls(cluster, package)], (HERE / file).read_text()
    subprocess.run(command, input=program, text=True, cwd=packages, timeout=5 * PATIENCE, check=True)


def test_bull(cluster: Cluster) -> None:
    run_with_npm_package(cluster, "bull", "bull.mjs")
    assert_each_done_once(cluster, "bull")


def test_bullmq(observers: Cluster) -> None:
    run_with_npm_package(observers, "bullmq", "bullmq.mjs")
    assert_each_done_once(observers, "bullmq")


def test_the_example_of_a_queue() -> None:
    packages = f"{os.environ.get('NODE_PACKAGES')}/node_modules"
    needs("node", f"{packages}/bullmq")
    env = os.environ | {"NODE_PATH": packages, "OUTRIGGER__TIMEOUTS__PROPOSE": "30s"}
    command = [HERE / "../../client/examples/queue/run", "30"]
    printed = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, timeout=5 * PATIENCE, check=True).stdout
    assert "Killed node c" in printed
    assert printed.splitlines()[-1] == "30 jobs acknowledged, 30 of them finished"


def test_node_resque(cluster: Cluster) -> None:
    """The port of Resque to Node.js. Resque itself is in neither Debian nor npm."""
    run_with_npm_package(cluster, "node-resque", "node_resque.mjs")
    assert_each_done_once(cluster, "node-resque")
