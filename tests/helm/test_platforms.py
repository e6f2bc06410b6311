"""What meshes, the cluster autoscaler and OpenShift ask of a pod."""

import json

import yaml
from conftest import merged, render
from test_chart import check

EVICTABLE = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
SHOP = {"preset": "redis", "application": {"image": "shop"}, "injection": {"enabled": True, "patchContainers": ["web"]}}


def test_no_probe_that_can_stop_the_sidecar_goes_through_a_mesh():
    """Istio sent the startup probe to its own container, which waited for that probe."""
    sidecar = render(SHOP).one("Deployment")["spec"]["template"]["spec"]["initContainers"][0]
    assert all("exec" in sidecar[probe] for probe in ("startupProbe", "livenessProbe"))


def test_the_autoscaler_may_evict_all_but_a_voters_data():
    """Every pod with a sidecar kept its machine."""
    manifests = render(merged(SHOP, {"observers": {"podAnnotations": {EVICTABLE: "cache"}}}))
    pod = manifests.one("Deployment")["spec"]["template"]
    on_disk = [one["name"] for one in pod["spec"]["volumes"] if "medium" not in one.get("emptyDir", {"medium": ""})]
    assert pod["metadata"]["annotations"][EVICTABLE].split(",") == ["cache", *on_disk]
    patch = yaml.safe_load(manifests.one("ConfigMap", "app-outrigger-patch")["data"]["web"])
    assert patch["spec"]["template"]["metadata"]["annotations"][EVICTABLE] == "cache,outrigger-data"

    for has_volumes, evictable in ((True, "outrigger-tmp"), (False, None)):
        voters = render({"application": {"image": "shop"}, "persistence": {"enabled": has_volumes}}).one("StatefulSet")
        assert voters["spec"]["template"]["metadata"]["annotations"].get(EVICTABLE) == evictable


def test_openshift_may_choose_the_user_and_the_group_of_files():
    """The schema demanded an fsGroup."""
    manifests = render(merged(SHOP, {"podSecurityContext": {"runAsUser": None, "fsGroup": None}}))
    check(manifests)
    text = json.dumps(manifests.objects)
    assert "runAsUser" not in text and "fsGroup" not in text.replace("fsGroupChangePolicy", "")
