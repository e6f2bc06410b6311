"""`preset: redis` renders what its values do, wherever they are read."""

import shutil
from pathlib import Path
from typing import Any

import pytest
import yaml
from conftest import CHART, HERE, merged, render

Values = dict[str, Any]
PRESET = {"preset": "redis"}
# Without a key of its own, each rendering makes another.
FIXED = {"identity": {"secret": {"existingName": "key"}}, "cluster": {"initialReplicas": 3}}
FOR_ANY_POD = {
    "redisPort": 6379,
    "access": {"protectVoters": True},
    "observers": {"copySizeMax": "0B", "sidecar": {"readyWithoutQuorum": True, "emptyDirSizeLimit": "256Mi"}},
}
DEPLOYMENT = {"observers": {"enabled": True}}
SERVICE = {"application": {"service": {"enabled": True}}}
WORKER = {"application": {"image": "shop"}}
WEB = {"application": {"image": "shop", "ports": [{"containerPort": 8080}]}}


def rendered(*values: Values) -> tuple[list[Values], str]:
    manifests = render(merged(FIXED, *values))
    return manifests.objects, manifests.notes


@pytest.mark.parametrize(
    ("given", "implied"),
    [(WEB, merged(DEPLOYMENT, SERVICE)), (WORKER, DEPLOYMENT), ({}, {}), ({"injection": {"enabled": True}}, {})],
)
def test_it_stands_for_its_values(given: Values, implied: Values) -> None:
    assert rendered(PRESET, given) == rendered(FOR_ANY_POD, implied, given) != rendered(given)


@pytest.mark.parametrize(
    "own",
    [
        {"observers": {"enabled": False}},
        {"application": {"service": {"enabled": False}}},
        {"redisPort": 0},
        {"redisPort": 7000},
        {"access": {"protectVoters": False}},
        {"observers": {"copySizeMax": ""}},
        {"observers": {"sidecar": {"readyWithoutQuorum": False}}},
        {"observers": {"sidecar": {"emptyDirSizeLimit": "0"}}},
    ],
)
def test_a_value_of_the_user_wins(own: Values) -> None:
    assert rendered(PRESET, WEB, own) == rendered(FOR_ANY_POD, DEPLOYMENT, SERVICE, WEB, own) != rendered(PRESET, WEB)


@pytest.mark.parametrize("name", ["own-chart", "observer-chart"])
def test_it_reaches_the_pods_of_a_parent_chart(name: str, tmp_path: Path) -> None:
    parent = shutil.copytree(HERE / name, tmp_path / "shop")
    shutil.copytree(CHART, parent / "charts/outrigger")
    with_preset, by_hand, plain = (
        render({"outrigger": merged(FIXED, values)}, chart=parent).objects for values in (PRESET, FOR_ANY_POD, {})
    )
    assert with_preset == by_hand != plain
    assert "redis://127.0.0.1:6379" in yaml.safe_dump(with_preset)
