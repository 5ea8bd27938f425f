"""The work for one task doesn't depend on the size of its service, and every pass is bounded.

Work is counted in calls, across the store, orchestrator, allocator, scheduler and endpoint cache.
"""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update, build_incremental_update
from manager.loops.leader_loop import StoreDelta
from manager.orchestrator.canaries import update_canary_state
from manager.orchestrator.controller import Orchestrator
from manager.orchestrator.releases.probation import SLOTS_PER_SCAN, Probation, Release, observe
from manager.orchestrator.volatile_state import ClockReading
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import JobStatus, Task, UpdateStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    EndpointSpec,
    PortConfig,
    ReplicatedJobMode,
    RestartPolicy,
    ServiceMode,
    UpdateConfig,
    replica_count,
)
from shoal_common.api.states import TaskState, UpdateState
from testkit.scale.work_counter import count_calls
from tests.unit.manager.orchestrator.conftest import World, web

pytestmark = pytest.mark.slow

PORTS = EndpointSpec(
    ports=(PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="ingress"),)
)


class LargeService(World):
    """A service with a full task history, and the real controller. It is also the controller's clock."""

    def __init__(self, size: int, *, is_job: bool = False) -> None:
        super().__init__(nodes=4)
        self.network("ingress", ingress=True)
        self.create(web(name="db"), "db")
        if is_job:
            mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=10_000))
            self.create(web(mode=mode), job_status=JobStatus())
        else:
            self.create(web(replicas=size, restart_policy=RestartPolicy(delay=0), endpoint_spec=PORTS))
        states = [TaskState.COMPLETE if is_job else TaskState.RUNNING, *[TaskState.SHUTDOWN] * 4]
        tasks = (
            Task(
                id=f"old{slot}.{age}",
                service_id="s1",
                template_version=self.now.services["s1"].template_version,
                slot=slot,
                node_id=f"n{1 + slot % 4}",
                desired_state=state,
                status=TaskStatus(state=state, open_ports=(80,)),
            )
            for slot in range(1, size + 1)
            for age, state in enumerate(states)
        )
        self.do(*(Put(object=task) for task in tasks))
        self.started, self._seen = 0, self.now
        self.controller = Orchestrator(self, lambda: f"t{next(self._ids):05}")
        self.controller.on_change(self.now, None)
        self.controller.resync(self.now)
        self._endpoints = EndpointCache(self.now)
        self._sent, _ = build_full_update(self._endpoints, "n1")
        self.run(3)

    def monotonic(self) -> float:
        return self.time

    def wall(self) -> int:
        return int(self.time * SECOND)

    def run_pass(self) -> bool:
        before, self._seen = self._seen, self.now
        self.controller.on_change(self.now, StoreDelta(before, self.now.changes_since(before)))
        keys = self.controller.dequeue(500)
        if changes := self.controller.plan(self.now, keys).changes:
            self.do(*changes)
        return bool(keys)

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            self.time += 1
            while self.run_pass():
                pass
            self.equip()
            self.place()
            for task in [task for task in self.now.tasks.values() if task.status.state <= TaskState.RUNNING]:
                state = min(task.desired_state, TaskState.SHUTDOWN)
                if state is not task.status.state:
                    self.started += state in (TaskState.RUNNING, TaskState.COMPLETE)
                    self.report(task.id, state, open_ports=(80,))
            before = self._endpoints.snapshot
            scope = self._endpoints.advance(
                self.now, find_affected_objects(before, self.now, self.now.changes_since(before))
            )
            self._sent, _ = build_incremental_update(
                self._endpoints, "n1", self._sent, scope.services, networks_changed=False
            )

    def release(
        self,
        service_id: str = "s1",
        *,
        state: UpdateState | None = None,
        options: Extensions | None = None,
        **config: str,
    ) -> None:
        service = self.now.services[service_id]
        template = replace(service.spec.task_template, container_spec=web("b").task_template.container)
        changed = replace(
            service,
            spec=replace(
                service.spec, task_template=template, update_config=UpdateConfig(parallelism=1, **config)
            ),
            previous_spec=service.spec,
            extensions=options or service.extensions,
            update_status=state and UpdateStatus(state=state),
        )
        self.do(Put(object=update_canary_state(self.now, service, changed), base=service.version))

    def add_sidecar(self) -> LargeService:
        spec = web(name="proxy", replicas=replica_count(self.now.services["s1"].spec))
        self.create(spec, "s2", extensions=Extensions(companion_of="web"))
        self.run(3)
        return self

    def add_budget(self) -> LargeService:
        self.update(self.now.services["s1"].spec, extensions=Extensions(max_unavailable=2))
        return self

    def crash(self) -> None:
        self.report("old40.0", TaskState.FAILED)

    def grow(self) -> None:
        self.scale(replica_count(self.now.services["s1"].spec) + 1)


