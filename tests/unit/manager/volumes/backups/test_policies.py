"""A volume keeps its backup policy until a user changes it."""

import pytest
from msgspec.structs import replace

from manager.queries.backups.backup_policies import get_backup_policy
from manager.volumes.backups import plan, restores
from manager.volumes.schedules import find_scheduled_backups
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    CreateService,
    DeployStack,
    RebuildReplica,
    RemoveService,
    SetBackupPolicy,
    UpdateService,
)
from shoal_common.api.errors import Conflict, InvalidArgument
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import StackSpec
from testkit.assertions import raises_code
from tests.remedies.admission import status
from tests.unit.manager.volumes.backups.test_plan import HOUR, MADE, Saving
from tests.unit.manager.volumes.volume_world import VolumeWorld, database

PROTECTED = Extensions(
    backup_schedule="@daily", backup_keep="all", backup_cmd=("CMD", "dump"), restore_cmd=("CMD", "load")
)


def update(world, extensions=None, **fields):
    service = world.now.services["s1"]
    fields.setdefault("spec", service.spec)
    world.ask(
        UpdateService(
            request_id=f"u{world.now.version}",
            id="s1",
            version=service.version,
            extensions=extensions,
            **fields,
        )
    )
    world.settle()


@pytest.mark.parametrize("fields", [{}, {"rollback": True, "restore": True}], ids=["update", "rollback"])
def test_policy_outlives_settings_that_an_older_version_stored_only_in_the_service(fields):
    world = Saving(PROTECTED)
    assert world.volume().backup_policy is None
    update(world, Extensions(), **fields)
    assert find_scheduled_backups(world.now) == {"data": "@daily"}
    assert plan.get_retention_policy(world.now, "data") == "all"
    source = plan.resolve_backup_source(world.now, world.volume())
    assert "dump" in source.command
    assert "load" in restores.get_load_command(world.now, "data", source.task_id)


def test_policy_outlives_the_service_until_it_is_ended():
    world = Saving(PROTECTED)
    world.look(HOUR)
    end = SetBackupPolicy(request_id="p", name="data", schedule="off", keep="2")
    with raises_code(Conflict, "backup_policy_set_by_service", service="db"):
        world.ask(end)
    world.ask(RemoveService(id="s1", request_id="r"))
    world.settle()
    assert world.look(25 * HOUR) == ["data"]
    assert plan.get_retention_policy(world.now, "data") == "all"
    world.ask(end)
    assert not find_scheduled_backups(world.now)
    assert plan.get_retention_policy(world.now, "data") == "2"


def test_renamed_service_gets_the_policy_but_not_the_commands():
    world = Saving(PROTECTED)
    renamed = CreateService(id="s2", spec=database(name="pg"), extensions=Extensions(backup_keep="5"))
    parts = (RemoveService(id="s1", request_id="r"), renamed)
    world.ask(DeployStack(request_id="d", spec=StackSpec(name="shop", text="x"), parts=parts))
    world.settle()
    assert find_scheduled_backups(world.now) == {"data": "@daily"}
    assert plan.get_retention_policy(world.now, "data") == "5"
    assert not plan.resolve_backup_source(world.now, world.volume()).command


def test_settings_can_be_turned_off_after_the_service_has_lost_them():
    world = Saving(PROTECTED)
    update(world, Extensions())
    update(world, Extensions(), cleared_backup_options=("BackupSchedule", "BackupCmd"))
    assert not find_scheduled_backups(world.now)
    assert not plan.resolve_backup_source(world.now, world.volume()).command
    assert plan.get_retention_policy(world.now, "data") == "all"


def test_only_a_new_setting_shortens_the_retention():
    world = Saving(Extensions(backup_keep="3"))
    update(world, Extensions(backup_keep="all"))
    update(world, Extensions(backup_keep="3"), rollback=True, restore=True)
    update(world, Extensions(backup_keep="3"), spec=database(image="b"))
    assert plan.get_retention_policy(world.now, "data") == "all"
    update(world, Extensions(backup_keep="4"))
    assert plan.get_retention_policy(world.now, "data") == "4"


def test_new_replica_gets_the_stored_policy_and_scaling_to_zero_pauses_it():
    world = Saving(replace(PROTECTED, stateful=True))
    update(world, Extensions(stateful=True), spec=database(replicas=2))
    assert find_scheduled_backups(world.now).keys() == {"data", "data.2"}
    assert get_backup_policy(world.now, "data.2").keep == "all"
    update(world, spec=database(replicas=0))
    assert not find_scheduled_backups(world.now)


@pytest.mark.parametrize("fields", [{"schedule": "nightly"}, {"keep": "0"}, {"keep": " "}])
def test_invalid_policy_is_rejected(fields):
    with raises_code(InvalidArgument, "invalid_value"):
        Saving(Extensions()).ask(SetBackupPolicy(request_id="p", name="data", **fields))


def test_recreated_volume_has_its_own_retention_group():
    world = Saving(Extensions())
    recreated = replace(world.volume(), created_at=world.volume().created_at + 1)
    assert world.volume().created_at
    assert plan.get_retention_group(world.now, recreated) != plan.get_retention_group(
        world.now, world.volume()
    )


def list_findings(world):
    report = status(world.now, at=HOUR)
    return [[item.code for item in items] for items in (report.problems, report.notes)]


@pytest.mark.parametrize(("sticky", "is_listed"), [("true", True), ("", True), ("false", False)])
def test_data_is_noted_if_backups_were_never_configured(sticky, is_listed):
    world = VolumeWorld()
    world.create(database(sticky=sticky))
    world.settle()
    assert list_findings(world) == [[], ["backup_not_scheduled"] * is_listed]


def test_schedule_that_an_older_version_dropped_is_a_problem_until_a_user_decides():
    world = Saving(PROTECTED)
    world.look(HOUR)
    assert list_findings(world) == [[], []]
    world.update(database(), extensions=Extensions())
    assert list_findings(world) == [["backup_schedule_ended"], []]
    world.ask(SetBackupPolicy(request_id="p", name="data", schedule="off"))
    assert list_findings(world) == [[], ["backup_not_scheduled"]]


@pytest.mark.parametrize(("replicas", "remedy"), [(3, "service rebuild db 1"), (1, "volume restore data")])
def test_missing_volume_is_rebuilt_from_ready_peers_instead_of_its_backup(replicas, remedy):
    world = Saving(Extensions(stateful=True), database(replicas=replicas))
    world.do(Put(object=replace(world.volume(), missing_since=1, backup=MADE), base=world.volume().version))
    (problem,) = status(world.now, at=HOUR).problems
    assert problem.remediation.command == f"shoal {remedy}"


def test_replica_with_a_missing_volume_is_rebuilt_on_its_own_node():
    world = Saving(Extensions(stateful=True), database(replicas=3))
    node = world.home()
    world.do(Put(object=replace(world.volume(), missing_since=1), base=world.volume().version))
    world.ask(RebuildReplica(request_id="r", id="s1", slot=1))
    world.settle()
    assert world.home() == node
