"""What a member makes of what its managers say, before and after there is a session."""

import asyncio
import errno
from collections.abc import Iterator
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from node_agent.dependencies import NodeDependencies
from node_agent.manager_loader import ManagerLoader
from node_agent.manager_role import ROLE
from node_agent.membership.swarm_node import Enrollment, ExitReason, SwarmNode
from node_agent.membership.worker_component import WorkerSide
from node_agent.state.directory import ADDRESS_HISTORY_FILE, NodeMetadata, StateDirectory
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import Endpoints, ManagerAddr, Welcome
from shoal_common.api.errors import NodeRemoved, NoLeader, Unavailable
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.network.endpoint import EndpointUpdate
from shoal_common.api.states import Role
from shoal_common.rpc.client import RpcError
from shoal_common.system.import_guard import ImportGuard, InstallationChanged
from testkit.assertions import mentions, raises_code
from tests.unit.node_agent.membership.test_lifecycle import FACTS, certified
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.tasks.journal import Journal

HERE = replace(FACTS, advertise_addr="127.0.0.1:2377")
MANAGERS = (
    ManagerAddr(node_id="m1", addr="10.0.0.8:2377"),
    ManagerAddr(node_id="m2", addr="10.0.0.9:2377", leader=True),
)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateDirectory]:
    folder = StateDirectory(tmp_path)
    yield folder
    folder.close()


def member(state: StateDirectory, facts: NodeMetadata, role: Role = Role.WORKER) -> SwarmNode:
    parts = SimpleNamespace(
        state=state, clock=ManualClock(wall=1_700_000_001 * 10**9), rng=Random(1), feature_level=FEATURE_LEVEL
    )
    return SwarmNode(cast("NodeDependencies", parts), Enrollment(facts, certified(role)), lambda: ROLE)


async def test_a_welcome_says_where_the_managers_are_at_the_next_start(state: StateDirectory) -> None:
    node = member(state, HERE)
    node.on_welcome(Welcome(session="s", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS))
    assert node.active.value
    kept = state.load_metadata()
    assert kept is not None
    assert kept.managers == node.managers() == MANAGERS


async def test_who_is_removed_keeps_what_it_knew_last_whatever_a_late_session_says(
    state: StateDirectory,
) -> None:
    """As a manager that was fenced, and is welcomed by itself while it ends."""
    node = member(state, HERE)
    node.on_welcome(Welcome(session="s", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS))
    node.on_session_failed(NodeRemoved("n1"))
    node.on_welcome(Welcome(session="t", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS[:1]))
    kept = state.load_metadata()
    assert kept is not None
    assert kept.managers == MANAGERS


async def test_a_node_that_a_recovered_swarm_lacks_stays_until_it_has_heard_of_the_recovery(
    state: StateDirectory,
) -> None:
    """It may be newer than the data that the swarm went on from, and keeps its containers."""
    node = member(state, replace(HERE, managers=MANAGERS))
    node.on_session_failed(NodeRemoved("n1", recovery=5))
    assert mentions(node.unknown_node_hint, "shoald recover")
    node.on_welcome(Welcome(session="s", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS[:1]))
    assert (node.unknown_node_hint, node.managers()) == ("", MANAGERS[:1]), "it goes on"
    journal = Journal(state.root / "worker", node_id="n1", cluster_id="c", clock=ManualClock())
    journal.set_assignment_version(version=1, recovery=5)
    node.on_session_failed(NodeRemoved("n1", recovery=5))
    node.on_welcome(Welcome(session="t", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS))
    assert node.managers() == MANAGERS[:1], "it was removed since, and ends"
    journal.close()


async def test_a_manager_names_itself_where_it_is_now(state: StateDirectory) -> None:
    """The others may have its former address."""
    node = member(
        state,
        replace(HERE, managers=(*MANAGERS, ManagerAddr(node_id=HERE.node_id, addr="10.0.0.1:2377"))),
        Role.MANAGER,
    )
    assert node.managers() == (*MANAGERS, ManagerAddr(node_id=HERE.node_id, addr="127.0.0.1:2377"))


async def test_a_node_without_a_session_says_why_and_what_to_do_if_addresses_changed(
    state: StateDirectory,
) -> None:
    node, moved = member(state, HERE), member(state, replace(HERE, advertise_addr="192.0.2.1:2377"))
    assert node.session_error == ""
    node.on_session_failed(NoLeader())
    assert node.session_error == str(NoLeader()), "a manager answered: it is where it was"
    node.on_session_failed(RpcError("no answer"))
    assert mentions(node.session_error, "no answer", "shoald recover")
    moved.on_session_failed(RpcError("no answer"))
    assert mentions(moved.session_error, "192.0.2.1", "shoald rejoin --advertise-addr")


