"""Stored variables give nobody new rights, and every deployment has the current ones."""

import json
from unittest.mock import MagicMock

import msgspec
import pytest
from msgspec.structs import replace

from manager.access.teams.variables import get_environment
from manager.controlapi.control import dry_run_command
from node_agent.docker_api.resources.access.teams import TeamAdminHandlers
from shoal.deploy.plan import MEMBER_VALUES, VARIABLES_CHANGED
from shoal_common.api.access.teams import PutTeam, RemoveTeam, Team, Teams
from shoal_common.api.commands import ChangeTeams, ChangeVariables, CreateSecret, SetStackRepository
from shoal_common.api.specs import SecretSpec
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles
from shoal_common.api.stacks.variables import Environment, StoredUse
from shoal_common.api.states import Kind
from shoal_common.api.variable_uses import ServiceUses, ValueUse
from testkit.snapshots import new_cluster, snapshot_with
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import (
    TEAMS,
    plan_rig,
    project_manifest,
    with_file,
)

pytestmark = pytest.mark.slow
FORMER = Environment(id="shop", values={"OLD": b"1"}, change_id="old", teams=("blog",))
PATH = "/shoal/stacks/shop/variables"
PLAIN = "services: {web: {image: web}, db: {image: db}}"
RESTRICTED = "services: {web: {image: web, cap_add: [SYS_ADMIN]}, db: {image: db}}"


async def store(rig, user, value=b"1"):
    return await rig.send("POST", PATH, {"Values": {"KEY": value}}, user)


def render(rig, text, **policies):
    use = StoredUse(change_id=get_environment(rig.snapshot, "shop").change_id, used=("KEY",))
    return with_file(project_manifest(text, **policies), stored=use)


def render_with_secret(rig, text, *, records_uses=True):
    """`web` gets KEY as a secret. A client up to 1.4 does not report that."""
    text = text.replace("image: web", "image: web, secrets: [key]") + "\nsecrets: {key: {file: key}}"
    manifest, use = render(rig, text), ValueUse(kind="secret", name="shop_key", parts=("", "KEY", ""))
    services = {"shop_web": ServiceUses(settings=(use,)), "shop_db": ServiceUses()} if records_uses else {}
    stored = replace(manifest.file.stored, services=services)
    return with_file(manifest, stored=stored)


async def update_secret(rig, user, data):
    secret = rig.snapshot.get_by_name(Kind.SECRET, "shop_key")
    body = {"Name": "shop_key", "Labels": secret.spec.labels, "Data": data}
    return await rig.send(
        "POST", f"/secrets/{secret.id}/update?version={secret.version}&renew=true", body, user
    )


def read_both(rig):
    secret = rig.snapshot.get_by_name(Kind.SECRET, "shop_key")
    return secret.spec.data, get_environment(rig.snapshot, "shop").values["KEY"]


async def list_readers(rig):
    users = ("admin", "ann", "vic", "bob")
    return [user for user in users if (await rig.send("POST", f"{PATH}/read", None, user)).status == 200]


async def test_deployment_with_earlier_values_or_none_is_rejected(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "ann")
        earlier = render(rig, PLAIN)
        await store(rig, "ann", b"2")
        for manifest in (earlier, project_manifest(PLAIN)):
            assert (await rig.try_apply(manifest, "ann")).body["code"] == VARIABLES_CHANGED
        assert not rig.snapshot.services


async def test_per_object_route_rejects_only_a_project_with_stored_variables(tmp_path):
    async with plan_rig(tmp_path) as rig:

        async def deploy(user, *, is_project=True):
            body = {"Text": PLAIN, "Requests": [], "IsProject": is_project}
            return (await rig.send("POST", "/shoal/stacks/shop/deploy", body, user)).body.get("code")

        assert await deploy("ann") is None
        denied = await deploy("bob")
        await store(rig, "ann")
        assert [await deploy("ann"), await deploy("bob")] == [VARIABLES_CHANGED, denied]
        assert await deploy("ann", is_project=False) is None


