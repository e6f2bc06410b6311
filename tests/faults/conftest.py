import contextlib
from collections.abc import Callable, Iterator

import pytest
from failures import Installation
from relay import Relay


@pytest.fixture
def install(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., Installation]]:
    """`install(POD, POD, voters=...)` takes the nodes' further settings. The nodes end with the test."""
    with contextlib.ExitStack() as stack:

        def end(installation: Installation) -> None:
            for node in installation.nodes:
                node.stop()
                if node.log.exists():
                    print(f"The log of {node.name} ends:", *node.log.read_text().splitlines()[-20:], sep="\n")

        def make(*pods: str, voters: str = "") -> Installation:
            relay = stack.enter_context(Relay().running())
            # A socket's path is short.
            installation = Installation(tmp_path_factory.mktemp("f"), relay, list(pods), voters)
            stack.callback(end, installation)
            return installation

        yield make
