"""After any failure during a restore, a task starts with all of the data that there was, or with all of the
backup.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.storage.backups import find_colocated_volumes
from manager.data.fencing import OutageObservation, observe_outages
from manager.orchestrator.volatile_state import VolatileState
from manager.queries.availability.volume_stops import plan_stop_tasks
from manager.volumes.backups import restores
from manager.volumes.backups.restores import (
    Finish,
    LoadDumps,
    Populate,
    Prepare,
    RestoreProgress,
    RollBack,
    Step,
    StopTasks,
    Switch,
    Wait,
    require_restore,
)
from manager.volumes.moves import plan as moves
from shoal_common.api.changes import Change, Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.commands import RestoreVolume, StopVolumeJob
from shoal_common.api.errors import Conflict, FailedPrecondition, ShoalError, Unavailable
from shoal_common.api.objects import Secret, Task, Volume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SecretSpec
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import RestorePhase, VolumeBackup
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.unit.manager.volumes.volume_world import VolumeWorld, database

GOLDEN = GoldenTable("backup_messages")
NODES = ("n1", "n2", "n3")
LABELS = {"io.shoal.backup-repository": "/backup", "io.shoal.backup-keys": "keys"}
DUMP = Extensions(backup_cmd=("CMD", "dump"), restore_cmd=("CMD", "load"))
OLD, NEW, PART = "old", "backup", "a part of the backup"


class Restoring(VolumeWorld):
    """A database, and its nodes' disks. The first entry of a volume says whose data it is."""

    def __init__(self, *volumes: str, is_dump: bool = False) -> None:
        super().__init__()
        cluster = self.now.cluster
        assert cluster is not None
        self.do(Put(object=replace(cluster, spec=ClusterSpec(labels=LABELS)), base=cluster.version))
        self.do(Put(object=Secret(id="k", spec=SecretSpec(name="keys", data=b"RESTIC_PASSWORD=x\n"))))
        self.names_of_volumes = volumes or ("data",)
        self.aside: dict[tuple[str, str, str], list[str]] = {}
        """What nodes keep of volumes, under the name that the order gives it."""
        self.is_dump = is_dump
        self.progress = RestoreProgress()
        self.outages: Mapping[str, OutageObservation] = {}
        self.is_checked = False
        self.create(database(*self.names_of_volumes), extensions=DUMP if is_dump else Extensions())
        self.settle()
        self.old_home = self.home(self.names_of_volumes[0])
        for name in self.names_of_volumes:
            self.disks[self.old_home][name].insert(0, OLD)

    def start(self, task: Task) -> None:
        for name in self.names(task):
            has, restore = (
                self.disks[task.node_id][name],
                self.now.volumes[name].restore if name in self.now.volumes else None,
            )
            is_loading = restore is not None and restore.phase is RestorePhase.LOADING
            if self.is_checked and not is_loading:
                assert has, f"{task.id} starts with an empty volume"
                assert has[0] in (OLD, NEW), f"{task.id} starts with {has[0]}"
        super().start(task)

    def running(self, service_id: str = "s1") -> list[Task]:
        return [
            task
            for task in super().running(service_id)
            if self.now.nodes[task.node_id].status.state is NodeState.READY
        ]

    def restore(self, target: str) -> Sequence[str]:
        name, files = self.names_of_volumes[0], VolumeBackup(id="b1", size=10)
        backups = {
            name: replace(files, is_dump=self.is_dump),
            **dict.fromkeys(find_colocated_volumes(self.now, name, target), files),
        }
        self.progress, self.is_checked = RestoreProgress(), True
        command = RestoreVolume(request_id=f"r{self.now.version}", name=name, target=target, backups=backups)
        admitted = admit(self.now, command)
        self.do(*admitted.changes)
        return admitted.warnings

    @property
    def restored(self) -> list[Volume]:
        return [volume for volume in self.now.volumes.values() if volume.restore is not None]

    def next(self) -> Step:
        self.outages = observe_outages(self.now, self.now.volumes.values(), self.outages, self.time)
        self.progress = replace(self.progress, outages=self.outages)
        return restores.next_step(self.now, self.restored, self.progress, at=self.time)

    def advance(self, *, fails: ShoalError | None = None, is_done: bool = False) -> Step:
        """Take the leader's next step. `is_done`: it fails after the node has done its part."""
        step = self.next()
        try:
            if (
                fails is not None
                and not is_done
                and isinstance(step, Prepare | Populate | LoadDumps | RollBack)
            ):
                if isinstance(step, LoadDumps):
                    self.load(step, PART)
                raise fails
            self.do_step(step)
            if fails is not None and isinstance(step, Prepare | Populate | LoadDumps | RollBack):
                raise fails
            self.progress = restores.record_success(
                step, self.progress, started_at=self.time, finished_at=self.time
            )
        except ShoalError as failed:
            self.progress = restores.record_failure(step, self.progress, failed, at=self.time)
        return step

    def do_step(self, step: Step) -> None:
        changes: list[Change] = []
        match step:
            case Prepare():
                found = [(one, VolumeInfo(free=1000, is_empty=not self.disk(one))) for one in self.restored]
                changes = [*restores.plan_prepare(self.now, found, at=1)]
            case Populate():
                for volume in restores.select_volumes_to_populate(self.restored):
                    self.check_idle(volume)
                    restore = require_restore(volume)
                    if restore.backup.is_dump or restores.get_staging_id(volume):
                        self.aside.setdefault(
                            (restore.target, volume.id, restores.get_staging_id(volume)), self.disk(volume)
                        )
                    self.disks.setdefault(restore.target, {})[volume.id] = (
                        [] if restore.backup.is_dump else [NEW]
                    )
            case StopTasks():
                changes = [*plan_stop_tasks(self.restored)]
            case Switch():
                changes = [*restores.plan_switch(self.now, self.restored, at=5)]
            case LoadDumps():
                self.load(step, NEW)
            case RollBack():
                for volume in self.restored:
                    self.check_idle(volume)
                    target = require_restore(volume).target
                    self.disks[target][volume.id] = self.aside.pop(
                        (target, volume.id, restores.get_staging_id(volume)), self.disk(volume)
                    )
            case Finish(error=error):
                changes = [*restores.plan_finish(self.now, self.restored, error, at=5)]
        if changes:
            self.do(*changes)

    def load(self, step: LoadDumps, what: str) -> None:
        for name, task_id in step.tasks:
            restores.get_load_command(self.now, name, task_id)
            node_id = self.now.tasks[task_id].node_id
            self.disks[node_id][name].insert(0, what)
            if what == NEW:
                self.aside.pop((node_id, name, ""), None)

    def disk(self, volume: Volume) -> list[str]:
        return self.disks.get(require_restore(volume).target, {}).get(volume.id, [])

    def check_idle(self, volume: Volume) -> None:
        """As nodes do."""
        for task in self.now.tasks_on(require_restore(volume).target).values():
            if task.state is TaskState.RUNNING and volume.id in self.names(task):
                raise FailedPrecondition(f"container of {task.id} uses volume {volume.id}")

    def finish(self) -> list[type]:
        steps = []
        for _ in range(1000):
            if not self.restored:
                return steps
            step = self.advance()
            if not isinstance(step, Wait):
                steps.append(type(step))
            self.settle()
            self.time += 1
        raise AssertionError(f"it never ends: {steps[-9:]}")


