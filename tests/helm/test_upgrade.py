"""Helm itself installs and upgrades the chart, against as much of Kubernetes as it asks for: what was made once stays."""

import base64
import copy
import json
import shutil

import pytest
from conftest import CHART, HERE, OLD_IMAGE, ROOT, render
from helm_python.config import Config
from helm_python.errors import HelmError
from kubernetes import KINDS, Kubernetes, refusal

STATEFUL_SET = ("StatefulSet", "app-outrigger")


@pytest.fixture
def cluster():
    kubernetes = Kubernetes()
    yield kubernetes
    kubernetes.close()


@pytest.fixture
def helm(cluster):
    with Config(namespace="prod", kube_apiserver=cluster.url, storage_driver="memory") as config:
        yield config


def voters(cluster):
    return cluster.get("ConfigMap", "app-outrigger-founding")["data"]["voters"]


def test_an_upgrade_keeps_the_key_and_the_voters(helm, cluster):
    helm.install(CHART, "app", {"replicas": 3})
    key = cluster.get("Secret", "app-outrigger-key")["data"]
    assert len(base64.b64decode(key["cluster.key"])) == 64
    before = copy.deepcopy(cluster.get(*STATEFUL_SET)["spec"])
    helm.upgrade(CHART, "app", {"replicas": 3, "image": {"tag": "0.2.0"}})
    assert cluster.get("Secret", "app-outrigger-key")["data"] == key
    assert voters(cluster) == "app-outrigger-0,app-outrigger-1,app-outrigger-2"
    after = cluster.get(*STATEFUL_SET)["spec"]
    assert after["template"]["spec"]["containers"][0]["image"] == "outrigger:0.2.0"
    assert after["template"]["metadata"] == before["template"]["metadata"]


def test_another_number_of_pods_changes_no_founders(helm, cluster):
    helm.install(CHART, "app", {"replicas": 3})
    before = copy.deepcopy(cluster.get(*STATEFUL_SET)["spec"])
    helm.upgrade(CHART, "app", {"replicas": 5})
    assert voters(cluster) == "app-outrigger-0,app-outrigger-1,app-outrigger-2"
    after = cluster.get(*STATEFUL_SET)["spec"]
    assert after["replicas"] == 5
    # No other pod is started anew for it.
    assert after["template"] == before["template"]
    # Also for who comes later and takes five for what it was founded with.
    with pytest.raises(HelmError, match="founded with 3"):
        helm.upgrade(CHART, "app", {"replicas": 5, "cluster": {"initialReplicas": 5}})


def test_the_cluster_keeps_its_id(helm, cluster):
    helm.install(CHART, "app", {"cluster": {"id": "first"}})
    for values in ({}, {"cluster": {"id": "first"}}):
        helm.upgrade(CHART, "app", values)
        assert cluster.get("ConfigMap", "app-outrigger-founding")["data"]["id"] == "first"
    with pytest.raises(HelmError, match="cluster.id.*want \"first\""):
        helm.upgrade(CHART, "app", {"cluster": {"id": "second"}})


SCALE_DOWN = ("CREATE", "Job", "app-outrigger-scale-down")


def taken_away(cluster):
    """From which pod on votes were taken away before the StatefulSet was changed; nothing where they were not."""
    if SCALE_DOWN not in cluster.log:
        return None
    job = cluster.log.index(SCALE_DOWN)
    assert cluster.log.index(("CREATE", "RoleBinding", "app-outrigger-scale-down")) < job < cluster.log.index(("CHANGE", *STATEFUL_SET))
    # What may run commands in pods is gone afterwards.
    assert not [key for key in cluster.objects if key[1] == "app-outrigger-scale-down"]
    made = cluster.made[SCALE_DOWN[1:]]
    return made["spec"]["template"]["spec"]["containers"][0]["args"][-3]


def test_votes_are_taken_away_before_pods_go(helm, cluster):
    helm.install(CHART, "app", {**OLD_IMAGE, "replicas": 5})
    assert SCALE_DOWN not in cluster.log
    cluster.log.clear()
    helm.upgrade(CHART, "app", {**OLD_IMAGE, "replicas": 3})
    assert taken_away(cluster) == "app-outrigger-3"
    assert cluster.get(*STATEFUL_SET)["spec"]["replicas"] == 3
    # By none that leaves the pods where they are, or brings more.
    for values in ({**OLD_IMAGE, "replicas": 3, "image": {"tag": "0.1.1"}}, {**OLD_IMAGE, "replicas": 4}):
        cluster.log.clear()
        helm.upgrade(CHART, "app", values)
        assert taken_away(cluster) is None
    # Where another tool made more pods of them meanwhile, these are what counts.
    cluster.get(*STATEFUL_SET)["spec"]["replicas"] = 6
    cluster.log.clear()
    helm.upgrade(CHART, "app", {**OLD_IMAGE, "replicas": 5})
    assert taken_away(cluster) == "app-outrigger-5"


