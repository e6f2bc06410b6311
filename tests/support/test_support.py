"""What all suites rely on: a skip fails in CI, and no two processes get one port."""

import os
import subprocess
import sys

import pytest
from ports import free_port

SKIPS = {
    "call": "def test(): pytest.skip(WHY)",
    "mark": "@pytest.mark.skipif(True, reason=WHY)\ndef test(): pass",
    "fixture": "@pytest.fixture\ndef needed(): pytest.skip(WHY)\ndef test(needed): pass",
    "collection": "pytest.skip(WHY, allow_module_level=True)",
}


def run_pytest(folder, files, why, ci, *options):
    for name, code in files.items():
        (folder / f"test_{name}.py").write_text(f"import pytest\nWHY = {why!r}\n{code}\n")
    command = [sys.executable, "-m", "pytest", "-p", "skips", "-q", "--continue-on-collection-errors", *options]
    ran = subprocess.run(command, cwd=folder, env=os.environ | {"CI": ci}, capture_output=True, text=True)
    return ran.returncode, ran.stdout.splitlines()[-1].split(" in ")[0]


@pytest.mark.parametrize("workers", ["-n0", "-n1"])
@pytest.mark.parametrize(
    ("why", "ci", "wanted"),
    [("root", "true", (1, "1 failed, 3 errors")), ("root: no", "true", (0, "4 skipped")), ("no", "", (0, "4 skipped"))],
)
def test_only_a_listed_skip_passes_in_ci(tmp_path, why, ci, wanted, workers):
    assert run_pytest(tmp_path, SKIPS, why, ci, workers) == wanted


def test_an_expected_failure_fails_in_ci(tmp_path):
    assert run_pytest(tmp_path, {"x": "@pytest.mark.xfail\ndef test(): assert False"}, "", "true") == (1, "1 failed")


@pytest.mark.parametrize("ci", ["true", ""])
@pytest.mark.parametrize("name", ["root", "roo", "r*", "#", "", "not-installed"])
def test_the_command_takes_only_a_whole_name(name, ci):
    ran = subprocess.run(["tests/skip", name, "the cause"], env=os.environ | {"CI": ci}, capture_output=True, text=True)
    assert ran.returncode == (1 if ci and name != "root" else 0)
    assert "the cause" in ran.stderr


def test_a_port_without_a_server_is_not_given_to_another_process():
    ours = free_port()
    assert int(subprocess.check_output([sys.executable, "-c", "import ports; print(ports.free_port())"])) != ours
