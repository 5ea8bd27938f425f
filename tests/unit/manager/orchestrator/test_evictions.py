"""Tasks leave a node in turn: the last replica waits for another, and a drain respects dependents and jobs."""

from itertools import product

import pytest
from msgspec.structs import replace

from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.diagnostics.explain_budget import list_pending_evictions
from manager.queries.lifecycle.deadlines import HOOK_DEADLINE
from manager.volumes.moves.drains import must_wait_for_dependents
from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.objects import JobStatus
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    GlobalMode,
    Placement,
    ReplicatedJobMode,
    Reservations,
    Resources,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.storage.volumes import DRAIN_VOLUMES
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.orchestrator.updates.budget_world import BudgetWorld
from tests.unit.manager.volumes.volume_world import database

DEADLINE = DEFAULT_PROGRESS_DEADLINE / SECOND
START_FIRST = UpdateConfig(order="start-first")
LABELED = Placement(constraints=("node.labels.tier!=none",))
ON_N1 = Placement(constraints=("node.hostname==n1",))
GLOBAL = ServiceMode(global_=GlobalMode())
JOB = {"mode": ServiceMode(replicated_job=ReplicatedJobMode())}
CAUSES = {"drain": {"availability": Availability.DRAIN}, "label": {"tier": "none"}}


class Site(BudgetWorld):
    """All tasks start on n1. A service's ID is its name."""

    def __init__(self):
        self.order = []
        """The services whose tasks on n1 were told to stop, with one entry for each change set."""
        self.least = {}
        """The lowest number of ready tasks of each service since the eviction began."""
        self.stuck = set()
        """Services whose tasks don't start on another node."""
        super().__init__(1)
        self.script = self._run

    def _run(self, task):
        is_stuck = task.service_id in self.stuck and task.node_id != "n1"
        return TaskState.STARTING if is_stuck and runs(task) is TaskState.RUNNING else runs(task)

    def do(self, *changes):
        before = self.now
        super().do(*changes)
        stopped = {
            task.service_id
            for task in before.tasks_on("n1").values()
            if task.is_desired and task.id in self.now.tasks and not self.now.tasks[task.id].is_desired
        }
        self.order += [" ".join(sorted(stopped))] * bool(stopped)
        for name, least in self.least.items():
            self.least[name] = min(least, sum(task.is_ready for task in self.running(name)))

    def add(self, name, *needs, options=None, spec=None, **fields):
        depends_on = tuple(Dependency(service=other, condition="service_healthy") for other in needs)
        spec = replace(spec, name=name) if spec else web(name=name, **{"placement": LABELED, **fields})
        status = JobStatus() if spec.mode.replicated_job else None
        self.create(
            spec, name, extensions=replace(options or Extensions(), depends_on=depends_on), job_status=status
        )
        self.settle()

    def evict(self, cause="drain", *, has_room=True, **labels):
        """Evict the tasks from n1, and return the preview of that drain."""
        if has_room:
            self.add_node("n2")
            self.settle()
        self.least = {name: len(self.running(name)) for name in self.now.services}
        preview = preview_drain(self.now, self.now.nodes["n1"], force=DRAIN_FORCE in labels)
        self.change_node("n1", **CAUSES[cause], **labels)
        self.settle()
        return preview

    def left(self):
        """Return the services of the tasks that are still alive on n1."""
        tasks = self.now.tasks_on("n1").values()
        return sorted(task.service_id for task in tasks if not task.state.is_terminal)

    def reasons(self):
        pending = list_pending_evictions(self.now, self.now.nodes["n1"], self.at.wall)
        return {one.task.service_id: one.reason for one in pending}


@pytest.fixture
def site():
    return Site()


def predict_least(preview):
    return {one.service.id: one.min_running for one in preview.services}


# -- replicas ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize(
    ("replicas", "config", "least"),
    [(1, None, 0), (2, None, 1), (40, None, 1), (1, START_FIRST, 1), (2, START_FIRST, 2)],
)
def test_service_stays_available_as_predicted(site, cause, replicas, config, least):
    site.add("web", replicas=replicas, update_config=config)
    preview = site.evict(cause)
    assert site.least == predict_least(preview) == {"web": least}
    assert [task.node_id for task in site.running("web")] == ["n2"] * replicas


