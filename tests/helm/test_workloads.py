"""Which pod gets what: observers, the test and the job, beside the voters."""

import json
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from conftest import APPLICATION, CHART, HERE, MONITORED, OLD_IMAGE, merged, render
from test_chart import check, pod_environment

Values = dict[str, Any]
OBSERVERS = {"observers": {"enabled": True}}
LIMITED_DISK = {"application": {"resources": {"limits": {"ephemeral-storage": "100Mi"}}}}
SKIP = "eks.amazonaws.com/skip-containers"


def test_observers_get_none_of_the_voters_credentials(program: str, tmp_path: Path) -> None:
    values = {
        "backup": {"to": "s3://private", "credentialsSecret": "private", "keySecret": "private", "restoreIfNew": True},
        "serviceAccount": {"name": "private", "annotations": {"role": "private"}},
        "sidecar": {"env": [{"name": "AWS_SECRET_ACCESS_KEY", "value": "private"}]},
        "redisPort": 6379,
        "redisService": {"enabled": True, "tlsSecret": "private"},
        "access": {"tokensSecret": "tokens", "rules": [{"token_file": "acme", "orgs": ["acme"], "allow": "write"}]},
    }
    manifests = render(merged(OBSERVERS, values))
    check(manifests)
    toml = manifests.one("ConfigMap", "app-outrigger")["data"]["observer.toml"]
    account = manifests.one("ServiceAccount", "app-outrigger-observer")
    assert "private" not in json.dumps([toml, account, manifests.one("Deployment"), manifests.one("Pod")])
    (tmp_path / "toml").write_text(toml)
    environment = pod_environment(render(), "web-x", "10.0.0.7")
    read = tomllib.loads(subprocess.check_output([program, "check-config", tmp_path / "toml"], env=environment, text=True))
    assert read["socket"]["listen"] == "127.0.0.1:6379" and "tls" not in read["socket"]
    # Or its application's first write would keep a new cluster from being restored.
    assert read["backup"]["restore_if_new"]


def test_the_applications_service_and_ports_go_with_it_to_the_deployment() -> None:
    application = {"ports": [{"containerPort": 8080}], "service": {"enabled": True}}
    manifests = render({**OBSERVERS, "application": application})
    assert "outrigger/observer-of" in manifests.one("Service", "app-outrigger")["spec"]["selector"]
    assert ["8080" in json.dumps(policy) for policy in manifests.of("NetworkPolicy")] == [False, True]
    assert manifests.one("StatefulSet")["spec"]["template"]["spec"]["containers"] == [manifests.sidecar()]


@pytest.mark.parametrize("way", [{}, {"injection": {"enabled": True}}, {"observers": {"enabled": True, "autoscaling": {"enabled": True}}}])
def test_without_an_image_the_nodes_run_alone(way: Values) -> None:
    """A placeholder printed every stored value into the pod's log."""
    manifests = render(way)
    check(manifests)
    assert "runs no application" in manifests.notes
    for made in manifests.of("StatefulSet") + manifests.of("Deployment") + manifests.of("HorizontalPodAutoscaler"):
        assert '"application"' not in json.dumps(made) and "initContainers" not in json.dumps(made)


def test_the_placeholder_beside_hooks_watches_no_clients_data() -> None:
    [placeholder] = render(OLD_IMAGE).one("StatefulSet")["spec"]["template"]["spec"]["containers"]
    assert placeholder["args"] == ["watch", "--ns=placeholder"]


@pytest.mark.parametrize(("given", "replicas"), [({}, None), ({"replicas": 0}, 0), ({"autoscaling": {"enabled": True}}, None)])
def test_an_upgrade_leaves_the_replicas_to_an_autoscaler(given: Values, replicas: int | None) -> None:
    assert render(merged(OBSERVERS, {"observers": given})).one("Deployment")["spec"].get("replicas") == replicas


def test_a_chart_of_ones_own_adds_observers(tmp_path: Path) -> None:
    own = shutil.copytree(HERE / "observer-chart", tmp_path / "shop")
    shutil.copytree(CHART, own / "charts/outrigger")
    manifests = render(chart=own)
    check(manifests)
    ours = render(merged(OBSERVERS, APPLICATION, LIMITED_DISK)).one("Deployment")["spec"]["template"]["spec"]["initContainers"]
    for kind in ("Job", "DaemonSet"):
        assert manifests.one(kind)["spec"]["template"]["spec"]["initContainers"] == ours


