"""An application with redis-py, on the node at ./outrigger.sock and at the TCP port in PORT."""

import concurrent.futures
import os

import redis


def connect(user: str, protocol: int, db: int = 0) -> redis.Redis:
    url = f"redis://{user.replace('/', '%2F')}:any@127.0.0.1:{os.environ['PORT']}/{db}"
    return redis.Redis.from_url(url, protocol=protocol, decode_responses=True, socket_timeout=60)


def collections(web: redis.Redis, count: int) -> None:
    names = [f"{n:0100}" for n in range(count)]
    assert web.hset("hash", mapping=dict.fromkeys(names, 1)) == count
    assert web.hincrby("hash", names[1], 2) == 3 and web.hdel("hash", names[0]) == 1
    assert web.hgetall("hash") == dict(web.hscan_iter("hash")) == dict.fromkeys(names[1:], "1") | {names[1]: "3"}

    assert web.rpush("list", *names) == count
    assert web.lpop("list") == names[0] and web.lmove("list", "list", "RIGHT", "LEFT") == names[-1]
    assert web.lrange("list", 0, -1) == [names[-1], *names[1:-1]]
    assert web.sort("list", alpha=True, start=0, num=2) == names[1:3]

    assert web.sadd("set", *names) == count and web.smove("set", "other", names[0])
    assert set(web.smembers("set")) == set(names[1:]) and set(web.sunion("set", "other")) == set(names)

    assert web.zadd("zset", {name: -n for n, name in enumerate(names)}) == count
    assert web.zincrby("zset", 0.5, names[0]) == 0.5 and web.zrank("zset", names[1]) == count - 2
    assert web.zrange("zset", 0, -1) == names[::-1] and web.zrangebyscore("zset", -2, -1) == [names[2], names[1]]

    assert [web.type(kind) for kind in ("hash", "list", "set", "zset")] == ["hash", "list", "set", "zset"]
    assert web.expire("zset", 3600) and web.rename("zset", "ranks") and 3000 < web.ttl("ranks") <= 3600
    web.restore("copy", 0, web.dump("hash"))
    assert web.hlen("copy") == count - 1
    assert web.delete("hash", "list", "set", "other", "ranks", "copy") == 6


def transactions(web: redis.Redis, other: redis.Redis) -> None:
    many = web.pipeline()
    for n in range(200):
        many.set(f"many/{n}", n)
    assert many.execute() == [True] * 200
    with web.pipeline() as watching:
        watching.watch("many/0")
        other.incr("many/0")
        watching.multi()
        try:
            watching.set("many/0", "lost").execute()
        except redis.WatchError:
            pass
    assert web.get("many/0") == "1"
    enqueue = web.register_script(
        "return redis.call('RPUSH', 'jobs', cjson.encode({id = redis.call('INCR', KEYS[1])}))"
    )
    with concurrent.futures.ThreadPoolExecutor(1) as worker:
        job = worker.submit(other.blmove, "jobs", "taken", 0)
        assert enqueue(["many/0"]) == 1
        assert job.result() == '{"id":2}'
    with web.lock("report", timeout=300) as lock:
        assert lock.extend(60) and not other.lock("report").acquire(blocking=False)


def messages(web: redis.Redis, other: redis.Redis) -> None:
    with other.pubsub() as heard:
        heard.psubscribe("news.*")
        assert heard.get_message(timeout=60)["type"] == "psubscribe"
        assert web.publish("news.shop", "open") == 1
        web.pipeline().set("state", "closed").publish("news.shop", "closed").execute()
        assert [heard.get_message(timeout=60)["data"] for _ in range(2)] == ["open", "closed"]


def work(protocol: int) -> None:
    web, other = connect("acme/web", protocol), connect("acme/web~quorum", protocol)
    collections(web, 5)
    collections(web, 400)
    transactions(web, other)
    messages(web, other)
    assert web.geoadd("towns", [13.361389, 38.115556, "Palermo", 15.087269, 37.502669, "Catania"]) == 2
    assert round(web.geodist("towns", "Palermo", "Catania", "km")) == 166

    third = connect("acme/web", protocol, db=3)
    assert third.set(b"\xff", "no text") and third.get(b"\xff") == "no text" and web.get(b"\xff") is None
    by_socket = redis.Redis(unix_socket_path="outrigger.sock", username="acme/web.3", password="any", socket_timeout=60)
    assert by_socket.keys() == [b"\xff"]
    assert web.flushall()
    assert web.dbsize() == third.dbsize() == 0


work(protocol=2)
work(protocol=3)
