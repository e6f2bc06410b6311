"""PHP's sessions, and the caches of Laravel and Symfony, on pods without a copy. `test_queues.py` has Laravel's queue."""

import contextlib
import re
import shutil
import subprocess
import urllib.parse

import pytest
from conftest import PATIENCE, Cluster
from test_queues import HERE, needs, urls

PHP = ["php", "-d", "zend.assertions=1", "-d", "assert.exception=1"]
PAGE = (HERE / "../../docs/guide/from-redis.md").read_text()


def with_login(url: str, scheme: str) -> str:
    """The form in which phpredis' sessions and Symfony take a user."""
    parts = urllib.parse.urlsplit(url)
    return f"{scheme}://{parts.hostname}:{parts.port}?auth[]={parts.username}&auth[]={parts.password}"


def run(program: str, arguments: list[str]) -> None:
    assert subprocess.check_output([*PHP, HERE / program, *arguments], timeout=2 * PATIENCE) == b"ok"


def test_sessions_are_locked_across_pods(beside_caches: Cluster) -> None:
    if not shutil.which("php") or b"redis" not in subprocess.check_output(["php", "-m"], timeout=PATIENCE).split():
        pytest.skip("needs php and phpredis (.ci/install clients)")
    (recipe,) = re.findall(r"^```ini\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    settings = [word for line in recipe.splitlines() for word in ("-d", line.replace(" = ", "="))]
    with contextlib.ExitStack() as stack:
        pods = []
        for url in urls(beside_caches, "php"):
            command = [*PHP, *settings, "-d", f'session.save_path="{with_login(url, "tcp")}"', HERE / "sessions.php"]
            pods.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(pods[-1].kill)
        assert [pod.wait(2 * PATIENCE) for pod in pods] == [0, 0, 0]
    client = beside_caches.client("php")
    assert client.keys() == [b"PHPREDIS_SESSION:shared"] and client.ttl("PHPREDIS_SESSION:shared") > 0
    assert client.get("PHPREDIS_SESSION:shared") == b"count|i:30;"


def test_laravel_cache_and_lock(beside_caches: Cluster) -> None:
    needs("php", "/usr/share/php/Illuminate/Cache")
    run("laravel_cache.php", urls(beside_caches, "app-laravel"))


def test_symfony_cache_with_tags_beside_a_queue(beside_caches: Cluster) -> None:
    needs("php", "/usr/share/php/Symfony/Component/Cache")
    client = beside_caches.client("app-symfony")
    client.rpush("jobs", "waiting")
    run("symfony_cache.php", [with_login(url, "redis") for url in urls(beside_caches, "app-symfony")])
    assert client.lpop("jobs") == b"waiting"