def test_the_home_gets_the_files_while_its_task_is_stopped() -> None:
    world = Restoring()
    before = world.running()[0]
    world.restore(world.old_home)
    assert world.finish() == [Prepare, StopTasks, Populate, Switch]
    (task,) = world.running()
    assert (task.node_id, task.id != before.id) == (world.old_home, True)
    assert world.disks[world.old_home]["data"] == [NEW, task.id]


def test_a_lost_hosts_volumes_come_back_on_another_node_and_its_old_copies_are_fenced() -> None:
    world = Restoring("data", "conf")
    world.change_node(world.old_home, state=NodeState.DOWN)
    world.settle()
    assert not world.running()
    target = next(one for one in NODES if one != world.old_home)
    world.restore(target)
    assert world.finish() == [Prepare, Populate, StopTasks, Switch]
    assert [task.node_id for task in world.running()] == [target]
    assert all(world.disks[target][name][0] == NEW for name in ("data", "conf"))
    world.change_node(world.old_home, state=NodeState.READY)
    world.settle()
    assert [task.node_id for task in world.running()] == [target]
    assert [(copy.node_id, copy.until) for copy in world.volume().stale_copies] == [(world.old_home, 0)]


@pytest.mark.parametrize("is_in_place", [False, True])
def test_restore_to_another_node_fails_if_the_tasks_gain_a_volume_meanwhile(is_in_place):
    world = Restoring()
    world.restore(next(one for one in NODES if (one == world.old_home) == is_in_place))
    world.advance()
    world.is_checked = False
    world.update(database("data", "wal"))
    world.wait(10)
    world.finish()
    world.wait(10)
    assert mentions(world.volume().restore_result.error, "wal") != is_in_place
    assert [task.node_id for task in world.running()] == [world.old_home]


