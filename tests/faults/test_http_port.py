"""What an application gets that is made to fetch a URL on the port of its Redis."""

import json
import socket
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path

from failures import PATIENCE_SECONDS, Answer, Installation, Node, request, until

TOKEN = "0123456789abcdef"
ALL = 'orgs = ["*"], allow = "write"'


def fetch(node: Node, method: str, path: str, token: str = "") -> Answer:
    headers = {"authorization": f"Bearer {token}"} if token else {}
    return request(HTTPConnection(node.address("socket"), timeout=PATIENCE_SECONDS), method, path, None, headers)


def test_http_takes_a_token_or_a_setting(install: Callable[..., Installation], tmp_path: Path) -> None:
    """One plain GET listed every session."""
    (tmp_path / "tokens").touch(0o600)
    (tmp_path / "tokens").write_text(TOKEN)
    rules = f'[access]\nrules = [{{ anyone = true, {ALL} }}, {{ token_file = "{tmp_path}/tokens", {ALL} }}]\n'
    installation = install(rules)
    (pod,), (plain, with_page, opened) = installation.pods, installation.voters
    with_page.start(OUTRIGGER__SOCKET__BROWSER="true")
    installation.start(pod, plain, opened)
    until(with_page.is_ready)
    plain.redis().set("session", "secret")

    for node in pod, plain, with_page:
        for method, path in ("GET", ""), ("GET", "/session"), ("DELETE", "/session"):
            for token in "", "made-up":
                answer = fetch(node, method, f"/v1/kv/_/default{path}", token)
                assert answer.status == 401 and "http_without_token" in json.loads(answer.body)["detail"]
    assert fetch(with_page, "GET", "/").status == 200
    assert "http_without_token" in plain.run("get", "session", f"--socket=tcp://{plain.address('socket')}").stderr
    opened.stop()
    opened.start(OUTRIGGER__SOCKET__HTTP_WITHOUT_TOKEN="true")
    until(opened.is_ready)
    for node, token in (pod, TOKEN), (opened, ""):
        assert fetch(node, "GET", "/v1/kv/_/default/session?consistency=quorum", token).body == b"secret"

    # Nor does a body run as Redis commands, even if its first line is not taken for HTTP.
    host, port = pod.address("socket").split(":")
    for line in "POST / HTTP/1.1", "POST /", "PUT / other", f"PROPFIND /{'x' * 9_000} HTTP/1.1":
        with socket.create_connection((host, int(port)), PATIENCE_SECONDS) as client:
            client.sendall(f"{line}\r\nHost: localhost\r\nContent-Length: 13\r\n\r\nDEL session\r\n".encode())
            client.shutdown(socket.SHUT_WR)
            assert client.makefile("rb").read()
    assert pod.redis().get("session") == b"secret"
