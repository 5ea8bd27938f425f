"""Every place that a service writes to is covered by cluster backups or listed, also after a restore."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.controlapi.specs.validate_service import _MOUNT_TYPES
from manager.data.automatic_pins import find_unpinned_copies, plan_pins
from manager.data.omissions import Omission
from manager.volumes.cluster_backups.coverage import find_uncovered_data, list_covered_volumes
from manager.volumes.cluster_backups.plan import update_backups
from manager.volumes.cluster_backups.survey import record_survey, survey_nodes
from node_agent.docker_api.resources.cluster.cluster_backups import backups_to_json, restore_to_json
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put
from shoal_common.api.commands import ControlClusterBackups, SetBackupPolicy
from shoal_common.api.errors import Unavailable
from shoal_common.api.objects import Volume
from shoal_common.api.reports import VolumeKind
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    DriverConfig,
    GlobalJobMode,
    GlobalMode,
    Mode,
    Mount,
    ReplicatedMode,
    ServiceMode,
    VolumeOptions,
)
from shoal_common.api.states import TaskState
from shoal_common.api.storage.cluster_backups import LOST_NODE
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import STICKY_LABEL
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.stateful_world import STATELESS, db, with_mounts
from tests.unit.manager.volumes.test_cluster_backups import ACCESS, JOB, World
from tests.unit.manager.volumes.test_external_volumes import set_volumes
from tests.unit.manager.volumes.test_single_databases import LOCAL, TARGET, bind, postgres

MODES = {
    Mode.REPLICATED: ServiceMode(replicated=ReplicatedMode(replicas=1)),
    Mode.REPLICATED_JOB: JOB,
    Mode.GLOBAL: ServiceMode(global_=GlobalMode()),
    Mode.GLOBAL_JOB: ServiceMode(global_job=GlobalJobMode()),
}
NFS = VolumeOptions(driver_config=DriverConfig(name="local", options={"type": "nfs"}))


def volume_mount(source, sticky="", **fields):
    options = VolumeOptions(labels={STICKY_LABEL: sticky} if sticky else {})
    return Mount(**{"type": "volume", "source": source, "target": "/x", "volume_options": options, **fields})


PLACES = {
    "volume": {
        "named": (volume_mount("named"), None),
        "sticky": (volume_mount("sticky", "true"), None),
        "slot-1": (volume_mount("slot-{{.Task.Slot}}"), None),
        "cache": (volume_mount("cache", "false"), Omission.CACHE),
        "db:/x": (volume_mount(""), Omission.ANONYMOUS),
        "nfs": (volume_mount("nfs", volume_options=NFS), Omission.REMOTE),
        "on-{{.Node.ID}}": (volume_mount("on-{{.Node.ID}}"), None),
        "of-{{.Task.ID}}": (volume_mount("of-{{.Task.ID}}"), Omission.ANONYMOUS),
        "seed": (volume_mount("seed", read_only=True), Omission.READ_ONLY),
    },
    "bind": {
        "/srv/a": (Mount(type="bind", source="/srv/a", target="/x"), Omission.HOST_PATH),
        "/srv/b": (Mount(type="bind", source="/srv/b", target="/x", read_only=True), Omission.READ_ONLY),
        "/run/a.sock": (Mount(type="bind", source="/run/a.sock", target="/x"), Omission.SYSTEM_PATH),
    },
    "cluster": {"csi": (Mount(type="cluster", source="csi", target="/x"), Omission.REMOTE)},
    # These keep no data.
    **{mount_type: {} for mount_type in ("tmpfs", "npipe", "image")},
}
"""For each mount type, the mounts by their listed name, and why each is omitted."""


def covered(world):
    return [volume.id for volume in list_covered_volumes(world.now)]


def notes(world):
    return {note.code: note for note in status(world.now, at=world.at.wall).notes if "backup" in note.code}


def survey(world, disks, files=()):
    """Run the survey against nodes that have these volumes. Nodes that `disks` omits don't answer."""

    class Nodes:
        async def find_missing(self, node_id, names, *, term):
            if node_id not in disks:
                raise Unavailable("down")
            return [name for name in names if name not in disks[node_id]]

        async def inspect(self, node_id, request):
            return VolumeInfo(is_file=request.name in files)

    result = asyncio.run(survey_nodes(world.now, Nodes(), ManualClock(), term=1))
    if changes := record_survey(world.now, result):
        world.do(*changes)


