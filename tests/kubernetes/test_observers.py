"""Pods that have no vote: those of Deployments, Jobs and DaemonSets, and clients without a sidecar."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from installation import (
    CHART,
    PATIENCE,
    PATIENT_TEST,
    ROOT,
    SET,
    CommandFailed,
    Installation,
    Json,
    inside,
    until,
    writing,
)

DEPLOYMENT = f"deployment/{SET}-app"
# Writes over TLS, and prints the answer.
EVICTABLE = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
CLIENT = r"""
import socket, ssl, sys
address, name, authority, token = sys.argv[1:]
plain = socket.create_connection((address, 6379), timeout=60)
secured = ssl.create_default_context(cafile=authority).wrap_socket(plain, server_hostname=name)
secured.sendall(f"AUTH acme/orders {token}\r\nSET remote tls\r\n".encode())
answers = secured.makefile()
print(answers.readline(), answers.readline())
"""


def test_a_deployment_scales_and_rolls_out_and_no_vote_is_touched(app: Installation) -> None:
    def all_hear_each_other(replicas: int) -> None:
        pods = app.rolled_out(replicas, DEPLOYMENT, "outrigger/observer-of")
        app.nothing_is_lost(pods)
        until("each hears all", lambda: all(app.recorded(f"heard-{pod}") >= set(pods) for pod in pods))

    app.install({**writing(pause=3), "observers": {"enabled": True, "replicas": 2}})
    all_hear_each_other(2)
    app.scale(20, DEPLOYMENT)
    all_hear_each_other(20)
    assert app.get("pdb", SET)["status"]["expectedPods"] == 3
    app.scale(0, DEPLOYMENT)
    app.rolled_out(0, DEPLOYMENT, "outrigger/observer-of")
    # One that got no processor in its last seconds counts as vanished, and stays on the list for ten minutes.
    until("the observers have struck themselves off", lambda: len(app.status()["nodes"]) < 3 + 10)
    print(len(app.status()["nodes"]), "members are left")
    app.scale(3, DEPLOYMENT)
    all_hear_each_other(3)
    app.kubectl("rollout", "restart", DEPLOYMENT, f"sts/{SET}")
    app.settled(3)
    all_hear_each_other(3)
    with pytest.raises(CommandFailed, match="only pods of StatefulSet"):
        app.outrigger("cluster", "add", app.pods("outrigger/observer-of")[0])
    assert app.status()["epoch"] == 1


def test_includes_a_patch_a_label_and_tls_under_rules_of_access(app: Installation, tmp_path: Path) -> None:
    chart = shutil.copytree(ROOT / "tests/helm/observer-chart", tmp_path / "shop")
    shutil.copytree(CHART, chart / "charts/outrigger")
    token, name, cert, key = "a-token-for-this-test-alone", f"{SET}-redis", tmp_path / "cert", tmp_path / "key"
    request = f"req -x509 -newkey rsa:2048 -nodes -subj /CN={name} -addext subjectAltName=DNS:{name}"
    subprocess.run(["openssl", *request.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    app.kubectl("create", "secret", "tls", "tls", "--cert", cert, "--key", key)
    app.kubectl("create", "secret", "generic", "tokens", f"--from-literal=acme={token}")
    rules = [{**who, "orgs": ["acme"], "allow": "write"} for who in ({"uid": [1000, 65532]}, {"token_file": "acme"})]
    can_inject = "mutatingadmissionpolicies" in app.kubectl("api-resources")
    values = {
        **PATIENT_TEST,
        "replicas": 1,
        "redisPort": 6379,
        "redisService": {"enabled": True, "tlsSecret": "tls"},
        "access": {"tokensSecret": "tokens", "rules": rules},
        "redisUrl": {"user": "acme/orders", "tokenKey": "acme"},
        "injection": {"enabled": can_inject, "podsComeLater": True, "patchContainers": ["web"]},
        # Observers have to wait for it without access to the backups.
        "backup": {"to": "/records/backups", "restoreIfNew": True},
        "extraVolumes": writing()["extraVolumes"],
        "sidecar": {"volumeMounts": writing()["application"]["volumeMounts"]},
    }
    app.install({"outrigger": values}, chart)
    assert "in order" in app.test()

    def read(key: str) -> str:
        return app.outrigger("--org=acme", "--ns=orders", "get", key, "--consistency=quorum", "--timeout=60s")

    app.kubectl("wait", "job/import", "--for=condition=Complete", f"--timeout={PATIENCE}s")
    assert read("imported") == "yes"
    until("the DaemonSet sees it", lambda: "imported" in app.kubectl("logs", "daemonset/agent", "-c", "app"))
    with pytest.raises(CommandFailed, match="HTTP 40"):
        app.kubectl("exec", "daemonset/agent", "-c", "app", "--", "/usr/bin/outrigger", "--org=other", "get", "k")

    address = app.get("service", name)["spec"]["clusterIP"]
    until("a write over TLS", lambda: inside(sys.executable, "-c", CLIENT, address, name, cert, token).count("+OK") == 2)
    assert read("remote") == "tls"
    app.no_log_shows_a_value()

    container = {
        "image": app.get("sts", SET)["spec"]["template"]["spec"]["containers"][0]["image"],
        "securityContext": {
            "runAsUser": 1000,
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{**container, "name": "web", "image": "app:local"}]}}
    spec = {"selector": {"matchLabels": labels}, "template": template}
    app.create({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
    patch = app.kubectl("get", "configmap", f"{SET}-patch", "-o", "jsonpath={.data.web}")
    app.kubectl("patch", "deployment", "web", "--patch", patch)
    app.rolled_out(1, "deployment/web", "app=web")
    assert token in app.kubectl("exec", "deployment/web", "-c", "web", "--", "sh", "-c", 'test -S "$OUTRIGGER_SOCKET" && echo "$REDIS_URL"')

    if not can_inject:
        pytest.skip("all passed but injection: this Kubernetes has no MutatingAdmissionPolicy")
    first, second = (
        {**container, "name": key, "args": ["--org=acme", "--ns=orders", "--timeout=60s", "put", key, "$(REDIS_URL)"]}
        for key in ("first", "second")
    )
    second["env"] = [{"name": "REDIS_URL", "value": "its own"}]
    spec = {"restartPolicy": "Never", "initContainers": [first], "containers": [second]}

    def init_containers(release: str, *flags: str, **changed: object) -> list[Json]:
        pod = {"kind": "Pod", "metadata": {"name": "labelled", "labels": {"outrigger/inject": release}}}
        made = json.loads(app.create({**pod, "spec": {**spec, **changed}}, "-o", "json", *flags))
        return list(made["spec"].get("initContainers", []))

    def create(release: str, *flags: str, **changed: object) -> list[str]:
        return [container["name"] for container in init_containers(release, *flags, **changed)]

    bare = {"initContainers": [], "automountServiceAccountToken": False}
    until("the policy is in force", lambda: create("app", "--dry-run=server", **bare) == ["outrigger"])
    assert create("other", "--dry-run=server") == ["first"]
    for limits, of_sidecar in (({}, None), ({"memory": "1Gi"}, None), ({"ephemeral-storage": "100Mi"}, "1Gi")):
        sidecar = init_containers("app", "--dry-run=server", containers=[{**second, "resources": {"limits": limits}}])[0]
        assert [sidecar["resources"][kind].get("ephemeral-storage") for kind in ("requests", "limits")] == ["1Gi", of_sidecar]
    for given, evictable in (({}, "outrigger-data"), ({EVICTABLE: "cache"}, "cache,outrigger-data")):
        pod = {"kind": "Pod", "metadata": {"name": "labelled", "labels": {"outrigger/inject": "app"}, "annotations": given}, "spec": spec}
        assert json.loads(app.create(pod, "-o", "json", "--dry-run=server"))["metadata"]["annotations"][EVICTABLE] == evictable
    assert create("app") == ["outrigger", "first"]
    until("the pod has ended well", lambda: app.get("pod/labelled")["status"]["phase"] == "Succeeded")
    assert (read("first"), read("second")) == (f"redis://acme%2Forders:{token}@127.0.0.1:6379", "its own")
