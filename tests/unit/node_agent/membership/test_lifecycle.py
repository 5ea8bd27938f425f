"""A node is what its state folder says, through restarts, changes of role, removal, and faults of the
machine.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from random import Random
from typing import cast

import pytest

from manager.ca.authority import create_root_ca, issue_node_certificate
from manager.manager import Manager
from node_agent.manager_role import ROLE
from node_agent.membership.lifecycle import (
    ACTIVATION_TIMEOUT,
    ALREADY_IN_SWARM,
    MANAGER_STARTING,
    NOT_IN_SWARM,
    SETTLE_PERIOD,
    WORKER_ONLY,
    NodeLifecycle,
    make_no_manager_error,
)
from node_agent.membership.swarm_node import Enrollment, ExitReason, SwarmNode
from node_agent.state.directory import NodeMetadata, StateDirectory
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import Conflict, ShoalError, Unavailable
from shoal_common.api.ids import Id, id_from_bytes
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from testkit.assertions import assert_code, mentions, raises_code

CLUSTER, NODE = id_from_bytes(b"cluster-id-bytes"), id_from_bytes(b"the-node-id-byte")
FACTS = NodeMetadata(
    node_id=NODE, cluster_id=CLUSTER, listen_addr="", advertise_addr="10.0.0.1:2377", data_path_addr=""
)
ROOT = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=1_700_000_000, serial=1)


def certified(role: Role) -> Identity:
    key = generate_private_key()
    certificate = issue_node_certificate(
        ROOT,
        create_csr(key),
        node_id=NODE,
        role=role,
        cluster_id=CLUSTER,
        now=1_700_000_000,
        lifetime=9,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=ROOT.certificate)


class FakeNode:
    """A SwarmNode that ends when the test says so."""

    manager: object = None
    certificate_error = unknown_node_hint = manager_start_error = ""
    session_error = "no manager answers"
    has_started = is_description_pending = False
    is_registered = True

    def __init__(self, enrollment: Enrollment) -> None:
        self.role = parse_certificate(enrollment.identity.certificate).role
        self.availability = enrollment.availability
        self.active = WatchedValue(False)
        self.tasks_hang = False
        self.left_with: list[bool] = []
        """`force` of each time that it was to leave."""
        self.outcome: asyncio.Future[ExitReason] = asyncio.get_running_loop().create_future()

    async def run(self, left: Callable[[], Awaitable[None]]) -> ExitReason:
        leaving = asyncio.ensure_future(left())
        await asyncio.wait([leaving, self.outcome], return_when=asyncio.FIRST_COMPLETED)
        leaving.cancel()
        return self.outcome.result() if self.outcome.done() else ExitReason.LEFT

    async def leave(self, *, force: bool) -> None:
        self.left_with.append(force)
        if self.tasks_hang:
            raise Unavailable("the tasks of this node could not be ended")


class Host:
    """A machine whose state folder is that of a member; `runs` has each node that was started."""

    def __init__(self, folder: Path, role: Role) -> None:
        self.clock = ManualClock()
        self.state = StateDirectory(folder)
        if self.state.load_metadata() is None:
            self.state.save_identity(certified(role))
            self.state.save_metadata(FACTS)
            if role is Role.MANAGER:
                self.state.raft_dir.mkdir()
        self.runs: list[FakeNode] = []
        self.starts = WatchedValue(0)
        self.cleaned: list[Id] = []
        self.life = self.started()

    def started(self) -> NodeLifecycle:
        return NodeLifecycle(
            self.state,
            build=self._build,
            get_role=lambda: ROLE,
            clean_up=self._clean_up,
            clock=self.clock,
            rng=Random(1),
        )

    async def started_again(self) -> None:
        """Returns once the second node runs: a thread works on the state folder before."""
        await self.starts.wait_change(1)

    def _build(self, enrollment: Enrollment) -> SwarmNode:
        self.runs.append(FakeNode(enrollment))
        self.starts.set(len(self.runs))
        return cast("SwarmNode", self.runs[-1])

    async def _clean_up(self, cluster_id: Id) -> None:
        self.cleaned.append(cluster_id)

    async def ends(self, how: ExitReason | ShoalError) -> None:
        outcome = self.runs[-1].outcome
        if isinstance(how, ExitReason):
            outcome.set_result(how)
        else:
            outcome.set_exception(how)
        await self.clock.advance(0.1)


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Host]:
    host = Host(tmp_path, Role.MANAGER)
    async with background(host.life.run):
        await host.clock.advance(0.1)
        yield host
    host.state.close()


async def test_a_demoted_manager_runs_anew_as_a_worker_without_its_log(manager: Host) -> None:
    manager.state.save_identity(certified(Role.WORKER))
    await manager.ends(ExitReason.ROLE_CHANGED)
    assert [node.role for node in manager.runs] == [Role.MANAGER, Role.WORKER]
    assert not manager.state.raft_dir.exists()
    assert list_quarantined_logs(manager.state.root) == (), "the other managers have all that it had"


@pytest.mark.parametrize(
    ("reason", "role", "is_kept"),
    [
        (ExitReason.ROLE_CHANGED, Role.WORKER, False),
        (ExitReason.REMOVED, Role.MANAGER, False),
        (ExitReason.STEPPED_DOWN, Role.MANAGER, True),
    ],
)
async def test_the_snapshots_of_upgrades_end_with_the_manager_role(manager, reason, role, is_kept):
    directory = manager.state.root / "upgrade"
    directory.mkdir()
    for name in (
        "before-upgrade-1.snap",
        "before-upgrade-2.snap.sealed",
        ".before-upgrade-3.snap.part",
        "a.tar",
    ):
        (directory / name).touch()
    manager.state.save_identity(certified(role))
    await manager.ends(reason)
    assert len([*directory.iterdir()]) == (4 if is_kept else 1)


async def test_a_fenced_manager_keeps_its_log_aside_and_begins_with_none(manager: Host) -> None:
    await manager.ends(ExitReason.FENCED)
    assert len(manager.runs) == 2
    assert not manager.state.raft_dir.exists()
    assert len(list_quarantined_logs(manager.state.root)) == 1


async def test_a_removed_manager_is_outside_and_keeps_nothing_but_its_log(manager: Host) -> None:
    await manager.ends(ExitReason.REMOVED)
    assert (manager.life.enrollment, manager.life.node, manager.cleaned) == (None, None, [CLUSTER])
    assert manager.state.load() is None
    assert len(list_quarantined_logs(manager.state.root)) == 1
    manager.life.check_not_enrolled()


async def test_what_is_wrong_with_the_machine_is_said_and_tried_again_ever_more_slowly(manager: Host) -> None:
    for _ in range(8):
        await manager.ends(Conflict("port 2377 is taken"))
        assert (manager.life.status_error, manager.life.node) == ("port 2377 is taken", None)
        tries = len(manager.runs)
        while len(manager.runs) == tries:
            await manager.clock.advance(1)
    assert manager.life.status_error == "port 2377 is taken", "it may fail again at once"
    await manager.clock.advance(30)
    assert manager.life.status_error == "no manager answers", "that was something else"
    await manager.ends(ExitReason.ROLE_CHANGED)
    assert manager.life.status_error == "no manager answers"


async def test_a_node_that_waits_for_its_next_try_can_be_stopped(manager: Host) -> None:
    await manager.ends(Conflict("port 2377 is taken"))
    await manager.life.stop()
    await manager.clock.advance(60)
    assert len(manager.runs) == 1


async def test_the_daemon_ends_without_an_error_while_a_node_waits_for_its_next_try(tmp_path: Path) -> None:
    host = Host(tmp_path, Role.MANAGER)
    running = asyncio.ensure_future(host.life.run())
    await host.clock.advance(0.1)
    host.runs[-1].outcome.set_exception(ExceptionGroup("the node's loops", [Conflict("port 2377 is taken")]))
    await host.clock.advance(0.1)
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    host.state.close()


async def test_nothing_runs_any_more_once_it_is_stopped(manager: Host) -> None:
    assert not manager.life.stopped.is_set()
    await manager.life.stop()
    assert manager.life.stopped.is_set()
    assert manager.state.load() is not None, "it can be started again as what it was"


async def test_requests_wait_for_a_node_that_starts_and_for_no_other(manager: Host) -> None:
    waiting = asyncio.ensure_future(manager.life.wait_started())
    await manager.clock.advance(4)
    assert not waiting.done()
    manager.runs[-1].has_started = True
    await manager.clock.advance(0.1)
    await waiting
    await manager.ends(Conflict("port 2377 is taken"))
    await manager.life.wait_started()
    await manager.life.stop()
    await manager.life.wait_started()


async def test_a_node_is_active_once_a_manager_welcomed_it(manager: Host) -> None:
    waiting = asyncio.ensure_future(manager.life.wait_active(timeout=5))
    await manager.clock.advance(4)
    assert not waiting.done()
    manager.runs[-1].active.set(True)
    await manager.clock.advance(0.1)
    assert not waiting.done(), "its manager half does not run"
    manager.runs[-1].manager = object()
    await manager.clock.advance(0.1)
    await waiting


@pytest.mark.parametrize("settles", [True, False])
async def test_init_and_join_wait_until_the_description_is_stored(manager: Host, settles: bool) -> None:
    waiting = asyncio.ensure_future(manager.life.wait_active())
    node = manager.runs[-1]
    node.active.set(True)
    node.manager, node.is_registered, node.is_description_pending = object(), False, True
    await manager.clock.advance(SETTLE_PERIOD + 1)
    assert not waiting.done()
    node.is_registered = True
    await manager.clock.advance(0.1)
    assert not waiting.done()
    node.is_description_pending = not settles
    await manager.clock.advance(0.1 if settles else SETTLE_PERIOD)
    assert waiting.done()
    await waiting


@pytest.mark.parametrize(
    ("role", "has_session", "has_manager", "has_joined"),
    [
        (Role.WORKER, True, False, True),
        (Role.WORKER, False, False, False),
        (Role.MANAGER, True, True, True),
        (Role.MANAGER, True, False, False),
        (Role.MANAGER, False, True, False),
    ],
)
async def test_a_slow_data_plane_does_not_fail_a_join(tmp_path, role, has_session, has_manager, has_joined):
    host = Host(tmp_path, role)
    async with background(host.life.run):
        await host.clock.advance(0.1)
        node = host.runs[-1]
        node.active.set(has_session)
        node.manager, node.is_registered = (object() if has_manager else None), False
        waiting = asyncio.ensure_future(host.life.wait_active(timeout=1))
        await host.clock.advance(2)
        assert (waiting.exception() is None) is has_joined
    host.state.close()


async def test_a_request_waits_for_a_manager_that_starts_again(manager: Host) -> None:
    """A node whose log was set back joins again within the same daemon, and a promoted one starts there."""
    waiting = asyncio.ensure_future(manager.life.wait_for_manager())
    await manager.clock.advance(4)
    assert not waiting.done()
    manager.runs[-1].manager = began = object()
    await manager.clock.advance(0.1)
    assert await waiting is began


async def test_a_request_waits_for_the_manager_after_one_that_has_ended(manager: Host) -> None:
    manager.runs[-1].manager = ended = cast("Manager", object())
    waiting = asyncio.ensure_future(manager.life.wait_for_manager(previous=ended))
    await manager.clock.advance(4)
    assert not waiting.done()
    manager.runs[-1].manager = following = object()
    await manager.clock.advance(0.1)
    assert await waiting is following


async def test_a_request_does_not_wait_for_a_manager_that_cannot_start(manager: Host) -> None:
    await manager.ends(Conflict("port 2377 is taken"))
    with raises_code(Unavailable, "manager_start_failed") as caught:
        await manager.life.wait_for_manager()
    assert mentions(str(caught.value), "port 2377 is taken")


async def test_a_request_waits_for_no_manager_on_a_worker(tmp_path: Path) -> None:
    worker = Host(tmp_path, Role.WORKER)
    with raises_code(Unavailable, "not_a_manager") as caught:
        await worker.life.wait_for_manager()
    assert mentions(str(caught.value), "This node is not a swarm manager")
    worker.state.close()


async def test_a_request_hears_that_a_manager_takes_too_long_to_start(manager: Host) -> None:
    waiting = asyncio.ensure_future(manager.life.wait_for_manager())
    await manager.clock.advance(ACTIVATION_TIMEOUT + 1)
    with raises_code(Unavailable, "manager_starting"):
        await waiting


async def test_who_waits_for_a_welcome_hears_what_keeps_the_node_from_it(manager: Host) -> None:
    waiting = asyncio.ensure_future(manager.life.wait_active(timeout=5))
    await manager.clock.advance(6)
    with raises_code(Unavailable, "join_timeout") as caught:
        await waiting
    assert mentions(str(caught.value), "Timeout was reached", "no manager answers")


async def test_a_member_neither_founds_nor_joins(manager: Host) -> None:
    with raises_code(Unavailable, "already_in_swarm", degraded=True) as caught:
        manager.life.check_not_enrolled()
    assert mentions(
        str(caught.value), "already part of a swarm", "no manager answers", "docker swarm leave --force"
    )
    manager.runs[0].session_error = ""
    with pytest.raises(Unavailable) as refused:
        manager.life.check_not_enrolled()
    assert str(refused.value) == ALREADY_IN_SWARM


async def test_a_daemon_that_died_while_it_became_a_worker_keeps_the_log_aside(tmp_path: Path) -> None:
    """Whether the others have all that is in it is not known any more."""
    host = Host(tmp_path, Role.MANAGER)
    host.state.save_identity(certified(Role.WORKER))
    assert host.started().role is Role.WORKER
    assert not host.state.raft_dir.exists()
    assert len(list_quarantined_logs(tmp_path)) == 1
    host.state.close()


@pytest.mark.parametrize(
    ("role", "problem", "code", "text"),
    [
        (None, "", "not_in_swarm", NOT_IN_SWARM),
        (Role.WORKER, "port 7946 is taken", "not_a_manager", WORKER_ONLY),
        (Role.MANAGER, "", "manager_starting", MANAGER_STARTING),
        (Role.MANAGER, "port 2377 is taken", "manager_start_failed", "port 2377 is taken"),
    ],
)
def test_a_client_hears_why_there_is_no_manager_here(role: Role | None, problem: str, code, text) -> None:
    error = make_no_manager_error(is_locked=False, role=role, start_error=problem)
    assert_code(error, code)
    assert text in str(error)
    locked = make_no_manager_error(is_locked=True, role=role, start_error=problem)
    assert_code(locked, "swarm_locked")
    assert "needs to be unlocked" in str(locked), "must match Docker's message"
