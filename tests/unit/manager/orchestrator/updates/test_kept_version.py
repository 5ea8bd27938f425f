"""During a paused or stuck release, an old task that ends comes back as the version that served."""

import pytest
from msgspec.structs import replace

from manager.orchestrator.volatile_state import VolatileState
from manager.queries.availability.serving import is_serving
from manager.queries.lifecycle.working_version import with_rollback_target
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.objects import UpdateStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_ITSELF,
    ENDED_BY_OPERATOR,
    ENDED_BY_RESTART,
)
from shoal_common.api.specs import SECOND, GlobalMode, Mount, RestartPolicy, ServiceMode, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.unit.manager.orchestrator.conftest import World, runs, web

SIZES = {
    "one": {"replicas": 1},
    "two": {"replicas": 2},
    "global": {"mode": ServiceMode(global_=GlobalMode())},
}
SIZE_CASES = ["one", *(pytest.param(size, marks=pytest.mark.slow) for size in ("two", "global"))]
RELEASES = [
    ("exits", "start-first"),
    ("hangs", "start-first"),
    ("missing", "stop-first"),
    ("pulls", "stop-first"),
]
DATA = Mount(type="bind", source="/srv/data", target="/data")


class Site(World):
    """A service whose images behave as their names say."""

    def __init__(
        self,
        size="one",
        order="start-first",
        *,
        mounts=(),
        nodes=2,
        history=1,
        first="good",
        labels=None,
        **config,
    ):
        super().__init__(nodes, history=history)
        self._fields = {**SIZES[size], "update_config": UpdateConfig(parallelism=1, order=order, **config)}
        self._fields["labels"] = labels or {}
        self._mounts, self.script = mounts, self._run
        self.create(self._build_spec(first))
        self.wait(20, step=10)

    def _build_spec(self, image):
        spec = web(image, **self._fields)
        container = replace(spec.task_template.container, mounts=self._mounts)
        return replace(spec, task_template=replace(spec.task_template, container_spec=container))

    def _run(self, task):
        state, image = runs(task), self.image(task).partition(":")[0]
        if not task.is_desired:
            return state
        if image == "exits" and task.state is TaskState.RUNNING:
            return TaskState.FAILED
        if image == "unstartable" and state is TaskState.RUNNING:
            return TaskState.REJECTED
        return {"missing": TaskState.REJECTED, "pulls": TaskState.PREPARING}.get(image, state)

    def do(self, *changes):
        super().do(*map(self._add_readiness, changes))

    def _add_readiness(self, change):
        if not isinstance(change, TaskChange) or not isinstance(change.status, TaskStatus):
            return change
        is_broken = self.image(self.now.tasks[change.id]).startswith(("exits", "hangs"))
        return replace(change, status=replace(change.status, ready=False)) if is_broken else change

    def release(self, image, state=UpdateState.UPDATING):
        self.time += 1
        before = self.now.services["s1"]
        after = replace(before, spec=self._build_spec(image), update_status=UpdateStatus(state=state))
        self.do(Put(object=with_rollback_target(self.now, before, after), base=before.version))
        self.wait(1, step=1)

    def end(self, image, cause=ENDED_BY_ITSELF):
        for task in self.running():
            if self.image(task) == image:
                self.report(task.id, TaskState.FAILED, end_cause=cause, container=task.status.container)
        self.settle()

    def elect(self):
        self.volatile, self._seen, self._alarms = VolatileState(leader_since=self.time), EMPTY_SNAPSHOT, []

    def serving(self):
        """Return the images that serve once the restart delay has passed."""
        self.wait(18, step=6)
        return sorted(self.image(task) for task in self.tasks() if is_serving(self.now, task))


@pytest.mark.parametrize("size", SIZE_CASES)
@pytest.mark.parametrize(("image", "order"), RELEASES)
def test_old_version_returns_after_each_end_and_yields_to_a_fix(size, image, order):
    site = Site(size, order)
    before = site.serving()
    site.release(image)
    for cause in (ENDED_BY_ITSELF, ENDED_BY_OPERATOR, ENDED_BY_RESTART, ENDED_BY_ENGINE):
        site.end("good", cause)
        site.elect()
        assert site.serving() == before
    site.release("fixed")
    assert site.serving() == site.images() == ["fixed"] * len(before)
    assert site.status()[0] == "completed"


@pytest.mark.parametrize("size", SIZE_CASES)
@pytest.mark.parametrize(("image", "order"), RELEASES)
def test_second_bad_release_keeps_an_old_task_that_is_restarting(size, image, order):
    site = Site(size, order)
    before = site.serving()
    site.release(image)
    site.end("good")
    site.release(f"{image}:2")
    assert site.serving() == before
    site.end("good")
    assert site.serving() == before


@pytest.mark.parametrize("size", SIZE_CASES)
@pytest.mark.parametrize(("image", "order"), RELEASES)
@pytest.mark.parametrize("change", [{"state": NodeState.DOWN}, {"availability": Availability.DRAIN}])
def test_old_version_survives_the_loss_or_drain_of_each_node(size, image, order, change):
    site = Site(size, order)
    before = site.serving()
    site.release(image)
    for node_id in ("n1", "n2"):
        site.change_node(node_id, **change)
        assert site.serving() == (["good"] if size == "global" else before)
        assert not any(is_serving(site.now, task) for task in site.now.tasks_on(node_id).values())
        site.change_node(node_id, state=NodeState.READY, availability=Availability.ACTIVE)
        if size == "global" and "availability" in change and image in ("hangs", "pulls"):
            # The update is still in progress, so the node gets the release, like a node that joins.
            assert site.serving() == ["good"]
            break
        assert site.serving() == before


