"""With the plain URL, an application's pods see one Redis. Pod c hears from the voters late, so its copy is behind."""

import contextlib
import multiprocessing
import os
import subprocess
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import pytest
import redis
from conftest import PATIENCE, PATIENT, deployed, until
from deployment import VOTERS, fresh_reads
from relay import Relay

pytestmark = pytest.mark.xdist_group("fresh-reads")
SLOW_SECONDS = 0.03
urlpatterns = []


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    with Relay().running() as relay, deployed(tmp_path_factory, PATIENT, relay) as (cluster, _):
        yield cluster, relay


def read_until_leased(cluster, node, read):
    before = fresh_reads(cluster.home, node)["lease"]
    until(lambda: [read() for _ in range(3)] and fresh_reads(cluster.home, node)["lease"] > before)


def start_django(url):
    import django
    from django.conf import settings
    from django.http import HttpResponse
    from django.urls import path

    def view(request, action):
        if action == "add":
            request.session["items"] = request.session.get("items", 0) + 1
        elif action == "login":
            request.session.cycle_key()
        elif action == "logout":
            request.session.flush()
        return HttpResponse(str(request.session.get("items", 0)))

    settings.configure(
        CACHES={"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=__name__,
        SECRET_KEY="test",
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )
    django.setup()
    urlpatterns.append(path("<action>", view))


def handle(action, session):
    """The items in the cart, and the session's cookie after the request."""
    from django.test import Client

    browser = Client(headers={"cookie": f"sessionid={session}"})
    response = browser.get(f"/{action}")
    assert response.status_code == 200, response.content
    return int(response.content), response.cookies["sessionid"].value if response.cookies else session


def test_django_sessions_with_each_request_on_another_pod(network):
    cluster, relay = network
    relay.slow = {(sender, "c"): SLOW_SECONDS for sender in [*VOTERS, "a", "b"]}
    with contextlib.ExitStack() as stack:
        spawn = multiprocessing.get_context("spawn")
        servers = {
            node: stack.enter_context(ProcessPoolExecutor(1, spawn, start_django, [cluster.tcp_url("sessions", node)]))
            for node in "abc"
        }

        def request(node, action, session):
            return servers[node].submit(handle, action, session).result(PATIENCE)

        session = ""
        for due, node in enumerate("abc" * 8, 1):
            items, session = request(node, "add", session)
            assert items == due

        for action in "login", "logout":
            read_until_leased(cluster, "c", lambda session=session: request("c", "show", session))
            former, (items, session) = session, request("a", action, session)
            assert request("c", "show", former)[0] == 0, "a session that has ended is still valid"
            assert request("b", "show", session)[0] == items == (due if action == "login" else 0)


def test_a_counter_under_a_lock_with_one_slow_link(network):
    cluster, relay = network
    relay.slow = {}
    clients = {node: redis.from_url(cluster.tcp_url("counter", node), socket_timeout=PATIENCE) for node in "abc"}
    clients["a"].set("count", 0)
    for node, client in clients.items():
        read_until_leased(cluster, node, lambda client=client: client.get("count"))

    def count(client):
        with client.lock("lock", timeout=PATIENCE, sleep=0.01, blocking_timeout=5 * PATIENCE):
            client.set("count", int(client.get("count")) + 1)

    with ThreadPoolExecutor(3) as threads:
        # What a pod writes reaches the others through one of the voters.
        for voter in VOTERS:
            relay.slow = {(voter, "c"): 5 * SLOW_SECONDS}
            list(threads.map(count, [*clients.values()] * 5))
    assert [client.get("count") for client in clients.values()] == [b"45"] * 3


def test_the_setting_for_local_reads_and_the_loss_of_the_voters(tmp_path_factory):
    settings = {"OUTRIGGER__SOCKET__LOCAL_READS": "acme/cache*", "OUTRIGGER__SOCKET__QUORUM_READS": "acme/cache-exact"}
    with deployed(tmp_path_factory, PATIENT | settings) as (cluster, nodes):
        plain, cache, exact = (cluster.client(namespace) for namespace in ["plain", "cache", "cache-exact"])
        for client in plain, cache, exact:
            client.set("k", "v")
        # A local list waits until the pod has its copy.
        assert cluster.client("plain~local").keys() == cache.keys() == [b"k"]

        def counted(read):
            before = sum(fresh_reads(cluster.home, "a").values())
            assert read("k") == b"v"
            return sum(fresh_reads(cluster.home, "a").values()) - before

        def over_http(key):
            options = ["--socket", cluster.socket(), "--org", "acme", "--ns", "cache"]
            return subprocess.check_output([os.environ["OUTRIGGER"], *options, "get", key], timeout=PATIENCE)

        assert [counted(read) for read in (plain.get, over_http, cache.get, exact.get)] == [1, 1, 0, 0]

        for voter in nodes[-len(VOTERS) :]:
            voter.kill()
            voter.wait()
        until(lambda: counted(over_http) and fresh_reads(cluster.home, "a")["fallback"])
        assert counted(cache.get) == 0
        for client in plain, exact, cluster.client("cache~quorum"):
            with pytest.raises(redis.ResponseError, match="NOQUORUM"):
                client.get("k")
