"""Ports for what a test starts."""

from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from testkit.ports import free_manager_address


def test_no_port_is_given_twice_though_nobody_listens_yet() -> None:
    """Of a thousand random ones, some would be the same."""
    first = [int(free_manager_address().rpartition(":")[2]) for _ in range(1000)]
    assert len({*first, *(port + BOOTSTRAP_PORT_OFFSET for port in first)}) == 2000
