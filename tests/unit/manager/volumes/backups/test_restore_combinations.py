"""Restoring a service together with teams, shared volumes, project files and restart policies."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from manager.controlapi.control import admit
from manager.controlapi.storage.volumes import collect_volume_warnings
from manager.data.volumes import get_dump_volume
from manager.volumes.backups.plan import should_apply_retention
from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.storage.service_restores import ServiceRestoreHandlers
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.errors import FailedPrecondition, Forbidden, NotFound
from shoal_common.api.specs import STACK_LABEL, Mount, VolumeOptions
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL
from shoal_common.api.storage.volumes import BackupPolicy, VolumeBackup
from testkit.assertions import mentions, raises_code
from tests.unit.manager.volumes.backups.test_service_restores import RestoreWorld
from tests.unit.manager.volumes.stateful_world import STATEFUL, STATELESS, db, with_mounts
from tests.unit.manager.volumes.test_cluster_backups import WITH_DUMPS

TEAMS = (
    Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY, "eve": TeamRole.VIEW}),
    Team(name="bank", stacks=("bank",), members={"bob": TeamRole.DEPLOY}),
)


def shop(name="db", replicas=1, **fields):
    labels = {STACK_LABEL: "shop"}
    return db("shop_data", name=f"shop_{name}", labels=labels, replicas=replicas, sticky="true", **fields)


class Shop(RestoreWorld):
    """Serves the real route from the world's state."""

    def __init__(self, spec, extensions=STATELESS):
        super().__init__(extensions, spec)
        cluster = replace(self.now.cluster, teams=Teams(teams=TEAMS))
        self.do(Put(object=cluster, base=cluster.version))
        self.back_up("shop_data", 10)

    async def read(self):
        return self.now

    def local_snapshot(self):
        return self.now

    def manager(self):
        return self

    def generate_id(self):
        return next(self.request_ids)

    async def list_backups(self, _):
        return self.available

    async def execute(self, command):
        admission = admit(self.now, command)
        self.do(*admission.changes)
        return admission

    async def post(self, user="ann", service="shop_db", query="", **body):
        async def read_body(*_, **__):
            return body

        handlers = ServiceRestoreHandlers(self, self.list_backups)
        if user:
            swarm = TeamSwarm(self, get_user_scope(self.now.cluster, user))
            handlers = ServiceRestoreHandlers(swarm, swarm.backups, self, user)
        response = await handlers.restore(
            SimpleNamespace(params={"id": service}, query=Query(query), json=read_body)
        )
        return json.loads(response.body)


async def test_only_a_member_who_may_deploy_restores_and_undoes():
    world = Shop(shop(replicas=3, image="postgres"), STATEFUL)
    for name in world.now.volumes:
        world.back_up(name, 20)
    for query in ("", "dryRun=1"):
        for user, error in (("eve", Forbidden), ("bob", NotFound)):
            with pytest.raises(error):
                await world.post(user, query=query)
    for is_undo in (False, True):
        job = await world.post(Undo=is_undo)
        assert (len(job["Volumes"]), job["Warnings"]) == (6, [])
        world.switch()
        assert len(world.running()) == 3


async def test_services_that_share_a_volume_are_named_and_restarted():
    world = Shop(shop())
    world.deploy(shop("web"), STATELESS, "s2")
    (before,) = world.running("s2")
    job = await world.post()
    assert job["OtherServices"] == ["shop_web"]
    assert mentions(job["Warnings"][0], "shop_data", "shop_web")
    world.switch()
    (after,) = world.running("s2")
    assert after.id != before.id


def add_uploads(world):
    spec = db("shop_a", name="shop_web", labels={STACK_LABEL: "shop"}, replicas=1, sticky="true")
    world.deploy(spec, STATELESS, "s2")
    world.back_up("shop_a", 10)


async def test_several_services_share_one_job_and_keep_their_own_signals():
    world = Shop(shop(replicas=3), STATEFUL)
    add_uploads(world)
    job = await world.post(service="shop_web", Services=["shop_db"])
    assert (job["Services"], job["Warnings"]) == (["shop_db", "shop_web"], [])
    assert [volume.restore.signal is None for volume in world.job] == [True, False, False, False]


