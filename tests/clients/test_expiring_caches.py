"""A shard with `evict = "expiring"`, used from pods without a copy."""

import os
import subprocess

import pytest
import redis
from conftest import PATIENCE, Cluster, until

VALUE = b"v" * 20_000


def test_only_keys_with_a_time_to_live_are_evicted(beside_caches: Cluster) -> None:
    client = beside_caches.client("app")
    assert client.info("memory")["maxmemory_policy"] == "volatile-lru"
    assert client.config_get("maxmemory-policy") == {"maxmemory-policy": "volatile-lru"}
    lasting = [f"lasting:{number}" for number in range(20)]
    for key in lasting:
        client.set(key, VALUE)
    client.rpush("jobs", *[b"j" * 100] * 1_000)
    for number in range(120):
        client.set(f"cached:{number}", VALUE, ex=3_600)
    until(lambda: client.dbsize() < 55)
    assert (client.exists(*lasting), client.llen("jobs"), client.exists("cached:0")) == (20, 1_000, 0)


@pytest.mark.parametrize("node", ["a", "voter-0"])
def test_writes_are_refused_once_nothing_can_be_evicted(beside_caches: Cluster, node: str) -> None:
    client = beside_caches.client(f"app-{node}", node)
    client.rpush("jobs", "first", "second")
    refusal = r'QUOTA .*evict = "expiring".*time to live'
    with pytest.raises(redis.ResponseError, match=refusal):
        for number in range(200):
            client.set(f"lasting:{number}", VALUE)
    assert 50 < client.dbsize() < 100
    with pytest.raises(redis.ResponseError, match=refusal):
        client.eval("redis.call('SET', KEYS[1], 1)", 1, "scripted")
    assert client.lpop("jobs") == b"first"
    # A time to live makes keys evictable.
    for key in client.keys("lasting:*"):
        client.expire(key, 3_600)
    until(lambda: client.dbsize() < 45)
    until(lambda: client.pipeline(transaction=False).set("new", 1).execute(raise_on_error=False) == [True])
    assert client.lpop("jobs") == b"second"


def test_a_write_is_held_to_the_quota_of_its_org(beside_caches: Cluster) -> None:
    client = redis.Redis(unix_socket_path=beside_caches.socket("voter-0"), username="small/app", password="any")
    client.set("fits", VALUE)
    with pytest.raises(redis.ResponseError, match="QUOTA org small"):
        client.set("too large", b"v" * 3_000_000)


@pytest.mark.parametrize(("word", "is_valid"), [("expiring", True), ("volatile", False)])
def test_the_setting_is_checked(beside_caches: Cluster, word: str, is_valid: bool) -> None:
    settings = beside_caches.home / f"{word}.toml"
    settings.write_text((beside_caches.home / "a/node.toml").read_text().replace("expiring", word))
    check = [os.environ["OUTRIGGER"], "check-config", str(settings)]
    checked = subprocess.run(check, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert (checked.returncode == 0) == is_valid, checked.stderr
    assert 'evict = "expiring"' in checked.stdout if is_valid else "evict: want true, false, or" in checked.stderr
