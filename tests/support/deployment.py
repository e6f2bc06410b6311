"""Three voters, and an observer for each of an application's pods, as the chart deploys them."""

import json
import os
import re
import tomllib
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from ports import free_port
from relay import HOST, Relay

VOTERS = ["voter-0", "voter-1", "voter-2"]
SETTINGS = """\
[node]
name = "{name}"
data_dir = "{home}/{name}/data"
[socket]
path = "{home}/{name}/outrigger.sock"
listen = "{host}:{tcp}"
[admin]
listen = "{host}:{admin}"
[peer]
listen = "{host}:{udp}"
advertise = "{public}"
seeds = {seeds}
[cluster]
key_file = "{home}/cluster.key"
voters = {voters}
"""


def configure(home: Path, pods: list[str], relay: Relay | None = None) -> None:
    """Writes NAME/node.toml for the voters and the pods, as `outrigger dev` lays its nodes out."""
    (home / "cluster.key").touch(0o600)
    (home / "cluster.key").write_text(os.urandom(32).hex())
    ports = {name: free_port() for name in VOTERS + pods}
    public = {name: f"{HOST}:{relay.udp(name, port) if relay else port}" for name, port in ports.items()}
    for name, port in ports.items():
        seeds = json.dumps([public[voter] for voter in VOTERS if voter != name])
        addresses = {"host": HOST, "tcp": free_port(), "admin": free_port(), "udp": port, "public": public[name]}
        settings = SETTINGS.format(name=name, home=home, seeds=seeds, voters=json.dumps(VOTERS), **addresses)
        (home / name).mkdir()
        (home / name / "node.toml").write_text(settings)


def fresh_reads(home: Path, name: str) -> dict[str, int]:
    """How many keys the node has read by `lease`, by `majority` and as a `fallback`."""
    admin = tomllib.loads((home / name / "node.toml").read_text())["admin"]["listen"]
    with closing(HTTPConnection(admin, timeout=60)) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    found = re.findall(r'^outrigger_fresh_reads_total\{by="(\w+)"\} (\d+)', metrics, re.MULTILINE)
    return {"lease": 0, "majority": 0, "fallback": 0} | {by: int(count) for by, count in found}
