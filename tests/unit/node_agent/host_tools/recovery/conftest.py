"""What several tests of recovery commands need."""

import socket
from collections.abc import Iterator

import pytest


@pytest.fixture
def closed() -> Iterator[str]:
    """An address of this host that does not answer."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"
