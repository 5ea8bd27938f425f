"""Volumes are saved when their schedule says so, once, and what is saved is never an empty volume by
mistake.
"""

from itertools import count

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.storage.backup_repository import require_backup_repository
from manager.diagnostics.checks.storage.backups import check_backups
from manager.volumes.backups import plan
from manager.volumes.backups.commands import build_dump_command
from manager.volumes.backups.plan import DAY, BackupSource
from shoal_common.api.changes import Put
from shoal_common.api.commands import BackUpVolume, CreateService, StopVolumeJob, UpdateService
from shoal_common.api.errors import FailedPrecondition, NotFound
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, ServiceSpec
from shoal_common.api.states import NodeState, TaskState
from shoal_common.api.storage.volumes import PreviousFiles, VolumeBackup
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.volumes.backups.test_restores import Restoring
from tests.unit.manager.volumes.volume_world import database

GOLDEN = GoldenTable("backup_messages")
NIGHTLY = Extensions(backup_schedule="0 3 * * *", backup_keep="3d")
HOUR = 3600 * SECOND
MADE = VolumeBackup(id="b1", size=10, repository="/backup")


class Saving(Restoring):
    def __init__(self, extensions: Extensions = NIGHTLY, spec: ServiceSpec | None = None) -> None:
        super().__init__()
        self.update(spec or database(), extensions=extensions)
        self.settle()
        self._jobs = count(1)

    def look(self, wall: int) -> list[str]:
        """Return the volumes whose backup begins."""
        before = {volume.id for volume in self.now.volumes.values() if volume.backup_run is not None}
        if changes := plan.start_due_backups(self.now, wall, lambda: f"j{next(self._jobs)}"):
            self.do(*changes)
        return [
            volume.id
            for volume in self.now.volumes.values()
            if volume.backup_run is not None and volume.id not in before
        ]

    def save(self, wall: int) -> None:
        self.do(*plan.record_backup(self.now, self.volume(), replace(MADE, at=wall), at=wall))

    def said(self, wall: int) -> list[tuple[str, str]]:
        return [(one.code, one.reason) for one in status(self.now, at=wall).problems]


def test_each_due_time_begins_one_backup_and_a_missed_one_is_made_late() -> None:
    world = Saving()
    assert world.look(10 * HOUR) == [], "the first time is that of the coming night"
    assert world.look(26 * HOUR) == []
    assert world.look(27 * HOUR + 1) == ["data"]
    assert world.look(27 * HOUR + 2) == []
    world.save(28 * HOUR)
    assert world.look(29 * HOUR) == []
    assert world.look(80 * HOUR) == ["data"], "no manager led in two nights: one backup is enough"
    assert world.volume().backup_run is not None
    assert world.volume().backup_run.due == 75 * HOUR


def test_a_backup_waits_for_its_node_and_is_reported_if_that_takes_long() -> None:
    world = Saving()
    world.look(26 * HOUR)
    world.change_node(world.home(), state=NodeState.DOWN)
    assert world.look(27 * HOUR) == ["data"]
    assert plan.find_runnable_backups(world.now) == []
    world.do(*plan.update_wait_reasons(world.now))
    assert plan.update_wait_reasons(world.now) == []
    GOLDEN.check("overdue while the node is down", dict(world.said(28 * HOUR))["backup_overdue"])
    assert not [code for code, _ in world.said(27 * HOUR + 1) if code.startswith("backup")]
    world.change_node(world.home(), state=NodeState.READY)
    assert [volume.id for volume in plan.find_runnable_backups(world.now)] == ["data"]


def test_a_clock_that_was_wrong_does_not_stop_the_backups() -> None:
    world = Saving()
    world.look(9000 * DAY)
    world.look(DAY)
    assert world.look(DAY + 4 * HOUR) == ["data"]


def test_backup_does_not_make_a_volume_sticky() -> None:
    world = Saving(spec=database("files", sticky=""))
    world.look(HOUR)
    assert "files" not in world.now.volumes
    assert [*world.now.copies] == [f"files@{task.node_id}" for task in world.running()]


def test_the_command_of_a_service_stands_for_its_first_volume() -> None:
    world = Saving(Extensions(backup_cmd=("CMD-SHELL", "dump all")), database("data", "conf"))
    (task,) = world.running()
    assert plan.resolve_backup_source(world.now, world.volume()) == BackupSource(
        task.node_id, task.id, build_dump_command(("CMD-SHELL", "dump all"))
    )
    assert plan.resolve_backup_source(world.now, world.volume("conf")) == BackupSource(task.node_id)
    world.report(task.id, TaskState.FAILED)
    with raises_code(FailedPrecondition, "no_running_task", service="db"):
        plan.resolve_backup_source(world.now, world.volume())


