"""A resync checks a large cluster in parts, and reports only the work that nothing else asked for."""

import pytest

from manager.loops.leader_loop import StoreDelta
from manager.orchestrator.controller import Orchestrator
from manager.orchestrator.resync import RESYNCS_PER_ROUND, Resync
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import TaskChange
from shoal_common.api.objects import Service
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import TaskState
from testkit.snapshots import new_cluster, snapshot_with
from tests.unit.manager.orchestrator.conftest import World, web


@pytest.mark.parametrize("is_notified", [True, False])
def test_only_a_missed_change_is_reported_and_it_is_repaired(is_notified):
    world, orchestrator = World(), Orchestrator(ManualClock(), lambda: "new")
    orchestrator.on_change(before := world.now, None)
    world.create(web(replicas=1))
    if is_notified:
        orchestrator.on_change(world.now, StoreDelta(before, world.now.changes_since(before)))
    orchestrator.resync(world.now)
    findings = 0
    while keys := orchestrator.dequeue(10):
        if (proposal := orchestrator.plan(world.now, keys)).changes:
            world.do(*proposal.changes)
            findings += proposal.is_missed
    assert [*world.now.tasks] == ["new"]
    assert findings == (not is_notified)


@pytest.mark.slow
def test_a_round_of_resyncs_checks_each_service_once():
    names = [f"s{number:04}" for number in range(6000)]
    snapshot = snapshot_with(
        new_cluster(), *(Service(id=name, spec=ServiceSpec(name=name)) for name in names)
    )
    resync = Resync()
    parts = [resync.select_services(snapshot) for _ in range(RESYNCS_PER_ROUND + 1)]
    assert [name for part in parts[:-1] for name in part] == names
    assert parts[-1] == parts[0]


def test_a_task_that_another_controller_stops_is_replaced_without_a_resync():
    world, orchestrator = World(), Orchestrator(ManualClock(), lambda: "new")
    world.create(web(replicas=1))
    world.settle()
    orchestrator.on_change(before := world.now, None)
    orchestrator.dequeue(10)
    world.do(TaskChange(id=world.running()[0].id, desired_state=TaskState.SHUTDOWN))
    orchestrator.on_change(world.now, StoreDelta(before, world.now.changes_since(before)))
    world.do(*orchestrator.plan(world.now, orchestrator.dequeue(10)).changes)
    assert world.now.tasks["new"].is_desired
