"""An application with redis-py, on the node at the TCP port in PORT."""

import os

import redis

URL = f"redis://acme%2Fweb:any@127.0.0.1:{os.environ['PORT']}"


def sessions(web: redis.Redis) -> None:
    web.hset("sessions", mapping={"ada": 1, "bob": 2, "eve": 3})
    assert web.hexpire("sessions", 3600, "ada", "nobody") == [1, -2]
    assert web.hgetex("sessions", "bob", ex=7200) == ["2"] and web.hsetex("sessions", "cy", 4, ex=7200) == 1
    ada, bob, eve = web.httl("sessions", "ada", "bob", "eve")
    assert 3000 < ada <= 3600 < bob and eve == -1
    assert web.hpersist("sessions", "ada") == [1] and web.hgetdel("sessions", "eve") == ["3"]
    assert sorted(web.hscan("sessions", no_values=True)[1]) == ["ada", "bob", "cy"]


def conditions(web: redis.Redis) -> None:
    assert web.execute_command("MSETEX", 2, "owner", "ada", "since", "now", "EX", 3600) == 1
    assert web.execute_command("DELEX", "owner", "IFEQ", "bob") == 0
    assert web.execute_command("DELEX", "owner", "IFDEQ", web.execute_command("DIGEST", "owner")) == 1
    assert web.set("large", "x" * 4_000_000) and web.set("k" * 10_000, 1) and web.delete("large", "k" * 10_000) == 2


def stream(web: redis.Redis) -> None:
    entry = web.xadd("events", {"order": 1})
    web.xgroup_create("events", "billing", 0)
    assert web.xreadgroup("billing", "ada", {"events": ">"})
    assert web.xackdel("events", "billing", entry, ref_policy="ACKED") == [1] and web.xlen("events") == 0


def without_replies(web: redis.Redis) -> None:
    connection = web.connection_pool.get_connection()
    connection.send_packed_command(
        connection.pack_commands([("CLIENT", "REPLY", "OFF"), ("SET", "quiet", 1), ("CLIENT", "REPLY", "ON")])
    )
    assert connection.read_response() == "OK" and web.get("quiet") == "1"


def work(web: redis.Redis) -> None:
    for part in (sessions, conditions, stream, without_replies):
        part(web)
    assert web.info("server")["redis_version"] == "7.4.0"
    assert sorted(web.eval("return redis.call('KEYS', '*')", 0)) == ["events", "quiet", "sessions", "since"]
    assert web.pipeline().flushdb().dbsize().execute() == [True, 0]


work(redis.Redis.from_url(URL, protocol=2, decode_responses=True, socket_timeout=60))