def test_a_second_copy_stays_until_the_restore_writes_there_and_if_it_may_be_the_last() -> None:
    world = Restoring()
    target = next(one for one in NODES if one != world.old_home)
    world.do(
        Put(
            object=replace(world.volume(), replica=VolumeReplica(node_id=target, at=1)),
            base=world.volume().version,
        )
    )
    world.restore(target)
    world.advance(fails=FailedPrecondition("wrong password"))
    world.finish()
    assert world.volume().replica == VolumeReplica(node_id=target, at=1)
    assert not world.volume().stale_copies, "nothing is removed"
    world.change_node(world.old_home, state=NodeState.DOWN)
    with raises_code(Conflict, "last_volume_copy", volume="data", node="n2") as caught:
        world.restore(target)
    assert mentions(str(caught.value), f"shoal volume set-primary data {target}")
    with raises_code(FailedPrecondition, "node_unavailable", node="n1", state="down") as caught:
        world.restore(world.old_home)
    assert mentions(str(caught.value), f"shoal volume set-primary data {target}")


def test_a_dump_is_read_by_a_task_with_an_empty_volume() -> None:
    world = Restoring(is_dump=True)
    world.restore(world.old_home)
    assert world.finish() == [Prepare, StopTasks, Populate, Switch, LoadDumps, Finish]
    assert world.disks[world.old_home]["data"][0] == NEW


def test_a_dump_is_read_by_the_service_that_has_the_command_for_it() -> None:
    world = Restoring(is_dump=True)
    world.create(database(name="report"), service_id="r1")  # its tasks come before those of s1
    world.settle()
    world.restore(world.old_home)
    assert world.finish() == [Prepare, StopTasks, Populate, Switch, LoadDumps, Finish]
    assert world.volume().restore_result is not None
    assert not world.volume().restore_result.error


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_dump_that_cannot_be_read_costs_no_data(is_lost: bool) -> None:
    world = Restoring(is_dump=True)
    target = world.old_home
    if is_lost:
        world.change_node(world.old_home, state=NodeState.DOWN)
        world.settle()
        target = next(one for one in NODES if one != world.old_home)
    world.restore(target)
    while not isinstance(world.next(), LoadDumps):
        world.advance()
        world.settle()
    world.advance(fails=FailedPrecondition("exit code 3"))
    world.finish()
    assert world.volume().restore_result is not None
    assert world.volume().restore_result.error == "exit code 3"
    assert world.home() == world.old_home
    world.change_node(world.old_home, state=NodeState.READY)
    world.settle()
    (task,) = world.running()
    assert (task.node_id, world.disks[world.old_home]["data"][0]) == (world.old_home, OLD)
    copies = [node_id for _, node_id in moves.find_expired_copies(world.now, 9)]
    assert copies == ([target] if is_lost else []), "what the other node was given is removed"


@pytest.mark.parametrize("availability", [Availability.PAUSE, Availability.DRAIN])
@pytest.mark.parametrize("before", [Prepare, Populate, Switch])
def test_dump_restore_fails_at_once_if_its_node_accepts_no_tasks(availability, before):
    world = Restoring(is_dump=True)
    world.restore(world.old_home)
    while not isinstance(world.next(), before):
        world.advance()
        world.settle()
    world.change_node(world.old_home, availability=availability)
    assert set(world.finish()) <= {Finish, RollBack}
    assert "shoal node update --availability active" in world.volume().restore_result.error
    assert world.disks[world.old_home]["data"][0] == OLD


