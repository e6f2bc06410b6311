"""The document that a node serves is valid, and a client that is generated from it works."""

import importlib
import io
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import httpx
import pytest
from openapi_spec_validator import validate


@pytest.fixture(scope="module")
def connection():
    # The paths of pytest's own directories may be too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        command = [os.environ["OUTRIGGER"], "dev", "--nodes=1", "--dir", directory]
        patient = {"OUTRIGGER__TIMEOUTS__PROPOSE": "60s"}
        with subprocess.Popen(command, env=patient, stdout=subprocess.PIPE, text=True) as dev:
            try:
                assert any("Ctrl-C" in line for line in dev.stdout)
                transport = httpx.HTTPTransport(uds=f"{directory}/a/outrigger.sock")
                yield httpx.Client(transport=transport, base_url="http://outrigger", timeout=60)
            finally:
                dev.terminate()


def test_the_document_is_valid(connection):
    """It named a parameter twice."""
    validate(connection.get("/v1/openapi.json").json())


def test_a_generated_client_lists_transacts_and_takes_a_lock(connection, tmp_path, monkeypatch):
    """The generator left out the list and the lock, and knew no operation of a transaction."""
    (tmp_path / "openapi.json").write_bytes(connection.get("/v1/openapi.json").content)
    tools = Path(sys.executable).parent
    command = [tools / "openapi-python-client", "generate", "--path=openapi.json", "--output-path=made", "--meta=none"]
    subprocess.run(command, cwd=tmp_path, env={"PATH": str(tools)}, check=True)
    monkeypatch.syspath_prepend(tmp_path)
    made, models, types = (importlib.import_module(f"made{name}") for name in ("", ".models", ".types"))
    client = made.Client(base_url="http://outrigger").set_httpx_client(connection)

    def call(operation, *path, **arguments):
        return importlib.import_module(f"made.api.{operation}").sync("acme", "bank", *path, client=client, **arguments)

    puts = [models.PutStep(models.PutStepPut(key, text="50")) for key in ("account/ada", "account/bob", "other")]
    absent = models.Condition("account/ada", upd="absent")
    transaction = models.TransactBody(if_=[absent], then=puts, else_=[models.GetStep(models.GetStepGet("other"))])
    assert [call("keys.transact", body=transaction).succeeded for _ in range(2)] == [True, False]
    assert [item.key for item in call("keys.list_", prefix="account/").items] == ["account/ada", "account/bob"]

    lock = call("locks.take_lock", "audit", ttl="1h", body=types.File(io.BytesIO(b"ada")))
    assert call("locks.take_lock", "audit").status == 409
    assert int(call("locks.renew_lock", "audit", token=lock.token).token) > int(lock.token)
