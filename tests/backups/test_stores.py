"""Stores that archive, lock, slow down or hand out keys, and places that are not what they seem."""

import json
import os
import re
import subprocess
import urllib.parse
from datetime import UTC, datetime, timedelta

import pytest
from servers import Node, Site, secret, until
from stand_in import Answer, Request, StandIn, refusal
from test_backups import client, refused, rows

PLACE = "s3://b/p"


def test_object_lock_a_slow_store_and_damage(site: Site, store: StandIn) -> None:
    node, store.has_object_lock = site.lone_node(), True
    for namespace in "ab":
        client(node, namespace).set("k", namespace)
    node.objects("backup", PLACE, "--jobs=1")
    first, second = store.names("p/rows/")
    asked = []

    def slow(request: Request) -> Answer | None:
        asked.append(request.name)
        return refusal(503, "SlowDown") if request.name == second and asked.count(second) < 7 else None

    store.intercept = slow
    assert node.objects("restore", PLACE, "--verify")[0]["rows"] == 2
    assert (asked.count(first), asked.count(second)) == (1, 7)
    for answer, status, words in [
        (refusal(503, "SlowDown"), 69, "SlowDown"),
        (refusal(403, "RequestTimeTooSkewed"), 1, "set the clock"),
        (refusal(404, "NoSuchBucket"), 1, "make the bucket"),
        ((200, b"<html>Sign in</html>"), 1, "no list of objects"),
    ]:
        store.intercept = lambda _, answer=answer: answer
        refused(node, status, words, "restore", PLACE, "--list", "--retry-for=0s")

    store.intercept, store.archived[first] = lambda _: None, "GLACIER"
    refused(node, 1, "is archived", "restore", PLACE, "--verify")
    client(node, "b").delete("k")
    refused(node, 3, first, "restore", PLACE, "--yes", "--skip-damaged", "--merge")
    assert rows(node, "b") == {b"k": b"b"}
    # Ceph answers so for a missing object.
    del store.objects[second]
    store.intercept = lambda request: refusal(403, "AccessDenied") if request.name in (first, second) else None
    node.objects("backup", PLACE)
    assert node.objects("restore", PLACE, "--verify")[0]["rows"] == 2


def test_refusals_that_pass_and_those_of_single_objects(site: Site, store: StandIn) -> None:
    """A gateway's 404 counted as damage. One object that the store withheld ended all backups and restores."""
    earlier, node = site.lone_node(), site.lone_node()
    client(earlier).set("k", "v")
    earlier.objects("backup", PLACE)
    withheld = dict.fromkeys(store.objects, refusal(400, "KMS.DisabledException"))
    for namespace in "ab":
        client(node, namespace).set("k", namespace)
    passing = {"PUT": refusal(409, "OperationAborted"), "GET": (404, b"404 page not found")}
    store.intercept = lambda request: passing.pop(request.command, None) if "/rows/" in request.name else None
    node.objects("backup", PLACE)
    at_first = store.intercept
    store.intercept = lambda request: withheld.get(request.name) or at_first(request)
    assert (node.objects("restore", PLACE, "--verify")[0]["rows"], passing) == (2, {})

    withheld[store.names("p/rows/")[-1]] = refusal(403, "AccessDenied")
    refused(node, 3, "AccessDenied", "restore", PLACE, "--yes", "--skip-damaged", "--merge")
    node.objects("backup", PLACE)
    assert node.objects("restore", PLACE, "--verify")[0]["rows"] == 2


def test_a_write_once_store_that_loses_answers(site: Site, store: StandIn) -> None:
    """The refusal of a repeated upload counted as a failure."""
    node = site.lone_node()
    client(node).set("k", "v")

    def write_once(request: Request) -> Answer | None:
        if request.command != "PUT":
            return None
        if request.name in store.objects:
            return refusal(409, "BlobImmutableDueToPolicy")
        store.objects[request.name] = request.body if request.name.startswith("p/") else b"something else"
        return refusal(504, "GatewayTimeout")

    store.intercept = write_once
    node.objects("backup", PLACE)
    assert node.objects("restore", PLACE, "--verify")[0]["rows"] == 1
    refused(node, 1, "BlobImmutableDueToPolicy", "backup", "s3://b/other")