def test_drained_task_without_room_serves_until_the_new_task_does():
    site = Site()
    site.release("pulls")
    site.change_node("n2", availability=Availability.PAUSE)
    site.change_node("n1", availability=Availability.DRAIN)
    assert site.serving() == ["good"]
    site.script = runs
    assert site.serving() == ["pulls"]
    assert len(site.wanted()) == 1


@pytest.mark.parametrize("first", ["hangs", "exits", "pulls"])
@pytest.mark.parametrize(
    ("image", "state"), [("hangs:2", UpdateState.UPDATING), ("good", UpdateState.ROLLBACK_STARTED)]
)
def test_moving_task_keeps_serving_through_the_next_release_or_rollback(first, image, state):
    site = Site(nodes=3)
    (old,), run = site.running(), site.script
    site.release(first)

    def hold_replacement(task):
        is_held = task.is_desired and task.id != old.id and site.image(task) == "good"
        return TaskState.PREPARING if is_held else run(task)

    site.script = hold_replacement
    site.change_node(old.node_id, availability=Availability.DRAIN)
    assert site.serving() == ["good"]
    site.release(image, state)
    assert site.serving() == ["good"]
    site.script = run
    assert site.serving() == ["good"]
    assert old.id not in {task.id for task in site.running()}


def test_old_task_restarts_as_a_release_that_works():
    site = Site("two", delay=3600 * SECOND)
    site.release("better")
    site.end("good")
    assert site.serving() == ["better"] * 2


@pytest.mark.parametrize("size", ["two", "global"])
@pytest.mark.parametrize("delay", [0, 3600 * SECOND], ids=["next slot is starting", "next slot waits"])
@pytest.mark.parametrize("ends_first", [True, False])
def test_no_old_task_starts_once_the_release_serves(size, delay, ends_first):
    site = Site(size, delay=delay)
    run, allowed = site.script, set()

    def start_only_allowed_tasks(task):
        is_held = task.is_desired and site.image(task) == "better" and task.id not in allowed
        return TaskState.PREPARING if is_held else run(task)

    site.script = start_only_allowed_tasks
    site.release("better")
    if ends_first:
        site.end("good")
    allowed.update(task.id for task in site.wanted() if site.image(task) == "better")
    site.wait(1, step=1)
    site.end("good")
    assert site.serving() == ["better"]
    site.script = run
    assert site.serving() == ["better"] * 2


def test_rollback_does_not_restart_the_abandoned_version():
    site = Site()
    site.release("pulls", UpdateState.ROLLBACK_STARTED)
    site.end("good")
    assert site.serving() == []


class SiteWithoutRestarts(Site):
    def _build_spec(self, image):
        spec, policy = super()._build_spec(image), RestartPolicy(condition="none")
        return replace(spec, task_template=replace(spec.task_template, restart_policy=policy))


@pytest.mark.parametrize("image", ["exits", "hangs"])
def test_rollback_starts_an_old_task_that_failed_without_a_restart_policy(image):
    site = SiteWithoutRestarts(history=5)
    site.release(image)
    site.end("good", ENDED_BY_OPERATOR)
    assert site.serving() == []
    site.release("good", UpdateState.ROLLBACK_STARTED)
    assert site.serving() == ["good"]
    site.end("good")
    assert site.serving() == []


def test_crash_loop_from_before_the_release_is_not_kept():
    site = Site("two")
    for _ in range(4):
        site.end("good")
        while not site.running():
            site.wait(5, step=5)
    site.release("hangs")
    site.end("good")
    assert site.images() == ["hangs"] * 2


@pytest.mark.parametrize("size", ["two", "global"])
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize("failures", [0, 1, 2])
def test_first_version_that_never_served_is_not_kept(size, order, failures):
    """The corrected tasks may need each other to become ready."""
    site = Site(size, order, first="hangs")
    for _ in range(failures):
        site.end("hangs")
        site.wait(6, step=6)
    site.release("hangs:2")
    site.end("hangs")
    site.wait(6, step=6)
    assert site.images() == ["hangs:2"] * 2


def test_application_that_shares_its_uploads_with_the_release_returns():
    site = Site(mounts=(replace(DATA, target="/uploads"),))
    site.release("hangs")
    site.end("good")
    assert site.serving() == ["good"]


def test_old_database_waits_while_a_new_image_has_its_data_open():
    # Without the label, the two would never overlap.
    site = Site(mounts=(replace(DATA, target="/var/lib/mysql"),), labels={STICKY_LABEL: "false"})
    site.release("hangs")
    site.end("good", ENDED_BY_RESTART)
    assert site.serving() == []
    site.end("hangs")
    assert site.serving() == ["good"]


@pytest.mark.parametrize(("mounts", "expected"), [((), ["good"]), ((DATA,), [])])
def test_release_that_cannot_start_does_not_revert_past_newer_data(mounts, expected):
    site = Site(order="stop-first", mounts=mounts, history=5)
    site.release("hangs")
    site.release("unstartable")
    assert site.serving() == expected


@pytest.mark.parametrize(("mounts", "expected"), [((), ["good", "good"]), ((DATA,), ["good", "hangs"])])
def test_drained_global_task_does_not_go_back_on_newer_data(mounts, expected):
    site = Site("global", "stop-first", mounts=mounts, history=5)
    site.release("hangs")
    site.release("hangs", UpdateState.PAUSED)
    for availability in (Availability.DRAIN, Availability.ACTIVE):
        site.change_node("n1", availability=availability)
        site.settle()
    assert site.images() == expected


def test_each_database_restarts_as_its_own_version_after_overlapping_releases():
    site = Site("global", "stop-first", mounts=(DATA,), nodes=3, delay=3600 * SECOND)
    site.release("newer")
    site.release("missing", UpdateState.PAUSED)
    site.end("newer")
    assert site.serving() == ["good", "good", "newer"]
