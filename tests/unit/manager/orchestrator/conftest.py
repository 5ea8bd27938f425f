"""A scripted cluster for orchestrator tests.

The orchestrator, allocator and scheduler plan in turn, without sockets or an event loop. Workers follow a
script, and the test advances the clock.
"""

from collections.abc import Callable, Iterable
from itertools import count

import pytest
from msgspec.structs import replace

from manager.allocator import plan as allocation
from manager.orchestrator.context import ReconcileKey
from manager.orchestrator.plan import ReconcileResult, find_affected_keys, plan
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.scheduler import plan as scheduling
from manager.scheduler.explain import explain_permanent_rejections
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, ChangeSet, Put, Remove, TaskChange, decode_entry, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, OrchestrationConfig
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Network, Node, NodeStatus, Service, Task
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GenericResource,
    NamedResource,
    NetworkSpec,
    NodeSpec,
    Placement,
    ReplicatedMode,
    Reservations,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from testkit.snapshots import new_cluster

Script = Callable[[Task], TaskState | None]
"""What a node makes of a task next: a later state, or None for nothing."""


def runs(task: Task) -> TaskState | None:
    """A task that starts when it may, runs, and stops when told."""
    if task.desired_state > TaskState.COMPLETE:
        return TaskState.SHUTDOWN
    goal = TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING
    return goal if task.state < goal else None


def breaks(world: World, image: str) -> Script:
    """Tasks of that image fail as soon as they run."""
    return lambda task: (
        TaskState.FAILED if world.image(task) == image and task.state is TaskState.RUNNING else runs(task)
    )


def web(image: str = "a", replicas: int = 1, **fields: object) -> ServiceSpec:
    """A replicated service; fields of the task template and the service alike."""
    template = {
        name: fields.pop(name)
        for name in ("restart_policy", "placement", "networks", "resources", "force_update")
        if name in fields
    }
    return ServiceSpec(
        **{
            "name": "web",
            "task_template": TaskSpec(container_spec=ContainerSpec(image=image), **template),
            "mode": ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
            **fields,
        }
    )