class Stuck:
    """The worker half of a node whose kernel will not let go of its networks."""

    session = SimpleNamespace(managers=())

    def __init__(self) -> None:
        self.worker = self.plane = self

    async def leave(self) -> None:
        return

    async def clear(self) -> None:
        raise OSError(errno.EAGAIN, "interfaces change too fast")


async def test_a_host_that_lost_its_address_is_told_from_one_that_never_had_it(state: StateDirectory) -> None:
    """Managers that swapped their addresses find no leader, and nothing else says why."""
    moved = member(state, replace(HERE, advertise_addr="192.0.2.1:2377"), Role.MANAGER)
    assert moved.lost_address_hint == ""
    state.swarm_dir.mkdir(exist_ok=True)
    (state.swarm_dir / ADDRESS_HISTORY_FILE).write_text("192.0.2.1")
    assert mentions(moved.lost_address_hint, "shoald rejoin --advertise-addr ADDRESS")
    assert member(state, HERE, Role.MANAGER).lost_address_hint == ""


async def test_a_node_whose_networks_cannot_be_cleared_stays_unless_it_is_forced(
    state: StateDirectory,
) -> None:
    """It was told of a defect, and was neither in its swarm nor out of it."""
    node = member(state, HERE)
    node.worker_side = cast("WorkerSide", Stuck())
    with raises_code(Unavailable, "task_shutdown_failed") as caught:
        await node.leave(force=False)
    assert mentions(str(caught.value), "interfaces change too fast", "--force")
    await node.leave(force=True)


async def test_queued_endpoint_updates_share_a_pass(state: StateDirectory) -> None:
    """The exceptions are a multi-part update, and one that only an incomplete update follows."""
    node, received, passes, acknowledged = member(state, HERE), asyncio.Queue(), [], []

    async def update(update: EndpointUpdate, *, is_partial: bool) -> int:
        received.put_nowait(update.version)
        if not is_partial:
            passes.append(update.version)
        return max(passes, default=0)

    node.worker_side = SimpleNamespace(
        plane=SimpleNamespace(state=NodeNetworkState(), update=update),
        session=SimpleNamespace(mark_endpoints_applied=acknowledged.append),
    )
    messages = [(1, False), (2, True), (2, False), (3, False), (4, False), (5, False), (6, True)]
    for version, more in messages:
        node.on_endpoints(Endpoints(update=EndpointUpdate(version=version), more=more))
    async with background(node._apply_endpoints):
        for version, _ in messages:
            assert await received.get() == version
    assert passes == acknowledged == [2, 5]


@pytest.mark.parametrize("is_supervised", [False, True])
async def test_promoted_node_keeps_its_session_for_a_requested_restart(
    state: StateDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_supervised: bool
) -> None:
    guard = ImportGuard(str(tmp_path / "marker"))
    node, loader = member(state, HERE), ManagerLoader(guard, "missing_role")
    vars(node._deps)["manager_loader"] = loader
    loader.request_restart = (lambda: None) if is_supervised else None
    (tmp_path / "marker").touch()
    node._identity.set(certified(Role.MANAGER))
    monkeypatch.setattr(loader, "load", AsyncMock(side_effect=InstallationChanged))  # without a thread
    loader.is_outdated = True
    async with background(node._watch_role):
        for _ in range(10):
            await asyncio.sleep(0)
        assert node._exit_requested.is_set() != is_supervised


@pytest.mark.parametrize("is_announced", [False, True])
async def test_a_manager_deletes_its_log_only_if_its_cluster_announced_the_demotion(state, is_announced):
    """A cluster that was recovered without this manager also renews its certificate as a worker's."""
    node = member(state, HERE, Role.MANAGER)
    vars(node._deps)["manager_loader"] = SimpleNamespace(
        load=lambda: asyncio.sleep(0), is_restart_requested=False
    )
    if is_announced:
        node.on_welcome(Welcome(session="s", heartbeat_ms=1000, role=Role.WORKER, managers=MANAGERS))
    node._identity.set(certified(Role.WORKER))
    async with background(node._watch_role):
        await node._exit_requested.wait()
    assert node._exit_reason is (ExitReason.ROLE_CHANGED if is_announced else ExitReason.FENCED)
