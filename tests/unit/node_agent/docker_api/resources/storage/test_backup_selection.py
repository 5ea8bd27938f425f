"""The restores of a volume, a service and a cluster select the same backup, and report the same newer one."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.plan import record_backup
from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.storage.service_restores import (
    RestoreSelection,
    _select_backups,
    select_service_backups,
)
from node_agent.docker_api.resources.storage.volume_backups import (
    VolumeBackupHandlers,
    iter_selection_warnings,
    select_backups,
)
from shoal_common.api.changes import Put
from shoal_common.api.errors import NotFound
from shoal_common.api.objects import Volume
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.storage.volumes import BackupRun, VolumeBackup
from testkit.assertions import mentions, raises_code
from testkit.snapshots import new_cluster, snapshot_with
from tests.unit.manager.volumes.stateful_world import db
from tests.unit.manager.volumes.test_cluster_backups import World

TIMES = {"skewed": 1, "old": 2, "good": 8, "dubious": 9, "suspect": 10, "later": 20, "latest": 30}
BACKUPS = {name: VolumeBackup(id=name, at=at) for name, at in TIMES.items()}


def build_world(recorded, last_good, in_repository):
    """Return a cluster with one volume, and the repository's backups."""

    def record(name):
        return BACKUPS[name] if name == "good" else replace(BACKUPS[name], suspect_reason="it shrank")

    world = World(1)
    world.deploy(db(replicas=1))
    world.enable()
    volume = replace(
        world.volume(), backup=record(recorded), last_good_backup=last_good and record(last_good)
    )
    world.do(Put(object=volume, base=volume.version))
    available = [
        RepositoryBackup("data", world.now.cluster_id, BACKUPS[one]) for one in in_repository.split()
    ]
    return world, [*available, RepositoryBackup("data", "other", VolumeBackup(id="foreign", at=99))]


def select_for_volume(world, available):
    return select_backups(world.now, available, "data", (), "")[0]["data"]


def select_for_service(world, available, **fields):
    arguments = (world.now, world.now.services["s1"], available, RestoreSelection(**fields))
    selection = _select_backups(*arguments)["data"]
    assert select_service_backups(*arguments).backups == {"data": selection.backup}
    return selection


def select_for_cluster(world, available):
    volume = world.restore_onto(1, available).volume()
    return volume.backup, volume.skipped_backup


def select_for_volume_after_cluster_restore(world, available):
    return select_for_volume(world.restore_onto(1, available), available)


@pytest.mark.parametrize(
    "select",
    [select_for_volume, select_for_service, select_for_cluster, select_for_volume_after_cluster_restore],
)
@pytest.mark.parametrize(
    ("recorded", "last_good", "in_repository", "selected", "skipped"),
    [
        ("good", None, "old good", "good", None),
        ("good", None, "old good later", "good", "later"),
        ("good", None, "old later", "old", "later"),
        ("good", None, "later latest", "later", "latest"),
        ("suspect", "good", "old good dubious suspect", "good", "suspect"),
        ("suspect", "good", "good suspect later", "good", "later"),
        ("suspect", "good", "old dubious suspect", "old", "suspect"),
        ("suspect", "good", "dubious suspect", "suspect", None),
        ("suspect", "dubious", "dubious suspect", "suspect", None),
    ],
)
def test_last_good_backup_is_selected_and_the_newest_is_reported(
    select, *, recorded, last_good, in_repository, selected, skipped
):
    backup, newer = select(*build_world(recorded, last_good, in_repository))
    assert (backup.id, newer and newer.backup.id) == (selected, skipped)
    assert skipped != "suspect" or "shrank" in newer.reason


@pytest.mark.parametrize("select", [select_for_volume, select_for_service, select_for_cluster])
def test_record_decides_the_order_after_a_clock_was_set_back(select):
    backup, newer = select(*build_world("skewed", "good", "good skewed"))
    assert (backup.id, newer.backup.id) == ("good", "skewed")


@pytest.mark.parametrize("select", [select_for_volume, select_for_service, select_for_cluster])
def test_recorded_backup_that_the_repository_does_not_list_is_reported(select):
    backup, newer = select(*build_world("good", None, "old"))
    assert (backup.id, newer.backup.id, newer.is_missing) == ("old", "good", True)