class World:
    def __init__(self, nodes: int = 3, *, history: int = 5) -> None:
        self.now: Snapshot = EMPTY_SNAPSHOT
        self.time = 1000.0
        self.volatile = VolatileState(leader_since=self.time)
        self.script: Script = runs
        self._ids = count(1)
        self._seen = EMPTY_SNAPSHOT
        self._alarms: list[tuple[float, ReconcileKey]] = []
        orchestration = OrchestrationConfig(task_history_retention_limit=history)
        spec = ClusterSpec(orchestration=orchestration)
        self.do(Put(object=new_cluster(id="c1", spec=spec)))
        for number in range(1, nodes + 1):
            self.add_node(f"n{number}")

    # -- what users and nodes do -----------------------------------------------------------------------------
    def do(self, *changes: Change) -> None:
        entry = decode_entry(encode_entry(ChangeSet(at=int(self.time * SECOND), changes=changes)))
        self.now, refusal = apply_change_set(self.now, self.now.version + 1, entry)
        assert refusal is None, refusal

    def add_node(self, node_id: str, **labels: str) -> None:
        gpus = tuple(
            GenericResource(named_resource_spec=NamedResource(kind="gpu", value=name))
            for name in ("u1", "u2")
        )
        resources = Reservations(nano_cpus=4 * SECOND, memory_bytes=1 << 33, generic_resources=gpus)
        description = NodeDescription(hostname=node_id, resources=resources, feature_level=FEATURE_LEVEL)
        self.do(
            Put(
                object=Node(
                    id=node_id,
                    spec=NodeSpec(labels=labels),
                    description=description,
                    status=NodeStatus(state=NodeState.READY),
                )
            )
        )

    def change_node(
        self,
        node_id: str,
        *,
        state: NodeState | None = None,
        availability: Availability | None = None,
        **labels: str,
    ) -> None:
        node = self.now.nodes[node_id]
        if state is not None:
            node = replace(node, status=replace(node.status, state=state))
        if availability is not None:
            node = replace(node, spec=replace(node.spec, availability=availability))
        if labels:
            node = replace(node, spec=replace(node.spec, labels={**node.spec.labels, **labels}))
        self.do(Put(object=node, base=node.version))

    def remove_node(self, node_id: str) -> None:
        self.do(Remove(kind=Kind.NODE, id=node_id))

    def create(self, spec: ServiceSpec, service_id: str = "s1", **fields: object) -> None:
        self.do(Put(object=Service(id=service_id, spec=spec, **fields)))

    def network(self, network_id: str = "net1", **fields: object) -> None:
        self.do(Put(object=Network(id=network_id, spec=NetworkSpec(name=network_id, **fields))))

    def update(self, spec: ServiceSpec, service_id: str = "s1", **fields: object) -> None:
        service = self.now.services[service_id]
        changed = {"previous_spec": service.spec, "update_status": None, **fields}
        self.do(Put(object=replace(service, spec=spec, **changed), base=service.version))

    def scale(self, replicas: int, service_id: str = "s1") -> None:
        spec = self.now.services[service_id].spec
        self.update(replace(spec, mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas))), service_id)

    def remove(self, service_id: str = "s1") -> None:
        self.do(Remove(kind=Kind.SERVICE, id=service_id))

    def report(self, task_id: str, state: TaskState, **fields: object) -> None:
        self.do(TaskChange(id=task_id, status=TaskStatus(state=state, **fields)))

    # -- what the manager does -------------------------------------------------------------------------------
    @property
    def at(self) -> ClockReading:
        return ClockReading(monotonic=self.time, wall=int(self.time * SECOND))

    @property
    def releases(self) -> ReleaseState:
        """Tests elect a new leader by replacing `volatile`, which must replace this state too."""
        return vars(self.volatile).setdefault("releases", ReleaseState())

    def want(self, keys: Iterable[ReconcileKey] | None = None, limit: int = 500) -> ReconcileResult:
        self.volatile.observe_tasks(self.now, self.now.tasks, self.at)
        self.volatile.observe_services(self.now, self.now.services, self.at)
        draw_id = (f"t{number:04}" for number in self._ids).__next__
        return plan(
            self.now,
            timestamp=self.at,
            volatile=self.volatile,
            releases=self.releases,
            generate_id=draw_id,
            keys=keys,
            limit=limit,
            find_infeasible_nodes=explain_permanent_rejections,
        )

    def orchestrate(self, limit: int = 500) -> bool:
        """Look at what changed and at what is due, as the loop does, until there is nothing left to do."""
        changed = False
        due = [key for when, key in self._alarms if when <= self.time]
        self._alarms = [alarm for alarm in self._alarms if alarm[0] > self.time]
        keys: list[ReconcileKey] = due
        for _ in range(1000):
            before, self._seen = self._seen, self.now
            keys = [*keys, *find_affected_keys(self.now, before, self.now.changes_since(before))]
            if not keys:
                return changed
            wanted = self.want(keys, limit)
            self._alarms += wanted.timers
            keys = wanted.deferred
            if wanted.changes:
                changed = True
                self.do(*wanted.changes)
                self.volatile.mark_reconciled(
                    key for key in find_affected_keys(self.now, before, None) if isinstance(key, str)
                )
        raise AssertionError("the orchestrator never comes to rest")

    def equip(self) -> bool:
        equipped = allocation.plan(self.now)
        if equipped.changes:
            self.do(*equipped.changes)
        return bool(equipped.changes)

    def place(self) -> bool:
        placed = scheduling.schedule_tasks(self.now)
        if placed.changes:
            self.do(*placed.changes)
        return bool(placed.changes)

    def work(self) -> bool:
        """Every node that is up goes one step with each of its tasks."""
        changes: list[Change] = []
        for task in sorted(self.now.tasks.values(), key=lambda one: one.id):
            node = self.now.nodes.get(task.node_id)
            if (
                node is None
                or node.status.state is not NodeState.READY
                or task.state.is_terminal
                or task.state < TaskState.ASSIGNED
            ):
                continue
            state = self.script(task)
            if state is not None and state > task.state:
                was_created = task.status.container or TaskState.READY <= state <= TaskState.RUNNING
                container = ContainerStatus(container_id=task.id) if was_created else None
                changes.append(TaskChange(id=task.id, status=TaskStatus(state=state, container=container)))
        if changes:
            self.do(*changes)
        return bool(changes)

    def settle(self) -> None:
        """Let everybody do what there is to do now; time stands still."""
        for _ in range(200):
            if not any([self.orchestrate(), self.equip(), self.place(), self.work()]):
                return
        raise AssertionError("the cluster never comes to rest")

    def wait(self, seconds: float, step: float = 0.5) -> None:
        """Let time pass."""
        until = self.time + seconds
        while self.time < until:
            self.time = min(until, self.time + step)
            self.settle()

    # -- what tests look at ----------------------------------------------------------------------------------
    def tasks(self, service_id: str = "s1") -> list[Task]:
        return sorted(
            self.now.tasks_of(service_id).values(), key=lambda task: (task.slot, task.node_id, task.id)
        )

    def wanted(self, service_id: str = "s1") -> list[Task]:
        return [task for task in self.tasks(service_id) if task.desired_state <= TaskState.COMPLETE]

    def running(self, service_id: str = "s1") -> list[Task]:
        return [task for task in self.wanted(service_id) if task.state is TaskState.RUNNING]

    def image(self, task: Task) -> str:
        container = self.now.template_of(task).spec.container_spec
        return "" if container is None else container.image

    def images(self, service_id: str = "s1") -> list[str]:
        return sorted(self.image(task) for task in self.running(service_id))

    def status(self, service_id: str = "s1") -> tuple[str, str]:
        status = self.now.services[service_id].update_status
        return ("", "") if status is None else (status.state.value, status.message)


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def make_world() -> type[World]:
    return World


@pytest.fixture
def make_web() -> Callable[..., ServiceSpec]:
    return web


@pytest.fixture
def at_once() -> RestartPolicy:
    return RestartPolicy(delay=0)


@pytest.fixture
def only() -> Callable[..., Placement]:
    return lambda *constraints: Placement(constraints=constraints)