def test_tables_have_every_mount_type_and_service_mode():
    assert ({*PLACES}, {*MODES}) == ({*_MOUNT_TYPES}, {*Mode})


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("name", [name for places in PLACES.values() for name in places])
def test_mount_is_covered_or_listed_before_and_after_a_restore(name, mode):
    mount, omission = next(places[name] for places in PLACES.values() if name in places)
    world = World(2)
    world.script = lambda task: TaskState.RUNNING
    world.create(replace(with_mounts(db(), mount), mode=MODES[mode]))
    world.wait(10, step=5)
    world.script = lambda task: TaskState.COMPLETE if "job" in mode.name.lower() else runs(task)
    world.wait(10, step=5)
    world.enable()
    expected = {} if omission is None else {name: omission}
    names = covered(world)
    copies = 0 if omission else 2 if mode in (Mode.GLOBAL, Mode.GLOBAL_JOB) else 1
    assert (len(names), find_uncovered_data(world.now)) == (copies, expected)
    report = restore_to_json(world.lose_all_hosts(2).now)
    assert report["NotCovered"] == expected
    assert [(one["Name"], one["State"]) for one in report["Volumes"]] == [(one, "restoring") for one in names]


@pytest.mark.parametrize("mode", MODES)
def test_volume_that_an_image_declares_is_listed(mode):
    world, spec = World(2), db(image="postgres", labels={STICKY_LABEL: "false"})
    world.deploy(replace(with_mounts(spec), mode=MODES[mode]), STATELESS)
    world.enable()
    assert "db:/var/lib/pg" in notes(world)["cluster_backup_partial"].reason
    assert restore_to_json(world.lose_all_hosts(1).now)["NotCovered"] == {
        "db:/var/lib/pg": Omission.ANONYMOUS
    }


def test_covered_volume_is_listed_until_the_repository_has_a_backup_of_it():
    world = World(2)
    world.enable()
    world.finish_run()
    world.deploy(with_mounts(db(), volume_mount("new", "true")), STATELESS)
    assert backups_to_json(world.now)["NotBackedUp"] == covered(world) == ["new"]
    world.enable()
    world.finish_run(repository=ACCESS.repository)
    assert backups_to_json(world.now)["NotBackedUp"] == []
    world.enable(access=replace(ACCESS, repository=f"{ACCESS.repository}-2"))
    assert backups_to_json(world.now)["NotBackedUp"] == ["new"]


def test_settings_of_the_node_are_not_listed():
    world = World(2)
    mounts = (Mount(type="bind", source=path, target=path) for path in ("/etc/localtime", "/etc/timezone"))
    world.deploy(with_mounts(db(), *mounts), STATELESS)
    world.enable()
    assert find_uncovered_data(world.now) == {}


def test_image_volume_of_a_stateful_service_is_covered():
    world = World()
    world.deploy(with_mounts(db(image="postgres", replicas=2)))
    world.enable()
    assert (len(covered(world)), find_uncovered_data(world.now)) == (2, {})


def test_cluster_that_1_1_enabled_covers_named_volumes_without_pinning_them():
    world = World()
    world.deploy(replace(db(), mode=JOB), STATELESS)
    world.enable_as_before()
    world.finish_run()
    assert (covered(world), notes(world), [*world.now.volumes]) == (["data@n1"], {}, [])


@pytest.mark.parametrize(
    ("disks", "omission", "after_restore"),
    [
        ({"n1": [], "n2": ["data"]}, None, ["restoring"]),
        ({"n1": ["data"], "n2": ["data"]}, None, ["restoring", "pending"]),
        ({"n1": []}, Omission.UNCONFIRMED, ["no backup"]),
        ({"n1": [], "n2": []}, Omission.NOT_CREATED, []),
    ],
)
def test_volume_of_a_service_without_replicas_is_located_by_asking_every_node(disks, omission, after_restore):
    world = World(2)
    world.deploy(db(replicas=0), STATELESS)
    world.enable()
    survey(world, disks)
    assert find_uncovered_data(world.now).get("data") == omission
    assert not world.now.volumes
    assert [one["State"] for one in restore_to_json(world.lose_all_hosts(1).now)["Volumes"]] == after_restore


