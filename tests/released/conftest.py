"""A node of the program under test."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from node import Node


@pytest.fixture
def node() -> Iterator[Node]:
    # The paths of pytest's own directories may be too long for a socket.
    with tempfile.TemporaryDirectory() as directory:
        yield Node(os.environ["OUTRIGGER"], Path(directory))
