"""An application as the README installs it, through upgrades, a lost quorum and new keys."""

import base64
import shutil
from pathlib import Path

import pytest
from installation import CHART, PATIENT_TEST, ROOT, SET, CommandFailed, Installation, until

DEPLOYMENT = f"deployment/{SET}-app"
OBSERVERS = "outrigger/observer-of"
VALUES = {**PATIENT_TEST, "replicas": 1, "redisPort": 6379, "application": {"image": "app:local"}, "observers": {"enabled": True}}


def test_the_application_is_scaled_by_hand_and_cannot_touch_the_votes(app: Installation) -> None:
    application = {"image": "app:local", "ports": [{"containerPort": 8080}]}
    # So that it is the rules that refuse the requests below.
    open_port = {"config": {"socket": {"http_without_token": True}}}
    app.install({**PATIENT_TEST, **open_port, "replicas": 1, "preset": "redis", "application": application, "observers": {"copyShards": ["*/flags"]}})
    app.scale(2, DEPLOYMENT)
    app.upgrade("podDisruptionBudget.enabled=false")
    app.helm("rollback", "app", "1")
    pod = app.rolled_out(2, DEPLOYMENT, OBSERVERS)[0]

    def send(request: str) -> str:
        script = 'printf "$0" > /tmp/request && nc 127.0.0.1 6379 -e sh -c "cat /tmp/request; cat > /tmp/answer"; cat /tmp/answer'
        return app.kubectl("exec", pod, "-c", "application", "--", "sh", "-c", script, request)

    until("it writes", lambda: send(r"AUTH default~quorum any\r\nSET k v\r\nQUIT\r\n").count("+OK") == 3)
    app.no_log_shows_a_value()
    for name in (pod, f"{SET}-0"):
        start, ready, _ = app.kubectl("logs", name, "-c", "outrigger").partition('"ready"')
        assert ready and '"WARN"' not in start and '"ERROR"' not in start, start
    for request in (f"DELETE /v1/cluster/voters/{SET}-0", "POST /v1/cluster/recover?force=true"):
        assert " 403 " in send(request + r" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    with pytest.raises(CommandFailed, match=r"(?s)only pods of StatefulSet.*exit code 1\b"):
        app.outrigger("cluster", "add", pod, pod=pod)

    app.scale(0)
    until("the quorum is gone", lambda: "not ready" in app.outrigger("status", pod=pod))
    until("the log says so", lambda: "the quorum is lost" in app.kubectl("logs", pod, "-c", "outrigger"))
    with pytest.raises(CommandFailed, match="only pods of the voters' StatefulSet"):
        app.outrigger("cluster", "recover", "--force", pod=pod)
    # Two probes would have failed by then.
    with pytest.raises(CommandFailed, match="timed out"):
        app.kubectl("wait", f"pod/{pod}", "--for=condition=Ready=false", "--timeout=12s")
    assert app.get(f"service/{SET}")["spec"]["selector"].items() <= app.get(f"pod/{pod}")["metadata"]["labels"].items()


@pytest.mark.parametrize(("values", "scaled"), [("--reuse-values", 3), ("--reset-then-reuse-values", None)])
def test_the_upgrade_from_0_3_0_keeps_the_applications_pods(app: Installation, tmp_path: Path, values: str, scaled: int | None) -> None:
    shutil.unpack_archive(ROOT / "tests/released/486adcdb/chart.tar.xz", tmp_path, filter="data")
    # No pod needs to run for this.
    app.install({**VALUES, "nodeSelector": {"machine": "none"}}, tmp_path / "helm")
    for replicas in (scaled, 4):
        if replicas:
            app.scale(replicas, DEPLOYMENT)
        app.helm("upgrade", "app", CHART, values)
        assert app.get(DEPLOYMENT)["spec"]["replicas"] == (replicas or 2)


def test_a_pod_with_an_earlier_key_hides_no_new_one_and_is_named(app: Installation) -> None:
    def outlive(name: str) -> None:
        """Makes a pod that no upgrade replaces, as an injected one."""
        app.create({"kind": "Pod", "metadata": {"name": name}, "spec": app.get(DEPLOYMENT)["spec"]["template"]["spec"]})
        until(f"{name} has joined", lambda: app.outrigger("health", pod=name))

    values = {**VALUES, "observers": {"enabled": True, "replicas": 0}}
    app.install(values)
    outlive("first")
    app.helm("uninstall", "app")
    app.kubectl("delete", f"pvc/outrigger-data-{SET}-0", f"configmap/{SET}-founding", f"secret/{SET}-key")
    app.install({**values, "cluster": {"id": "anew"}})
    outlive("second")
    assert app.status()["cluster"] == "anew"
    app.kubectl("delete", "pod", "first", "--now")

    # The voter gets the key that the Secret shows, so `second` fits only if it has that one too.
    old, new = base64.b64decode(app.get(f"secret/{SET}-key")["data"]["cluster.key"]).decode(), "a-new-key-for-this-test-alone"
    app.create({"kind": "Secret", "metadata": {"name": "keys"}, "stringData": {"cluster.key": f"{old}\n{new}"}})
    app.upgrade("identity.secret.existingName=keys,test.timeoutSeconds=5")
    app.settled(1)
    until("it is back", lambda: app.outrigger("health", pod="second"))
    app.kubectl("patch", "secret/keys", "-p", f'{{"stringData": {{"cluster.key": "{new}"}}}}')
    # This makes the kubelet update the pod's files now.
    app.kubectl("annotate", f"pod/{SET}-0", "keys=new")
    named = "no longer fit between this node and second"
    until("status names it", lambda: named in app.outrigger("status"))

    def why_the_test_fails() -> str:
        with pytest.raises(CommandFailed) as failure:
            app.test()
        return str(failure.value)

    until("helm test names it", lambda: named in why_the_test_fails())
    app.kubectl("delete", "pod", "second")
    assert "in order" in app.outrigger("cluster", "check", "--within=2m")


def test_an_installation_without_an_image_logs_no_value(app: Installation) -> None:
    """A placeholder ran `outrigger watch` beside each voter, or in the Deployment."""
    can_inject = "mutatingadmissionpolicies" in app.kubectl("api-resources")
    app.install({"replicas": 1, "redisPort": 6379, "access": {"protectVoters": True}, "injection": {"enabled": can_inject}})
    app.rolled_out(1)
    app.no_log_shows_a_value()
    app.upgrade("observers.enabled=true")
    app.rolled_out(1)
    app.rolled_out(1, DEPLOYMENT, OBSERVERS)
    app.no_log_shows_a_value()
