"""Votes follow pods, and no acknowledged write is lost on the way."""

import os
import shutil
from pathlib import Path

import pytest
from installation import CHART, PATIENT_TEST, ROOT, SET, CommandFailed, Installation, until, writing


def test_votes_follow_pods_through_upgrades_rollbacks_and_kubectl_scale(app: Installation) -> None:
    app.install({**writing(), **PATIENT_TEST})
    # It failed unless one had waited for the pods.
    assert f"voters {SET}-0, {SET}-1, {SET}-2; a key was written" in app.test()
    # The chart looks at the pods' readiness, which the kubelet reports later than the nodes do.
    app.settled(3)

    # A scale-down that Kubernetes refused left three pods with one vote, and one lost disk then lost a write.
    with pytest.raises(CommandFailed, match="Forbidden"):
        app.upgrade("replicas=1,persistence.size=30Gi")
    app.helm("rollback", "app", "1")
    app.settled(3)
    assert app.status()["epoch"] == 1
    disk = app.status()["nodes"][0]["storage_id"]
    app.kubectl("delete", "pvc", f"outrigger-data-{SET}-0", "--wait=false")
    app.kubectl("delete", "pod", f"{SET}-0")
    until("it runs on another disk", lambda: app.status()["nodes"][0]["storage_id"] != disk)
    app.settled(3)
    app.nothing_is_lost()

    # A majority goes at once, which ended the quorum.
    for replicas in (5, 2):
        app.scale(replicas)
        app.settled(replicas)
        app.nothing_is_lost()

    # The one pod that stays is told to stop at the same moment.
    app.scale(3)
    app.settled(3)
    app.upgrade("replicas=1,podLabels.round=second", *force_conflicts(app))
    app.settled(1)
    app.nothing_is_lost()


def force_conflicts(app: Installation) -> list[str]:
    """Helm 4 leaves `replicas` to kubectl once that has set it."""
    return [] if app.helm("version", "--short").startswith("v3") else ["--force-conflicts"]


def test_too_few_pods_are_red_and_a_rollback_needs_no_quorum(app: Installation) -> None:
    app.install(writing())
    app.settled(3)
    app.nothing_is_lost()
    app.upgrade("replicas=0")
    app.rolled_out(0)
    app.upgrade("replicas=1,test.timeoutSeconds=5")
    until("status names the way out", lambda: "scale to 3 replicas first" in app.outrigger("status"))
    metrics = f"/api/v1/namespaces/{app.namespace}/pods/{SET}-0:9464/proxy/metrics"
    until("the alert's metric is set", lambda: "\noutrigger_voters_mismatch 1" in app.kubectl("get", "--raw", metrics))

    def why_the_test_fails() -> str:
        with pytest.raises(CommandFailed) as failure:
            app.test()
        return str(failure.value)

    # In so short a time its observer may not have reached the voter.
    until("helm test says why", lambda: "scale to 3 replicas first" in why_the_test_fails())
    app.helm("rollback", "app", "1")
    app.settled(3)
    app.nothing_is_lost()

    # Nodes that cannot read the StatefulSet say so, and serve on.
    app.upgrade("rbac.create=false")
    until("status names the right", lambda: f"get statefulsets/{SET}/scale" in app.outrigger("status"))
    with pytest.raises(CommandFailed, match="votes do not follow pods"):
        app.outrigger("cluster", "check", "--admin-port=9464")
    app.nothing_is_lost()


def test_uninstall_and_start_over_from_rendered_manifests(app: Installation, tmp_path: Path) -> None:
    # A process 1 that ignores SIGTERM would outlast the test's patience.
    app.install({"replicas": 2, "terminationGracePeriodSeconds": 3600})
    app.settled(2)
    app.helm("uninstall", "app")
    until("the pods are gone", lambda: not app.pods())
    app.kubectl("delete", "pvc", "-l", f"outrigger/cluster={SET}")
    with pytest.raises(CommandFailed, match="To start over, delete that ConfigMap"):
        app.install({"replicas": 1})
    app.kubectl("delete", f"configmap/{SET}-founding", f"secret/{SET}-key", f"pod/{SET}-health", "--ignore-not-found")

    app.kubectl("create", "secret", "generic", "key", "--from-literal=cluster.key=a-key-for-this-test-alone")
    values = {**writing(), "cluster": {"initialReplicas": 1}, "identity": {"secret": {"existingName": "key"}}}
    for replicas in (3, 1):
        rendered = app.helm("template", "app", CHART, "--no-hooks", "-f", "-", given={**values, "replicas": replicas})
        (tmp_path / "app.yaml").write_text(rendered)
        app.kubectl("apply", "-f", tmp_path / "app.yaml")
        app.settled(replicas)
        app.nothing_is_lost()
    app.no_log_shows_a_value()


@pytest.mark.skipif(not os.environ.get("RELEASED"), reason="tests/released/build makes the released program")
def test_the_upgrade_from_the_released_chart_loses_nothing(app: Installation, tmp_path: Path) -> None:
    shutil.unpack_archive(ROOT / "tests/released/f5b4aa96/chart.tar.xz", tmp_path, filter="data")
    app.install(writing(), tmp_path / "helm")
    app.settled(3)
    app.nothing_is_lost()
    app.upgrade("replicas=3")
    app.settled(3)
    assert not any(version.startswith("0.5.") for version in app.status()["versions"].values())
    assert "in order" in app.test()
    app.nothing_is_lost()
