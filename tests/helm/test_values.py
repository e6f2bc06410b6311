"""Access, limits, Services and links: what these values render, and what is refused before a pod could fail of it."""

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from conftest import CHART, MONITORED, ROOT, merged, render
from helm_python.errors import HelmError
from test_chart import check, pod_environment

Values = dict[str, Any]
RECIPES = [yaml.safe_load(text) for text in re.findall(r"```yaml\n(.*?)```", (CHART / "README.md").read_text(), re.S)]
READ = {"orgs": ["*"], "allow": "read"}
OPEN = {"redisPort": 6379, "redisService": {"enabled": True}}


def rules(*given: Values) -> Values:
    return {"access": {"rules": list(given)}}


RULED = rules({"uid": 1000, **READ})
SEEN = {"redisPort": 6379, "config": {"socket": {"browser": True}, "traces": {"enabled": True, "ratio": 0.00001}}}


def pod(values: Values) -> Values:
    return render(values).one("StatefulSet")["spec"]["template"]["spec"]


# Helm writes numbers as floats, and large ones with an exponent.
@pytest.mark.parametrize("values", [*RECIPES, SEEN, {"backup": {"to": "s3://backups", "every": "1d", "keep": "23h60m"}}, rules({"uid": [0, 1000680000], **READ})])
def test_the_recipes_of_the_readme_work_also_on_reused_values(values: Values, program: str, tmp_path: Path) -> None:
    reused = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(ROOT / "tests/released/a84aa74/defaults.yaml", reused / "values.yaml")
    for chart in (CHART, reused):
        manifests = render(values, chart=chart)
        check(manifests)
        (tmp_path / "pod.toml").write_text(manifests.toml())
        environment = pod_environment(manifests, "app-outrigger-0", "10.0.0.7")
        read = tomllib.loads(subprocess.check_output([program, "check-config", tmp_path / "pod.toml"], env=environment, text=True))
        assert read.get("limits") == values.get("limits")
        given = values.get("access", {}).get("rules", [])
        protects = values.get("access", {}).get("protectVoters", True)
        assert len(read.get("access", {}).get("rules", [])) == max(len(given), protects) + (bool(given) or protects)
        mounts = {mount["mountPath"] for mount in manifests.sidecar()["volumeMounts"]}
        assert set(re.findall(r'token_file = "(.*)/', manifests.toml())) <= mounts


@pytest.mark.parametrize(
    ("values", "ids", "group"),
    [
        ({}, {"uid": 65532, "gid": 65532}, 65533),
        ({"application": {"securityContext": {"runAsUser": 1000}}}, {"uid": 65532, "gid": 65532}, None),
        ({"containerSecurityContext": {"runAsUser": 7, "runAsGroup": 0}}, {"uid": 7, "gid": 0}, 65533),
        ({"podSecurityContext": {"runAsUser": None, "runAsGroup": 65533}}, {"gid": 65533}, 65532),
    ],
)
def test_the_charts_rule_fits_the_sidecar_and_not_the_application(values: Values, ids: Values, group: int | None) -> None:
    values = merged(RULED, {"application": {"image": "shop"}}, values)
    own = tomllib.loads(render(values).toml())["access"]["rules"][-1]
    assert own == {**ids, "admin": True, "allow": "write", "orgs": ["*"]}
    assert pod(values)["containers"][0]["securityContext"].get("runAsGroup") == group


@pytest.mark.parametrize(
    ("values", "word"),
    [
        ({"config": {"store": {"value_sizemax": "1MiB"}}}, "value_sizemax"),
        ({"config": {"timeouts": {"proposal": "1s"}}}, "proposal"),
        ({"config": {"socket": {"browser": True}}}, "redisPort"),
        ({"config": {"traces": {"endpoint": "grpc://otel"}}}, "endpoint"),
        ({"config": {"traces": {"ratio": "2"}}}, "ratio"),
        (rules(READ), "uid"),
        (rules({"uid": 1}), "allow"),
        (rules({"uid": 1, "allow": "read"}), "orgs"),
        (rules({"uid": 1, **READ, "orgs": ["acme/shop"]}), "orgs"),
        (rules({"uid": 1, "anyone": True, **READ}), "rules"),
        (rules({"token_file": "acme", **READ}), "tokensSecret"),
        ({**RULED, "sidecar": {"env": [{"name": "OUTRIGGER__ACCESS__RULES", "value": "[]"}]}}, "sidecar.env"),
        ({**RULED, "podSecurityContext": {"runAsGroup": None}}, "runAsGroup"),
        ({**RULED, "application": {"image": "shop", "securityContext": {"runAsGroup": 65532}}}, "another group"),
        ({"limits": {"orgs": [{"org": "*"}]}}, "bytes_max"),
        ({"limits": {"orgs": [{"org": "*", "bytes_max": "much"}]}}, "bytes_max"),
        ({"application": {"service": {"enabled": True}}}, "application.ports"),
        ({"redisService": {"enabled": True}}, "redisPort"),
        ({"redisService": {"tlsSecret": "tls"}}, "redisService.enabled"),
        ({"replicas": 2, "persistence": {"enabled": False}}, "end the quorum"),
        ({"replicas": 0, "cluster": {"initialReplicas": 3}, "persistence": {"enabled": False}}, "deletes all data"),
        ({"observers": {"enabled": True}, "image": {"tag": "0.1.0"}}, "0.2.0 or later"),
        ({"observers": {"enabled": True, "autoscaling": {"enabled": True, "minReplicas": 11}}}, "maxReplicas"),
        ({**OPEN, **RULED}, "token_file"),
        ({**OPEN, **rules({"token_file": "/t", **READ}, {"anyone": True, **READ})}, "anyone"),
        ({"backup": {"to": "s3:/bucket"}}, "to"),
        ({"backup": {"to": "s3://b", "every": "1d", "keep": "23h59m"}}, "backup.keep"),
        ({"backup": {"to": "s3://b", "keep": "6m"}}, "m means minutes"),
        ({"application": {"image": "shop"}, "redisPort": 6379, "redisUrl": {"tokenKey": "acme"}}, "tokensSecret"),
        ({"access": {"protectVoters": True, "rules": [{"anyone": True, "admin": True}]}}, "protectVoters"),
        ({"backup": {"restoreIfNew": True}}, "backup.to"),
        ({"monitoring": {"runbookUrl": "docs/alerts.md"}}, "runbookUrl"),
    ],
)
def test_what_would_fail_later_is_refused_by_name(values: Values, word: str) -> None:
    with pytest.raises(HelmError, match=word):
        render(values)


