"""The allocator controller handles new objects, and retries waiting ones when resources are released."""

from manager.allocator.controller import Allocator
from manager.loops.leader_loop import LeaderLoop
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import Network, Node, Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import (
    IPAM,
    IPAMConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import TaskState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster

SMALL = IPAM(config=(IPAMConfig(subnet="10.9.0.0/29"),))


async def test_new_objects_are_allocated_and_a_waiting_task_gets_a_released_address() -> None:
    clock = ManualClock()
    store = Store()
    proposer = MemoryProposer(store, clock)
    async with background(LeaderLoop(Allocator(), store, proposer, clock).run):
        await proposer.propose([Put(object=new_cluster()), Put(object=Node(id="n"))])
        await clock.advance(0.1)
        assert store.snapshot.nodes["n"].number == 1
        await proposer.propose([Put(object=Network(id="net", spec=NetworkSpec(name="net", ipam=SMALL)))])
        spec = ServiceSpec(
            name="s", task_template=TaskSpec(networks=(NetworkAttachmentConfig(target="net"),))
        )
        version = await proposer.propose([Put(object=Service(id="s", spec=spec))])
        tasks = [
            Task(id=f"t{slot}", service_id="s", template_version=version, slot=slot) for slot in range(1, 7)
        ]
        await proposer.propose([Put(object=task) for task in tasks])
        await clock.advance(0.1)
        states = {task.id: task.state for task in store.snapshot.tasks.values()}
        waiting = sorted(task_id for task_id, state in states.items() if state is TaskState.NEW)
        assert len(waiting) == 2
        done = min(task_id for task_id, state in states.items() if state is TaskState.PENDING)
        await proposer.propose([TaskChange(id=done, status=TaskStatus(state=TaskState.FAILED))])
        await clock.advance(0.1)
        assert [store.snapshot.tasks[task_id].state for task_id in waiting] == [
            TaskState.PENDING,
            TaskState.NEW,
        ]
