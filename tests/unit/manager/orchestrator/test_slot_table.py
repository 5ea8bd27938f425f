"""A pass over the selected slots decides what a pass over all slots would, whatever has happened before."""

from collections.abc import Iterable
from copy import deepcopy
from itertools import count
from math import inf
from random import Random

import pytest
from msgspec.structs import replace

from manager.orchestrator.canaries import update_canary_state
from manager.orchestrator.context import ReconcileKey
from manager.orchestrator.plan import ReconcileResult, plan
from manager.orchestrator.slot_table import SlotTables
from manager.orchestrator.volatile_state import VolatileState
from manager.scheduler.explain import explain_permanent_rejections
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import JobStatus, Rebalance, Task
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    GlobalMode,
    Placement,
    ReplicatedJobMode,
    ReplicatedMode,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.soak import seeds, soak_except
from tests.unit.manager.orchestrator.conftest import World, breaks, web

NODES = 7


class CheckedWorld(World):
    """Gives every service a table, and compares each pass with one that has none."""

    def want(self, keys: Iterable[ReconcileKey] | None = None, limit: int = 500) -> ReconcileResult:
        keys, first_id = None if keys is None else [*keys], next(self._ids)
        self.volatile.observe_tasks(self.now, self.now.tasks, self.at)
        self.volatile.observe_services(self.now, self.now.services, self.at)
        snapshots = {id(each.seen): each.seen for each in self.releases.probations.values()}
        oracle = deepcopy(self.volatile, {id(self.volatile.tables): SlotTables(), **snapshots})
        oracle.tables.min_tasks, self.volatile.tables.min_tasks = inf, 0
        results = []
        for volatile in (oracle, self.volatile):
            self._ids = count(first_id)
            result = plan(
                self.now,
                timestamp=self.at,
                volatile=volatile,
                releases=volatile.releases,
                generate_id=lambda: f"t{next(self._ids):04}",
                keys=keys,
                limit=limit,
                find_infeasible_nodes=explain_permanent_rejections,
            )
            results.append(result)
        expected, actual = results
        if set(actual.deferred) - set(expected.deferred):
            # A scale-down takes a pass of its own.
            assert list_removals(actual) <= list_removals(expected)
        else:
            assert actual.changes == expected.changes
            assert get_wake_time(actual) <= get_wake_time(expected)
        return actual


def list_removals(result: ReconcileResult) -> set[str]:
    return {
        change.id
        for change in result.changes
        if isinstance(change, TaskChange) and change.desired_state is TaskState.REMOVE
    }


def get_wake_time(result: ReconcileResult) -> float:
    return min((at for at, _ in result.timers), default=inf)