@pytest.mark.parametrize("way", [{}, OBSERVERS, OLD_IMAGE])
def test_every_pod_passes_the_same_taints_and_quotas(way: Values) -> None:
    """The test and the job stayed pending on tainted machines, and a quota on limits.cpu let no pod be made."""
    placed = {"tolerations": [{"operator": "Exists"}], "nodeSelector": {"disk": "ssd"}, "priorityClassName": "high"}
    limited = {"resources": {"limits": {"cpu": "2"}}}
    values = {"sidecar": limited, "application": limited, "podLabels": {"a": "b"}, "podAnnotations": {"a": "b"}}
    manifests = render(merged(way, placed, values, {"podSecurityContext": {"runAsUser": 7}}))
    templates = [made["spec"]["template"] for made in manifests.objects if "template" in made.get("spec", {})]
    for pod in [manifests.one("Pod"), *templates]:
        spec = pod["spec"]
        assert placed.items() <= spec.items() and spec["securityContext"]["runAsUser"] == 7
        assert pod["metadata"]["labels"]["a"] == pod["metadata"]["annotations"]["a"] == "b"
        assert {one["resources"]["limits"]["cpu"] for one in spec.get("initContainers", []) + spec["containers"]} == {"2"}


def test_the_application_gets_neither_the_backups_role_nor_the_nodes_token() -> None:
    def pod(values: Values) -> Values:
        return render(merged(APPLICATION, values)).one("StatefulSet")["spec"]["template"]

    backed_up = {"backup": {"to": "s3://backups"}}
    assert "application" in pod(backed_up)["metadata"]["annotations"][SKIP].split(",")
    assert pod({**backed_up, "podAnnotations": {SKIP: ""}})["metadata"]["annotations"][SKIP] == ""
    assert SKIP not in pod({})["metadata"]["annotations"]
    assert "outrigger-api" not in json.dumps(pod({})["spec"]["containers"])
    assert all(rule["verbs"] == ["get"] and rule["resourceNames"] for rule in render().one("Role")["rules"])


@pytest.mark.parametrize("way", [OBSERVERS, OLD_IMAGE])
@pytest.mark.parametrize("name", ["2027", "no"])
def test_a_namespace_may_look_like_a_number_or_a_boolean(name: str, way: Values) -> None:
    """In a namespace named after a pull request's number, Helm could decode no object."""
    for made in render(merged(way, MONITORED), name="no", namespace=name).objects:
        assert made["metadata"]["namespace"] == name
        assert all(isinstance(label, str) for label in made["metadata"]["labels"].values())
        assert all(subject["namespace"] == name for subject in made.get("subjects", []))


def test_tools_that_cannot_look_do_not_reset_the_application_to_one_pod() -> None:
    assert render({**OBSERVERS, "cluster": {"initialReplicas": 3}}).one("Deployment")["spec"]["replicas"] == 2


@pytest.mark.parametrize(("way", "kind"), [({}, "StatefulSet"), (OBSERVERS, "Deployment")])
def test_the_application_has_a_tmp_and_its_own_settings_win(way: Values, kind: str) -> None:
    def application(values: Values, **given: object) -> tuple[list[str], list[str]]:
        manifests = render(merged(way, values, {"redisPort": 6379, "application": {"image": "shop", **given}}))
        check(manifests)
        assert ("application.ports" in manifests.notes) == ("ports" not in given)
        [made] = manifests.one(kind)["spec"]["template"]["spec"]["containers"]
        urls = [one["value"] for one in made["env"] if one["name"] == "REDIS_URL"]
        return urls, [one["name"] for one in made["volumeMounts"] if one["mountPath"].startswith("/tmp")]

    assert application({"redisUrl": {"user": "a/b~quorum"}}) == (["redis://a%2Fb~quorum:any@127.0.0.1:6379"], ["outrigger-tmp"])
    own = {"env": [{"name": "REDIS_URL", "value": "mine"}], "volumeMounts": [{"name": "mine", "mountPath": "/tmp/"}]}
    assert application({"extraVolumes": [{"name": "mine", "emptyDir": {}}]}, **own) == (["mine"], ["mine"])
    assert application({"redisUrl": {"enabled": False}}, tmp=False, ports=[{"containerPort": 80}]) == ([], [])


def test_every_observer_knows_that_it_takes_no_vote_and_may_stay_ready() -> None:
    values = {"scaling": {"enabled": False}, "injection": {"enabled": True}, "observers": {"sidecar": {"readyWithoutQuorum": True}}}
    manifests = render(merged(OBSERVERS, values))
    for kind in ("Deployment", "MutatingAdmissionPolicy"):
        text = json.dumps(manifests.one(kind))
        assert "OUTRIGGER_STATEFUL_SET" in text and "/readyz" not in text
    assert manifests.sidecar()["readinessProbe"]["httpGet"]["path"] == "/readyz"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (
            {"limits": {"ephemeral-storage": "1Gi"}},
            {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"memory": "1Gi", "ephemeral-storage": "1Gi"}},
        ),
        # The default limit would be below this request.
        ({"requests": {"memory": "2Gi"}}, {"requests": {"cpu": "50m", "memory": "2Gi", "ephemeral-storage": "1Gi"}, "limits": {}}),
    ],
)
def test_setting_one_resource_of_observers_keeps_the_others(given: Values, expected: Values) -> None:
    deployment = render(merged(OBSERVERS, APPLICATION, {"observers": {"sidecar": {"resources": given}}})).one("Deployment")
    assert deployment["spec"]["template"]["spec"]["initContainers"][0]["resources"] == expected


