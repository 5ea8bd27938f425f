"""A stack gets another one's backups by service, mount path and replica, and never touches that one's data."""

import pytest
from msgspec.structs import replace

from manager.volumes.backups.plan import record_backup
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.commands import BackUpVolume
from shoal_common.api.errors import Conflict, Forbidden, InvalidArgument, NotFound
from shoal_common.api.specs import STACK_LABEL, Mount
from shoal_common.api.storage.volumes import EMPTY_BACKUP
from testkit.assertions import mentions, raises_code
from tests.unit.manager.volumes.backups.test_restore_combinations import Shop, shop
from tests.unit.manager.volumes.stateful_world import STATEFUL, STATELESS, db, with_mounts
from tests.unit.manager.volumes.test_backup_coverage import volume_mount
from tests.unit.manager.volumes.test_single_databases import SHARED

TARGET = "/srv/shop_data"


def service(name, *mounts, replicas=1, **fields):
    labels = {STACK_LABEL: name.partition("_")[0]}
    return with_mounts(db(name=name, labels=labels, replicas=replicas, **fields), *mounts)


def sticky(source, target=TARGET):
    return volume_mount(source, "true", target=target)


@pytest.fixture
def world():
    world = Shop(shop())
    world.deploy(service("test_db", sticky("test_other-name")), STATELESS, "t1")
    return world


async def restore(world, user="", name="test_db", query="", **body):
    return await world.post(service=name, user=user, query=query, **{"From": "shop", **body})


def list_jobs(world):
    units = (*world.now.volumes.values(), *world.now.copies.values())
    return {unit.id: unit.restore.backup.id for unit in units if unit.restore}


async def test_volumes_match_by_service_and_path_and_the_others_are_named(world):
    world.deploy(service("shop_web", sticky("shop_uploads", "/a")), STATELESS, "s2")
    world.deploy(service("test_web", sticky("test_uploads", "/b")), STATELESS, "t2")
    world.back_up("shop_uploads", 10)
    source = {name: world.volume(name) for name in ("shop_data", "shop_uploads")}
    preview = await restore(world, query="dryRun=1", Services=["test_web"])
    assert [(one["Name"], one["Source"]) for one in preview["Volumes"]] == [("test_other-name", "shop_data")]
    assert mentions(" ".join(preview["Warnings"]), "shop_uploads", "test_uploads", "passwords")
    assert list_jobs(world) == {}
    await restore(world, Services=["test_web"])
    assert list_jobs(world) == {"test_other-name": "shop_data@10"}
    assert source == {name: world.volume(name) for name in source}


async def test_time_selects_among_the_sources_backups_and_never_the_targets(world):
    world.back_up("shop_data", 20)
    world.back_up("test_other-name", 5)
    with raises_code(NotFound, "no_backup"):
        await restore(world, At=9)
    await restore(world, At=15)
    assert list_jobs(world) == {"test_other-name": "shop_data@10"}


async def test_sources_record_judges_its_backups_and_no_advice_restores_the_source(world):
    for at, reason in ((20, ""), (30, "shrank")):
        world.back_up("shop_data", at)
        world.send(BackUpVolume, name="shop_data")
        backup = replace(world.available[-1].backup, suspect_reason=reason)
        world.do(*record_backup(world.now, world.volume("shop_data"), backup, at=at))
    warnings = " ".join((await restore(world))["Warnings"])
    assert list_jobs(world) == {"test_other-name": "shop_data@20"}
    assert ("shrank" in warnings, "shoal " in warnings) == (True, False)


async def test_replicas_match_by_slot_and_a_further_one_starts_empty():
    world = Shop(shop(replicas=2), STATEFUL)
    world.back_up("shop_data.2", 11)
    world.deploy(service("test_db", sticky("test_data"), replicas=3), STATEFUL, "t1")
    (warning,) = (text for text in (await restore(world))["Warnings"] if "test_data.3 has no match" in text)
    assert "keeps" not in warning
    assert list_jobs(world) == {
        "test_data": "shop_data@10",
        "test_data.2": "shop_data.2@11",
        "test_data.3": EMPTY_BACKUP.id,
    }


async def test_copies_without_a_pin_match_too(world):
    world.deploy(service("shop_web", volume_mount("shop_files"), replicas=2), STATELESS, "s2")
    world.deploy(service("test_web", volume_mount("test_files"), replicas=2), STATELESS, "t2")
    nodes = {name: {task.slot: task.node_id for task in world.running(name)} for name in ("s2", "t2")}
    for node_id in nodes["s2"].values():
        world.back_up(f"shop_files@{node_id}", 10)
    await restore(world, name="test_web")
    assert list_jobs(world) == {
        f"test_files@{nodes['t2'][slot]}": f"shop_files@{nodes['s2'][slot]}@10" for slot in (1, 2)
    }


@pytest.mark.parametrize(
    ("theirs", "own"),
    [
        (volume_mount("fixed"), volume_mount("fixed")),
        (volume_mount("fixed", read_only=True), volume_mount("fixed")),
        (
            Mount(type="bind", source="/srv/files", target="/x"),
            Mount(type="bind", source="/srv/files/a", target="/x"),
        ),
        (
            Mount(type="bind", source="/srv/files/a", target="/x"),
            Mount(type="bind", source="/srv/files", target="/x"),
        ),
        (replace(SHARED["nfs"], source="shop_nfs"), replace(SHARED["nfs"], source="test_nfs")),
    ],
    ids=["name", "source reads", "subdirectory", "parent", "export"],
)
async def test_storage_that_both_use_is_refused_unless_the_target_only_reads_it(world, theirs, own):
    world.deploy(service("shop_web", replace(theirs, target="/x")), STATELESS, "s2")
    world.deploy(service("test_web", replace(own, target="/y")), STATELESS, "t2")
    with raises_code(Conflict, "storage_shared_with_source"):
        await restore(world, Services=["test_web"])
    world.deploy(service("test_web", replace(own, target="/y", read_only=True)), STATELESS, "t2")
    await restore(world, Services=["test_web"])


async def test_socket_that_both_mount_is_no_obstacle(world):
    socket = Mount(type="bind", source="/var/run/docker.sock", target="/var/run/docker.sock")
    for name in ("shop_web", "test_web"):
        world.deploy(service(name, socket), STATELESS, name)
    await restore(world, Services=["test_web"])


async def test_source_must_be_another_existing_stack(world):
    with raises_code(InvalidArgument, "invalid_value"):
        await restore(world, name="shop_db")
    with raises_code(NotFound, "not_found"):
        await restore(world, From="shoq")


@pytest.mark.parametrize(
    ("role", "error"),
    [
        (None, (NotFound, "not_found")),
        (TeamRole.VIEW, (Forbidden, "stack_read_only")),
        (TeamRole.DEPLOY, None),
    ],
)
async def test_member_needs_the_deploy_role_for_both(world, role, error):
    teams = (
        Team(name="shop", stacks=("shop",), members={"ann": role} if role else {}),
        Team(name="test", stacks=("test",), members={"ann": TeamRole.DEPLOY}),
    )
    cluster = replace(world.now.cluster, teams=Teams(teams=teams))
    world.do(Put(object=cluster, base=cluster.version))
    if error is None:
        await restore(world, "ann")
    else:
        with raises_code(*error):
            await restore(world, "ann")
    assert bool(list_jobs(world)) == (error is None)