def test_dump_is_loaded_if_its_node_is_paused_after_the_task_was_assigned():
    world = Restoring(is_dump=True)
    world.restore(world.old_home)
    while not isinstance(world.next(), LoadDumps):
        world.advance()
        world.settle()
    world.change_node(world.old_home, availability=Availability.PAUSE)
    assert world.finish() == [LoadDumps, Finish]
    assert world.disks[world.old_home]["data"][0] == NEW


def test_dump_restore_is_rolled_back_at_once_if_its_service_is_removed():
    world = Restoring(is_dump=True)
    world.restore(world.old_home)
    while not isinstance(world.next(), LoadDumps):
        world.advance()
        world.settle()
    world.remove()
    world.settle()
    assert world.finish() == [Finish, RollBack, Finish]
    assert "no service mounts volume data" in world.volume().restore_result.error
    assert world.disks[world.old_home]["data"][0] == OLD


def test_no_task_starts_while_the_home_may_have_a_part() -> None:
    world = Restoring(is_dump=True)
    world.restore(world.old_home)
    while not isinstance(world.next(), LoadDumps):
        world.advance()
        world.settle()
    world.advance(fails=FailedPrecondition("no"))
    world.advance()
    world.change_node(world.old_home, state=NodeState.DOWN)
    world.settle()
    assert isinstance(world.advance(), Wait)
    assert not world.running()
    GOLDEN.check("task pending during an undo", world.wanted()[0].status.err)
    other = next(one for one in NODES if one != world.old_home)
    world.restore(other)  # a lost node may never return
    world.finish()
    assert [task.node_id for task in world.running()] == [other]


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_crashes_never_leave_a_task_with_a_part(first: int) -> None:
    for seed in range(first, first + 50):
        crash(seed)


def crash(seed: int) -> None:
    rng = Random(seed)
    world = Restoring(*rng.choice((("data",), ("data", "conf"))), is_dump=rng.random() < 0.6)
    if rng.random() < 0.3:
        world.change_node(world.old_home, state=NodeState.DOWN)
    world.restore(rng.choice([one for one in NODES if world.now.nodes[one].status.state is NodeState.READY]))
    for _ in range(60):
        world.time += rng.choice((0.1, 1, 70))
        if not world.restored:
            break
        match rng.randrange(12):
            case 0:
                world.change_node(rng.choice(NODES), state=rng.choice((NodeState.DOWN, NodeState.READY)))
            case 1:  # another manager leads
                world.progress, world.volatile = RestoreProgress(), VolatileState(leader_since=world.time)
            case 2:
                world.advance(fails=Unavailable("no answer"), is_done=rng.random() < 0.5)
            case 3:
                world.advance(fails=FailedPrecondition("it failed"), is_done=rng.random() < 0.5)
            case 4:
                with suppress(ShoalError):
                    if rng.random() < 0.3:
                        world.ask(StopVolumeJob(request_id=f"s{world.time}", name="data", is_restore=True))
                    else:
                        world.restore(rng.choice(NODES))
            case 5 | 6 | 7 | 8:
                world.advance()
            case _:
                rng.choice((world.orchestrate, world.place, world.work, world.keep))()
    for node_id in NODES:
        world.change_node(node_id, state=NodeState.READY)
    world.settle()
    world.finish()
    world.wait(400, step=20)
    (task,) = world.running()
    assert all(world.disks[task.node_id][name][0] in (OLD, NEW) for name in world.names_of_volumes), (
        f"seed {seed}"
    )


@pytest.mark.parametrize("has_old_task", [False, True])
def test_a_dump_needs_a_task_that_reads_it(has_old_task: bool) -> None:
    world = Restoring(is_dump=True)
    world.update(database(replicas=0))
    if not has_old_task:
        world.settle()
    with raises_code(FailedPrecondition, "restore_command_required", volume="data", backup="b1") as caught:
        world.restore(world.old_home)
    assert mentions(str(caught.value), "shoal service scale db=1")
