"""A read with the default settings is right, refused, or marked as stale."""

import json
import re

import pytest
import redis
from failures import WITHOUT_COPIES, until

NAMING_FLAGS = '[store]\ncopy_shards = ["_/default.1"]\n'
STALE = "Outrigger-Stale"
KV = "/v1/kv/_/default"
GET_SESSION = json.dumps({"ops": [{"get": {"key": "session"}}]}).encode()
JSON = {"Content-Type": "application/json"}
READS = [
    "GET session",
    "MGET session other",
    "EXISTS session",
    "TTL session",
    "HGETALL cart",
    "LINDEX paged 1500",
    "SUNION roles other",
    "XRANGE events - +",
    "XREAD STREAMS events 0",
    "KEYS *",
    "SCAN 0",
    "DBSIZE",
    "RANDOMKEY",
    "EVAL_RO return(redis.call('GET',KEYS[1])) 1 session",
]


def leased_reads(node):
    found = re.search(rb'outrigger_fresh_reads_total\{by="lease"\} (\d+)', node.admin("/metrics").body)
    return int(found[1]) if found else 0


def read_until_leased(node, client):
    before = leased_reads(node)
    until(lambda: client.get("session") == b"ada" and leased_reads(node) > before)


def is_refused(reply):
    return isinstance(reply, redis.ResponseError) and "NOQUORUM" in str(reply)


def replies(client, *commands):
    pipeline = client.pipeline(transaction=False)
    for command in commands:
        pipeline.execute_command(*command.split())
    return pipeline.execute(raise_on_error=False)


def test_a_node_that_is_cut_off_serves_no_deleted_session(install):
    """Pods showed it for the whole outage, without an error."""
    installation = install(NAMING_FLAGS, WITHOUT_COPIES).start()
    (voter, other_voter, _), (with_copy, without_copy) = installation.voters, installation.pods
    writer, nodes = other_voter.redis(), [voter, with_copy, without_copy]
    replies(writer, "SET session ada", "HSET cart a 1", "SADD roles admin", "XADD events 1 a 1")
    writer.rpush("paged", *["0123456789"] * 3000)
    flags = with_copy.redis()
    flags.execute_command("SELECT", 1)
    flags.set("flag", "on")
    with_copy.wait_for_copy("default")
    with_copy.wait_for_copy("default.1")
    clients = [node.redis() for node in nodes]
    for node, client in zip(nodes, clients, strict=True):
        assert not any(isinstance(reply, Exception) for reply in replies(client, *READS))
        read_until_leased(node, client)
        assert client.execute_command("READONLY")

    with installation.cut_off(*nodes):
        until(lambda: isinstance(replies(writer, "DEL session cart paged roles events")[0], int))
        # The first read finds its node still connected, and the later ones do not.
        assert is_refused(replies(clients[1], "GET session")[0])
        until(lambda: not any(node.is_ready() for node in nodes))
        for client in clients:
            with pytest.raises(redis.ResponseError, match="NOQUORUM"):
                client.get("session")
            for read in READS:
                assert is_refused(replies(client, read)[0]), read
            assert all(map(is_refused, replies(client, "SET a 1", "GET session", "SET b 1", "HGETALL cart")))
            with pytest.raises(redis.ResponseError, match="NOQUORUM"):
                client.pipeline().get("session").execute()

        # These have asked for stale answers, and have a copy to get them from.
        assert (flags.get("flag"), flags.mget("flag", "none"), flags.dbsize()) == (b"on", [b"on", None], 1)
        for node in nodes:
            said = replies(node.redis(), "AUTH default~local any", "GET session")[1]
            assert is_refused(said) if node is without_copy else said == b"ada"

        for node in voter, with_copy:
            answers = [
                node.http("GET", f"{KV}/session"),
                node.http("HEAD", f"{KV}/session"),
                node.http("GET", f"{KV}/paged"),
                node.http("GET", KV),
                node.http("GET", KV, headers={"Accept": "application/x-ndjson"}),
                node.http("POST", "/v1/batch/_/default", GET_SESSION, JSON),
                node.http("GET", f"{KV}/none"),
            ]
            assert [answer.status for answer in answers] == [200] * 6 + [404]
            assert {answer.headers[STALE] for answer in answers} == {"true"}
            assert STALE not in node.http("GET", f"{KV}/session?consistency=local").headers
            for command in ["get", "session"], ["ttl", "session"], ["list"], ["get", "none"]:
                assert "may be stale" in node.run(*command).stderr, command
        assert voter.http("GET", "/v1/kv/_?prefix=ns/").headers[STALE] == "true"
        assert without_copy.http("GET", f"{KV}/session").status == 503

        # A reader of a stream waits for the majority, as a worker does.
        readers = [node.connect() for node in nodes]
        for reader in readers:
            reader.sendall(b"XREAD BLOCK 1 STREAMS events 0\r\n")

    for reader in readers:
        with reader:
            assert reader.recv(64).startswith((b"*-1", b"-NOQUORUM"))
    for client in clients:
        until(lambda client=client: replies(client, "GET session") == [None])


def test_http_and_the_command_line_see_an_acknowledged_write(install):
    """559 of 600 reads missed it."""
    installation = install("").start()
    writer, (pod,) = installation.voters[0], installation.pods
    pod.http("GET", KV)
    # The write reaches the readers late, but the other voters confirm or correct what they have.
    readers = [installation.voters[1], pod]
    installation.relay.slow = {(writer.name, reader.name): 0.3 for reader in readers}
    reads = [
        lambda node, key: node.http("GET", f"{KV}/{key}").status == 200,
        lambda node, key: key.encode() in node.http("GET", KV).body,
        lambda node, key: key.encode() in node.http("GET", "/v1/kv/_?prefix=ns/").body,
        lambda node, key: node.run("get", key).stdout == "v",
        lambda node, key: key in node.run("list").stdout,
    ]
    for number, read in enumerate(reads):
        for reader in readers:
            assert writer.http("PUT", f"{KV}/{(key := f'ns/{reader.name}-{number}')}", b"v").status == 204
            assert read(reader, key), key
    writer.http("PUT", f"{KV}/session", b"ada")
    answer = pod.http("POST", "/v1/batch/_/default", GET_SESSION, JSON)
    assert (json.loads(answer.body)["results"][0]["status"], answer.headers[STALE]) == (200, None)

    # A password that nothing can check is refused, and the connection goes on as in Redis.
    with pod.connect() as connection, connection.makefile("rb") as lines:
        connection.sendall(b"AUTH secret\r\nEXISTS session\r\nAUTH default any\r\nAUTH acme/web any\r\n")
        assert lines.readline().startswith(b"-ERR AUTH <password> called without any password configured")
        assert [lines.readline() for _ in range(3)] == [b":1\r\n", b"+OK\r\n", b"+OK\r\n"]
