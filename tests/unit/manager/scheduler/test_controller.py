"""The scheduler controller assigns pending tasks, and retries when a suitable node appears."""

from manager.loops.leader_loop import LeaderLoop
from manager.scheduler.controller import Scheduler
from manager.scheduler.node_failures import WINDOW_SECONDS, FailureTracker
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import Placement, ServiceSpec, TaskSpec
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.fakes.memory_proposer import MemoryProposer

READY = NodeStatus(state=NodeState.READY)


class Stage:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.store = Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.scheduler = LeaderLoop(Scheduler(self.clock), self.store, self.proposer, self.clock)

    async def waiting(self, task_id: str, service_id: str = "s") -> None:
        version = self.store.snapshot.services[service_id].template_version
        status = TaskStatus(state=TaskState.PENDING)
        task = Task(id=task_id, service_id=service_id, template_version=version, slot=1, status=status)
        await self.proposer.propose([Put(object=task)])

    async def service(self, *constraints: str) -> None:
        template = TaskSpec(placement=Placement(constraints=constraints))
        await self.proposer.propose(
            [Put(object=Service(id="s", spec=ServiceSpec(name="s", task_template=template)))]
        )

    def node_of(self, task_id: str) -> str:
        return self.store.snapshot.tasks[task_id].node_id


async def test_new_pending_task_is_assigned() -> None:
    stage = Stage()
    async with background(stage.scheduler.run):
        await stage.proposer.propose([Put(object=Node(id="n", status=READY))])
        await stage.service()
        await stage.clock.advance(0.1)
        await stage.waiting("t1")
        await stage.clock.advance(0.1)
        assert stage.node_of("t1") == "n"


async def test_unschedulable_task_is_assigned_when_a_suitable_node_joins() -> None:
    stage = Stage()
    await stage.service("node.id==b")
    await stage.waiting("t1")
    async with background(stage.scheduler.run):
        await stage.proposer.propose([Put(object=Node(id="a", status=READY))])
        await stage.clock.advance(0.1)
        assert (
            stage.store.snapshot.tasks["t1"].status.err
            == "no suitable node (scheduling constraints not satisfied on 1 node)"
        )
        await stage.proposer.propose([Put(object=Node(id="b", status=READY))])
        await stage.clock.advance(0.1)
        assert stage.node_of("t1") == "b"


async def test_removed_pending_task_causes_no_conflict() -> None:
    stage = Stage()
    await stage.service()
    await stage.waiting("t1")
    async with background(stage.scheduler.run):
        await stage.clock.advance(0.1)
        await stage.proposer.propose([Remove(kind=Kind.TASK, id="t1")])
        await stage.proposer.propose([Put(object=Node(id="n", status=READY))])
        await stage.clock.advance(60)
        assert len(stage.store.snapshot.tasks) == 0


async def test_failures_are_remembered_for_five_minutes() -> None:
    stage = Stage()
    await stage.service()
    faults = FailureTracker()
    for number in range(3):
        task_id = f"t{number}"
        await stage.waiting(task_id)
        failed = TaskStatus(state=TaskState.FAILED)
        await stage.proposer.propose([TaskChange(id=task_id, node_id="n", status=failed)])
        faults.observe(stage.store.snapshot, [task_id, task_id, "unknown"], 100.0 * number)
    template = stage.store.snapshot.services["s"].template_version
    assert faults.count_recent(250.0) == {("s", template): {"n": 3}}
    assert faults.count_recent(WINDOW_SECONDS + 1) == {("s", template): {"n": 2}}
    assert faults.count_recent(1000.0) == {}