def test_project_directories_are_covered_unless_they_opt_out():
    world, paths = World(1), ("/srv/app/data", "/srv/app/file", "/srv/app/logs", "/srv/media")
    mounts = (Mount(type="bind", source=path, target=path) for path in paths)
    for path in paths:
        relative = path.removeprefix("/srv/") if path.startswith("/srv/app") else ""
        world.do(Put(object=Volume(id=path, primary_node="n1", has_data=True, project_path=relative)))
    world.deploy(with_mounts(db(replicas=1), *mounts), Extensions(sticky_paths=paths))
    world.enable()
    world.send(SetBackupPolicy, name="/srv/app/logs", schedule="off")
    survey(world, {}, files=["/srv/app/file"])
    assert covered(world) == ["/srv/app/data"]
    assert find_uncovered_data(world.now) == {
        "/srv/app/file": Omission.SINGLE_FILE,
        "/srv/app/logs": Omission.TURNED_OFF,
        "/srv/media": Omission.UNSCHEDULED_PATH,
    }
    assert notes(world)["cluster_backup_partial"].remediation.command.endswith("--host-path /srv/media")
    world.send(ControlClusterBackups, action="run", host_paths={"/srv/media": True, "/srv/app/file": True})
    world.finish_run()
    assert (covered(world), world.problems_found()[-1]) == (
        ["/srv/app/data", "/srv/media"],
        "cluster_backup_failed",
    )


class DatabaseBackups(World):
    def keep(self):
        unclaimed = [*find_unpinned_copies(self.now, self.now.services)]
        if changes := plan_pins(self.now, unclaimed, [(claim.node_id, claim.name) for _, claim in unclaimed]):
            self.do(*changes)
        return super().keep() or bool(changes)


@pytest.mark.parametrize("mount", [LOCAL["host path"], LOCAL["bound"]], ids=["host path", "bound"])
def test_host_path_of_a_database_is_covered_and_restored(mount):
    world, settings = DatabaseBackups(2), replace(bind("/srv/hba"), target=f"{TARGET}/pg_hba.conf")
    world.script = lambda task: TaskState.RUNNING
    world.create(postgres(mount, settings))
    world.wait(5)
    world.enable_as_before()
    assert "--cover-all" in notes(world)["cluster_backup_partial"].remediation.command
    world.do(*update_backups(world.now, covers_all=True))
    survey(world, {}, files=["/srv/hba"])
    assert covered(world) == ["/srv/db"]
    assert find_uncovered_data(world.now) == {"/srv/hba": Omission.SINGLE_FILE}
    report = restore_to_json(world.lose_all_hosts(1).now)
    assert {one["Name"]: one["State"] for one in report["Volumes"]}["/srv/db"] == "restoring"


@pytest.mark.parametrize("path", ["/srv/db", "/srv/{{.Service.Name}}", "/srv/{{.Task.Slot}}"])
def test_host_path_of_a_second_replica_is_covered(path):
    world = DatabaseBackups(2)
    world.create(postgres(bind(path), replicas=2))
    world.wait(5)
    world.enable()
    assert (len(covered(world)), find_uncovered_data(world.now)) == (2, {})


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize("holders", [["n1"], ["n1", "n2"]], ids=["one node", "each node"])
def test_external_volume_on_shared_storage_is_listed_and_stays_unpinned(holders, replicas):
    world = World(2)
    for node_id in world.now.nodes:
        set_volumes(world, node_id, **({"data": VolumeKind.SHARED} if node_id in holders else {}))
    world.script = lambda task: TaskState.RUNNING
    world.create(postgres(volume_mount("data", target=TARGET), replicas=replicas))
    world.wait(5)
    world.enable()
    survey(world, {node_id: ["data"] * (node_id in holders) for node_id in world.now.nodes})
    world.finish_run()
    assert ([*world.now.volumes], find_uncovered_data(world.now)) == ([], {"data": Omission.REMOTE})
    # The new hosts lack the share, so the database must not start on a plain volume.
    assert world.lose_all_hosts(1).now.volumes["data"].primary_node == LOST_NODE


def test_service_opts_out_before_its_volume_is_pinned():
    world = World(2)
    world.script = lambda task: TaskState.RUNNING
    world.deploy(with_mounts(db(replicas=1), volume_mount("named")), Extensions(backup_schedule="off"))
    world.enable()
    assert (covered(world), find_uncovered_data(world.now)) == ([], {"named": Omission.TURNED_OFF})


def test_survey_does_not_pin_the_volume_of_a_stopped_service_that_opts_out():
    world = World(2)
    world.deploy(with_mounts(db(replicas=0), volume_mount("named")), Extensions(backup_schedule="off"))
    world.enable()
    survey(world, {"n1": [], "n2": ["named"]})
    assert ([*world.now.volumes], find_uncovered_data(world.now)) == ([], {"named": Omission.TURNED_OFF})


def test_earlier_copy_without_a_claim_is_found_and_covered():
    world = World(2)
    world.deploy(db(replicas=1), STATELESS)
    world.enable()
    survey(world, {"n1": ["data"], "n2": ["data"]})
    assert (covered(world), notes(world), [*world.now.volumes]) == (["data@n1", "data@n2"], {}, [])
