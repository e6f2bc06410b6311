"""The chart with the values and the image of earlier releases, as tests/released has recorded them."""

import json
import shutil
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from conftest import CHART, ROOT, merged, render
from test_chart import CASES, case, check, is_upgrade

# The tag that users have given each release's image: the version that its program prints.
TAGS = {"a84aa74": "0.1.0", "2a3430ef": "0.1.0", "486adcdb": "0.2.0", "441ff3f6": "0.4.0", "f5b4aa96": "0.5.0"}
of_releases = pytest.mark.parametrize(
    "release", [ROOT / "tests/released" / commit for commit in TAGS], ids=lambda path: path.name
)


def test_chart_and_program_carry_the_same_version(program: str) -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    version = subprocess.check_output([program, "--version"], text=True).split()[1]
    assert chart["version"] == chart["appVersion"] == version
    assert render().sidecar()["image"].endswith(f":{version}")


@of_releases
def test_values_of_a_release_are_taken(release: Path, tmp_path: Path) -> None:
    # `helm upgrade --reuse-values` knows the old chart's defaults alone.
    reused = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(release / "defaults.yaml", reused / "values.yaml")
    for chart in (CHART, reused):
        manifests = render(yaml.safe_load((release / "values.yaml").read_text()), chart=chart, upgrade=True)
        check(manifests)
        # Kubernetes refuses an upgrade that changes one of these.
        spec = manifests.one("StatefulSet", "shop")["spec"]
        fixed = yaml.safe_load((release / "immutable.yaml").read_text())
        assert {field: spec[field] for field in fixed} == fixed


def commands(objects: list[dict[str, Any]], image: str) -> list[list[str]]:
    """The arguments of every start of the program."""
    pods = [made["spec"] for made in objects if made["kind"] == "Pod"]
    pods += [made["spec"]["template"]["spec"] for made in objects if made["kind"] in ("StatefulSet", "Deployment", "Job")]
    found = []
    for container in (one for pod in pods for one in pod.get("initContainers", []) + pod["containers"]):
        words = container.get("command", []) + container.get("args", [])
        if "/usr/bin/outrigger" in words:
            found.append(words[words.index("/usr/bin/outrigger") + 1 :])
        elif container["image"] == image:
            found.append(words)
    return found


@of_releases
@pytest.mark.parametrize("name", [*CASES, "its own"])
def test_the_image_of_a_release_knows_all_that_is_asked_of_it(release: Path, name: str) -> None:
    """The liveness probe had a flag that the image before did not know, so its pods were killed every minute."""
    values = yaml.safe_load((release / "values.yaml").read_text()) if name == "its own" else case(name)
    values = merged(values, {"image": {"tag": TAGS[release.name]}})
    manifests = render(values, upgrade=is_upgrade(values))
    sidecar = manifests.sidecar()
    assert sidecar["image"] in manifests.notes
    assert sidecar["readinessProbe"]["httpGet"]["path"] in ("/livez?socket", "/readyz")

    flags = json.loads((release / "flags.json").read_text())
    started = commands(manifests.objects, sidecar["image"])
    has_hooks = TAGS[release.name] == "0.1.0" or values.get("scaling", {}).get("hooks")
    assert {"serve", "health" if has_hooks else "cluster"} <= {words[0] for words in started}
    for words in started + [sidecar[probe]["exec"]["command"][1:] for probe in ("startupProbe", "livenessProbe")]:
        command = " ".join(words[: 2 if words[0] == "cluster" else 1])
        assert {word.partition("=")[0] for word in words if word.startswith("--")} <= set(flags[command]), words

    def keys(toml: str) -> set[str]:
        return {f"{section}__{key}" for section, table in tomllib.loads(toml).items() for key in table}

    known = keys((release / "outrigger.toml").read_text()) | {"cluster__key_file", "cluster__tls", "peer__advertise"}
    if TAGS[release.name] != "0.1.0":
        known.add("socket__tls")
        for made in manifests.of("ConfigMap"):
            assert keys(made["data"].get("observer.toml", "")) <= known
    variables = {variable["name"].partition("OUTRIGGER__")[2].lower() for variable in sidecar["env"]} - {""}
    assert keys(manifests.toml()) | variables <= known
