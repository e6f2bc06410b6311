"""With OUTRIGGER_REPLICATION=log: what is popped for a client that is gone goes back, unless its queue has gone too."""

import contextlib
from collections.abc import Callable

import pytest
import redis
from failures import Installation, paused, until
from test_log import PATIENT, blocked, leader, on_log  # noqa: F401

# For each queue: the commands that follow its push, and what it holds in the end.
QUEUES: dict[str, tuple[list[str], list[bytes]]] = {
    "deleted": (["DEL deleted"], []),
    "renamed": (["RENAME renamed elsewhere"], []),
    "replaced": (["RPUSH other x", "RENAME other replaced"], [b"x"]),
    "stored": (["RPUSH unsorted 2 1", "SORT unsorted STORE stored"], [b"1", b"2"]),
    "ended": (["PEXPIRE ended 0"], []),
    "past": (["PEXPIREAT past 1"], []),
    "overwritten": (["SET overwritten x PXAT 1"], []),
    "cleared": (["LPOP cleared", "SUNIONSTORE cleared none"], []),
    "expired": (["PEXPIRE expired 1"], []),
    "extended": (["EXPIRE extended 900"], [b"a", b"b"]),
    "drained": (["LPOP drained"], [b"a"]),
    "kept": (["DELEX kept IFEQ x", "RPUSH kept c"], [b"a", b"b", b"c"]),
}


@pytest.mark.parametrize("flush", [[], ["MULTI", "FLUSHDB", "EXEC"]], ids=["keys", "flush"])
def test_the_jobs_for_a_pod_that_has_died_go_back_unless_their_queues_have_gone(
    install: Callable[..., Installation], flush: list[str]
) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), client = installation.pods, leader(installation).redis()
    with contextlib.ExitStack() as workers:
        for queue in (*QUEUES, "brief", "jobs", "jobs"):
            workers.enter_context(pod.connect()).sendall(f"BLPOP {queue} 0\r\n".encode())
        blocked(pod, len(QUEUES) + 3)
        pod.stop()
    commands = [
        command for queue, (after, _) in QUEUES.items() for command in ("MULTI", f"RPUSH {queue} a b", f"EXPIRE {queue} 600", "EXEC", *after)
    ]
    pipeline = client.pipeline(transaction=False)
    for command in (*commands, "MULTI", "RPUSH brief a", "PEXPIRE brief 200", "EXEC", *flush, "RPUSH jobs a b c"):
        pipeline.execute_command(*command.split())
    pipeline.execute(raise_on_error=False)
    until(lambda: client.llen("jobs") == 3)
    assert client.lrange("jobs", 0, -1) == [b"a", b"b", b"c"] and not client.exists("brief")
    assert {queue: client.lrange(queue, 0, -1) for queue in QUEUES} == {queue: [] if flush else left for queue, (_, left) in QUEUES.items()}
    assert flush or 0 < client.ttl("drained") <= 600 < client.ttl("extended")


def test_the_next_leader_puts_back_a_job_for_a_pod_that_has_died(install: Callable[..., Installation]) -> None:
    installation = install(PATIENT, voters=PATIENT).start()
    (pod,), first = installation.pods, leader(installation)
    client = next(voter for voter in installation.voters if voter is not first).redis()
    with pod.connect() as worker:
        worker.sendall(b"BLPOP jobs 0\r\n")
        blocked(pod, 1)
        pod.stop()
    # The entry of the last write comes after the one that calls the reply withheld.
    assert client.rpush("jobs", "job") == 1 and client.blpop(["none"], 0.1) is None and client.set("later", 1)
    first.stop()
    until(lambda: client.lrange("jobs", 0, -1) == [b"job"])


@pytest.mark.parametrize("pop", ["BLPOP {} 0", "LPOP {}", "LMPOP 1 {} LEFT"])
def test_a_job_whose_client_has_left_during_an_outage_goes_back_unless_it_was_deleted(
    install: Callable[..., Installation], pop: str
) -> None:
    installation = install('[timeouts]\npropose = "200ms"\n', voters=PATIENT).start()
    (pod,), first = installation.pods, leader(installation)
    client, other, elsewhere = first.redis(), pod.redis(), pod.redis()
    assert elsewhere.select(1)
    # A shard with a worker waits out an outage.
    assert other.blpop(["none"], 0.01) is None and other.pipeline().rpush("jobs", "job").expire("jobs", 600).rpush("deleted", "job").execute()
    with contextlib.ExitStack() as workers, pod.connect() as deleter:
        with paused(*(voter for voter in installation.voters if voter is not first)):
            for queue in ("jobs", "deleted"):
                worker = workers.enter_context(pod.connect())
                worker.sendall(f"CLIENT SETNAME worker\r\n{pop.format(queue)}\r\n".encode())
                assert worker.recv(100) == b"+OK\r\n"
            deleter.sendall(b"DEL deleted\r\n")
            # That takes the pod's timeout, so the pops are late.
            with pytest.raises(redis.ResponseError, match=r"NOQUORUM|TIMEOUT"):
                elsewhere.incr("count")
            workers.close()
        assert deleter.recv(100) in (b":0\r\n", b":1\r\n")
    until(lambda: "worker" not in [entry["name"] for entry in other.client_list()])
    assert client.lrange("jobs", 0, -1) == [b"job"] and client.ttl("jobs") > 0 and not client.exists("deleted")