def of_sidecar(**values: object) -> Values:
    return {"observers": {"sidecar": values}}


@pytest.mark.parametrize(
    ("values", "size", "requested", "limit"),
    [
        (LIMITED_DISK, "1Gi", "1Gi", "1Gi"),
        # The sidecar's limit would be that of the whole pod.
        ({}, "1Gi", "1Gi", None),
        (of_sidecar(declaresDiskLimit=True, emptyDirSizeLimit="80Mi"), "80Mi", "80Mi", "80Mi"),
        (merged(LIMITED_DISK, of_sidecar(declaresDiskLimit=False)), "1Gi", "1Gi", None),
        (merged(LIMITED_DISK, of_sidecar(emptyDirSizeLimit="0")), None, None, None),
        # As `--reuse-values` brings it along.
        (of_sidecar(emptyDirSizeLimit=""), "1Gi", "1Gi", None),
        ({"preset": "redis", **LIMITED_DISK}, "256Mi", "256Mi", "256Mi"),
        ({"preset": "redis", **of_sidecar(resources={"limits": {"ephemeral-storage": "99Mi"}})}, "99Mi", None, "99Mi"),
        ({"sidecar": {"resources": {"limits": {"ephemeral-storage": "99Mi"}}}}, "99Mi", "99Mi", "99Mi"),
        ({"sidecar": {"resources": {"limits": {"ephemeral-storage": "99Mi"}}}, **of_sidecar(emptyDirSizeLimit="2Gi")}, "2Gi", "2Gi", "2Gi"),
        (merged(LIMITED_DISK, of_sidecar(resources={"requests": {"ephemeral-storage": "10Gi"}})), "10Gi", "10Gi", "10Gi"),
        (merged(LIMITED_DISK, of_sidecar(resources={"requests": {"ephemeral-storage": "2Gi"}}, emptyDirSizeLimit="1Gi")), "1Gi", "2Gi", None),
    ],
)
def test_an_observers_disk_is_bounded_and_declared(values: Values, size: str | None, requested: str | None, limit: str | None) -> None:
    spec = render(merged(OBSERVERS, APPLICATION, values)).one("Deployment")["spec"]["template"]["spec"]
    sidecar, volume = spec["initContainers"][0], next(one for one in spec["volumes"] if one["name"] == "outrigger-data")
    assert volume["emptyDir"].get("sizeLimit") == size
    assert {one["name"]: one.get("value") for one in sidecar["env"]}.get("OUTRIGGER_EMPTY_DIR_LIMIT") == (size and f"{size}B")
    assert [sidecar["resources"][kind].get("ephemeral-storage") for kind in ("requests", "limits")] == [requested, limit]


@pytest.mark.parametrize("limit", ["2e9", 2_000_000_000])
def test_the_node_is_told_a_large_limit_without_an_exponent(limit: object) -> None:
    values = merged(OBSERVERS, of_sidecar(resources={"limits": {"ephemeral-storage": limit}}))
    sidecar = render(values).one("Deployment")["spec"]["template"]["spec"]["containers"][0]
    assert {"name": "OUTRIGGER_EMPTY_DIR_LIMIT", "value": "2000000000B"} in sidecar["env"]


def test_a_patch_has_the_observer_of_the_charts_own_deployment() -> None:
    manifests = render(merged(APPLICATION, LIMITED_DISK, {"preset": "redis", "injection": {"patchContainers": ["web", "worker"]}}))
    ours, patches = manifests.one("Deployment")["spec"]["template"], manifests.one("ConfigMap", "app-outrigger-patch")["data"]
    assert list(patches) == ["web", "worker"] and "jsonpath={.data.worker}" in manifests.notes
    patch = yaml.safe_load(patches["worker"])["spec"]["template"]
    assert patch["spec"]["containers"][0]["name"] == "worker"
    assert patch["spec"]["containers"][0]["env"] == [{"valueFrom": None, **one} for one in ours["spec"]["containers"][0]["env"]]
    # Patching again has to remove what the release no longer has.
    sidecar, our_sidecar = patch["spec"]["initContainers"][0], ours["spec"]["initContainers"][0]
    assert sidecar["env"] == [*our_sidecar["env"], {"$patch": "replace"}]
    assert sidecar["resources"] == {**our_sidecar["resources"], "$patch": "replace"}
    assert patch["spec"]["volumes"][-1]["emptyDir"] == {"sizeLimit": "256Mi", "$patch": "replace"}
    volumes = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
    assert patch["metadata"]["annotations"].pop(volumes) in ours["metadata"]["annotations"][volumes].split(",")
    for part in ("labels", "annotations"):
        assert patch["metadata"][part].items() <= ours["metadata"][part].items()