Action = Callable[[LargeService], object]
SCENARIOS: dict[str, tuple[Action | None, Action | None]] = {
    "stop-first": (LargeService.release, None),
    "start-first": (lambda world: world.release(order="start-first"), None),
    "probation": (lambda world: world.release(failure_action="rollback"), None),
    "error rate": (lambda world: world.release(options=Extensions(update_max_error_rate="5%")), None),
    "dependency": (
        lambda world: world.release(options=Extensions(depends_on=(Dependency(service="db"),))),
        None,
    ),
    "rollback": (lambda world: world.release(state=UpdateState.ROLLBACK_STARTED), None),
    "paused": (lambda world: world.release(state=UpdateState.PAUSED), LargeService.crash),
    "canaries": (lambda world: world.release(options=Extensions(update_canary="5")), LargeService.crash),
    "crash": (None, LargeService.crash),
    "scaling": (None, LargeService.grow),
    "job": (None, None),
    "sidecar": (lambda world: world.add_sidecar().release("s2"), None),
    "sidecar's main service": (lambda world: world.add_sidecar().release(), None),
    "budget, crash": (LargeService.add_budget, LargeService.crash),
    "budget, scaling": (LargeService.add_budget, LargeService.grow),
    "budget, start-first": (
        lambda world: world.add_budget().release(order="start-first", failure_action="rollback"),
        None,
    ),
}
"""What happens before the calls are counted, and what happens while they are."""


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_cost_of_a_task_does_not_grow_with_its_service(scenario: str) -> None:
    (prepare, act), costs = SCENARIOS[scenario], []
    for size in (50, 200 if "sidecar" in scenario else 500):
        world = LargeService(size, is_job=scenario == "job")
        if prepare:
            prepare(world)
        world.run(8)
        world.started = 0
        with count_calls() as calls:
            if act:
                act(world)
            world.run(6)
        assert world.started
        costs.append(calls)
    small, large = costs
    assert large.total() < 1.15 * small.total(), (large - small).most_common(8)


@pytest.mark.parametrize(
    "act",
    [
        LargeService.release,
        LargeService.remove,
        lambda world: world.scale(10),
        lambda world: world.controller.resync(world.now),
    ],
    ids=["update", "removal", "scale-down", "resync"],
)
def test_largest_pass_does_not_grow_with_its_service(act: Action) -> None:
    largest = []
    for size in (300, 900):
        world, totals = LargeService(size), []
        act(world)
        for _ in range(10):
            world.time += 1
            with count_calls() as calls:
                world.run_pass()
            totals.append(calls.total())
        largest.append(max(totals))
    assert largest[1] < 1.5 * largest[0]


def test_probation_reaches_every_slot_in_steps() -> None:
    world, probation = LargeService(SLOTS_PER_SCAN + 1), Probation(started_at=0, last_incident_at=0)
    release = Release(finished_at=0)
    for slots, is_partial in ((SLOTS_PER_SCAN, True), (SLOTS_PER_SCAN + 1, False)):
        observe(world.now, world.now.services["s1"], release, probation, ClockReading(monotonic=0))
        assert (len(probation.serving), probation.is_partial) == (slots, is_partial)
        assert (probation.get_wake_time(0) < 1) is is_partial


def test_resync_does_not_hold_up_decisions() -> None:
    world = LargeService(500)
    world.controller.resync(world.now)
    world.grow()
    world.run_pass()
    assert world.now.tasks_of_slot("s1", 501)


def test_constant_changes_do_not_hold_up_decisions() -> None:
    world = LargeService(500)
    world.grow()
    for number in range(16):
        status = TaskStatus(state=TaskState.RUNNING, ready=bool(number % 2))
        world.do(*(TaskChange(id=f"old{slot}.0", status=status) for slot in range(1, 501)))
        world.run_pass()
    assert world.now.tasks_of_slot("s1", 501)
