"""For failover.py: the application in one pod. It appends numbered jobs to a list that all pods share, with redis-py.

    failover_program.py SETTINGS

SETTINGS is JSON. With `sentinels`, the program asks these hosts for the primary, and otherwise it uses the plain URL.
It sends the commands `waits` in one piece with each write. It prints `ready` after its first write, and then obeys its input:

    a line          write until the next line, and then print each call as JSON: its job, start, end and error
    another line    print the list as JSON
"""

import json
import select
import sys
import time
from contextlib import suppress
from typing import Any

from redis import Redis, RedisError, Sentinel
from redis.backoff import NoBackoff
from redis.retry import Retry

PAUSE_SECONDS, TIMEOUT_SECONDS, SENTINEL_TIMEOUT_SECONDS = 0.01, 1, 0.1
SERVER_PORT, SENTINEL_PORT, SERVICE = 6379, 26379, "jobs"


def options(timeout: float) -> dict[str, Any]:
    """The library's own retries would hide errors, and could append a job twice."""
    timeouts = {"socket_timeout": timeout, "socket_connect_timeout": timeout}
    return {"decode_responses": True, "retry": Retry(NoBackoff(), 0), **timeouts}


def connect(sentinels: list[str]) -> Redis:
    if not sentinels:
        return Redis.from_url(f"redis://127.0.0.1:{SERVER_PORT}", **options(TIMEOUT_SECONDS))
    addresses = [(host, SENTINEL_PORT) for host in sentinels]
    sentinel = Sentinel(addresses, sentinel_kwargs=options(SENTINEL_TIMEOUT_SECONDS))
    primary: Redis = sentinel.master_for(SERVICE, **options(TIMEOUT_SECONDS))
    return primary


def append(client: Redis, key: str, job: str, waits: list[str]) -> str:
    """The error, or nothing if the write was acknowledged."""
    pipeline = client.pipeline(transaction=False)
    for command in f"RPUSH {key} {job}", *waits:
        pipeline.execute_command(*command.split())  # type: ignore[no-untyped-call]
    try:
        pipeline.execute()
    except RedisError as error:
        # A pipeline puts the command before the server's error.
        return f"{type(error).__name__}: {str(error).rpartition('caused error: ')[2]}"
    return ""


def main() -> None:
    settings = json.loads(sys.argv[1])
    client, waits = connect(settings["sentinels"]), settings["waits"]

    def has_input(seconds: float) -> bool:
        return bool(select.select([sys.stdin], [], [], seconds)[0])

    while append(client, "ready", "1", waits):
        if has_input(0.1):
            return
    print("ready", flush=True)
    input()
    calls: list[tuple[str, float, float, str]] = []
    while not has_input(PAUSE_SECONDS):
        job, began = f"{settings['name']}-{len(calls)}", time.monotonic()
        error = append(client, "jobs", job, waits)
        calls.append((job, began, time.monotonic(), error))
    input()
    print(json.dumps(calls), flush=True)
    with suppress(EOFError):
        input()
        print(json.dumps(connect(settings["sentinels"]).lrange("jobs", 0, -1)), flush=True)


if __name__ == "__main__":
    main()
