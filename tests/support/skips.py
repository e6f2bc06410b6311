"""A plugin for pytest. With CI=true a skip fails, unless its reason is "NAME: why" with a name from tests/skips.txt."""

import os
import subprocess
from collections.abc import Generator
from pathlib import Path
from typing import TypeVar

import pytest

Report = TypeVar("Report", pytest.TestReport, pytest.CollectReport)


def judge(report: Report) -> Report:
    if not report.skipped or os.environ.get("CI") != "true":
        return report
    # An expected failure counts as a skip, and pytest's exit status ignores a report that keeps this mark.
    reason = f"xfail: {vars(report).pop('wasxfail', '')}"
    if isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
    cause: list[str] = reason.split(": ", 1) if ": " in reason else ["unnamed", reason]
    verdict = subprocess.run([Path(__file__).parents[1] / "skip", *cause], capture_output=True, text=True)
    if verdict.returncode != 0:
        report.outcome, report.longrepr = "failed", verdict.stderr
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return judge((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return judge((yield))
