"""What the manual gives for Compose and CI, with the variables and the health check of the image. Needs no Docker."""

import contextlib
import http.client
import json
import os
import re
import subprocess
from pathlib import Path

import redis
import yaml
from conftest import PATIENCE
from ports import free_port

ROOT = Path(__file__).parents[2]


def test_one_command_stands_in_for_a_redis(tmp_path_factory):
    """A port beyond loopback took a token in a mounted file."""
    page, image = (ROOT / "docs/guide/development.md").read_text(), (ROOT / "Dockerfile").read_text()
    compose, ci = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", page, re.DOTALL))
    words = compose["services"]["redis"]["command"]
    assert ci["test"]["services"][0]["command"] == words and f"outrigger {' '.join(words)}\n" in page

    program, root, port = os.environ["OUTRIGGER"], tmp_path_factory.mktemp("i"), free_port()
    variables = {name: f"{root}{path}" for name, path in re.findall(r"(OUTRIGGER_\w+)=(/\S+)", image)}
    directory = Path(f"{root}{re.findall(r'WORKDIR (.*)', image)[-1]}")
    for made in (directory, Path(variables["OUTRIGGER_SOCKET"]).parent):
        made.mkdir(parents=True)
    command = [program, *(word.replace("6379", str(port)) for word in words)]
    health_check = [program, *json.loads(re.search(r"HEALTHCHECK .* CMD (.*)", image)[1])[1:]]

    for start in (1, 2):
        with subprocess.Popen(command, cwd=directory, env=variables, stdout=subprocess.PIPE, text=True) as dev:
            try:
                assert any(f"0.0.0.0:{port} is open" in line for line in dev.stdout)
                subprocess.run(health_check, env=variables, check=True, timeout=PATIENCE)
                client = redis.Redis("127.0.0.1", port, socket_timeout=PATIENCE)
                assert client.incr("starts") == start
                with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as web:
                    web.request("GET", "/v1/kv/_/default/starts", headers={"Host": f"redis:{port}"})
                    assert web.getresponse().read() == b"%d" % start
                    # A web page could point such a name at the port.
                    web.request("GET", "/v1/kv/_/default/starts", headers={"Host": f"rebound.example:{port}"})
                    assert web.getresponse().status == 403
            finally:
                dev.terminate()
            assert dev.wait(PATIENCE) == 0

    locked = [program, "serve", f"--socket-listen=0.0.0.0:{port}"]
    refused = subprocess.run(locked, cwd=directory, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert refused.returncode != 0 and "tokens" in refused.stderr
