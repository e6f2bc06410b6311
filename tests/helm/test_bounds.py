"""The chart takes a setting if, and only if, a node does."""

import json
import re
import subprocess

import pytest
from conftest import CHART, merged, render
from helm_python.errors import HelmError

SCHEMA = json.loads((CHART / "values.schema.json").read_text())["properties"]
SETTINGS = {
    f"{section}.{key}": rule
    for section, table in SCHEMA["config"]["properties"].items()
    for key, rule in table["properties"].items()
} | {f"backup.{key}": {} for key in ("every", "keep", "verify_every")}
BACKUP = {"to": "s3://backups", "every": "1s", "keep": "100years"}
SHARDS = ["a/b", "*/*", "_/a*", "a.b@c/d-e_f", "/b", "a/", "a", "a/b/c", "a/*b", "a/b ", "-a/b", "a/_", "a/" + "b" * 129]


@pytest.fixture
def refusal(program, tmp_path):
    """Why a node refuses these settings. Empty if it takes them."""

    def ask(settings):
        def toml(value):
            if isinstance(value, dict):
                return "{" + ", ".join(f"{key} = {toml(one)}" for key, one in value.items()) + "}"
            return f"[{', '.join(map(toml, value))}]" if isinstance(value, list) else json.dumps(value)

        (tmp_path / "toml").write_text("\n".join(f"{name} = {toml(table)}" for name, table in settings.items()))
        done = subprocess.run([program, "check-config", tmp_path / "toml"], env={}, capture_output=True, text=True)
        return done.stderr if done.returncode else ""

    return ask


def is_rendered(values):
    try:
        return bool(render(values))
    except HelmError:
        return False


def settings_with(name, value):
    section, key = name.split(".")
    return merged({"backup": BACKUP} if section == "backup" else {}, {section: {key: value}})


def values_with(name, value):
    settings = settings_with(name.replace("verify_every", "verifyEvery"), value)
    return settings if "backup" in settings else {"config": settings}


def around(kind, least, most):
    """The bounds, and what lies just beyond them."""
    if kind == "number":
        return [least, most, str(int(least) - 1), str(int(most) + 1)]
    number, unit = re.fullmatch(r"(\d+) ?(\D+)", least).groups()
    beyond = [most + " 1s" if kind == "duration" else re.sub(r"^\d+", r"\g<0>.001", most)] if most else []
    return [least, f"{int(number) - 1}.9{unit}", *([most] if most else []), *beyond]


def test_every_bound_of_the_program_is_the_charts(refusal):
    """The chart rendered `propose: 2m`, and no pod started."""
    bounded = 0
    for name in SETTINGS:
        told = refusal(settings_with(name, "?"))
        assert not told or not is_rendered(values_with(name, "?")), told
        if found := re.search(r"want a (number|duration|size) (?:of \w+ )?(?:from|of at least) (.+?)(?: to (.+?))?, ", told):
            bounded += 1
            for value in around(*found.groups()):
                assert is_rendered(values_with(name, value)) == (not refusal(settings_with(name, value))), (name, value)
    assert bounded >= 23


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("store.scrub_every", ["0", "5", "1h30m", "1h 30m", "7days", "1.5h", "2 weeks", "11M", "13M", "1H", "1h30", "h"]),
        ("store.cache_size", ["1024", "1 MiB", "1mb", "1Mi", "68G", "69G", "0.5KiB", "0", "1MiBs", "-1B", "MiB"]),
        ("socket.local_reads", [[shard] for shard in SHARDS]),
        ("socket.quorum_reads", [["a/b"], ["a"]]),
        ("store.copy_shards", [["a/b"], ["a"]]),
    ],
)
def test_both_read_the_same_forms(refusal, name, values):
    for value in values:
        assert is_rendered(values_with(name, value)) == (not refusal(settings_with(name, value))), value


def test_both_take_the_same_limits(refusal):
    shards = [{"shard": shard, "bytes_max": "1GiB"} for shard in SHARDS]
    shards += [{"shard": "a/b", "bytes_max": size, "evict": evict} for size in ("100", "256KiB") for evict in (True, False)]
    orgs = [{"org": org, "bytes_max": "1GiB"} for org in ("a", "_", "*", "a*", "_*", "-a", "", "a" * 129)]
    for limits in [{"shards": [one]} for one in shards] + [{"orgs": [one]} for one in orgs]:
        assert is_rendered({"limits": limits}) == (not refusal({"limits": limits})), limits


def test_both_take_the_same_places_for_backups(refusal):
    for to in ("s3://b/p", "/backups", "/var/lib/outrigger/backups", "s3://b.s3.amazonaws.com", "s3://b/${HOME}", "s3://b/p ", "s3://b/p?region=x"):
        settings = {"backup": {"to": to}, "node": {"data_dir": "/var/lib/outrigger"}}
        assert is_rendered({"backup": {"to": to}}) == (not refusal(settings)), to
