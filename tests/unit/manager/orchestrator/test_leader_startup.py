"""A new leader observes a large store over several passes, and plans only once it has seen every task."""

from manager.loops.leader_loop import NEVER, StoreDelta
from manager.orchestrator.controller import MAX_OBSERVED_PER_PASS, Orchestrator
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put
from shoal_common.api.objects import Task
from tests.unit.manager.orchestrator.conftest import World, web


def test_planning_waits_for_all_tasks_and_keeps_later_changes() -> None:
    world, clock, slots = World(), ManualClock(), range(1, MAX_OBSERVED_PER_PASS + 2)
    world.create(web(replicas=len(slots)))
    version = world.now.services["s1"].template_version
    world.do(
        *(Put(object=Task(id=f"t{n}", service_id="s1", template_version=version, slot=n)) for n in slots)
    )
    orchestrator, before = Orchestrator(clock, lambda: "new"), world.now

    orchestrator.on_change(before, None)
    orchestrator.resync(before)
    assert orchestrator.dequeue(10) == []
    assert orchestrator.next_deadline <= clock.monotonic()

    world.create(web(name="other"), "s2")
    changes = world.now.changes_since(before)
    assert changes is not None
    orchestrator.on_change(world.now, StoreDelta(before, changes))
    assert orchestrator.dequeue(10) == ["s1", "s2"]
    assert orchestrator.next_deadline == NEVER


def test_deleted_tasks_are_removed_from_volatile_state() -> None:
    world = World()
    world.create(web(replicas=2))
    world.settle()
    observed, missed = world.now.tasks.values()
    world.volatile.observe_tasks(EMPTY_SNAPSHOT, [observed.id], world.at)
    assert world.volatile.get_running_since(observed) is None
    assert world.volatile.get_running_since(missed) is not None
    world.volatile.prune_tasks(EMPTY_SNAPSHOT)
    assert world.volatile.get_running_since(missed) is None
