"""Keeps the data plane tests, which share their hosts, independent of each other."""

import pytest


@pytest.fixture(autouse=True)
def _forget_earlier_connections(request: pytest.FixtureRequest) -> None:
    """The kernel remembers for days a connection whose client a test destroyed.

    A later client with the same address and source port would inherit its destination.
    """
    if "there" in request.fixturenames:
        for host in request.getfixturevalue("there").hosts:
            host.run("conntrack", "-F")
