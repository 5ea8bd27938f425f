"""What clients read of a node's place in its swarm, by what its life cycle says."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from node_agent.listeners.swarm_backend import SwarmBackend
from node_agent.membership.lifecycle import NodeLifecycle
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.operations.membership import LocalState

OPEN, LOCKED = (SimpleNamespace(keys=SimpleNamespace(is_locked=locked)) for locked in (False, True))
"""State folders."""
MEMBER = SimpleNamespace(metadata=SimpleNamespace(node_id="n1", advertise_addr="10.0.0.1:2377"))
WORKER = SimpleNamespace(
    manager=None, wireguard_status=None, managers=lambda: (ManagerAddr(node_id="m1", addr="10.0.0.9:2377"),)
)


def backend(**life: Any) -> SwarmBackend:
    usual = {
        "state": OPEN,
        "enrollment": None,
        "node": None,
        "is_active": False,
        "is_manager": False,
        "start_error": "",
        "status_error": "",
        "wait_settled": AsyncMock(),
    }
    return SwarmBackend(cast("NodeLifecycle", SimpleNamespace(**{**usual, **life})), clock=ManualClock())


@pytest.mark.parametrize(
    ("life", "state"),
    [
        ({}, LocalState.INACTIVE),
        ({"state": LOCKED}, LocalState.LOCKED),
        ({"enrollment": MEMBER}, LocalState.PENDING),
        ({"enrollment": MEMBER, "start_error": "port 2377 is taken"}, LocalState.ERROR),
        (
            {"enrollment": MEMBER, "node": WORKER, "is_active": True, "start_error": "port 2377 was taken"},
            LocalState.ACTIVE,
        ),
    ],
)
async def test_the_state_of_a_node(life: dict[str, Any], state: LocalState) -> None:
    assert backend(**life).state is state


async def test_a_worker_tells_its_place_and_the_managers_it_knows() -> None:
    shown = await backend(enrollment=MEMBER, node=WORKER, is_active=True).info()
    assert (shown["NodeID"], shown["NodeAddr"], shown["ControlAvailable"]) == ("n1", "10.0.0.1", False)
    assert shown["RemoteManagers"] == [{"NodeID": "m1", "Addr": "10.0.0.9:2377"}]
    assert backend(enrollment=MEMBER, node=WORKER, is_active=True).ping() == "active/worker"


async def test_a_node_outside_any_swarm_names_nobody() -> None:
    assert await backend().info() == {
        "NodeID": "",
        "NodeAddr": "",
        "LocalNodeState": "inactive",
        "ControlAvailable": False,
        "Error": "",
        "RemoteManagers": None,
    }