class Scenario:
    """Random events in the life of one service, which may depend on a second one, and of its sidecar."""

    def __init__(self, seed: int, *, budget: int = 0, has_sidecar: bool = False) -> None:
        self.random = random = Random(seed)
        self.world = world = CheckedWorld(NODES, history=random.choice([1, 3]))
        mode = [
            ServiceMode(global_=GlobalMode()),
            ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=6, total_completions=20)),
            *[ServiceMode(replicated=ReplicatedMode(replicas=14))] * 4,
        ][seed % 6]
        extensions = Extensions(
            update_canary="" if mode.replicated_job else random.choice(["", "", "1", "40%"]),
            max_unavailable=budget,
            update_progress_deadline=20 * SECOND,
            depends_on=random.choice([(), (Dependency(service="db", condition="service_healthy"),)]),
        )
        world.create(web(name="db"), "db")
        job = JobStatus(job_iteration=1) if mode.replicated_job else None
        world.create(self.draw_spec("a", mode), extensions=extensions, job_status=job)
        self.has_sidecar = has_sidecar
        if has_sidecar:
            spec = replace(self.draw_spec("a", mode), name="proxy")
            world.create(spec, "s2", extensions=Extensions(companion_of="web"))
        world.settle()
        world.script = self.run_task

    def run_task(self, task: Task) -> TaskState | None:
        return breaks(self.world, "bad")(task) if self.random.random() < 0.8 else None

    def draw_spec(self, image: str, mode: ServiceMode) -> ServiceSpec:
        choice = self.random.choice
        config = UpdateConfig(
            parallelism=choice([0, 1, 3, 5]),
            delay=choice([0, 2 * SECOND]),
            order=choice(["stop-first", "start-first"]),
            failure_action=choice(["pause", "continue", "rollback"]),
            max_failure_ratio=choice([0, 0.3]),
        )
        return web(
            image,
            mode=mode,
            update_config=config,
            restart_policy=RestartPolicy(delay=choice([0, SECOND]), max_attempts=choice([0, 0, 1])),
            placement=choice(
                [None, Placement(max_replicas=2), Placement(constraints=("node.labels.disk!=hdd",))]
            ),
        )

    def change_service(self) -> None:
        world, random = self.world, self.random
        service = changed = world.now.services[random.choice(["s1", "s2"]) if self.has_sidecar else "s1"]
        match random.choice(["update", "update", "scale", "rebalance", "resume"]):
            case "update":
                spec = self.draw_spec(random.choice(["a", "b", "c", "bad"]), service.spec.mode)
                spec = replace(spec, name=service.spec.name)
                job = service.job_status and JobStatus(job_iteration=service.job_iteration + 1)
                changed = replace(
                    service, spec=spec, previous_spec=service.spec, update_status=None, job_status=job
                )
                changed = update_canary_state(world.now, service, changed)
            case "scale" if service.spec.mode.replicated:
                mode = ServiceMode(replicated=ReplicatedMode(replicas=random.randrange(20)))
                changed = replace(service, spec=replace(service.spec, mode=mode))
            case "rebalance" if service.spec.mode.replicated:
                changed = replace(service, rebalance=Rebalance(parallelism=3, moves_left=10))
            case "resume":
                changed = replace(service, canaries=None, update_status=None)
        world.do(Put(object=changed, base=service.version))

    def step(self) -> None:
        world, random = self.world, self.random
        node_id = f"n{random.randint(1, NODES)}"
        match random.randrange(14):
            case 0 | 1:
                self.change_service()
            case 2 | 3:
                state = random.choice([TaskState.FAILED, TaskState.COMPLETE, TaskState.RUNNING])
                for task in (*world.running(), *world.running("db"), *world.running("s2")):
                    if random.random() < 0.3:
                        world.report(task.id, state, ready=not task.is_ready)
            case 4:
                world.change_node(node_id, state=random.choice([NodeState.DOWN, NodeState.READY]))
            case 5:
                world.change_node(
                    node_id, availability=random.choice([*Availability]), disk=random.choice(["ssd", "hdd"])
                )
            case 6:
                for other in sorted(world.now.nodes):
                    world.change_node(other, state=NodeState.READY, availability=Availability.ACTIVE)
            case 7 if random.random() < 0.3:
                world.volatile, world._seen = VolatileState(leader_since=world.time), EMPTY_SNAPSHOT
            case 8:
                node = world.now.nodes[node_id]
                status = replace(node.status, silent_since=0 if node.status.silent_since else world.at.wall)
                world.do(Put(object=replace(node, status=status), base=node.version))
            case 9:
                node = world.now.nodes[node_id]
                description = replace(node.description, engine_unavailable=random.random() < 0.4)
                world.do(Put(object=replace(node, description=description), base=node.version))
        world.time += random.choice([0, 0.5, 3])
        world.want()  # a proposal that is rejected
        world.orchestrate()
        world.equip()
        world.place()
        world.work()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(24, quick=3))
def test_selected_slots_give_the_same_changes_as_all_slots(seed: int) -> None:
    scenario = Scenario(seed)
    for _ in range(60):
        scenario.step()


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_except([0, 2, 3, 4, 5, 8], [0, 2]))
@pytest.mark.parametrize(("budget", "has_sidecar"), [(2, False), (0, True), (4, True)])
def test_selected_slots_match_all_slots_with_budgets_and_sidecars(
    seed: int, budget: int, has_sidecar: bool
) -> None:
    scenario = Scenario(seed + 6 * budget, budget=budget, has_sidecar=has_sidecar)
    for _ in range(60):
        scenario.step()
    assert ("s2" if has_sidecar else "s1") in scenario.world.volatile.tables.by_service
