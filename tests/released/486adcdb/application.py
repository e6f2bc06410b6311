"""An application with redis-py, on the node at the TCP port in PORT."""

import concurrent.futures
import os

import redis


def connect() -> redis.Redis:
    url = f"redis://acme%2Fweb:any@127.0.0.1:{os.environ['PORT']}"
    return redis.Redis.from_url(url, protocol=2, decode_responses=True, socket_timeout=60)


def streams(web: redis.Redis, count: int) -> None:
    assert web.xgroup_create("orders", "billing", 0, mkstream=True)
    orders, adding = [{"item": f"{n:0200}"} for n in range(count)], web.pipeline()
    for order in orders:
        adding.xadd("orders", order)
    ids = adding.execute()
    entries = list(zip(ids, orders, strict=True))
    assert web.type("orders") == "stream" and web.xlen("orders") == count
    assert web.xrange("orders") == entries and web.xrevrange("orders", count=1) == entries[-1:]
    assert web.xread({"orders": ids[-2]}) == [["orders", entries[-1:]]]

    assert web.xreadgroup("billing", "ada", {"orders": ">"}, count=3) == [["orders", entries[:3]]]
    assert web.xack("orders", "billing", ids[0]) == 1
    assert web.xautoclaim("orders", "billing", "bob", 0, count=1) == [ids[2], [entries[1]], []]
    assert [one["consumer"] for one in web.xpending_range("orders", "billing", "-", "+", 9)] == ["bob", "ada"]
    assert [(group["pending"], group["lag"]) for group in web.xinfo_groups("orders")] == [(2, count - 3)]

    web.restore("copy", 0, web.dump("orders"))
    assert web.xpending("copy", "billing") == web.xpending("orders", "billing")
    assert web.xdel("orders", ids[0]) == 1 and web.xtrim("orders", maxlen=2, approximate=False) == count - 3
    with concurrent.futures.ThreadPoolExecutor(1) as reader:
        read = reader.submit(connect().xread, {"orders": ids[-1]}, block=0)
        last = web.eval("return redis.call('XADD', KEYS[1], '*', 'item', 'last')", 1, "orders")
        assert read.result() == [["orders", [(last, {"item": "last"})]]]
    assert web.delete("orders", "copy") == 2


def work(web: redis.Redis) -> None:
    streams(web, 5)
    streams(web, 150)
    assert web.pfadd("monday", "ada", "bob") and web.pfadd("tuesday", "bob", "eve")
    assert web.pfmerge("week", "monday", "tuesday") and web.pfcount("week") == 3
    assert isinstance(web.slowlog_get(), list)
    assert web.info()["maxmemory_policy"] == "noeviction"


work(connect())
