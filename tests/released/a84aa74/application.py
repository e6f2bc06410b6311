"""An application with redis-py, on the node at ./outrigger.sock."""

import redis


def connect(user: str, protocol: int) -> redis.Redis:
    return redis.Redis(
        unix_socket_path="outrigger.sock",
        username=user,
        password="any",
        protocol=protocol,
        decode_responses=True,
        socket_timeout=60,
    )


def work(protocol: int) -> None:
    web = connect("acme/web", protocol)
    events = web.pubsub()
    events.subscribe("__keyspace@0__:session")
    assert events.get_message(timeout=60)["type"] == "subscribe"
    assert web.set("session", "ada", ex=3600, nx=True)
    assert events.get_message(timeout=60)["data"] == "set"
    events.close()
    assert web.set("session", "bob", nx=True) is None
    assert 3000 < web.ttl("session") <= 3600
    assert web.persist("session")

    assert web.mset({"id/42": "alice", "visits": 1})
    assert web.pipeline().incrby("visits", 2).append("id/42", "!").execute() == [3, 6]
    assert web.mget("id/42", "nothing") == ["alice!", None]
    assert web.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")(["visits"], [4]) == 7
    with web.lock("report", timeout=300):
        assert not web.lock("report").acquire(blocking=False)
    web.restore("copy", 0, web.dump("visits"))
    assert web.getdel("copy") == "7"
    assert sorted(web.scan_iter(count=2)) == ["id/42", "session", "visits"]

    assert connect("acme/*", protocol).set("wf/web/1", "started")
    assert web.get("wf/web/1") == "started"
    assert web.flushdb()
    assert web.dbsize() == 0


work(protocol=2)
work(protocol=3)
