"""A slot has one series, whose CPU time never decreases, however its tasks come and go."""

from node_agent.host.replica_meter import RETENTION, ReplicaMeter, ReplicaUsage
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.specs import Limits, Resources, TaskSpec
from shoal_common.api.states import TaskState

WEB = ("web", "1")


def make_task(task_id: str, limit: int = 100, slot: int = 1) -> AssignedTask:
    return AssignedTask(
        id=task_id,
        service_id="s",
        service_name="web",
        slot=slot,
        node_id="n",
        spec=TaskSpec(resources=Resources(limits=Limits(memory_bytes=limit))),
        desired_state=TaskState.RUNNING,
    )


async def test_overlapping_and_successive_tasks_add_up() -> None:
    clock, tasks = ManualClock(), list[AssignedTask]()
    meter = ReplicaMeter(lambda: [(task, 0) for task in tasks], clock)

    def record(live: str, **readings: tuple[int, int]) -> ReplicaUsage | None:
        tasks[:] = map(make_task, live)
        meter.record(readings)
        assert meter.usage.keys() <= {WEB}
        return meter.usage.get(WEB)

    assert record("ab", a=(5, 10)) == (5, 10, 100), "b is only prepared"
    assert record("ab", a=(6, 10), b=(2, 20)) == (8, 30, 200)
    assert record("b") == (8, 0, 100), "a failed reading"
    assert record("b", b=(3, 20)) == (9, 20, 100)
    assert record("") is None
    assert record("c", c=(1, 5)) == (10, 5, 100)
    await clock.advance(RETENTION)
    record("")
    assert record("d", d=(1, 5)) == (1, 5, 100)


def test_an_adopted_task_counts_from_the_start_of_the_daemon() -> None:
    clock = ManualClock()
    meter = ReplicaMeter(lambda: [(make_task("a", limit=0, slot=0), clock.wall() - 1)], clock)
    meter.record({"a": (1000, 10)})
    meter.record({"a": (1003, 10)})
    assert meter.usage == {("web", "n"): (3, 10, 0)}
