"""One S3 server for all tests, and a directory for each."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from servers import S3, Site
from stand_in import StandIn


@pytest.fixture(scope="session")
def s3() -> Iterator[S3]:
    with tempfile.TemporaryDirectory() as directory:
        server = S3(Path(directory))
        try:
            server.wait()
            yield server
        finally:
            server.process.kill()
            server.process.wait()


@pytest.fixture
def site(s3: S3) -> Iterator[Site]:
    # The paths of pytest's own directories may be too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        site = Site(Path(directory), s3)
        yield site
        site.close()


@pytest.fixture
def store(site: Site) -> Iterator[StandIn]:
    """Takes the place of the S3 server."""
    with StandIn() as store:
        site.endpoint = store.url
        yield store
        store.shutdown()
