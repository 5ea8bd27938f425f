"""A node that left keeps nothing of its swarm; one that may not leave, or cannot, stays the member that it
is.
"""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from manager.manager import MemberView
from node_agent.membership.leave import format_manager_leave_error, leave_cluster
from node_agent.state.key_files import SwarmLocked
from node_agent.state.keylock import format_unlock_key
from shoal_common.aio.supervise import background
from shoal_common.api.errors import Unavailable
from shoal_common.api.states import Role
from testkit.assertions import mentions, raises_code
from tests.unit.node_agent.membership.test_lifecycle import CLUSTER, Host

UP, DOWN = (
    MemberView(addr="a:1", leader=False, reachable=True),
    MemberView(addr="b:1", leader=False, reachable=False),
)


@pytest.mark.parametrize(
    ("members", "said"),
    [
        ([], "Removing the last manager erases all current state of the swarm."),
        ([UP], "Removing the last manager erases all current state of the swarm."),
        (
            [UP, UP, DOWN],
            (
                "Removing this node leaves 1 managers out of 3. Without a Raft quorum your swarm will be "
                "inaccessible."
            ),
        ),
        (
            [UP, UP],
            "The only way to restore a swarm that has lost consensus",
        ),  # the one that stays is a quorum by itself
        ([UP, UP, UP, UP, DOWN], "The only way to restore a swarm that has lost consensus"),
    ],
)
def test_what_the_swarm_loses(members: list[MemberView], said: str) -> None:
    text = format_manager_leave_error(members)
    assert text.startswith(
        "You are attempting to leave the swarm on a node that is participating as a manager. " + said
    )


@pytest.fixture
async def worker(tmp_path: Path) -> AsyncIterator[Host]:
    host = Host(tmp_path, Role.WORKER)
    async with background(host.life.run):
        await host.clock.advance(0.1)
        yield host
    host.state.close()


async def test_a_worker_that_left_is_outside(worker: Host) -> None:
    await leave_cluster(worker.life, force=False)
    assert (worker.runs[0].left_with, worker.life.node, worker.life.enrollment, worker.cleaned) == (
        [False],
        None,
        None,
        [CLUSTER],
    )
    assert not worker.state.swarm_dir.exists()
    with raises_code(Unavailable, "not_in_swarm") as caught:
        await leave_cluster(worker.life, force=True)
    assert mentions(str(caught.value), "not part of a swarm")


async def test_a_node_whose_tasks_do_not_end_stays(worker: Host) -> None:
    worker.runs[0].tasks_hang = True
    with pytest.raises(Unavailable, match="could not be ended"):
        await leave_cluster(worker.life, force=False)
    assert worker.life.role is Role.WORKER
    assert worker.state.load() is not None


async def test_a_manager_leaves_by_force_alone(tmp_path: Path) -> None:
    host = Host(tmp_path, Role.MANAGER)
    async with background(host.life.run):
        await host.clock.advance(0.1)
        with raises_code(Unavailable, "manager_leave_requires_force"):
            await leave_cluster(host.life, force=False)
        assert host.runs[0].left_with == [], "nobody was told"
        await leave_cluster(host.life, force=True)
    assert not host.state.swarm_dir.exists()
    host.state.close()


async def test_so_does_a_locked_one_though_it_can_tell_nobody(tmp_path: Path) -> None:
    host = Host(tmp_path, Role.MANAGER)
    host.state.keys.lock(format_unlock_key(b"u" * 32))
    host.state.keys.clear_local_key()  # as a daemon that has just started
    life = host.started()
    with pytest.raises(SwarmLocked, match="--force"):
        await leave_cluster(life, force=False)
    await leave_cluster(life, force=True)
    assert (host.state.swarm_dir.exists(), host.cleaned) == (False, [CLUSTER])
    host.state.close()