def test_no_key_for_encryption_is_ignored_silently(site: Site, store: StandIn) -> None:
    node, asked = site.lone_node(), {}
    client(node).set("k", "v")
    node.environment["AWS_SSE_KMS_KEY_ID"] = "alias/backups"
    node.environment["OUTRIGGER__BACKUP__KEY_FILE"] = str(secret(site.directory / "own.key", "k" * 32))
    store.intercept = lambda request: asked.update({request.command: request.headers})
    node.objects("backup", PLACE)
    assert asked["PUT"]["x-amz-server-side-encryption-aws-kms-key-id"] == "alias/backups"
    refused(node, 0, "not encrypted", "backup", str(site.directory / "plain"))


def test_a_lower_keep_makes_room_in_a_full_store(site: Site, store: StandIn) -> None:
    """Only a backup that had succeeded was followed by clearing away."""
    node = site.lone_node(to=PLACE, every="1s")
    until(lambda: len(store.names("p/backups/")) >= 4)
    first, full = store.names("p/backups/")[0], refusal(403, "QuotaExceeded")
    store.intercept = lambda request: full if request.command == "PUT" and first in store.objects else None
    until(lambda: "lower backup.keep" in node.attempt("status").stdout)
    node.kill()
    node.environment["OUTRIGGER__BACKUP__KEEP"] = "1s"
    node.start()
    until(lambda: first not in store.objects)


def test_a_cluster_finds_and_mends_what_no_list_shows(site: Site, store: StandIn) -> None:
    node = site.lone_node(to=PLACE, verify_every="1s")
    client(node).set("k", "v")
    node.wait_for("shipped")
    for spoil in (
        lambda: store.archived.update(dict.fromkeys(store.names("p/rows/"), "INTELLIGENT_TIERING")),
        lambda: store.objects.pop(store.names("p/changes/")[-1]),
    ):
        before = node.metric("last_success_timestamp_seconds")
        spoil()
        until(lambda before=before: node.metric("last_success_timestamp_seconds") > before)
        node.wait_for("verified")
        assert node.objects("restore", PLACE, "--verify")[0]["rows"] == 1


def test_a_node_that_cannot_ship_says_so(site: Site, store: StandIn) -> None:
    node = site.lone_node(to=PLACE)
    store.intercept = lambda _: refusal(403, "AccessDenied")
    client(node).set("k", "v")
    assert node.stop() == 75
    assert "may lack the last writes" in node.log()