async def test_change_waits_until_every_service_is_deployed(tmp_path):
    async with plan_rig(tmp_path) as rig:
        for value, only, waiting in ((b"1", None, []), (b"2", ("web",), ["KEY"]), (b"2", None, [])):
            await store(rig, "ann", value)
            await rig.apply(render(rig, PLAIN, only=only), "ann")
            listing = (await rig.send("GET", PATH)).body
            assert (listing["Waiting"], listing["Values"]) == (waiting, {})


async def test_removing_a_restricted_service_does_not_open_the_variables(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "admin")
        assert await list_readers(rig) == ["admin", "ann"]
        await rig.apply(render(rig, RESTRICTED))
        assert (await rig.send("DELETE", "/services/shop_web", None, "ann")).status == 200
        await rig.apply(render(rig, PLAIN), "ann", confirmations=("drift",))
        assert await list_readers(rig) == ["admin"]
        assert (await store(rig, "ann", None)).body["code"] == "restricted_variables"
        await rig.apply(render(rig, PLAIN))
        assert await list_readers(rig) == ["admin", "ann"]


async def test_sync_closes_the_variables_and_its_own_files_stay_unreadable(tmp_path):
    data = msgspec.msgpack.encode(LocalFiles(files={".env": LocalFile(data=b"OLD=1")}))
    sync = GitOpsState(repository=Repository(url="https://localhost/a", path="a.yml", local_files="files"))
    async with plan_rig(tmp_path) as rig:
        await rig.swarm.execute(CreateSecret(id="files", spec=SecretSpec(name="files", data=data)))
        await rig.swarm.execute(SetStackRepository(request_id="sync", name="shop", following=sync))
        assert (await store(rig, "ann")).body["code"] == "restricted_variables"
        await store(rig, "admin")
        assert await list_readers(rig) == ["admin"]
        read = (await rig.send("POST", f"{PATH}/read")).body
        assert (read["Values"], read["SyncKeys"]) == ({"KEY": "MQ=="}, [".env"])


async def test_administrator_is_asked_once_before_a_members_value_meets_a_restricted_setting(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "ann")
        await rig.apply(render(rig, PLAIN))
        assert (await rig.try_apply(render(rig, RESTRICTED))).body["code"] == "confirmation_required"
        await rig.apply(render(rig, RESTRICTED), confirmations=(MEMBER_VALUES,))
        await rig.apply(render(rig, RESTRICTED.replace("SYS", "NET")))


@pytest.mark.parametrize(
    ("handover", "successor"),
    [
        (RemoveTeam(name="a"), "a"),
        (RemoveTeam(name="a"), "b"),
        (PutTeam(team=Team(name="a", stacks=("sh*",))), "b"),
    ],
)
def test_next_team_starts_without_variables(handover, successor):
    def create(name):
        return PutTeam(team=Team(name=name, stacks=("shop",)), is_new=True)

    snapshot, seen = snapshot_with(new_cluster()), []
    for command in (
        ChangeVariables(request_id="1", name="shop", values={"OLD": b"1"}),
        ChangeTeams(request_id="2", change=create("a")),
        ChangeTeams(request_id="3", change=handover),
        ChangeTeams(request_id="4", change=create(successor)),
        ChangeVariables(request_id="5", name="shop", values={"NEW": b"1"}),
    ):
        snapshot, _ = dry_run_command(snapshot, command)
        seen.append([*get_environment(snapshot, "shop").values])
    assert seen == [["OLD"], ["OLD"], ["OLD"], [], ["NEW"]]


async def test_next_teams_deployment_deletes_the_former_teams_values(tmp_path):
    async with plan_rig(tmp_path, FORMER) as rig:
        await rig.apply(project_manifest(PLAIN))
        assert "shop" in rig.snapshot.environments  # an administrator can still undo the handover
        await rig.apply(project_manifest(PLAIN), "ann")
        await rig.swarm.execute(ChangeTeams(request_id="rm", change=RemoveTeam(name="shop")))
        assert not get_environment(rig.snapshot, "shop").values