def test_a_service_that_gave_up_the_volume_no_longer_dumps_it() -> None:
    world = Saving(Extensions(backup_cmd=("CMD-SHELL", "dump all"), backup_keep="3"))
    assert plan.get_retention_policy(world.now, "data") == "3"
    world.ask(UpdateService(request_id="u", id="s1", version=world.now.version, spec=database("other")))
    world.settle()
    assert plan.resolve_backup_source(world.now, world.volume()) == BackupSource(world.home())
    assert plan.get_retention_policy(world.now, "data") == "3"


@pytest.mark.parametrize(("mounted", "name"), [("data", "data"), ("data-{{.Task.Slot}}", "data-2")])
def test_a_service_that_is_scaled_to_nothing_still_decides_how_many_backups_stay(
    mounted: str, name: str
) -> None:
    world = Saving(Extensions(backup_keep="all"), database(mounted, replicas=2))
    assert plan.get_retention_policy(world.now, name) == "all"
    world.update(database(mounted, replicas=0))
    world.settle()
    assert not world.now.tasks_of("s1")
    assert plan.get_retention_policy(world.now, name) == "all"


@pytest.mark.parametrize(("other", "merged"), [("all", "all"), ("5, 2d", "5 3d"), ("9d", "9d"), ("", "3d")])
def test_shared_volume_retains_what_any_service_retains(other: str, merged: str) -> None:
    world = Saving()
    spec = replace(database(), name="other")
    world.ask(CreateService(id="s2", spec=spec, extensions=Extensions(backup_keep=other)))
    assert plan.get_retention_policy(world.now, "data") == merged


def test_a_restore_command_that_hides_errors_is_warned_of() -> None:
    world = Saving()
    for command, is_careless in (
        ("psql -U postgres", True),
        ("psql -v ON_ERROR_STOP=1", False),
        ("mariadb", False),
    ):
        extensions = Extensions(restore_cmd=("CMD-SHELL", command))
        said = admit(
            world.now, CreateService(id="s2", spec=replace(database(), name="other"), extensions=extensions)
        ).warnings
        assert any("ON_ERROR_STOP=1" in warning for warning in said) == is_careless


@pytest.mark.parametrize(
    ("command", "is_careless"),
    [
        ("pg_dump a; pg_dump b", True),
        ("pg_dump a\npg_dump b\n", True),
        ("for name in a b; do pg_dump $name; done", True),
        ("set -e; pg_dump a; pg_dump b", False),
        ("set -eu\npg_dump a\npg_dump b\n", False),
        ("pg_dump a && pg_dump b", False),
        ("pg_dump \\\n a\n", False),
        ("psql -c 'copy a to stdout; copy b to stdout'", False),
    ],
)
def test_a_backup_command_that_hides_errors_is_warned_of(command: str, *, is_careless: bool) -> None:
    extensions = Extensions(backup_cmd=("CMD-SHELL", command))
    other = CreateService(id="s2", spec=replace(database(), name="other"), extensions=extensions)
    said = admit(Saving().now, other).warnings
    assert any("set -e" in warning for warning in said) == is_careless


def test_a_dump_that_is_far_smaller_pushes_out_no_good_one_until_a_user_trusts_it() -> None:
    world = Saving()
    for number, (size, is_good) in enumerate(
        [(1000, True), (900, True), (20, False), (20, False), (600, True), (20, False)]
    ):
        wall = (number + 1) * DAY
        world.ask(BackUpVolume(request_id=f"a{number}", name="data"))
        backup = replace(MADE, size=size, is_dump=True, at=wall)
        world.do(*plan.record_backup(world.now, world.volume(), backup, at=wall))
        assert plan.should_apply_retention(world.now, "data") == is_good
        doubts = [reason for code, reason in world.said(wall) if code == "backup_suspect"]
        assert len(doubts) == (not is_good)
        assert all(mentions(doubt, "20 B", f"{900 if number < 5 else 600} B") for doubt in doubts)
    world.ask(BackUpVolume(request_id="b", name="data", trust=True))
    assert plan.should_apply_retention(world.now, "data")
    with raises_code(FailedPrecondition, "backup_not_suspect", volume="data"):
        world.ask(BackUpVolume(request_id="c", name="data", trust=True))


@pytest.mark.parametrize(("left", "is_good"), [(4096, False), (50_000, True)])
def test_a_volume_that_was_emptied_pushes_out_no_good_backup(left: int, *, is_good: bool) -> None:
    """The disk of a host's folder may not be mounted."""
    world = Saving()
    for night, saved in enumerate((1_000_000, left)):
        world.ask(BackUpVolume(request_id=f"a{night}", name="data"))
        backup = replace(MADE, size=saved, is_dump=False)
        world.do(*plan.record_backup(world.now, world.volume(), backup, at=(night + 1) * DAY))
    assert plan.should_apply_retention(world.now, "data") == is_good


