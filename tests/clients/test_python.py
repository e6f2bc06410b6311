"""redis-py, and what is built on it."""

import asyncio
import concurrent.futures
import contextlib
import os
import threading
import time

import pytest
import redis
import redis.asyncio
from conftest import Cluster


def at_once(*tasks):
    """Runs each in a thread of its own, and raises what one of them raised."""
    failures = []

    def run(task):
        try:
            task()
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=run, args=(task,)) for task in tasks]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]


def test_commands(cluster):
    for protocol in 2, 3:
        client = cluster.client(f"commands-{protocol}", protocol=protocol, decode_responses=True)
        assert client.set("a", 1, ex=100, nx=True) and not client.set("a", 1, nx=True)
        assert client.incr("a") == 2 and 90 < client.ttl("a") <= 100
        assert client.mget("a", "none") == ["2", None]
        assert client.mset({f"k{n}": n for n in range(50)}) and client.delete("k1", "k2", "none") == 2
        assert len(set(client.scan_iter("k*", count=7))) == 48 == client.dbsize() - 1
        assert client.bitfield("bits").set("u8", "#1", 255).incrby("u8", "#1", 1).execute() == [0, 0]
        assert client.info()["redis_version"] and client.config_get("maxmemory") and client.client_list()


def test_transactions_of_all_nodes_count_each_other(cluster):
    def count_up(pipeline):
        count = int(pipeline.get("count") or 0)
        pipeline.multi()
        pipeline.set("count", count + 1)

    def work(node):
        client = cluster.client("transactions", node)
        return lambda: [client.transaction(count_up, "count") for _ in range(5)]

    at_once(*map(work, "abcabc"))
    assert cluster.client("transactions").get("count") == b"30"


def test_a_lock_has_one_holder(cluster):
    inside, most = 0, 0

    def work(node):
        nonlocal inside, most
        client = cluster.client("locks", node)
        for _ in range(3):
            with client.lock("lock", timeout=60, blocking_timeout=60):
                inside += 1
                most = max(most, inside)
                time.sleep(0.01)
                inside -= 1

    at_once(*(lambda node=node: work(node) for node in "abcabc"))
    assert most == 1
    lock = cluster.client("locks").lock("other", timeout=300)
    assert lock.acquire() and lock.extend(10) and lock.reacquire() and lock.owned()
    lock.release()


def test_scripts_are_sent_again_where_a_node_forgot_them(cluster):
    client = cluster.client("scripts")
    add = client.register_script("return redis.call('INCRBY', KEYS[1], ARGV[1])")
    assert add(keys=["n"], args=[5]) == 5
    client.script_flush()
    assert add(keys=["n"], args=[5]) == 10


def test_changes_are_told(cluster):
    told = cluster.client("changes", "b", decode_responses=True).pubsub()
    told.psubscribe("__keyspace@0__:*")
    assert told.get_message(timeout=60)["type"] == "psubscribe"
    cluster.client("changes").set("k", 1)
    message = told.get_message(timeout=60)
    assert (message["channel"], message["data"]) == ("__keyspace@0__:k", "set")


def test_asyncio(cluster):
    async def work():
        client = cluster.client("asyncio", kind=redis.asyncio.Redis)
        assert sorted(await asyncio.gather(*(client.incr("n") for _ in range(50)))) == list(range(1, 51))
        async with client.lock("lock", timeout=300):
            pass
        async with client.pipeline(transaction=True) as pipeline:
            assert await pipeline.set("a", 1).get("a").execute() == [True, b"1"]
        await client.aclose()

    asyncio.run(work())


def test_django_keeps_its_cache_and_sessions_here(cluster):
    import django
    from django.conf import settings

    backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": cluster.url("django")}
    settings.configure(CACHES={"default": backend}, SESSION_ENGINE="django.contrib.sessions.backends.cache")
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    cache.set("a", {"x": 1}, 60)
    assert cache.get("a") == {"x": 1} and not cache.add("a", 2) and cache.touch("a", 90)
    cache.set("n", 1)
    assert cache.incr("n") == 2 and cache.get_or_set("m", 5) == 5
    cache.set_many({"p": 1, "q": 2})
    assert cache.get_many(["p", "q", "none"]) == {"p": 1, "q": 2}
    cache.delete_many(["p", "q"])
    products = {f"product-{n}": n for n in range(1_500)}
    cache.set_many(products, 300)
    assert cache.get_many(products) == products
    session = SessionStore()
    session["user"] = 7
    session.save()
    session.cycle_key()
    assert SessionStore(session_key=session.session_key)["user"] == 7
    cache.clear()
    assert cache.get("n") is None


def test_flask_keeps_its_sessions_here(cluster):
    import flask
    import flask_session

    app = flask.Flask("app")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=cluster.client("flask"))
    flask_session.Session(app)

    @app.route("/")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    browser = app.test_client()
    assert [browser.get("/").data for _ in range(3)] == [b"1", b"2", b"3"]


def test_rate_limits_hold_over_all_nodes(cluster):
    import limits

    def storage(node):
        return limits.storage.storage_from_string(
            f"redis+unix://{cluster.socket(node)}", username="acme/limits", password="any"
        )

    for strategy in limits.strategies.FixedWindowRateLimiter, limits.strategies.SlidingWindowCounterRateLimiter:
        limiters = [strategy(storage(node)) for node in "abc"]
        limit = limits.parse("6/hour")
        assert [limiters[n % 3].hit(limit, strategy.__name__) for n in range(8)] == [True] * 6 + [False] * 2


