"""A silent claim to be the primary gives way to a confirmed one, and two confirmed claims conflict."""

import pytest
from msgspec.structs import replace

from manager.queries.availability.roles import list_primaries
from shoal_common.api.assignment import ReportedStatus, Statuses
from shoal_common.api.changes import Put
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.states import NodeState, TaskState
from tests.unit.manager.dispatcher.sessions import task

CLAIM = TaskStatus(state=TaskState.RUNNING, timestamp=5, primary=True)


@pytest.fixture(autouse=True)
async def database(swarm):
    service = swarm.store.snapshot.services["s1"]
    extensions = Extensions(primary=Readiness(test=("HTTP", "8008/primary")))
    await swarm.put(Put(object=replace(service, extensions=extensions), base=service.version))
    await swarm.put(task("old", "n1"), task("new", "n2"))


async def confirm(swarm, seconds, *alive, status=CLAIM, **lines):
    """Report the status for each named task twice a second, and return the primaries."""
    for _ in range(int(seconds * 2)):
        for task_id, line in lines.items():
            line.say(Statuses(sequence=1, statuses=(ReportedStatus(task_id=task_id, status=status),)))
        await swarm.pass_time(0.5, *alive)
    return {primary.id for primary in list_primaries(swarm.store.snapshot, "s1")}


async def test_confirmations_are_not_written_and_an_uncontested_primary_is_not_demoted(swarm):
    async with swarm.dispatching("n1", "n2") as [one, two]:
        await confirm(swarm, 0.5, two, old=one)
        version = swarm.store.snapshot.version
        await confirm(swarm, 3, two, old=one)
        assert await confirm(swarm, 10, one, two) == {"old"}
        assert swarm.store.snapshot.version == version


async def test_a_new_primary_takes_over_before_the_dead_node_is_marked_down(swarm):
    async with swarm.dispatching("n1", "n2") as [one, two]:
        await confirm(swarm, 1, two, old=one)
        await swarm.pass_time(1, two)
        assert await confirm(swarm, 0.5, new=two) == {"new"}
        assert swarm.node_state("n1") is NodeState.READY
    # The next leader needs no confirmation to know, and the stale claim does not return by itself.
    async with swarm.dispatching("n2") as [two]:
        assert await confirm(swarm, 0.5, two) == {"new"}
        assert await confirm(swarm, 0.5, status=replace(CLAIM, primary=False), new=two) == set()


async def test_a_new_leader_does_not_wait_for_its_dead_predecessor(swarm):
    async with swarm.dispatching("n1", "n2") as [one, two]:
        await confirm(swarm, 1, two, old=one)
    async with swarm.dispatching("n2") as [two]:
        assert await confirm(swarm, 0.5, new=two) == {"old", "new"}
        assert await confirm(swarm, 1, new=two) == {"new"}
        assert swarm.node_state("n1") is NodeState.READY


async def test_a_conflict_survives_a_leader_change_while_one_node_reconnects(swarm):
    async with swarm.dispatching("n1", "n2") as [one, two]:
        await confirm(swarm, 1, old=one, new=two)
    async with swarm.dispatching("n2") as [two]:
        assert await confirm(swarm, 3, new=two) == {"old", "new"}


async def test_two_live_claims_conflict_even_if_one_is_slow(swarm):
    async with swarm.dispatching("n1", "n2") as [one, two]:
        await confirm(swarm, 1, two, old=one)
        assert await confirm(swarm, 0.5, new=two) == {"old", "new"}
        assert await confirm(swarm, 1, old=one, new=two) == {"old", "new"}
        assert await confirm(swarm, 3, one, new=two) == {"old", "new"}
        assert await confirm(swarm, 5, one, new=two) == {"new"}
        assert await confirm(swarm, 0.5, old=one, new=two) == {"old", "new"}
