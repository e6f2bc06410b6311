"""Keys, tokens and passwords, damaged or misplaced as people do it, appear in no output. Unusable certificates are explained."""

import base64
import json
import os
import re
import subprocess
import urllib.parse

import pytest
from conftest import PATIENCE
from ports import free_port
from test_tls import alter, expired, issue

SECRET = "Zk3Qx7LmZp0RtYv2BnWg8HsJd5Ue1AcX"
PASSWORD = "correct.horse.battery"
DAMAGES = [
    lambda text: " ".join(text.split()),
    lambda text: text.replace("\n", "\\n"),
    lambda text: text.replace("-\n", "-", 1),
    lambda text: text[: len(text) * 3 // 4],
    lambda text: "  " + text.replace("\n", "\n  "),
    lambda text: f"\u201c{text}\u201d",
    lambda text: base64.b64encode(text.encode()).decode(),
    json.dumps,
]
PORT = {"socket.listen": "127.0.0.1:0", "socket.tls.cert": "node.crt", "socket.tls.key": "node.key"}
PEER = {"cluster.voters": "node,b", "peer.listen": "127.0.0.1:0"}
PEER_TLS = PEER | {"cluster.tls.ca": "node.crt", "cluster.tls.cert": "node.crt", "cluster.tls.key": "node.key"}
CHECK = ["check-config", "/dev/null"]


@pytest.fixture
def run(tmp_path):
    """Runs the program with these variables or settings alone, and returns its status and all its output."""
    issue(tmp_path, "node")
    (tmp_path / "damaged").touch(0o600)

    def run(arguments, settings=None):
        named = {"OUTRIGGER__" + k.upper().replace(".", "__") if "." in k else k: v for k, v in (settings or {}).items()}
        command = [os.environ["OUTRIGGER"], "--log-level=trace", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, env=named, input="", capture_output=True, text=True, timeout=PATIENCE)
        return f"{ended.returncode}: {ended.stdout}{ended.stderr}"

    return run


def assert_hidden(secret, output):
    """No 12 characters of it: as text, in a URL, as a list of bytes, in hex or in base64."""
    readings = urllib.parse.unquote(output) + "".join(chr(int(n)) for n in re.findall(r"\b\d{1,3}\b", output))
    secret = re.sub(r"-----.*?-----|\s", "", secret)
    for piece in (secret[at : at + 12].encode() for at in range(len(secret) - 11)):
        for form in (piece.decode(), piece.hex(), base64.b64encode(piece).decode()):
            assert form not in readings, output


def stores():
    """The commands and variables for each cloud. All addresses are one closed port."""
    url = f"http://127.0.0.1:{free_port()}"
    variables = dict.fromkeys(["AWS_ENDPOINT_URL", "GOOGLE_BASE_URL", "AZURE_STORAGE_ENDPOINT", "AZURE_AUTHORITY_HOST"], url)
    commands = (["restore", f"{scheme}://b/p", "--list"] for scheme in ("s3", "gs", "az"))
    return *commands, variables | {"AZURE_STORAGE_ACCOUNT_NAME": "a"}


def readers(path):
    """Each way to name a file that may hold a secret."""
    s3, gs, _, cloud = stores()
    for settings in (PORT, PEER_TLS):
        yield from ((CHECK, settings | {key: path}) for key in settings if ".tls." in key)
    yield CHECK, PEER | {"cluster.key_file": path}
    yield CHECK, {"backup.to": "./backups", "backup.key_file": path}
    yield CHECK, {"access.rules": f"[{{ token_file = {json.dumps(path)}, admin = true }}]"}
    yield ["check-config", path], {}
    yield ["status", "--token-file", path], {}
    yield ["restore", "file://./backups", "--list", f"--key-file={path}"], {}
    yield gs, cloud | {"GOOGLE_APPLICATION_CREDENTIALS": path}
    server = f"127.0.0.1:{free_port()}"
    yield s3, {"AWS_ENDPOINT_URL": f"https://{server}", "AWS_CA_BUNDLE": path}
    yield ["import", f"rediss://{server}", f"--cacert={path}"], {}
    yield ["import", f"rediss://{server}", "--cert=node.crt", f"--key={path}"], {}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_file_is_not_quoted(run, tmp_path, damage):
    for secret in ((tmp_path / "node.key").read_text(), f"{SECRET}\n{SECRET}\n"):
        (tmp_path / "damaged").write_text(damage(secret))
        for reader in readers("damaged"):
            assert_hidden(secret, run(*reader))


def test_a_secret_in_place_of_its_path_is_not_repeated(run, tmp_path):
    for secret in ((tmp_path / "node.key").read_text(), SECRET, SECRET.encode().hex()):
        for reader in readers(secret):
            assert_hidden(secret, run(*reader))


@pytest.mark.parametrize("form", ["redis://:{}@HOST", "https://me:{}/@HOST", "'s3://id:{}@HOST'", "https://HOST/?sig={}"])
def test_a_password_in_a_url_is_not_repeated(run, form):
    url = form.format(PASSWORD).replace("HOST", f"127.0.0.1:{free_port()}")
    for key in ("backup.to", "traces.endpoint", "socket.listen", "peer.seeds", "peer.advertise"):
        assert_hidden(PASSWORD, run(CHECK, {key: url}))
    for command in ("", "status", "backup", "restore", "import", "export", "get k --socket", "health --socket"):
        assert_hidden(PASSWORD, run([*command.split(), url]))
    assert_hidden(PASSWORD, run(["export", f"redis://127.0.0.1:{free_port()}", "--socket", url]))


def test_damaged_credentials_of_stores_are_not_repeated(run):
    s3, gs, az, cloud = stores()
    for command, variables in [
        (s3, {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": f"{SECRET}\n{SECRET}"}),
        (s3, {"AWS_ROLE_ARN": "role", "AWS_WEB_IDENTITY_TOKEN_FILE": f"eyJ0.{SECRET}.x"}),
        (gs, {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(json.dumps({"private_key": SECRET}))}),
        (az, {"AZURE_STORAGE_ACCOUNT_KEY": f"AccountName=a;AccountKey={SECRET}"}),
        (az, {"AZURE_STORAGE_SAS_TOKEN": f'"?sv=1&sig={SECRET}"'}),
    ]:
        assert_hidden(SECRET, run(command, cloud | variables))
    for rules in (f'{{ token = "{PASSWORD}" }}', f'[{{ token = "{PASSWORD}" }}]'):
        assert_hidden(PASSWORD, run(CHECK, {"access.rules": rules}))


@pytest.mark.parametrize(("section", "settings"), [("socket", PORT), ("cluster", PEER_TLS)])
def test_check_config_names_file_cause_and_remedy(run, tmp_path, section, settings):
    issue(tmp_path, "other")
    cert = tmp_path / "node.crt"
    alter(cert, tmp_path / "late.crt", expired)
    alter(cert, tmp_path / "old.crt", lambda der: der.replace(b"\xa0\3\2\1\2", b"\xa0\3\2\1\0", 1))
    (tmp_path / "damaged").write_text(DAMAGES[0]((tmp_path / "node.key").read_text()))
    for command in ("pkey -in node.key -aes256 -passout pass:abcd -out locked.key", "genrsa -out short.key 1024"):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True)
    assert run(CHECK, PORT).startswith("0: ")
    for key, file, words in [
        ("cert", "late.crt", "expired at 2020.*renew"),
        ("cert", "old.crt", "version 1.*subjectAltName"),
        ("cert", "node.key", "no CERTIFICATE"),
        ("key", "damaged", "line breaks"),
        ("key", "locked.key", "passphrase.*openssl pkey"),
        ("key", "short.key", "RSA of 2048"),
        ("key", "other.key", "not the key of the first certificate in node.crt"),
    ]:
        assert re.match(f"64: .*{file}.*{words}", run(CHECK, settings | {f"{section}.tls.{key}": file}))