def test_dogpile_makes_a_value_once(cluster):
    import dogpile.cache

    arguments = {"url": cluster.url("dogpile"), "distributed_lock": True, "lock_timeout": 60, "thread_local_lock": False}
    region = dogpile.cache.make_region().configure("dogpile.cache.redis", arguments=arguments)
    made = []

    @region.cache_on_arguments(expiration_time=600)
    def double(number):
        made.append(number)
        time.sleep(0.1)
        return 2 * number

    at_once(*[lambda: double(4)] * 6)
    assert double(4) == 8 and made == [4]


def test_a_pipeline_watches_and_writes_thousands_of_keys(cluster: Cluster) -> None:
    client, keys = cluster.client("bulk", socket_timeout=60), [f"k{n}" for n in range(16_384)]

    def count_all(*changed_meanwhile: str) -> list[int]:
        with client.pipeline() as pipeline:
            pipeline.watch(*keys)
            for key in changed_meanwhile:
                cluster.client("bulk", "b").set(key, 7)
            pipeline.multi()
            for key in keys:
                pipeline.incr(key)
            return list(pipeline.execute())

    assert count_all() == [1] * len(keys)
    with pytest.raises(redis.WatchError):
        count_all(keys[-1])
    assert client.mget(keys) == [b"1"] * (len(keys) - 1) + [b"7"]


def test_a_transaction_has_up_to_64_mib(cluster: Cluster) -> None:
    client, value = cluster.client("heavy", socket_timeout=60), os.urandom(1024 * 1024 - 3)

    def fill(count: int) -> list[bool]:
        pipeline = client.pipeline()
        for n in range(count):
            pipeline.set(f"k{n:02}", value)
        return list(pipeline.execute())

    with pytest.raises(redis.ResponseError, match="at most 67108864 bytes"):
        fill(65)
    with pytest.raises(redis.ResponseError, match="hold at most 268435456 bytes"):
        client.eval("for n = 1, 10000 do redis.call('setrange', n, 1000000, 'x') end", 0)
    assert client.dbsize() == 0
    assert fill(64) == [True] * 64
    assert cluster.client("heavy", "c").get("k63") == value


def test_a_pooled_connection_goes_on_after_too_many_keys(cluster: Cluster) -> None:
    client = cluster.client("many", max_connections=1, socket_timeout=60)
    values = {f"k{n}": n for n in range(131_073)}
    with pytest.raises(redis.ResponseError, match="watched at once"), client.pipeline() as pipeline:
        pipeline.watch(*values)
    assert client.pipeline().incr("other").execute() == [1]
    with pytest.raises(redis.ResponseError, match="transaction=False"):
        client.pipeline().mset(values).execute()
    assert client.pipeline(transaction=False).mset({f"k{n}": n for n in range(16_385)}).execute() == [True]


def test_the_largest_value_is_dumped_and_restored(cluster: Cluster) -> None:
    client, value = cluster.client("dump"), os.urandom(8 * 1024 * 1024)
    client.set("a", value)
    client.restore("b", 0, client.dump("a"))
    assert client.get("b") == value


def test_scripts_on_keys_that_they_were_not_given(cluster):
    add = "local id = redis.call('incr', 'id') redis.call('set', 'job:' .. id, 1) return id"
    clear = "return redis.call('del', unpack(redis.call('keys', 'job:*')))"
    ids, unknown = [], []

    def add_job(client):
        # On a slow machine, nodes that contend for a key run out of time. After BUSY nothing was written.
        for _ in range(20):
            try:
                return client.eval(add, 0)
            except redis.ResponseError as error:
                if str(error).startswith("TIMEOUT"):
                    unknown.append(error)
                elif not str(error).startswith("BUSY"):
                    raise
        raise AssertionError("always busy")

    def producer(node):
        client = cluster.client("jobs", node)
        return lambda: ids.extend([add_job(client) for _ in range(10)])

    at_once(*map(producer, "aabbcc"))
    assert len(set(ids)) == 60 and max(ids) <= 60 + len(unknown)
    assert cluster.client("jobs", "b").eval(clear, 0) == max(ids)


def test_flushall_reaches_a_database_that_another_node_has_just_made(cluster):
    writer, flusher = cluster.client("flushed", "a", db=3), cluster.client("flushed", "b")
    assert flusher.ping() and writer.set("k", 1) and flusher.flushall()
    assert writer.incr("k") == 1 and list(writer.info("keyspace")) == ["db3"]
    assert not list(cluster.home.rglob("flushed.4.db"))


def test_quorum_reads_by_the_url(cluster):
    writer = redis.Redis.from_url(f"unix://{cluster.socket()}?username=acme/fresh&password=any&db=2")
    reader = redis.Redis.from_url(cluster.url("fresh~quorum", "b") + "?db=2")
    for n in range(50):
        assert writer.set(b"\0tags\0", n) and int(reader.get(b"\0tags\0")) == n


def test_a_key_that_all_writers_count_up_fits_a_scripts_list(cluster):
    """A script that only read was answered with a list that was newer than its keys."""
    write = "return redis.call('SET', 'item:' .. redis.call('INCR', KEYS[1]), 1)"
    read = "return (redis.call('GET', KEYS[1]) or 0) - #redis.call('KEYS', 'item:*')"

    def answers(node, script):
        client, got = cluster.client("guarded", node), set()
        for _ in range(60):
            with contextlib.suppress(redis.ResponseError):
                got.add(client.eval(script, 1, "count"))
        return got

    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert list(pool.map(answers, "ba", [write, read])) == [{b"OK"}, {0}]