def test_a_rollback_takes_votes_away_too(helm, cluster):
    helm.install(CHART, "app", {**OLD_IMAGE, "replicas": 3})
    helm.upgrade(CHART, "app", {**OLD_IMAGE, "replicas": 5})
    cluster.log.clear()
    helm.rollback("app", version=1)
    assert taken_away(cluster) == "app-outrigger-3"
    assert cluster.get(*STATEFUL_SET)["spec"]["replicas"] == 3
    # And the other way round nothing is there to be taken.
    cluster.log.clear()
    helm.rollback("app", version=2)
    assert taken_away(cluster) == "app-outrigger-5"
    assert cluster.get(*STATEFUL_SET)["spec"]["replicas"] == 5


def test_scaling_that_is_off_is_nobody_else_s_business(helm, cluster):
    helm.install(CHART, "app", {"replicas": 5, "scaling": {"enabled": False}})
    cluster.log.clear()
    helm.upgrade(CHART, "app", {"replicas": 3, "scaling": {"enabled": False}})
    assert taken_away(cluster) is None
    assert cluster.get(*STATEFUL_SET)["spec"]["replicas"] == 3


def test_what_renders_without_looking_cannot_replace_key_or_voters(helm, cluster):
    helm.install(CHART, "app", {"replicas": 3})
    for kind, name, data in [
        ("Secret", "app-outrigger-key", {"cluster.key": "b3RoZXI="}),
        ("ConfigMap", "app-outrigger-founding", {"id": "other", "initialReplicas": "5", "voters": "x"}),
    ]:
        made = cluster.get(kind, name)
        assert made["immutable"] is True, "Kubernetes would let it be changed"
        changed = {**copy.deepcopy(made), "data": data}
        plural = kind.lower() + "s"
        status, _ = cluster.answer("PUT", f"/api/v1/namespaces/prod/{plural}/{name}", {}, json.dumps(changed).encode())
        assert status == 422


def test_a_release_that_goes_leaves_what_its_volumes_need(helm, cluster):
    helm.install(CHART, "app", {"replicas": 3})
    key = cluster.get("Secret", "app-outrigger-key")["data"]
    helm.uninstall("app")
    assert STATEFUL_SET not in cluster.objects
    helm.install(CHART, "app", {"replicas": 3})
    assert cluster.get("Secret", "app-outrigger-key")["data"] == key
    helm.upgrade(CHART, "app", {"replicas": 5})
    assert voters(cluster) == "app-outrigger-0,app-outrigger-1,app-outrigger-2"


def test_hooks_stay_for_as_long_as_the_image_that_ran_with_them(helm, cluster):
    old, new = ({"image": {"tag": "0.2.0", "digest": "sha256:" + digit * 64}} for digit in "01")
    helm.install(CHART, "app", {**old, "replicas": 5, "scaling": {"hooks": True}})
    helm.upgrade(CHART, "app", old)
    assert taken_away(cluster) == "app-outrigger-3"
    with pytest.raises(HelmError, match="Lower it in the next one"):
        helm.upgrade(CHART, "app", {**new, "replicas": 1})
    cluster.log.clear()
    for replicas in (3, 1):
        helm.upgrade(CHART, "app", {**new, "replicas": replicas})
    helm.rollback("app")
    assert taken_away(cluster) is None


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"replicas": 1}, "only 0 of the pods that would stay"),
        ({"replicas": 2}, "only 1 of the pods that would stay"),
        ({"replicas": 1, "persistence": {"enabled": False}}, "want more than half of 3"),
        ({"workload": {"name": "other"}}, "workload.name"),
        ({"identity": {"type": "certManager", "certManager": {"issuerName": "ca"}}}, "identity.type"),
        ({"injection": {"enabled": True}}, "has no MutatingAdmissionPolicy"),
    ],
)
def test_what_this_cluster_cannot_take_is_refused_before_anything_is_applied(helm, cluster, values, words):
    helm.install(CHART, "app", {})
    for name in ("app-outrigger-1", "app-outrigger-2"):
        ready = {"conditions": [{"type": "Ready", "status": "True"}]}
        cluster.objects["Pod", name] = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "status": ready}
    cluster.log.clear()
    with pytest.raises(HelmError, match=words):
        helm.upgrade(CHART, "app", values)
    assert not cluster.log


