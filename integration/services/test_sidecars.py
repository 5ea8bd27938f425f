"""A program behind a VPN has the network of the VPN's present container, however the earlier one ended."""

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
SLEEP = ("--detach", "--init", "--stop-grace-period", "0s", "shoal-lab", "sleep", "1000")


def network_of(manager: Daemon, service: str) -> str:
    """Return the network namespace of the service's task."""
    return manager.shoal("exec", f"{service}.1", "readlink", "/proc/self/ns/net")


def test_a_program_stays_behind_its_vpn(manager: Daemon) -> None:
    manager.shoal("service", "create", "--name", "fetch", "--sidecar-of", "vpn", *SLEEP)
    assert mentions(manager.shoal("service", "why", "fetch"), "vpn", "does not exist")
    manager.shoal("service", "create", "--name", "vpn", *SLEEP)
    earlier = {task["ID"] for service in ("vpn", "fetch") for task in manager.wait_running(service, 1)}
    assert network_of(manager, "fetch") == network_of(manager, "vpn")

    manager.shoal("service", "update", "--detach", "--force", "vpn")

    def are_replaced() -> bool:
        present = {task["ID"] for service in ("vpn", "fetch") for task in manager.tasks(service)}
        return len(present) == 2 and present.isdisjoint(earlier)

    wait_until(are_replaced, what="new tasks of both services")
    assert network_of(manager, "fetch") == network_of(manager, "vpn")
    manager.remove_services()
