"""An application with redis-py, on the node at the TCP port in PORT."""

import os

import redis


def connect(user: str, name: str | None = None) -> redis.Redis:
    url = f"redis://acme%2F{user}:any@127.0.0.1:{os.environ['PORT']}"
    return redis.Redis.from_url(url, protocol=2, decode_responses=True, socket_timeout=60, client_name=name)


def reads(web: redis.Redis) -> None:
    readers = [connect(user) for user in ("web", "web~local", "web~quorum")]
    for stock in ("3", "2"):
        assert web.mset({"apples": stock, "pears": stock})
        for reader in readers:
            assert [reader.get("apples") for _ in range(3)] == [stock] * 3
            assert reader.mget("apples", "pears") == [stock, stock] and reader.dbsize() == 2
    assert web.delete("apples", "pears") == 2


def pipeline(web: redis.Redis) -> None:
    commands = web.pipeline(transaction=False).set("order", "apples").incr("order").rpush("jobs", "order").get("order")
    written, failed, *others = commands.execute(raise_on_error=False)
    assert written and isinstance(failed, redis.ResponseError) and others == [1, "apples"]
    assert web.wait(0, 0) == 0 and web.waitaof(1, 0, 0) == [1, 0]


def watch(web: redis.Redis) -> None:
    """A key that came and went has changed."""
    with web.pipeline() as transaction:
        transaction.watch("running")
        assert web.set("running", 1) and web.delete("running")
        transaction.multi()
        try:
            transaction.set("result", "expired").execute()
        except redis.WatchError:
            pass
    assert not web.exists("result")


def work(web: redis.Redis) -> None:
    reads(web)
    pipeline(web)
    watch(web)
    assert "worker" in [client["name"] for client in connect("web").client_list()]
    assert "xadd" in web.command_list(pattern="xa*") and "get" not in web.command_list(pattern="xa*")
    assert web.config_set("maxmemory-policy", "noeviction")
    assert "redis_version:" in web.eval("return redis.call('INFO', 'server')", 0)
    assert web.flushdb() and web.dbsize() == 0


work(connect("web", "worker"))