@pytest.mark.parametrize("image", [{"tag": "2a3430ef"}, {"tag": "latest"}, {"digest": "sha256:" + "0" * 64}])
@pytest.mark.parametrize("had_hooks", [False, True])
def test_an_image_without_a_version_has_hooks_only_after_one_that_had_them(helm, cluster, image, had_hooks):
    helm.install(CHART, "app", OLD_IMAGE if had_hooks else {"image": image})
    helm.upgrade(CHART, "app", {"image": image, "replicas": 1})
    assert taken_away(cluster) == ("app-outrigger-1" if had_hooks else None)


def test_a_scale_down_is_refused_while_a_pod_still_relies_on_hooks(helm, cluster):
    helm.install(CHART, "app", OLD_IMAGE)
    name, spec = "app-outrigger-1", copy.deepcopy(cluster.get(*STATEFUL_SET)["spec"]["template"]["spec"])
    cluster.objects["Pod", name] = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    helm.upgrade(CHART, "app", {"replicas": 3})
    with pytest.raises(HelmError, match=f"has replaced {name}"):
        helm.upgrade(CHART, "app", {"replicas": 1})


def test_a_scale_down_deletes_no_object(helm, cluster):
    """After a failed upgrade to one pod, Helm 3 could not roll back: it missed the budget in that release."""
    helm.install(CHART, "app", {})
    helm.upgrade(CHART, "app", {"replicas": 1})
    assert not [entry for entry in cluster.log if entry[0] == "DELETE"]
    assert cluster.get("PodDisruptionBudget", "app-outrigger")["spec"]["maxUnavailable"] == "100%"


def test_an_installation_of_0_3_0_keeps_its_image_if_the_tag_is_set(helm, cluster, tmp_path):
    def pods():
        return [copy.deepcopy(cluster.get(*key)["spec"]["template"]) for key in (STATEFUL_SET, ("Deployment", "app-outrigger-app"))]

    def images():
        return {one["image"] for pod in pods() for one in pod["spec"].get("initContainers", []) + pod["spec"]["containers"]}

    shutil.unpack_archive(ROOT / "tests/released/486adcdb/chart.tar.xz", tmp_path, filter="data")
    helm.install(tmp_path / "helm", "app", {"replicas": 5, "observers": {"enabled": True}})
    assert images() == {"outrigger:0.2.0"}
    before = pods()
    helm.upgrade(CHART, "app", {}, reuse_values=True)
    assert images() == {render().sidecar()["image"]} != {"outrigger:0.2.0"}
    helm.rollback("app")
    assert pods() == before
    for values in ({"image": {"tag": "0.2.0"}}, {"replicas": 3}):
        helm.upgrade(CHART, "app", values, reuse_values=True)
        assert images() == {"outrigger:0.2.0"}
    # That image follows the StatefulSet, so no hook takes votes away.
    assert "OUTRIGGER_STATEFUL_SET" in json.dumps(pods()[0]) and taken_away(cluster) is None


def add(cluster, kind, name, **fields):
    cluster.objects[kind, name] = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}


@pytest.mark.parametrize(("reuse", "running"), [(False, 0), (True, 20)])
def test_the_application_of_0_3_0_keeps_its_pods_until_the_value_changes(helm, cluster, tmp_path, reuse, running):
    def upgrade(**given):
        helm.upgrade(CHART, "app", {"observers": {"enabled": True, **given}}, reuse_values=reuse)
        return cluster.get("Deployment", "app-outrigger-app")["spec"].get("replicas")

    shutil.unpack_archive(ROOT / "tests/released/486adcdb/chart.tar.xz", tmp_path, filter="data")
    helm.install(tmp_path / "helm", "app", {"observers": {"enabled": True}})
    scaled = cluster.get("Deployment", "app-outrigger-app")
    scaled["spec"]["replicas"] = running
    scaled["metadata"]["managedFields"] = [{"manager": "kubectl", "fieldsV1": {"f:spec": {"f:replicas": {}}}}]
    assert [upgrade(), upgrade(), upgrade(replicas=5), upgrade(replicas=2)] == [running, running, 5, 2]


@pytest.mark.parametrize("workload", [STATEFUL_SET, ("Deployment", "app-outrigger-app")])
@pytest.mark.parametrize("was_old", [False, True])
def test_a_variable_that_0_3_0_wrote_twice_stays_twice(helm, cluster, tmp_path, workload, was_old):
    """Helm 3's patch that removes one of them removes both."""
    application = {"image": "shop", "env": [{"name": "REDIS_URL", "value": "mine"}]}
    values = {"redisPort": 6379, "application": application, "observers": {"enabled": workload != STATEFUL_SET}}
    shutil.unpack_archive(ROOT / "tests/released/486adcdb/chart.tar.xz", tmp_path, filter="data")
    helm.install(tmp_path / "helm" if was_old else CHART, "app", values)
    helm.upgrade(CHART, "app", values)
    [made] = cluster.get(*workload)["spec"]["template"]["spec"]["containers"]
    assert [one["value"] for one in made["env"] if one["name"] == "REDIS_URL"] == ["redis://127.0.0.1:6379"] * was_old + ["mine"]


