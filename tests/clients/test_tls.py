"""The TCP port with TLS, as OpenSSL's clients use it."""

import contextlib
import http.client
import os
import re
import socket
import ssl
import subprocess

import pytest
import redis
from conftest import PATIENCE, until
from ports import free_port


def issue(home, name, kind="ec"):
    """Writes a certificate that signs itself, and its key."""
    key = ["ec", "-pkeyopt", "ec_paramgen_curve:P-256"] if kind == "ec" else ["rsa:2048"]
    names = ["-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1"]
    files = ["-keyout", home / f"{name}.key", "-out", home / f"{name}.crt"]
    subprocess.run(["openssl", "req", "-x509", "-nodes", "-newkey", *key, *names, *files], check=True)


def install(home, name, ending):
    """As the kubelet does: a link is replaced."""
    (home / "next").symlink_to(f"{name}.{ending}")
    (home / "next").rename(home / f"tls.{ending}")


class Node:
    def __init__(self, home):
        self.home, self.port = home, free_port()
        for name, kind in [("first", "ec"), ("second", "rsa")]:
            issue(home, name, kind)
        install(home, "first", "crt")
        install(home, "first", "key")
        tls = 'tls = { cert = "tls.crt", key = "tls.key" }'
        (home / "node.toml").write_text(
            f'[socket]\nlisten = "127.0.0.1:{self.port}"\n{tls}\nhttp_without_token = true\n[timeouts]\npropose = "60s"\n'
        )
        self.command = [os.environ["OUTRIGGER"], "serve", "--config", "node.toml", "--admin", "127.0.0.1:0"]

    def logs(self, text):
        until(lambda: text in (self.home / "log").read_text())

    def redis(self, trusted="first"):
        url = f"rediss://127.0.0.1:{self.port}"
        return redis.from_url(url, ssl_ca_certs=self.home / f"{trusted}.crt", socket_timeout=PATIENCE)

    def context(self):
        return ssl.create_default_context(cafile=self.home / "first.crt")

    def plain(self):
        return socket.create_connection(("127.0.0.1", self.port), PATIENCE)


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path)
    with (tmp_path / "log").open("w") as log, subprocess.Popen(node.command, cwd=tmp_path, stderr=log) as process:
        try:
            node.logs("started")
            yield node
            process.terminate()
            assert process.wait(PATIENCE) == 0
        finally:
            process.kill()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_both_dialects(node, version):
    value, context = os.urandom(900_000), node.context()
    context.maximum_version = version
    assert node.redis().set("k", value)
    web = http.client.HTTPSConnection("127.0.0.1", node.port, context=context, timeout=PATIENCE)
    web.request("GET", "/v1/kv/_/default/k")
    assert web.getresponse().read() == value


def test_a_pipeline_that_is_sent_whole_before_any_reply_is_read(node):
    pipeline, texts = node.redis().pipeline(transaction=False), [os.urandom(n * 37 % 50_000) for n in range(1_200)]
    for text in texts:
        pipeline.echo(text)
    assert pipeline.execute() == texts


def notify_of_close(worker):
    """As asyncio does: the connection itself stays open."""
    worker.setblocking(False)
    with contextlib.suppress(ssl.SSLError):
        worker.unwrap()


@pytest.mark.parametrize("leave", [ssl.SSLSocket.close, notify_of_close])
def test_a_blocked_client_that_has_left_takes_nothing(node, leave):
    client = node.redis()
    with node.context().wrap_socket(node.plain(), server_hostname="127.0.0.1") as worker:
        worker.sendall(b"BLPOP jobs 0\r\n")
        until(lambda: client.info("clients")["blocked_clients"] == 1)
        leave(worker)
        until(lambda: client.info("clients")["blocked_clients"] == 0)
        assert client.rpush("jobs", "job") == client.llen("jobs") == 1


@pytest.mark.parametrize("request_", [b"SET k v\r\n", b"PUT /v1/kv/_/default/k HTTP/1.1\r\nhost: localhost\r\n\r\n"])
def test_a_client_without_tls_is_told_what_to_do(node, request_):
    with node.plain() as client:
        client.sendall(request_)
        assert b"rediss:// or https://" in client.makefile("rb").read()
    assert node.redis().get("k") is None


def test_new_files_are_used_once_they_fit_and_connections_stay(node):
    before = node.redis()
    number = before.client_id()
    install(node.home, "second", "crt")
    node.logs("is not the key of the first certificate")
    assert node.redis().ping()
    install(node.home, "second", "key")
    node.logs("new connections use them")
    assert node.redis("second").ping()
    assert before.client_id() == number


def test_a_node_does_not_start_without_its_certificate(tmp_path):
    node = Node(tmp_path)
    (tmp_path / "tls.crt").unlink()
    ended = subprocess.run(node.command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE)
    assert ended.returncode != 0
    assert "[socket] tls: cannot read the certificate file tls.crt" in ended.stderr


def alter(source, target, change):
    """Copies a certificate with other bytes, since not every OpenSSL makes faulty ones."""
    target.write_text(ssl.DER_cert_to_PEM_cert(change(ssl.PEM_cert_to_DER_cert(source.read_text()))))


def expired(der):
    return re.sub(rb"\d{12}Z", b"200101000000Z", der)


def test_an_expired_certificate_does_not_replace_a_valid_one(node):
    alter(node.home / "first.crt", node.home / "expired.crt", expired)
    install(node.home, "expired", "crt")
    node.logs("tls.crt cannot be used: it expired at")
    assert node.redis().ping()
