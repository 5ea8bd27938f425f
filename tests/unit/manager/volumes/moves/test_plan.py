"""Each step of a move follows from the state and from what the steps before it came to."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.storage.volumes import release_volume_copy, remove_terminated_tasks
from manager.data.volumes import filter_sticky_volumes
from manager.diagnostics.drain import preview_drain
from manager.queries.availability.volume_stops import plan_stop_tasks
from manager.volumes.moves import drains, plan
from manager.volumes.moves.plan import (
    Abort,
    Copy,
    MoveProgress,
    Prepare,
    RunCommand,
    Step,
    StopTasks,
    Switch,
    Wait,
)
from shoal_common.api.changes import Put
from shoal_common.api.commands import CancelVolumeMove, MoveVolume, ReleaseVolumeCopy, SetVolumePrimary
from shoal_common.api.errors import Conflict, FailedPrecondition, NotFound, ShoalError, Unavailable
from shoal_common.api.objects import Volume
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    ContainerSpec,
    Mount,
    Placement,
    Reservations,
    Resources,
    ServiceSpec,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import (
    DRAIN_VOLUMES,
    STICKY_LABEL,
    StaleCopy,
    VolumeBackup,
    VolumeRestore,
)
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.orchestrator.conftest import World, web

GOLDEN = GoldenTable("volume_move_messages")
READY = MoveProgress(is_prepared=True)
COPIED = MoveProgress(is_prepared=True, pass_durations=(20.0, 3.0))


def database(*volumes: str, sticky: bool = True, name: str = "db", **fields: object) -> ServiceSpec:
    options = VolumeOptions(labels={STICKY_LABEL: "true"}) if sticky else None
    mounts = tuple(
        Mount(type="volume", source=one, target=f"/{one}", volume_options=options)
        for one in volumes or ("data",)
    )
    spec = web(name=name, **fields)
    return replace(
        spec,
        task_template=replace(spec.task_template, container_spec=ContainerSpec(image="db", mounts=mounts)),
    )


class Moving(World):
    """A database on one of three nodes, whose volume is to move to another one."""

    def __init__(self, spec: ServiceSpec | None = None, **fields: object) -> None:
        super().__init__(3)
        self.create(spec or database(), **fields)
        self.settle()
        for task in self.running():
            self.report(task.id, TaskState.RUNNING, container=ContainerStatus(container_id="c"))
        for volume in list(self.now.volumes.values()):
            self.do(Put(object=replace(volume, has_data=True), base=volume.version))
        self.home = self.running()[0].node_id
        self.target = "n1" if self.home != "n1" else "n2"

    def move(self, name: str = "data", target: str = "") -> tuple[str, ...]:
        admitted = admit(
            self.now, MoveVolume(request_id=f"m{self.now.version}", name=name, target=target or self.target)
        )
        self.do(*admitted.changes)
        return admitted.warnings

    @property
    def volumes(self) -> list[Volume]:
        return [volume for some in plan.group_by_move(self.now) for volume in some]

    def step(self, progress: MoveProgress, at: float = 0.0) -> Step:
        return plan.next_step(self.now, self.volumes, progress, at=at)

    def fence(self) -> None:
        facts = VolumeInfo(size=100, free=1000, is_empty=True)
        self.do(*plan.plan_prepare(self.now, [(one, facts, facts) for one in self.volumes], at=1))

    def stop(self) -> None:
        self.do(*plan_stop_tasks(self.volumes))


@pytest.mark.parametrize(
    ("progress", "step"),
    [
        (MoveProgress(), Prepare()),
        (READY, Copy()),
        (replace(READY, pass_durations=(20.0,)), Copy()),
        (replace(READY, pass_durations=(20.0, 12.0)), Copy()),
        (replace(READY, pass_durations=(20.0, 12.0, 11.0)), StopTasks()),
        (replace(READY, pass_durations=(3.0,)), StopTasks()),
        (COPIED, StopTasks()),
        (replace(COPIED, failures=2, error="no"), StopTasks()),
        (replace(COPIED, failures=3, error="no"), Abort("no")),
        (replace(COPIED, stuck_since=0.0, error="gone"), Abort("gone")),
    ],
)
def test_a_running_task_is_stopped_once_no_pass_gets_shorter(progress: MoveProgress, step: Step) -> None:
    world = Moving()
    world.move()
    assert world.step(progress, at=600.0) == step


def test_the_users_command_runs_twice_each_time_before_a_pass() -> None:
    world = Moving(extensions=Extensions(volume_move_cmd=("CMD", "checkpoint")))
    world.move()
    progress, steps = COPIED, []
    while not isinstance(step := world.step(progress), StopTasks):
        steps.append(step)
        progress = plan.record_success(step, progress, started_at=0, finished_at=4)
    assert steps == [RunCommand(), Copy(), RunCommand(), Copy()]


def test_tasks_stop_the_last_changes_are_copied_and_the_successor_has_its_node_at_once() -> None:
    world = Moving()
    world.move()
    world.fence()
    world.stop()
    assert world.step(MoveProgress()) == Wait(), "it has not ended"
    world.settle()
    (new,) = world.wanted()
    assert (new.state, world.step(MoveProgress())) == (TaskState.PENDING, Copy(is_last=True))
    assert world.step(MoveProgress(is_copied=True)) == Switch()
    world.do(*plan.plan_switch(world.now, world.volumes, at=7))
    volume = world.now.volumes["data"]
    assert (volume.primary_node, volume.move, world.now.tasks[new.id].node_id) == (
        world.target,
        None,
        world.target,
    )
    assert volume.stale_copies == (
        StaleCopy(
            node_id=world.home,
            hostname=world.home,
            since=7,
            until=7 + plan.STALE_COPY_RETENTION,
            is_whole=True,
        ),
    )
    world.settle()
    assert [task.node_id for task in world.running()] == [world.target]


def test_a_task_on_a_node_that_never_returns_is_not_waited_for() -> None:
    """Its service has gone on with a copy of the volume since. Meanwhile no task runs."""
    world = Moving()
    lost, copy = world.home, next(one for one in ("n1", "n2", "n3") if one not in (world.home, world.target))
    world.change_node(lost, state=NodeState.DOWN)
    world.settle()
    world.do(*admit(world.now, SetVolumePrimary(request_id="h", name="data", node_id=copy)).changes)
    world.settle()
    (left,) = world.now.tasks_on(lost).values()
    assert not left.state.is_terminal, "nobody can know"
    world.move()
    world.fence()
    world.stop()
    world.settle()
    assert world.step(MoveProgress()) == Copy(is_last=True)


def test_a_move_that_is_given_up_leaves_the_task_at_home_and_the_copy_goes() -> None:
    world = Moving()
    world.move()
    world.fence()
    world.stop()
    world.settle()
    world.do(*plan.abort_move(world.volumes, "the disk is full", at=9))
    world.settle()
    volume = world.now.volumes["data"]
    assert [task.node_id for task in world.running()] == [world.home]
    assert volume.last_move is not None
    assert volume.last_move.error == "the disk is full"
    assert [(one.id, node_id) for one, node_id in plan.find_expired_copies(world.now, 9)] == [
        ("data", world.target)
    ]


def test_what_a_move_has_brought_stays_while_the_home_is_away() -> None:
    """Its disk may have been the reason for the move."""
    world = Moving()
    world.move()
    world.fence()
    world.change_node(world.home, state=NodeState.DOWN)
    world.do(*admit(world.now, CancelVolumeMove(request_id="s", name="data")).changes)
    world.settle()
    assert not [*plan.find_expired_copies(world.now, 1 << 62)]
    (waiting, *_) = of_service(world.now, world.now.services["s1"]).tasks
    assert any(
        reason.endswith(f"`shoal volume set-primary data {world.target}`") for reason in waiting.reasons
    )
    world.change_node(world.home, state=NodeState.READY)
    assert [node_id for _, node_id in plan.find_expired_copies(world.now, 9)] == [world.target]


def test_volumes_of_one_task_move_together() -> None:
    world = Moving(database("data", "conf"))
    [warning] = world.move()
    assert mentions(warning, "conf")
    assert [one.id for one in world.volumes] == ["conf", "data"]
    world.fence()
    world.stop()
    world.settle()
    world.do(*plan.plan_switch(world.now, world.volumes, at=7))
    assert {one.primary_node for one in world.now.volumes.values()} == {world.target}


def test_a_volume_that_no_task_followed_gets_a_home_by_its_move() -> None:
    world = Moving(database(sticky=False))
    assert not world.now.volumes
    world.move()
    assert (world.volumes[0].primary_node, world.volumes[0].has_data) == (world.home, True)


def test_a_node_out_of_reach_is_waited_for_but_not_for_long_while_nothing_runs() -> None:
    world = Moving()
    world.move()
    world.change_node(world.target, state=NodeState.DOWN)
    step = world.step(COPIED, at=100.0)
    assert isinstance(step, Wait)
    assert step.is_stuck
    assert mentions(step.reason, world.target, "down")
    progress = plan.record_success(step, COPIED, started_at=100.0, finished_at=101.0)
    assert isinstance(world.step(progress, at=699.0), Wait)
    assert isinstance(world.step(progress, at=700.0), Abort)
    world.change_node(world.target, state=NodeState.READY)
    world.stop()
    world.change_node(world.target, state=NodeState.DOWN)
    assert isinstance(world.step(progress, at=109.0), Wait)
    assert isinstance(world.step(progress, at=110.0), Abort)


def test_a_target_that_cannot_run_the_task_is_found_before_anything_is_copied() -> None:
    world = Moving(database(resources=Resources(reservations=Reservations(memory_bytes=6 << 30))))
    world.create(
        web(name="large", resources=Resources(reservations=Reservations(memory_bytes=6 << 30)), replicas=2),
        "s2",
    )
    world.settle()
    world.move()
    found = world.step(MoveProgress())
    assert isinstance(found, Abort)
    assert mentions(found.reason, "db", "6 GiB", world.target, "2 GiB", "8 GiB")


def test_the_services_present_settings_decide_and_not_those_of_the_older_task() -> None:
    world = Moving(database(placement=Placement(constraints=("node.hostname==n3",))))
    task = world.running()[0]
    world.move()
    refused = world.step(MoveProgress())
    assert isinstance(refused, Abort)
    assert "constraint" in refused.reason
    world.update(database())
    world.settle()
    assert world.running()[0].id == task.id, "a constraint that goes replaces no task"
    assert world.step(MoveProgress()) == Prepare()
    world.update(database(placement=Placement(constraints=("node.hostname==n3",))))
    world.settle()
    assert isinstance(world.step(MoveProgress()), Abort)


@pytest.mark.parametrize(
    ("home", "target", "case"),
    [
        (VolumeInfo(size=900), VolumeInfo(free=1000, is_empty=True), ""),
        (
            VolumeInfo(size=1000),
            VolumeInfo(free=1000, is_empty=True),
            "not enough space",
        ),
        (VolumeInfo(size=1000), VolumeInfo(size=900, free=1000), "existing volume"),
        (VolumeInfo(), VolumeInfo(is_empty=True, root=(1, 1)), "user namespace mismatch"),
    ],
)
def test_the_targets_disk_is_asked_first(home: VolumeInfo, target: VolumeInfo, case) -> None:
    world = Moving()
    world.move()
    obstacle = plan.find_disk_blocker(world.volumes[0], home, target, has_managed_copy=False)
    assert bool(case) == bool(obstacle)
    if case:
        GOLDEN.check(case, obstacle)


def test_holes_take_no_room_and_count_as_work() -> None:
    world = Moving()
    world.move()
    home = VolumeInfo(size=100, apparent_size=5000)
    world.do(
        *plan.plan_prepare(world.now, [(world.volumes[0], home, VolumeInfo(free=1000, is_empty=True))], at=1)
    )
    assert plan.require_move(world.volumes[0]).size == 5000


def test_the_copy_of_an_earlier_move_is_brought_up_to_date() -> None:
    world = Moving()
    world.move()
    world.fence()
    facts = world.volumes[0], VolumeInfo(size=1000), VolumeInfo(size=900, free=200)
    assert plan.plan_prepare(world.now, [facts], at=1)


def test_what_makes_no_sense_is_refused_at_once() -> None:
    world = Moving()
    refusals: list[tuple[type[ShoalError], str, str]] = [
        (NotFound, "other", world.target),
        (NotFound, "data", "nosuch"),
        (Conflict, "data", world.home),
    ]
    for kind, name, target in refusals:
        with pytest.raises(kind):
            world.move(name, target)
    world.move()
    with raises_code(Conflict, "volume_move_in_progress", volume="data", node="n2") as caught:
        world.move()
    assert mentions(str(caught.value), "--stop data")
    world.do(*admit(world.now, CancelVolumeMove(request_id="r", name="data")).changes)
    assert not world.volumes
    with pytest.raises(NotFound):
        admit(world.now, CancelVolumeMove(request_id="r2", name="data"))
    old = world.now.volumes["data"]
    world.do(Put(object=replace(old, stale_copies=(StaleCopy(node_id=world.target),)), base=old.version))
    with raises_code(FailedPrecondition, "stale_volume_copy", volume="data", node="n2"):
        world.move()


def test_a_refusal_is_final_and_silence_is_not() -> None:
    refused = plan.record_failure(Prepare(), MoveProgress(), FailedPrecondition("no rsync"), at=5)
    assert refused.failures == plan.MAX_CONSECUTIVE_FAILURES
    silent = plan.record_failure(Prepare(), MoveProgress(), Unavailable("no answer"), at=5)
    assert (silent.failures, silent.stuck_since) == (0, 5)
    assert plan.record_failure(Prepare(), silent, Unavailable("no answer"), at=9).stuck_since == 5


def test_ended_tasks_no_longer_keep_an_old_copy() -> None:
    world = Moving()
    world.move()
    world.fence()
    world.stop()
    world.settle()
    now = world.now.changed_at
    world.do(*plan.plan_switch(world.now, world.volumes, at=now))
    world.settle()
    volume = world.now.volumes["data"]
    (gone,) = remove_terminated_tasks(world.now, volume, world.home)
    assert world.now.tasks[gone.id].node_id == world.home
    assert not remove_terminated_tasks(world.now, volume, world.target)
    release = ReleaseVolumeCopy(request_id="r", name="data", node_id=world.home)
    assert release_volume_copy(world.now, release).changes == (gone,)
    assert filter_sticky_volumes(world.now, ["scratch", "data"]) == ("data",)
    assert list(plan.find_expired_copies(world.now, now + plan.STALE_COPY_RETENTION - 1)) == []
    assert [
        node_id for _, node_id in plan.find_expired_copies(world.now, now + plan.STALE_COPY_RETENTION)
    ] == [world.home]
    (put,) = plan.record_copy_removed(volume, world.home)
    assert put.object.stale_copies == ()

    assert plan.get_stale_since(volume, world.home) == volume.stale_copies[0].divergence_cutoff, (
        "somebody may write there later"
    )
    world.do(*plan.retain_modified_copy(volume, world.home))
    assert list(plan.find_expired_copies(world.now, now + plan.STALE_COPY_RETENTION)) == []
    problems = status(world.now, at=9).problems
    assert any(
        one.code == "volume_stale_copy" and mentions(one.title, world.home, "data") for one in problems
    )


def test_a_drained_node_gives_its_volumes_to_those_that_can_run_the_tasks() -> None:
    world = Moving(database(resources=Resources(reservations=Reservations(memory_bytes=6 << 30))))
    other = next(name for name in ("n1", "n2", "n3") if name not in (world.home, world.target))
    full = Placement(constraints=(f"node.hostname=={world.target}",))
    world.create(
        web(
            name="large", resources=Resources(reservations=Reservations(memory_bytes=6 << 30)), placement=full
        ),
        "s2",
    )
    world.settle()
    assert not list(drains.find_pending_evacuations(world.now))
    world.change_node(world.home, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.settle()
    assert [task.node_id for task in world.running()] == [world.home], "it stays until its volume moves"
    assert list(drains.find_pending_evacuations(world.now)) == ["data"]
    world.do(*drains.plan_evacuation(world.now, "data", "m1", avoid={}, at=1))
    assert plan.require_move(world.volumes[0]).target == other
    assert not list(drains.find_pending_evacuations(world.now))

    world.do(*plan.abort_move(world.volumes, "no", at=2))
    world.do(*drains.plan_evacuation(world.now, "data", "m2", avoid={other: "disk full"}, at=world.at.wall))
    assert not world.volumes
    (trouble,) = status(world.now, at=world.at.wall).problems
    assert trouble.code == "volume_drain_blocked"
    assert mentions(trouble.title, "data", world.home)
    assert mentions(trouble.reason, "memory", "6 GiB", "disk full")
    assert not drains.plan_evacuation(world.now, "data", "m3", avoid={other: "disk full"}, at=4), (
        "the reason is stored once"
    )

    # The next drain does not report that error, and stores its own even if the text is the same.
    world.change_node(world.home, availability=Availability.ACTIVE)
    world.wait(240)
    world.change_node(world.home, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    assert drains.explain_blocked_evacuation(world.now, "data") == ""
    world.do(*drains.plan_evacuation(world.now, "data", "m4", avoid={other: "disk full"}, at=world.at.wall))
    assert mentions(drains.explain_blocked_evacuation(world.now, "data"), "memory", "6 GiB")


@pytest.mark.parametrize(
    ("replicas", "case"),
    [(1, "drain blocked by a constraint"), (3, "drain blocked by replicas")],
)
def test_a_volume_without_a_home_says_too_why_it_stays_on_a_drained_node(replicas: int, case) -> None:
    bound = Placement(constraints=("node.hostname==n1",) if replicas == 1 else ())
    world = Moving(database(sticky=False, replicas=replicas, placement=bound))
    world.change_node(world.home, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.settle()
    assert list(drains.find_pending_evacuations(world.now)) == ["data"]
    world.do(*drains.plan_evacuation(world.now, "data", "m1", avoid={}, at=world.at.wall))
    GOLDEN.check(case, drains.explain_blocked_evacuation(world.now, "data"))
    (trouble,) = status(world.now, at=world.at.wall).problems
    assert trouble.code == "volume_drain_blocked"
    assert mentions(trouble.title, "data", world.home)


@pytest.mark.parametrize(("constraints", "outcome"), [((), "moves"), (("node.hostname==n1",), "stays")])
def test_a_drain_preview_says_whether_the_volume_can_move(constraints, outcome) -> None:
    world = Moving(database(placement=Placement(constraints=constraints)))
    preview = preview_drain(world.now, world.now.nodes[world.home], moves_volumes=True)
    (task,), (service,) = preview.tasks, preview.services
    assert (task.outcome, service.min_running) == (outcome, len(constraints))
    assert task.node_id != world.home
    assert ("node.hostname" if constraints else "data") in task.reason


def test_a_task_that_dies_on_a_node_that_is_being_emptied_starts_there_again() -> None:
    world = Moving()
    world.change_node(world.home, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.report(world.running()[0].id, TaskState.FAILED)
    world.wait(10)
    assert [task.node_id for task in world.running()] == [world.home]


@pytest.mark.parametrize("is_switching", [False, True])
def test_move_is_aborted_if_its_tasks_gain_a_volume_on_the_source(is_switching):
    world = Moving()
    world.move()
    world.fence()
    world.update(database("data", "wal"))
    world.settle()
    wal = world.now.volumes["wal"]
    world.do(Put(object=replace(wal, has_data=True), base=wal.version))
    if is_switching:
        world.stop()
        world.settle()
    step = world.step(replace(COPIED, is_copied=True))
    assert isinstance(step, Abort)
    assert mentions(step.reason, "wal", "move")


def test_a_restore_is_not_recorded_as_the_reason_for_a_blocked_drain():
    world = Moving(database())
    volume = world.now.volumes["data"]
    restore = VolumeRestore(id="r", backup=VolumeBackup(id="b"), target=volume.primary_node)
    world.do(Put(object=replace(volume, restore=restore), base=volume.version))
    assert not drains.plan_evacuation(world.now, "data", "m", avoid={}, at=world.at.wall)


def test_a_stale_copy_counts_as_modified_only_after_the_time_on_its_own_node():
    world = Moving()
    world.move()
    world.fence()
    world.stop()
    world.settle()
    source_time = 3600 * 10**9
    world.do(*plan.plan_switch(world.now, world.volumes, at=7, source_time=source_time))
    volume = world.now.volumes["data"]
    assert plan.get_stale_since(volume, world.home) >= source_time
    assert volume.last_move.at == 7


@pytest.mark.parametrize("side", ["home", "target"])
@pytest.mark.parametrize("fault", ["engine", "silence"])
def test_move_stops_no_task_while_a_node_is_unresponsive(fault: str, side: str) -> None:
    world = Moving()
    world.move()
    node = world.now.nodes[getattr(world, side)]
    if fault == "engine":
        broken = replace(node, description=replace(node.description, engine_unavailable=True))
    else:
        broken = replace(node, status=replace(node.status, silent_since=1))
    world.do(Put(object=broken, base=node.version))
    step = world.step(COPIED, at=100.0)
    assert isinstance(step, Wait)
    assert mentions(step.reason, node.id, "not responding")
    progress = plan.record_success(step, COPIED, started_at=100.0, finished_at=101.0)
    assert isinstance(world.step(progress, at=700.0), Abort)
    world.do(Put(object=node, base=world.now.nodes[node.id].version))
    assert world.step(COPIED, at=112.0) == StopTasks()