def test_backups_that_cannot_be_removed_are_a_problem_unless_the_server_removes_them() -> None:
    world = Saving()
    world.look(HOUR)
    world.look(30 * HOUR)
    world.save(30 * HOUR)
    assert plan.should_apply_retention(world.now, "data")
    world.do(
        *plan.record_retention_result(
            world.volume(), f"node {world.home()}: the server removes none", at=31 * HOUR
        )
    )
    assert world.said(31 * HOUR) == [("backup_retention_failed", "the server removes none")]
    world.do(*plan.record_retention_result(world.volume(), "", at=32 * HOUR))
    assert world.said(32 * HOUR) == []
    world.update(world.now.services["s1"].spec, extensions=replace(NIGHTLY, backup_keep="all"))
    assert not plan.should_apply_retention(world.now, "data")
    assert plan.select_prune_volume(world.now, 99 * DAY) is None


def test_a_user_joins_the_backup_in_progress_and_can_end_it() -> None:
    world = Saving(Extensions())
    world.ask(BackUpVolume(request_id="a", name="data"))
    world.ask(BackUpVolume(request_id="b", name="data"))
    assert [
        volume.backup_run and volume.backup_run.id for volume in plan.find_runnable_backups(world.now)
    ] == ["a"]
    world.ask(StopVolumeJob(request_id="c", name="data"))
    assert not plan.find_runnable_backups(world.now)
    with raises_code(NotFound, "not_found", kind="backup", name="data"):
        world.ask(StopVolumeJob(request_id="d", name="data"))
    with raises_code(NotFound, "not_found", kind="volume", name="other") as caught:
        world.ask(BackUpVolume(request_id="e", name="other"))
    assert mentions(str(caught.value), "shoal volume set-primary other NODE")


def test_failed_and_old_backups_are_reported_until_the_next_good_one() -> None:
    world = Saving()
    world.look(HOUR)
    assert world.said(20 * HOUR) == []
    [(code, reason)] = world.said(60 * HOUR)
    assert code == "backup_overdue"
    GOLDEN.check("overdue without any backup", reason)
    world.look(60 * HOUR)
    world.do(*plan.record_backup_failure(world.volume(), "node n1: wrong password", at=61 * HOUR))
    assert world.said(61 * HOUR) == [("backup_failed", "node n1: wrong password")]
    world.look(80 * HOUR)
    world.save(80 * HOUR)
    assert world.said(81 * HOUR) == []


def test_failed_scheduled_backups_are_one_problem_and_are_retried_with_backoff() -> None:
    def fail(at: int) -> None:
        for name in ("conf", "data"):
            world.do(*plan.record_backup_failure(world.volume(name), "node n1: bucket is full", at=at))

    world, minute = Saving(spec=database("data", "conf")), HOUR // 60
    world.look(HOUR)
    world.look(3 * HOUR)
    for failed_after, delay in ((1, 5), (6, 6), (30, 30), (200, 60)):
        fail(failed_at := 3 * HOUR + failed_after * minute)
        (problem,) = status(world.now, at=failed_at).problems
        assert problem.remediation.command == "shoal volume backup conf data"
        assert world.look(failed_at + delay * minute - 1) == []
        assert sorted(world.look(failed_at + delay * minute)) == ["conf", "data"]
    world.save(8 * HOUR)
    world.ask(StopVolumeJob(request_id="c", name="conf"))
    assert world.look(20 * HOUR) == [], "neither a complete nor a canceled backup is repeated"


def test_new_schedule_does_not_count_the_time_since_a_manual_backup() -> None:
    world = Saving(Extensions())
    world.ask(BackUpVolume(request_id="a", name="data"))
    world.save(HOUR)
    world.update(database(), extensions=NIGHTLY)
    assert world.said(5 * DAY) == []
    world.look(5 * DAY)
    assert world.said(5 * DAY + HOUR) == []
    assert [code for code, _ in world.said(7 * DAY)] == ["backup_overdue"]


def test_what_a_nightly_command_wrote_is_noted() -> None:
    world = Saving()
    world.look(HOUR)
    world.look(27 * HOUR + 1)
    said = "dumping shop\npg_dump: error: no database blog"
    world.do(
        *plan.record_backup(world.now, world.volume(), replace(MADE, at=28 * HOUR), at=28 * HOUR, stderr=said)
    )
    (note,) = status(world.now, at=29 * HOUR).notes
    assert note.code == "backup_warning"
    assert note.reason == "dumping shop; pg_dump: error: no database blog"
    assert world.said(29 * HOUR) == []