def test_warning_names_the_command_that_restores_the_skipped_backup():
    world, available = build_world("suspect", "good", "good suspect")
    (warning,) = iter_selection_warnings(world.now, {"data": select_for_volume(world, available)})
    assert mentions(warning, "shrank", "shoal volume restore --backup suspect data")
    selections, _ = select_backups(world.now, available, "data", (), "suspect")
    (warning,) = iter_selection_warnings(world.now, selections)
    assert mentions(warning, "suspect", "shrank", "good")


@pytest.mark.parametrize(
    ("fields", "selected", "skipped"),
    [
        ({"latest": True}, "suspect", None),
        ({"at": 9}, "good", "dubious"),
        ({"at": 9, "latest": True}, "dubious", None),
        ({"at": 7}, "old", None),
        ({"backups": ("suspect",)}, "suspect", None),
        ({"swarm": "other"}, "foreign", None),
    ],
)
def test_options_of_a_service_restore_narrow_or_override_the_rule(fields, selected, skipped):
    backup, newer = select_for_service(*build_world("suspect", "good", "old good dubious suspect"), **fields)
    assert (backup.id, newer and newer.backup.id) == (selected, skipped)


@pytest.mark.parametrize(("recorded", "recovered_at"), [(None, 0), (BACKUPS["good"], 9)])
def test_cluster_without_a_current_record_selects_by_time(recorded, recovered_at):
    cluster = new_cluster(id="s1", recoveries=(Recovery(index=1, node_id="n1", at=recovered_at),))
    snapshot = snapshot_with(cluster, Volume(id="data", backup=recorded))
    available = [RepositoryBackup("data", "s1", BACKUPS[name]) for name in ("later", "good")]
    assert select_backups(snapshot, available, "data", (), "")[0] == {"data": (BACKUPS["later"], None)}


def test_backups_of_an_unrelated_cluster_are_never_selected():
    world, available = build_world("good", None, "")
    with raises_code(NotFound, "no_backup"):
        select_for_volume(world, available)
    backup, skipped = select_for_cluster(world, available)
    assert (backup, skipped.backup.id, skipped.is_missing) == (None, "good", True)


def test_cluster_restore_reports_a_backup_that_its_state_does_not_record():
    world = World(1)
    world.deploy(db(replicas=1))
    world.enable()
    available = [RepositoryBackup("data", world.now.cluster_id, BACKUPS["later"])]
    backup, newer = select_for_cluster(world, available)
    assert (backup, newer.backup.id) == (None, "later")


@pytest.mark.parametrize("select", [select_for_volume, select_for_service, select_for_cluster])
def test_recorded_backups_of_an_unrecorded_predecessor_are_found(select):
    world, available = build_world("suspect", "good", "good suspect")
    backup, newer = select(world, [entry._replace(cluster_id="other") for entry in available])
    assert (backup.id, newer.backup.id) == ("good", "suspect")


async def list_marks(world, available):
    """Return the default backup and the suspect ones, as clients see them."""

    async def read():
        return world.now

    async def list_backups(_):
        return available

    handlers = VolumeBackupHandlers(SimpleNamespace(read=read), list_backups)
    rows = json.loads((await handlers.list(SimpleNamespace(query=Query("")))).body)
    (default,) = (row["ID"] for row in rows if row["IsDefault"])
    return default, {row["ID"] for row in rows if row["Doubt"]}


async def test_listing_names_the_default_and_marks_all_that_a_restore_skips():
    world, available = build_world("suspect", "good", "old good dubious suspect later")
    assert await list_marks(world, available) == ("good", {"dubious", "suspect", "later"})


async def test_backup_stays_suspect_after_a_good_one():
    world, available = build_world("suspect", "good", "good suspect later")
    volume = replace(world.volume(), backup_run=BackupRun(id="run"))
    world.do(*record_backup(world.now, volume, BACKUPS["later"], at=20))
    assert await list_marks(world, available) == ("later", {"suspect"})
    assert select_for_service(world, available, at=15).backup.id == "good"


def test_chosen_backup_is_not_combined_with_a_suspect_one_of_another_volume():
    world, available = build_world("suspect", "good", "good suspect")
    available.append(RepositoryBackup("logs", world.now.cluster_id, VolumeBackup(id="chosen", at=10)))
    selections, _ = select_backups(world.now, available, "logs", ("data",), "chosen")
    assert selections["data"].backup.id == "good"