def test_label_evicts_in_turn_if_the_constraint_is_newer_than_the_tasks(site):
    site.add("web", replicas=2, placement=None)
    site.update(web(replicas=2, placement=LABELED), "web")
    site.settle()
    site.evict("label")
    assert (site.least, site.left()) == ({"web": 1}, [])


def test_one_replica_stays_if_several_nodes_are_drained_at_once(site):
    site.add_node("n0")
    site.add("web", replicas=2)
    site.add_node("n2")
    site.drain("n0")
    site.evict(has_room=False)
    assert (site.least, site.left()) == ({"web": 1}, [])


@pytest.mark.parametrize(("cause", "config"), [*product(CAUSES, [None, START_FIRST])])
def test_wait_ends_at_the_deadline(site, cause, config):
    site.add("web", replicas=2, update_config=config)
    site.stuck = {"web"}
    site.evict(cause)
    site.wait(DEADLINE - 1, step=100)
    assert site.left() == ["web"] * (2 if config else 1)
    site.wait(2)
    assert not site.left()
    assert len(site.wanted("web")) == 2


@pytest.mark.parametrize("labels", [{}, {DRAIN_ORDER: "start-first"}])
@pytest.mark.parametrize("config", [None, START_FIRST])
def test_force_ends_a_wait(site, config, labels):
    site.add("web", replicas=2, update_config=config)
    site.stuck = {"web"}
    site.evict(**labels)
    assert site.left()
    site.drain("n1", **{DRAIN_FORCE: "true"})
    site.settle()
    assert not site.left()


@pytest.mark.parametrize("config", [None, START_FIRST])
def test_last_replica_does_not_wait_without_room(site, config):
    site.add("web", replicas=2, update_config=config)
    preview = site.evict(has_room=False)
    assert (predict_least(preview), site.left()) == ({"web": 0}, [])


def test_requested_start_first_has_its_deadline_once_there_is_room(site):
    site.add("web")
    site.stuck = {"web"}
    site.evict(has_room=False, **{DRAIN_ORDER: "start-first"})
    site.wait(3 * DEADLINE, step=300)
    site.add_node("n2")
    site.settle()
    site.wait(DEADLINE - 1, step=100)
    assert site.left() == ["web"]
    site.wait(2)
    assert not site.left()


# -- dependents and jobs -------------------------------------------------------------------------------------
@pytest.mark.parametrize("fields", [{}, {"mode": GLOBAL}, {"update_config": START_FIRST}, {"replicas": 40}])
@pytest.mark.parametrize("varied", ["queue", "worker"])
def test_drain_stops_dependents_first(site, varied, fields):
    for name, needs in (("db", ()), ("queue", ("db",)), ("worker", ("queue",))):
        site.add(name, *needs, **(fields if name == varied else {}))
    preview = site.evict()
    assert [*dict.fromkeys(site.order)] == ["worker", "queue", "db"]
    assert not site.left()
    assert site.least == predict_least(preview)
    assert {one.reason for one in preview.tasks if one.task.service_id == "queue"} == {
        "waiting for worker to stop"
    }


def test_dependency_waits_until_its_dependent_has_exited(site):
    site.add("queue")
    site.add("worker", "queue")
    site.script = lambda task: runs(task) if task.is_desired else None
    site.evict()
    assert site.order == ["worker"]
    assert site.reasons() == {"queue": "waiting for worker to stop"}


def test_dependent_that_leaves_first_gets_the_room_as_predicted(site):
    large = Resources(reservations=Reservations(nano_cpus=2 * SECOND))
    site.add("a", resources=large)
    site.add("b", "a", resources=large)
    site.add_node("n2")
    site.add("other", resources=large)
    outcomes = {one.task.service_id: one.outcome for one in site.evict(has_room=False).tasks}
    assert outcomes == {"a": TaskOutcome.WAITS, "b": TaskOutcome.MOVES}
    assert (len(site.running("a")), len(site.running("b"))) == (0, 1)