async def test_volume_that_the_selected_services_share_is_restored_once():
    world = Shop(shop())
    world.deploy(shop("web"), STATELESS, "s2")
    job = await world.post(Services=["shop_web"])
    assert (len(job["Volumes"]), job["OtherServices"], job["Warnings"]) == (1, ["shop_web"], [])


async def test_undo_of_several_services_leaves_an_earlier_restore_alone():
    world = Shop(shop())
    add_uploads(world)
    for others in (["shop_web"], []):
        await world.post(Services=others)
        world.switch()
    job = await world.post(service="shop_web", Services=["shop_db"], Undo=True)
    assert [volume["Name"] for volume in job["Volumes"]] == ["shop_data"]


async def test_member_cannot_add_the_service_of_another_team():
    world = Shop(shop())
    world.deploy(db("bank_data", name="bank_db", labels={STACK_LABEL: "bank"}), STATEFUL, "s2")
    with pytest.raises(NotFound):
        await world.post(Services=["bank_db"])


async def test_last_backup_that_the_repository_omits_is_recorded_as_damaged():
    world = Shop(shop())
    policy = BackupPolicy(keep="1")
    volume = replace(
        world.now.volumes["shop_data"], backup=VolumeBackup(id="lost", at=20), backup_policy=policy
    )
    world.do(Put(object=volume, base=volume.version))
    assert should_apply_retention(world.now, "shop_data")
    await world.post(Backups=["shop_data@10"])
    world.switch()
    assert world.now.volumes["shop_data"].damaged_backups == ("lost",)
    assert not should_apply_retention(world.now, "shop_data")


async def test_member_cannot_replace_the_files_of_a_service_with_host_access():
    world, agent = Shop(shop()), shop("agent")
    host = Mount(type="bind", source="/srv", target="/host")
    world.deploy(with_mounts(agent, *agent.task_template.container.mounts, host), STATELESS, "s2")
    with raises_code(Forbidden, "restricted_volume"):
        await world.post()


async def test_service_that_shares_one_replicas_volume_gets_the_checks_of_a_volume_restore():
    world = Shop(shop(replicas=3), WITH_DUMPS)
    world.deploy(shop("tool"), STATELESS, "s2")
    preview = await world.post(service="shop_tool", query="dryRun=1")
    assert mentions(preview["Warnings"][0], "shoal service restore shop_db")
    world.back_up("shop_data", 20, is_dump=True)
    with raises_code(FailedPrecondition, "service_restore_required"):
        await world.post(service="shop_tool")


@pytest.mark.parametrize(
    ("source", "subpath", "read_only", "expected"),
    [
        ("shop_file-init.sql", "init.sql", False, "shop_data"),
        ("shop_folder-data", "conf", True, "shop_data"),
        ("shop_folder-data", "db", False, ""),
        ("shop_folder-data", "", False, "shop_folder-data"),
    ],
)
def test_dump_does_not_stand_for_other_project_files(source, subpath, read_only, expected):
    options = VolumeOptions(subpath=subpath, labels={DIRECTORY_LABEL: "data"})
    first = Mount(type="volume", source=source, target="/a", read_only=read_only, volume_options=options)
    world = Shop(with_mounts(shop(), first, *shop().task_template.container.mounts))
    assert get_dump_volume(world.now, *world.running()) == expected
    service = replace(world.now.services["s1"], extensions=WITH_DUMPS)
    assert has_dump_warning(world, service) == (not expected)
    reordered = with_mounts(shop(), *shop().task_template.container.mounts, first)
    assert not has_dump_warning(world, replace(service, spec=reordered))


def has_dump_warning(world, service):
    return any("backup-cmd" in text for text in collect_volume_warnings(world.now, service, service))


def test_unlabeled_volume_stays_with_the_stack_that_used_it():
    world = Shop(shop())
    world.deploy(
        db("shop_eu_db", name="shop_eu_app", labels={STACK_LABEL: "shop_eu"}, replicas=1, sticky="true"),
        STATELESS,
        "s2",
    )
    assert {name: volume.stacks for name, volume in world.now.volumes.items()} == {
        "shop_data": (),
        "shop_eu_db": ("shop_eu",),
    }
