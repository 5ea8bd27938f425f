"""A team member gets the same verdict on their volumes as an administrator."""

from msgspec.structs import replace

from manager.access.teams.scope import filter_snapshot, get_user_scope
from manager.diagnostics.checks.team_problems import build_team_status
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, Mount, TaskSpec
from shoal_common.api.storage.backup_settings import BACKUP_KEYS_LABEL, BACKUP_REPOSITORY_LABEL
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World, web


def test_member_is_not_told_that_a_configured_repository_is_missing():
    world = World()
    cluster = world.now.cluster
    spec = replace(cluster.spec, labels={BACKUP_REPOSITORY_LABEL: "/hidden", BACKUP_KEYS_LABEL: "keys"})
    teams = Teams(teams=(Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),))
    world.do(Put(object=replace(cluster, spec=spec, teams=teams), base=cluster.version))
    container = ContainerSpec(image="a", mounts=(Mount(type="volume", source="shop_data", target="/data"),))
    world.create(
        web(name="shop_db", labels={STACK_LABEL: "shop"}, task_template=TaskSpec(container_spec=container))
    )
    world.settle()
    scope = get_user_scope(world.now.cluster, "ann")
    seen = build_team_status(world.now, filter_snapshot(world.now, scope), scope, at=0)
    (own,), (full,) = (
        [note for note in summary.notes if note.code == "backup_not_scheduled"]
        for summary in (seen, status(world.now, at=0))
    )
    assert own.reason == full.reason
    assert "/hidden" not in repr(seen)