@pytest.mark.parametrize(
    "shape", ["cycle", "sidecar", "sidecar cycle", "pinned", "kept", "blocked", "unready"]
)
def test_drain_does_not_wait_for_a_dependent_that_cannot_go_first(site, shape):
    site.add("queue")
    labels = {DRAIN_ORDER: "start-first"} if shape == "kept" else {}
    match shape:
        case "cycle":
            site.add("worker", "queue")
            queue, needs = site.now.services["queue"], (Dependency(service="worker"),)
            site.do(Put(object=replace(queue, extensions=Extensions(depends_on=needs)), base=queue.version))
        case "sidecar":
            site.add("side", "queue", options=Extensions(companion_of="queue"))
        case "sidecar cycle":
            site.add("worker", "queue")
            site.add("side", "worker", options=Extensions(companion_of="queue"))
        case "pinned" | "kept":
            site.add("worker", "queue", placement=ON_N1)
        case "blocked" | "unready":
            site.add("db")
            site.add("worker", "queue", "db")
            site.set_status(site.task(1, "db" if shape == "blocked" else "queue"), ready=False)
            site.stuck = {"db"} if shape == "blocked" else set()
    site.evict(**labels)
    assert [task.node_id for task in site.running("queue")] == ["n2"]
    assert site.left() == ["worker"] * (shape in ("kept", "blocked"))


def test_running_job_finishes_before_its_dependency_stops(site):
    site.add("db")
    site.add("migrate", "db", **JOB)
    outcomes = {one.task.service_id: one.outcome for one in site.evict().tasks}
    assert outcomes == {"db": TaskOutcome.MOVES, "migrate": TaskOutcome.FINISHES}
    assert site.reasons() == {"db": "waiting for migrate to stop", "migrate": "waiting for the job to finish"}
    site.report(site.task(1, "migrate").id, TaskState.COMPLETE)
    site.settle()
    assert (site.order, len(site.tasks("migrate"))) == (["db"], 1)


def test_job_has_the_deadline_of_a_rollout_and_its_dependency_then_moves_in_order(site):
    site.add("api", update_config=START_FIRST)
    site.add("migrate", "api", options=Extensions(update_progress_deadline=40 * SECOND), **JOB)
    assert not any(one.interrupts_job for one in site.evict().tasks)
    site.wait(3 * DEADLINE, step=300)
    assert site.left() == ["api", "migrate"]
    site.report(site.task(1, "migrate").id, TaskState.COMPLETE)
    site.settle()
    assert (site.left(), site.least["api"]) == ([], 1)


def test_forced_drain_predicts_that_it_interrupts_a_job(site):
    site.add("web")
    site.add("migrate", **JOB)
    preview = site.evict(**{DRAIN_FORCE: "true"})
    assert [one.task.service_id for one in preview.tasks if one.interrupts_job] == ["migrate"]


def test_all_waits_share_one_deadline_across_leaders_and_label_changes(site):
    site.add("db")
    site.add("web", "db", replicas=2)
    site.add("report", "web", **JOB)
    site.script = lambda task: runs(task) if task.node_id == "n1" else None
    site.evict()
    site.wait(HOOK_DEADLINE / 2, step=3600)
    site.change_leader()
    site.change_node("n1", rack="b")
    site.wait(HOOK_DEADLINE / 2 - 1, step=3600)
    assert site.left() == ["db", "report", "web", "web"]
    site.wait(2)
    assert not site.left()


def test_next_drain_has_a_new_deadline_and_a_canceled_one_stops_nothing(site):
    site.add("report", **JOB)
    site.evict()
    site.wait(HOOK_DEADLINE - 1, step=3600)
    site.activate("n1")
    site.drain("n1")
    site.wait(HOOK_DEADLINE - 1, step=3600)
    assert not site.order


def test_replica_that_waits_for_its_dependents_keeps_its_turn_in_the_budget(site):
    site.add("report", **JOB)
    site.add_node("n2")
    site.add("db", spec=database(replicas=2), options=Extensions(stateful=True))
    report, needs = site.now.services["report"], (Dependency(service="db"),)
    site.do(Put(object=replace(report, extensions=Extensions(depends_on=needs)), base=report.version))
    site.drain("n2")
    site.evict(has_room=False)
    site.wait(5)
    assert len(site.running("db")) == 2
    site.report(site.task(1, "report").id, TaskState.COMPLETE)
    site.wait(5)
    assert [task.node_id for task in site.running("db")] == ["n2"]


@pytest.mark.parametrize("shares_volume", [False, True])
def test_volume_moves_after_the_dependents_of_its_task(site, shares_volume):
    site.add("db", spec=database())
    site.add("web", "db", spec=database() if shares_volume else None)
    site.add_node("n2")
    site.drain("n1", **{DRAIN_VOLUMES: "move"})
    assert must_wait_for_dependents(site.now, "data", site.at.wall) != shares_volume
    site.settle()
    assert not must_wait_for_dependents(site.now, "data", site.at.wall)
