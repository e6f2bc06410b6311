"""Limits that Redis does not have: a command is carried out whole or refused, and a full disk stops no worker."""

import contextlib
import itertools
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from failures import WITHOUT_COPIES, Installation, until

PATIENT = '[timeouts]\npropose = "30s"\n'
SMALL_VALUES = 'value_size_max = "64KiB"\n'
OWN_ERRORS = [
    "cmsgpack.unpack(('\\1'):rep(7500))",
    "cmsgpack.unpack(('\\145'):rep(1500) .. '\\1')",
    "struct.unpack(('b'):rep(7500), ('x'):rep(7500))",
    "local text = ('x'):rep(6 * 2^20) cjson.encode({text, text, text})",
    "cjson.decode_max_depth(2000) cjson.decode(('['):rep(1500) .. (']'):rep(1500))",
    "('a'):rep(300):match(('a?'):rep(300))",
    "('x'):rep(1e8)",
    "collectgarbage('count')",
    "coroutine.create(function() end)",
    "string.dump(function() end)",
    "redis.acl_check_cmd('get', 'k')",
]
OWN_REFUSALS = [
    ("SETRANGE", "text", 9 << 20, "x"),
    ("SETBIT", "text", 100_000_000, 1),
    ("APPEND", "longest", "x"),
    ("SET", "k" * 20_000, 1),
    ("COPY", "longest", "copy", "DB", 1),
    ("OBJECT", "IDLETIME", "longest"),
    ("SWAPDB", 0, 1),
    ("MEMORY", "STATS"),
    ("FLUSHALL",),
]
SHARED_ERRORS = ["error('x')", "unpack({}, 1, 9000)", "cjson.decode('?')", "local _ = nothing", "redis.call('nothing')"]
SHARED_REFUSALS = [("LPUSH", "longest", 1), ("INCRBYFLOAT", "text", "x"), ("SETRANGE", "text", 1 << 30, "x")]


def is_job_kept(client, command):
    """Whether a pop is undone if this command of a `MULTI`, or this part of a script, follows it."""
    client.pipeline().delete("jobs").rpush("jobs", "job").execute()
    with contextlib.suppress(redis.ResponseError):
        if isinstance(command, str):
            client.eval(f"redis.call('RPOP', KEYS[1]) do {command} end", 1, "jobs")
        else:
            client.pipeline().rpop("jobs").execute_command(*command).execute()
    return client.llen("jobs") == 1


def call(function, words):
    return f"redis.{function}({', '.join(map(repr, words))})"


def test_a_command_is_carried_out_as_a_whole_or_refused(install):
    settings = f"[store]\n{SMALL_VALUES}{PATIENT}"
    installation = install(settings, WITHOUT_COPIES + SMALL_VALUES + PATIENT, voters=settings).start()
    voter, *pods = [node.redis() for node in (installation.voters[0], *installation.pods)]
    voter.setrange("longest", (64 << 10) - 1, "x")

    for step in OWN_ERRORS:
        step = step if step[0] != "(" else f"local _ = {step}"
        assert is_job_kept(voter, step), step
        assert is_job_kept(pods[1], f"pcall(function() {step} end)"), step
    for client, words in zip([voter, *pods] * len(OWN_REFUSALS), OWN_REFUSALS, strict=False):
        for command in (words, call("call", words), call("pcall", words)):
            assert is_job_kept(client, command), str(command)[:100]
    for command in SHARED_ERRORS + SHARED_REFUSALS + [call("call", words) for words in SHARED_REFUSALS]:
        assert not is_job_kept(voter, command), command

    # These were split into single writes.
    voter.set("0", "before")
    with pytest.raises(redis.ResponseError, match="at most 131072 keys"):
        voter.delete(*range(131_073))
    with pytest.raises(redis.ResponseError, match="at most 131072 keys"):
        voter.mset(dict.fromkeys(range(131_073), ""))
    assert voter.get("0") == b"before"

    # Two such scripts both took the only place.
    with pytest.raises(redis.ResponseError, match="may not add a key that its search"):
        pods[1].eval("if #redis.call('KEYS', 'place:*') < 1 then redis.call('SET', 'place:a', 1) end", 0)
    # Dramatiq searches for what dead workers have left, and then queues a job.
    assert pods[1].eval("redis.call('KEYS', 'place:*') return redis.call('RPUSH', 'jobs', 1)", 0) == 1
    # And two of these both left. Each waits, so that they overlap.
    leave = """local others = #redis.call('KEYS', 'on-call:*') - 1
        repeat until os.clock() > 0.2
        return others > 0 and redis.call('DEL', KEYS[1]) or 0"""
    voter.mset({"on-call:0": 1, "on-call:1": 1})
    with ThreadPoolExecutor() as threads:
        assert sorted(threads.map(lambda n: (voter, pods[0])[n].eval(leave, 1, f"on-call:{n}"), range(2))) == [0, 1]
    assert pods[1].eval("return redis.call('DEL', unpack(redis.call('KEYS', 'on-call:*')))", 0) == 1


