"""BullMQ, RQ and Socket.IO's streams adapter beside three nodes, which are killed and paused in turn.

Beside each node, each program hands in as many jobs as the file `wanted` says, and has a worker or a listener.
They note what happens in the files PROGRAM.WHAT.NODE, so that it can be read whichever node is away.
"""

import contextlib
import itertools
import multiprocessing
import os
import pathlib
import signal
import sys
import time

import pytest
import redis
from conftest import PATIENCE, PATIENT, Cluster, deployed, serving, wait_for
from test_queues import needs, rq_worker, workers
from test_workers_outlive import Nodes, has_worker, own_cluster

PROGRAMS = ["bullmq", "rq", "socket.io"]
JOBS_AT_A_TIME = 2


def note(what: str, word: object) -> None:
    folder, node = sys.argv[1:]
    with open(f"{folder}/rq.{what}.{node}", "a") as file:
        file.write(f"{word}\n")


def rq_pod() -> None:
    """What pod.cjs is for the others. RQ's worker ends when its connection does, as with Redis: this is its supervisor."""
    import rq

    folder, node = sys.argv[1:]
    queue = rq.Queue(connection=redis.from_url(os.environ["REDIS_URL"], socket_timeout=None))
    # It would wait up to a minute before it connects again.
    rq.Worker.max_connection_wait_time = 1
    worker, numbers, acknowledged = None, itertools.count(1), 0
    while True:
        with contextlib.suppress(redis.RedisError):
            if not (worker and worker.is_alive()) and queue.connection.ping():
                worker = multiprocessing.get_context("fork").Process(target=rq_worker)
                worker.start()
            if acknowledged < int(pathlib.Path(folder, "wanted").read_text()):
                job = f"{node}{next(numbers)}"
                # Without `retry`, a job whose worker has ended counts as failed.
                queue.enqueue(note, "done", job, job_id=job, retry=rq.Retry(max=100), result_ttl=-1)
                acknowledged += 1
                note("acknowledged", job)
                note("calls", acknowledged)
        time.sleep(0.05)


class Pods:
    def __init__(self, folder: pathlib.Path) -> None:
        self.folder, self.wanted = folder, 0
        (folder / "wanted").write_text("0")

    def noted(self, program: str, what: str, nodes: str = "abc") -> set[str]:
        files = self.folder.glob(f"{program}.{what}.[{nodes}]")
        return {line for file in files for line in file.read_text().split("\n")[:-1]}

    def want_more(self) -> None:
        self.wanted += JOBS_AT_A_TIME
        (self.folder / "next").write_text(str(self.wanted))
        (self.folder / "next").replace(self.folder / "wanted")

    def wait_for_calls(self, nodes: str, count: int) -> None:
        pods = list(itertools.product(PROGRAMS, nodes))
        wait_for("hand in no jobs", lambda: [(p, node) for p, node in pods if len(self.noted(p, "calls", node)) < count])

    def go_on(self, nodes: str) -> None:
        """These nodes take new jobs and do some of them."""
        old = {program: self.noted(program, "acknowledged") for program in PROGRAMS}
        self.want_more()
        self.wait_for_calls(nodes, self.wanted)
        new = {program: self.noted(program, "acknowledged", nodes) - old[program] for program in PROGRAMS}
        wait_for("do no jobs", lambda: [p for p in ("bullmq", "rq") if not new[p] & self.noted(p, "done", nodes)])
        self.wait_until_heard("socket.io", new["socket.io"], nodes)

    def wait_until_heard(self, program: str, ids: set[str], nodes: str = "abc") -> None:
        wait_for(f"{program} has not heard", lambda: [(n, id) for n in nodes for id in ids - self.noted(program, "heard", n)])


def disturb(nodes: Nodes, pods: Pods, name: str, how: signal.Signals) -> None:
    # The signal comes when the node's programs are at the first of their next jobs.
    pods.want_more()
    pods.wait_for_calls(name, pods.wanted - JOBS_AT_A_TIME + 1)
    if how == signal.SIGKILL:
        nodes.stop(name, how)
    else:
        nodes.send(name, how)
    pods.go_on("abc".replace(name, ""))
    if how == signal.SIGKILL:
        nodes.start(name)
    else:
        nodes.send(name, signal.SIGCONT)
    pods.wait_for_calls("abc", pods.wanted)