def test_a_new_key_and_founding_get_names_that_no_pod_has_seen(helm, cluster):
    """The kubelet gave the deleted key to new pods, as an application's pod still mounted it."""

    def in_use():
        spec = cluster.get(*STATEFUL_SET)["spec"]["template"]["spec"]
        [secret] = [volume["secret"]["secretName"] for volume in spec["volumes"] if "secret" in volume]
        return [("Secret", secret), ("ConfigMap", spec["containers"][0]["env"][1]["valueFrom"]["configMapKeyRef"]["name"])]

    helm.install(CHART, "app", {})
    originals = in_use()
    add(cluster, "Pod", "web", spec=cluster.get(*STATEFUL_SET)["spec"]["template"]["spec"])
    helm.uninstall("app")
    for key in originals:
        del cluster.objects[key]
    helm.install(CHART, "app", {})
    copies = in_use()
    assert not set(copies) & set(originals)
    del cluster.objects["Pod", "web"]
    helm.upgrade(CHART, "app", {})
    assert in_use() == copies
    assert [cluster.get(*key)["data"] for key in copies] == [cluster.get(*key)["data"] for key in originals]
    helm.uninstall("app")
    assert set(cluster.objects) == set(originals)


def test_ipv6_pods_need_an_ipv6_address_to_listen_on(helm, cluster):
    add(cluster, "Pod", "web", status={"podIP": "fd00::7"})
    with pytest.raises(HelmError, match="bindAddress"):
        helm.install(CHART, "app", {})
    helm.install(CHART, "app", {"bindAddress": "[::]"})
    add(cluster, "Pod", "app-outrigger-0", status={"podIP": "fd00::8"})
    with pytest.raises(HelmError, match="bindAddress"):
        helm.upgrade(CHART, "app", {"replicas": 3})


@pytest.mark.parametrize("token", [b"secret-secret-secret\n", b"secret/secret/secret"])
def test_a_token_that_would_break_the_url_is_refused_and_not_shown(helm, cluster, token):
    add(cluster, "Secret", "tokens", data={"acme": base64.b64encode(token).decode()})
    with pytest.raises(HelmError, match="--from-literal") as refused:
        helm.install(CHART, "app", {"redisPort": 6379, "redisUrl": {"tokenKey": "acme"}, "access": {"tokensSecret": "tokens"}})
    assert token.decode().strip() not in str(refused.value)


@pytest.mark.parametrize("values", [{}, {"observers": {"enabled": True}}])
def test_skipping_the_checks_installs_without_the_right_to_list_pods(helm, cluster, monkeypatch, values):
    allowed = cluster.resource

    def resource(method, path, query, body):
        return refusal(403, "Forbidden", "pods is forbidden") if path.endswith("/pods") else allowed(method, path, query, body)

    monkeypatch.setattr(cluster, "resource", resource)
    with pytest.raises(HelmError, match="pods is forbidden"):
        helm.install(CHART, "app", values)
    helm.install(CHART, "app", {**values, "skipChecks": True})
    assert STATEFUL_SET in cluster.objects


def test_injection_that_would_miss_pods_does_not_end_in_silence(helm, cluster, tmp_path, monkeypatch):
    policies = [(kind, f"{kind.lower()}s") for kind in ("MutatingAdmissionPolicy", "MutatingAdmissionPolicyBinding")]
    monkeypatch.setitem(KINDS, "admissionregistration.k8s.io/v1", policies)
    injecting = {"injection": {"enabled": True}}
    parent = shutil.copytree(HERE / "observer-chart", tmp_path / "shop")
    shutil.copytree(CHART, parent / "charts/outrigger")
    with pytest.raises(HelmError, match="Install it as a release of its own first"):
        helm.install(parent, "shop", {"outrigger": injecting})
    assert not cluster.log

    for name, labels in {"early": {}, "late": {"outrigger/observer-of": "app-outrigger"}}.items():
        cluster.objects["Pod", name] = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"outrigger/inject": "app", **labels}}}
    notes = str(helm.install(CHART, "app", injecting))
    assert "Pod early has the label and NO SIDECAR" in notes and "Pod late" not in notes