def test_every_key_of_the_program_is_in_the_schema_or_set_by_the_chart() -> None:
    keys = re.findall(r'^    \w+\("([\w.]+)"', (ROOT / "src/config/layers.rs").read_text(), re.M)
    own = r"node\.(?!disk_max)|(peer|access|limits|backup)\.|socket\.(path|mode|listen|tls|open)|cluster\.(id|voters|key_file|tls)|admin\.listen"
    sections = json.loads((CHART / "values.schema.json").read_text())["properties"]["config"]["properties"]
    named = {f"{name}.{key}" for name, section in sections.items() for key in section["properties"]}
    assert named == {key for key in keys if not re.match(own, key)}


def test_backups_get_their_credentials_and_their_key(program: str, tmp_path: Path) -> None:
    [values] = [recipe for recipe in RECIPES if "backup" in recipe]
    manifests = render(merged(values, {"sidecar": {"startApplicationWhen": "ready"}}))
    (tmp_path / "pod.toml").write_text(manifests.toml())
    environment = pod_environment(manifests, "app-outrigger-0", "10.0.0.7")
    read = tomllib.loads(subprocess.check_output([program, "check-config", tmp_path / "pod.toml"], env=environment, text=True))
    key_file = Path(read["backup"].pop("key_file"))
    assert (read["backup"].pop("verify_every"), read["backup"].pop("instance_credentials")) == ("1day", False)
    assert read["backup"] == {"to": "s3://backups/shop", "every": "1h", "keep": "30days", "restore_if_new": True}
    assert (environment["AWS_ENDPOINT_URL_S3"], environment["AWS_REGION"]) == ("https://s3.example", "eu-west-1")
    sidecar = manifests.sidecar()
    assert sidecar["envFrom"] == [{"secretRef": {"name": "s3"}}] and sidecar["startupProbe"]["failureThreshold"] == 86400
    [mount] = [mount["name"] for mount in sidecar["volumeMounts"] if mount["mountPath"] == str(key_file.parent)]
    assert {"name": mount, "secret": {"secretName": "backup-key", "defaultMode": 0o440}} in pod(values)["volumes"]


def test_the_applications_service_names_each_port() -> None:
    def ports(**service: object) -> list[Values]:
        given = [{"name": "http", "containerPort": 8080}, {"containerPort": 53, "protocol": "UDP"}]
        manifests = render({"application": {"ports": given, "service": {"enabled": True, **service}}})
        return manifests.one("Service", "app-outrigger")["spec"]["ports"]

    assert [(port["name"], port["port"], port["protocol"]) for port in ports()] == [("http", 8080, "TCP"), ("udp-53", 53, "UDP")]
    assert ports(ports=[{"port": 80, "targetPort": "http"}]) == [{"port": 80, "targetPort": "http"}]


def test_the_clients_port_is_open_to_this_namespace_alone() -> None:
    policy = render({**OPEN, **rules({"token_file": "/t", **READ})}).one("NetworkPolicy")
    assert policy["spec"]["ingress"][-1] == {"from": [{"podSelector": {}}], "ports": [{"port": 6379, "protocol": "TCP"}]}


def test_pods_can_spread_without_zones() -> None:
    [constraint] = pod({"topologySpread": {"hostname": "ScheduleAnyway", "zone": ""}})["topologySpreadConstraints"]
    assert (constraint["topologyKey"], constraint["whenUnsatisfiable"]) == ("kubernetes.io/hostname", "ScheduleAnyway")


def test_every_alert_links_to_its_section() -> None:
    [group] = render(merged(MONITORED, {"monitoring": {"runbookUrl": "https://git.example/docs/alerts.md"}})).alerts()["groups"]
    for rule in group["rules"]:
        assert rule["annotations"]["runbook_url"] == "https://git.example/" + rule["annotations"]["runbook"]
    assert "runbookUrl" in render(MONITORED).notes


def test_the_test_pod_has_the_settings_that_peers_compare() -> None:
    factor = {"name": "OUTRIGGER__CLUSTER__REPLICATION_FACTOR", "value": "3"}
    assert factor in render({"sidecar": {"env": [factor]}}).one("Pod")["spec"]["initContainers"][0]["env"]