def left_in_bullmq(client: redis.Redis, acknowledged: set[str]) -> set[str]:
    """The jobs that are not completed, acknowledged or not. The repeated one is always due again."""
    jobs, completed = set(acknowledged), set()
    for queue in "jobs", "limited":
        with client.pipeline() as moment:
            for state in "wait", "active":
                moment.lrange(f"bull:{queue}:{state}", 0, -1)
            for state in "delayed", "waiting-children", "failed", "completed":
                moment.zrange(f"bull:{queue}:{state}", 0, -1)
            *others, last = moment.execute()
        completed |= {job.decode() for job in last}
        jobs |= {job.decode() for state in others for job in state if not job.startswith(b"repeat:")}
    return jobs - completed


def left_in_rq(cluster: Cluster, acknowledged: set[str]) -> set[str]:
    """The jobs that are not finished, acknowledged or not.

    RQ takes back the jobs of a worker that has ended after some minutes, with Redis too.
    Once all workers are idle, this calls what does so, as if those minutes were over.
    """
    import rq

    client = cluster.client("rq~quorum", socket_timeout=PATIENCE)
    queue = rq.Queue(connection=client)
    started, popped = queue.started_job_registry, queue.intermediate_queue
    if not queue.count and all(has_worker(cluster.client("rq", node), "rq") for node in "abc"):
        client.delete(started.cleanup_lock_key)
        started.cleanup(time.time() + 3600)
        for job in popped.get_job_ids():
            client.set(popped.get_first_seen_key(job), time.time() - 3600)
        popped.cleanup(rq.Worker([queue], connection=client, prepare_for_work=False), queue)
    held = {*queue.job_ids, *popped.get_job_ids(), *started.get_job_ids(cleanup=False)}
    failed = set(queue.failed_job_registry.get_job_ids(cleanup=False))
    return held | failed | acknowledged - set(queue.finished_job_registry.get_job_ids(cleanup=False))


@pytest.mark.parametrize("start", [serving, deployed], ids=["voters", "observers"])
def test_each_node_is_killed_and_paused(tmp_path_factory, monkeypatch, start) -> None:
    packages = f"{os.environ.get('NODE_PACKAGES')}/node_modules"
    needs("node", f"{packages}/bullmq")
    monkeypatch.setenv("NODE_PATH", packages)
    pods = Pods(tmp_path_factory.mktemp("pods"))
    in_python = [sys.executable, "-c", f"import {__name__}; {__name__}.rq_pod()"]
    with (
        own_cluster(tmp_path_factory, PATIENT, start) as nodes,
        workers(nodes.cluster, "js", "node", "pod.cjs", str(pods.folder), "{}"),
        workers(nodes.cluster, "rq", *in_python, str(pods.folder), "{}"),
    ):
        wait_for("no greetings", lambda: [node for node in "abc" if len(pods.noted("socket.io", "greeted", node)) < 3])
        pods.go_on("abc")
        for how, name in itertools.product([signal.SIGKILL, signal.SIGSTOP], "abc"):
            disturb(nodes, pods, name, how)

        repeats = len(pods.noted("bullmq", "repeated"))
        acknowledged = {program: pods.noted(program, "acknowledged") for program in PROGRAMS}
        client = nodes.cluster.client("js~quorum", socket_timeout=PATIENCE)
        pods.wait_until_heard("socket.io", acknowledged["socket.io"])
        pods.wait_until_heard("bullmq", acknowledged["bullmq"])
        wait_for("stuck in BullMQ", lambda: left_in_bullmq(client, acknowledged["bullmq"]))
        wait_for("stuck in RQ", lambda: left_in_rq(nodes.cluster, acknowledged["rq"]))
        # The first may have been scheduled before the last fault.
        wait_for("the repeated job has stopped", lambda: len(pods.noted("bullmq", "repeated")) < repeats + 2)
        for program in "bullmq", "rq":
            assert len(acknowledged[program]) >= 3 * pods.wanted
            assert acknowledged[program] <= pods.noted(program, "done")