@pytest.mark.parametrize(
    ("change", "readers"),
    [
        (PutTeam(team=Team(name="blog", stacks=("shop",))), "administrators, team blog, team shop"),
        (RemoveTeam(name="shop"), "administrators"),
    ],
)
def test_return_of_a_former_teams_values_names_all_readers(change, readers):
    snapshot = snapshot_with(new_cluster(teams=Teams(teams=TEAMS)), FORMER)
    _, warnings = dry_run_command(snapshot, ChangeTeams(request_id="1", change=change))
    assert any(text.endswith(f"available to {readers}") for text in warnings), warnings


async def test_removing_a_team_warns_that_the_remaining_one_loses_the_values(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "ann")
        share = PutTeam(team=Team(name="blog", stacks=("shop",)))
        await rig.swarm.execute(ChangeTeams(request_id="share", change=share))
        handlers = TeamAdminHandlers(rig.swarm, MagicMock(), MagicMock())
        response = await handlers.remove(MagicMock(params={"name": "shop"}))
        assert response.status == 200
        assert "do not pass to its new team" in json.loads(response.body)["Warnings"][0]


@pytest.mark.parametrize("records_uses", [True, False])
@pytest.mark.parametrize(("text", "expected"), [(PLAIN, b"2"), (RESTRICTED, b"1")])
async def test_members_update_of_a_secret_is_stored_or_refused(tmp_path, text, expected, records_uses):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "admin")
        # Only `db` is restricted, so the secret itself is open to members.
        text = text.replace(", cap_add: [SYS_ADMIN]}, db: {", "}, db: {cap_add: [SYS_ADMIN], ")
        await rig.apply(render_with_secret(rig, text, records_uses=records_uses))
        response = await update_secret(rig, "ann", b"2")
        assert read_both(rig) == (expected, expected)
        if expected == b"1":
            assert response.body["code"] == "restricted_variables"
        else:
            assert get_environment(rig.snapshot, "shop").unreviewed == {"KEY": "ann"}


async def test_members_value_reaches_a_restricted_project_only_with_a_confirmed_deployment(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "admin")
        await rig.apply(render_with_secret(rig, PLAIN))
        await store(rig, "ann", b"2")
        spec = (service := (await rig.send("GET", "/services/shop_web")).body)["Spec"]
        spec["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] = ["CAP_SYS_ADMIN"]
        await rig.send("POST", f"/services/shop_web/update?version={service['Version']['Index']}", spec)
        codes = [
            (await rig.send("POST", f"{PATH}/apply", {}, user)).body["code"] for user in ("admin", "ann")
        ]
        assert codes == ["deployment_required", "restricted_variables"]
        assert read_both(rig) == (b"1", b"2")


async def test_apply_is_for_the_values_that_were_previewed(tmp_path):
    async with plan_rig(tmp_path) as rig:
        await store(rig, "ann")
        await rig.apply(render_with_secret(rig, PLAIN), "ann")
        await store(rig, "ann", b"2")
        preview = (await rig.send("POST", f"{PATH}/apply", {"DryRun": True}, "ann")).body
        assert preview["Changes"] == [{"Service": "shop_web", "Keys": ["KEY"], "Restarts": True}]
        await store(rig, "ann", b"3")
        outdated = await rig.send("POST", f"{PATH}/apply", {"ChangeID": preview["ChangeID"]}, "ann")
        assert (outdated.body["code"], read_both(rig)) == (VARIABLES_CHANGED, (b"1", b"3"))
        assert (await rig.send("POST", f"{PATH}/apply", {}, "ann")).body["Revision"] == 2
        assert read_both(rig) == (b"3", b"3")
