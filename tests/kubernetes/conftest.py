"""Each test has a namespace, whose pods end with it."""

import contextlib
import secrets
from collections.abc import Iterator

import pytest
from installation import CommandFailed, Installation


@pytest.fixture
def app(request: pytest.FixtureRequest) -> Iterator[Installation]:
    app, failed = Installation(f"test-{secrets.token_hex(3)}"), request.session.testsfailed
    yield app
    if request.session.testsfailed > failed:
        print(app.kubectl("get", "pods"), app.kubectl("events", "--types=Warning"))
        for pod in app.kubectl("get", "pods", "-o", "name").split():
            with contextlib.suppress(CommandFailed):
                print(f"--- {pod}\n{app.kubectl('logs', pod, '--all-containers', '--ignore-errors', '--tail=30')}")
    app.kubectl("delete", "statefulsets,deployments,daemonsets,jobs,pods", "--all", "--now", "--wait=false")