def is_refused(client, *words):
    try:
        client.execute_command(*words)
    except redis.ResponseError as error:
        assert str(error).startswith("DISKFULL"), error
        return True
    return False


@pytest.fixture(params=["disk_max", "tmpfs"])
def small_disks(request, tmp_path_factory):
    # Without a relay, which would take longer to fill the disks than the nodes do.
    installation = Installation(tmp_path_factory.mktemp("f"), None, [PATIENT, WITHOUT_COPIES + PATIENT], PATIENT)
    with contextlib.ExitStack() as stack:
        for node in installation.voters:
            data = node.directory / "data"
            data.mkdir()
            if request.param == "disk_max":
                node.settings.write_text(node.settings.read_text().replace("[node]", '[node]\ndisk_max = "146MiB"'))
            elif subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m", "tmpfs", data], check=False).returncode:
                pytest.skip("mount: needs the right to mount")
            else:
                stack.callback(subprocess.run, ["umount", "-l", data], check=True)
            # So that fewer jobs fill it. A smaller disk would keep a smaller margin than real volumes do.
            (data / "ballast").write_bytes(bytes(88 << 20))
        for node in installation.nodes:
            stack.callback(node.stop)
        yield installation.start()


def test_a_queue_that_has_filled_the_disks_is_drained(small_disks):
    installation = small_disks
    clients = voter, *pods = [node.redis() for node in (installation.voters[0], *installation.pods)]
    for prefix, count in (("small", 20), ("paged", 1_000)):
        voter.rpush(f"{prefix}:list", *[f"{n:020}" for n in range(count)])
        voter.hset(f"{prefix}:hash", mapping=dict.fromkeys(range(count), "x" * 20))
        voter.zadd(f"{prefix}:zset", {f"{n:020}": n for n in range(count)})
    for _ in range(9):
        voter.xadd("stream", {"job": 1})
    voter.xgroup_create("stream", "workers", 0)

    jobs = []

    def push(size):
        batch = [os.urandom(size) for _ in range(4)]
        if is_refused(voter, "RPUSH", "queue", *batch):
            return False
        jobs.extend(batch)
        return True

    def is_full():
        before = len(jobs)
        for size in (100_000, 10_000):
            while push(size):
                pass
        return len(jobs) == before

    # The journal and SQLite's log give space back after a refusal.
    while not is_full():
        pass

    for n, client in enumerate(clients):
        # What workers write when they start, and about a job.
        assert client.hset(f"worker:{n}", "state", "idle") and client.set(f"lock:{n}", "token", nx=True, ex=60)
        assert client.pipeline().zadd("started", {n: 1}).setex(f"result:{n}", 60, "done").execute() == [1, True]
        for prefix in ("small", "paged"):
            assert client.lpop(f"{prefix}:list") and client.ltrim(f"{prefix}:list", 1, -1)
            assert client.hdel(f"{prefix}:hash", n) and client.zpopmin(f"{prefix}:zset")
        ((_, [(entry, _)]),) = client.xreadgroup("workers", "me", {"stream": ">"}, count=1)
        assert client.xack("stream", "workers", entry) and client.xtrim("stream", maxlen=8 - n, approximate=False)
        assert client.brpop("queue", 1)[1] == jobs.pop()
        assert client.lmove("queue", f"active:{n}", "RIGHT", "LEFT") == jobs.pop()

    # Then a program that looks like a worker takes the rest. That must leave room for pops.
    for field in range(10_000):
        if is_refused(voter, "HSET", "unacked", field, os.urandom(40_000)):
            break
    else:
        pytest.fail("the disks took more than they have")
    taken = []
    while popped := clients[len(taken) // 5 % 3].lpop("queue", 5):
        taken += popped
    assert taken == jobs
    assert voter.delete("unacked")
    until(lambda: push(100_000))
    for node in installation.voters:
        assert "wait in memory for their shard file" not in node.log.read_text()


def test_a_small_full_disk_is_drained_in_large_pops(tmp_path_factory):
    """The receipt of a forwarded pop repeats its jobs. That used up the room for pops, which were then refused."""
    installation = Installation(tmp_path_factory.mktemp("f"), None, [WITHOUT_COPIES + PATIENT], PATIENT)
    with contextlib.ExitStack() as stack:
        for node in installation.voters:
            node.settings.write_text(node.settings.read_text().replace("[node]", '[node]\ndisk_max = "20MiB"'))
        for node in installation.nodes:
            stack.callback(node.stop)
        pod, jobs, before = installation.start().pods[0].redis(), [], None
        while before != len(jobs):
            before = len(jobs)
            while not is_refused(pod, "RPUSH", "queue", *(batch := [os.urandom(5_000) for _ in range(20)])):
                jobs += batch
        taken, counts = [], itertools.cycle([1, 100, 10, 30])
        while popped := pod.lpop("queue", next(counts)):
            taken += popped
        assert len(jobs) > 100 and taken == jobs