@pytest.mark.parametrize("identity", ["web", "pod"])
def test_keys_are_renewed_before_they_expire_and_outlast_their_source(site: Site, store: StandIn, identity: str) -> None:
    node, tokens, used = site.lone_node(), [], []
    client(node).set("k", "v")
    node.objects("backup", PLACE)

    def issue(request: Request) -> Answer | None:
        if request.path != "/":
            used.append(request.headers["x-amz-security-token"])
            return None
        tokens.append(request.headers["authorization"] or dict(urllib.parse.parse_qsl(request.body.decode()))["WebIdentityToken"])
        if len(tokens) > 2:
            return refusal(403, "AccessDenied")
        ends = (datetime.now(UTC) - timedelta(seconds=1)).isoformat()
        key = {"AccessKeyId": "id", "SecretAccessKey": "s", "Expiration": ends}
        if identity == "pod":
            return 200, json.dumps(key | {"Token": str(len(tokens))}).encode()
        text = "".join(f"<{name}>{value}</{name}>" for name, value in (key | {"SessionToken": len(tokens)}).items())
        for name in ("Credentials", "AssumeRoleWithWebIdentityResult", "AssumeRoleWithWebIdentityResponse"):
            text = f"<{name}>{text}</{name}>"
        return 200, text.encode()

    store.intercept, file = issue, secret(site.directory / "token", "a.b+c\n" if identity == "web" else "a.b+c")
    variables = {
        "web": {"AWS_ROLE_ARN": "arn:role/x", "AWS_WEB_IDENTITY_TOKEN_FILE": file},
        "pod": {"AWS_CONTAINER_CREDENTIALS_FULL_URI": store.url, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": file},
    }
    node.objects("restore", PLACE, "--verify", AWS_ACCESS_KEY_ID="", **variables[identity])
    assert (set(tokens), used[:3]) == ({"a.b+c"}, ["1", "2", "2"])


def test_google_with_a_service_account(site: Site, store: StandIn) -> None:
    key = subprocess.run(["openssl", "genrsa", "2048"], check=True, capture_output=True, text=True).stdout
    account = json.dumps({"private_key": key, "private_key_id": "1", "client_email": "tests@example"}, indent=1)
    store.intercept = lambda it: None if it.headers["authorization"].startswith("Bearer ey") else refusal(401, "No")
    variables = {"GOOGLE_BASE_URL": store.url, "GOOGLE_SERVICE_ACCOUNT_KEY": account}
    [node] = site.cluster(1, variables, to="gs://b/p", every="1s", keep="1s")
    node.wait()
    client(node).set("k", "v")
    until(lambda: store.names("p/backups/"))
    first = store.names("p/backups/")[0]
    until(lambda: first not in store.objects)
    assert node.stop() == 0
    assert node.objects("restore", "gs://b/p", "--verify")[0]["rows"] == 1


def test_azure_with_a_workload_identity(site: Site, store: StandIn) -> None:
    def as_azure(request: Request) -> Answer | None:
        if request.command == "POST":
            assert b"client_assertion=federated" in request.body
            return 200, b'{"access_token": "granted", "expires_in": 3600}'
        assert request.headers["authorization"] == "Bearer granted"
        if request.query.get("comp") != "list":
            return None
        blob = "<Blob><Name>{}</Name><Properties><Content-Length>{}</Content-Length></Properties></Blob>"
        blobs = "".join(blob.format(name, len(store.objects[name])) for name in store.names(request.query["prefix"]))
        return 200, f"<EnumerationResults><Blobs>{blobs}</Blobs><NextMarker/></EnumerationResults>".encode()

    node, store.intercept = site.lone_node(), as_azure
    node.environment |= dict.fromkeys(["AZURE_STORAGE_ENDPOINT", "AZURE_AUTHORITY_HOST"], store.url)
    node.environment |= dict.fromkeys(["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_CLIENT_ID", "AZURE_TENANT_ID"], "tests")
    node.environment["AZURE_FEDERATED_TOKEN_FILE"] = secret(site.directory / "token", "federated")
    client(node).set("k", "v")
    assert [node.objects("backup", "az://b/p")[0]["uploaded_bytes"] > 0 for _ in range(2)] == [True, False]
    assert node.objects("restore", "az://b/p", "--verify")[0]["rows"] == 1


def test_a_new_cluster_waits_if_backups_may_be_out_of_sight(site: Site) -> None:
    old, root = site.lone_node(), site.directory
    client(old).set("k", "v")
    for place in (f"{root}/plain", f"file://{root}/above/shop", f"file://{root}/headless"):
        old.objects("backup", place)
    os.rename(root / "headless/backups", root / "lost")
    for place, words in {
        "unmounted/shop": "mount its share",
        "plain": "is a plain backup",
        "above": f"but {root}/above/shop has",
        "above/shop/backups": f"but {root}/above/shop has",
        "headless": "but rows of one",
    }.items():
        [new] = site.cluster(to=f"{root}/{place}", restore_if_new="true")
        until(lambda new=new: "restore_if_new = false" in new.attempt("health").stderr)
        assert words in new.attempt("health").stderr
        assert new.stop() == 0


def test_the_way_out_of_a_fill_with_some_rows_works_as_typed(site: Site, store: StandIn) -> None:
    """The command that the message named was refused, as the new cluster had begun a history of its own."""
    old, values = site.lone_node(), {b"a": b"v", b"large": b"v" * 2000}
    client(old, "first").set("k", "v")
    client(old).mset(values)
    old.objects("backup", PLACE)
    [new] = site.cluster(1, {"OUTRIGGER__STORE__VALUE_SIZE_MAX": "1KiB"}, to=PLACE, restore_if_new="true")
    until(lambda: "cannot be restored" in new.attempt("health").stderr)
    command = re.search("`outrigger (.*)`", new.attempt("health").stderr)[1]
    assert new.stop() == 0
    new.environment |= {"OUTRIGGER__BACKUP__RESTORE_IF_NEW": "false", "OUTRIGGER__STORE__VALUE_SIZE_MAX": "1MiB"}
    new.start()
    new.wait()
    until(lambda: len(store.names("p/backups/")) > 1)
    new.objects(*command.split(), "--yes")
    assert rows(new) == values


def test_slips_are_refused(site: Site) -> None:
    node = Node(site.directory / "client", {})
    for lines, words in {
        'to = "s3:/backups/shop"': "s3://bucket/prefix",
        'to = "backups/shop"': "begins with / or ./",
        'to = "file://nas/share"': "three slashes",
        'to = "./outrigger-data/backups"': "outside node.data_dir",
        'to = "/mnt/b"\nkeep = "6m"': "m means minutes",
    }.items():
        refused(node, 64, words, "check-config", secret(site.directory / "node.toml", f"[backup]\n{lines}"))
    refused(node, 2, "s3://bucket/prefix", "backup", "s3:backups/shop")
