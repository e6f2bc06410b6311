#!/usr/bin/env python3
"""A mirror of crates on loopback, which serves what cargo has fetched on this machine. Prints a cargo configuration that names it."""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

REGISTRY = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo") / "registry"
CRATES = {path.name: path for path in REGISTRY.glob("cache/*/*.crate")}
INDEX = {path.name: path for path in REGISTRY.glob("index/*/.cache/**/*") if path.is_file()}


class Mirror(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        name = self.path.rpartition("/")[2]
        if name == "config.json":
            body = json.dumps({"dl": f"http://{self.headers['Host']}/{{crate}}-{{version}}.crate"}).encode()
        elif name in CRATES:
            body = CRATES[name].read_bytes()
        elif name in INDEX:
            # Cargo keeps the index's lines between NULs, each after its version.
            body = b"\n".join(part for part in INDEX[name].read_bytes().split(b"\0") if part.startswith(b"{"))
        else:
            return self.send_error(404)
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


with ThreadingHTTPServer(("127.0.0.1", 0), Mirror) as server:
    url = f"sparse+http://127.0.0.1:{server.server_port}/"
    print(f'source = {{ crates-io.replace-with = "mirror", mirror.registry = "{url}" }}', flush=True)
    server.serve_forever()