def test_a_schedule_without_a_repository_is_reported() -> None:
    world = Saving()
    cluster = world.now.cluster
    assert cluster is not None
    world.do(Put(object=replace(cluster, spec=replace(cluster.spec, labels={})), base=cluster.version))
    assert [code for code, _ in world.said(0)] == ["backup_repository_missing"]


def test_only_the_first_backup_may_make_the_repository() -> None:
    world = Saving()
    assert require_backup_repository(world.now).create
    world.look(HOUR)
    world.look(30 * HOUR)
    world.save(30 * HOUR)
    assert not require_backup_repository(world.now).create, "a disk that is not mounted looks like a new one"
    assert "x" not in repr(require_backup_repository(world.now)).replace("BackupStore", "")


@pytest.mark.parametrize(
    "repository_full",
    [
        ("any message", "backup_repository_full"),
        ("the disk of the repository is full: give it more room", ""),
    ],
    ids=["code", "legacy message"],
)
def test_the_repositorys_space_is_freed_once_a_day(repository_full) -> None:
    world = Saving()
    world.look(HOUR)
    world.look(30 * HOUR)
    assert plan.select_prune_volume(world.now, 99 * DAY) is None, "a backup is in progress"
    world.save(30 * HOUR)
    assert plan.select_prune_volume(world.now, 31 * HOUR) is None
    world.look(55 * HOUR)
    world.save(55 * HOUR)
    volume = plan.select_prune_volume(world.now, 55 * HOUR)
    assert volume == world.volume()
    world.do(*plan.record_prune_result(world.now, "data", "", at=56 * HOUR))
    assert plan.select_prune_volume(world.now, 99 * DAY) is None, "nothing is new"
    for night, reason, code, leaves_data in (
        (80 * HOUR, "the server of the repository cannot be reached", "", False),
        (80 * HOUR + DAY, "the disk of the repository is full", "command_failed", False),
        (104 * HOUR + DAY, *repository_full, True),
    ):
        world.look(night)
        world.do(*plan.record_backup_failure(world.volume(), f"node n1: {reason}", code=code, at=night))
        assert (plan.select_prune_volume(world.now, night) is not None) == leaves_data
    world.do(*plan.record_prune_result(world.now, "data", "", at=999 * DAY))
    assert plan.select_prune_volume(world.now, 129 * HOUR) is not None, "a clock was wrong by years"
    world.change_node(world.home(), state=NodeState.DOWN)
    assert plan.get_retention_policy(world.now, "data") == "3d"


def test_status_recommends_restoring_a_missing_volume_that_has_a_backup():
    world = Saving()
    world.look(HOUR)
    world.look(30 * HOUR)
    world.save(30 * HOUR)
    volume = world.now.volumes["data"]
    world.do(Put(object=replace(volume, missing_since=30 * HOUR), base=volume.version))
    (problem,) = status(world.now, at=30 * HOUR).problems
    assert problem.remediation.command == "shoal volume restore data"


def test_retention_deletes_nothing_during_a_restore():
    world = Saving()
    world.ask(BackUpVolume(request_id="a", name="data"))
    world.save(HOUR)
    assert plan.should_apply_retention(world.now, "data")
    world.restore(world.home())
    assert not plan.should_apply_retention(world.now, "data")
    world.finish()
    assert plan.should_apply_retention(world.now, "data")


def test_failed_backup_of_a_restored_volume_names_the_restored_backup() -> None:
    world = Saving()
    world.look(HOUR)
    world.look(60 * HOUR)
    world.do(*plan.record_backup_failure(world.volume(), "node n1: wrong password", at=61 * HOUR))
    restored = PreviousFiles(id="r", node_id="n1", backup_at=HOUR)
    volumes = world.now.volumes.set("data", replace(world.volume(), previous_files=(restored,)))
    (problem,) = check_backups(replace(world.now, volumes=volumes), 61 * HOUR)
    assert "1970-01-01" in problem.context


def test_a_failed_prune_is_retried_after_an_hour_without_a_new_backup():
    world = Saving()
    world.look(HOUR)
    world.look(30 * HOUR)
    world.save(30 * HOUR)
    world.do(*plan.record_prune_result(world.now, "data", "timed out", at=60 * HOUR))
    assert plan.select_prune_volume(world.now, 61 * HOUR - 1) is None
    assert plan.select_prune_volume(world.now, 61 * HOUR) == world.volume()
    world.do(*plan.record_prune_result(world.now, "data", "", at=61 * HOUR))
    assert plan.select_prune_volume(world.now, 99 * DAY) is None
