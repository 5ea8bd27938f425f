"""Enabling cluster backups forgets those in a missing repository only after a confirmation."""

from types import SimpleNamespace

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.cluster.cluster_backups import ClusterBackupHandlers
from shoal_common.api.commands import AttributedCommand
from shoal_common.api.errors import Conflict
from shoal_common.formats import age
from testkit.assertions import raises_code
from tests.unit.manager.volumes.backups.test_restore_combinations import Shop, shop
from tests.unit.manager.volumes.test_cluster_backups import ACCESS, KEY


class MissingRepository(Shop):
    async def check_backup_access(self, _):
        return False

    async def execute(self, command):
        return await super().execute(AttributedCommand(command=command, by="ann"))

    async def post_settings(self, query="", **fields):
        async def read_body(*_, **__):
            return {"Access": to_builtins(ACCESS), "Recipient": age.derive_recipient(KEY), **fields}

        await ClusterBackupHandlers(self, None).enable(SimpleNamespace(query=Query(query), json=read_body))


@pytest.mark.parametrize("query", ["", "dryRun=1"])
async def test_records_of_a_missing_repository_are_erased_only_with_force(query):
    world = MissingRepository(shop())
    await world.post_settings()  # there is nothing to lose yet
    world.finish_run(repository=ACCESS.repository)
    with raises_code(Conflict, "confirm_lost_backups"):
        await world.post_settings(query)
    assert world.volume("shop_data").backup is not None
    await world.post_settings("force=1")
    assert world.volume("shop_data").backup is None


async def test_dry_run_is_audited_only_if_it_returns_stored_credentials():
    world = MissingRepository(shop())
    await world.post_settings()
    before, access = world.now, to_builtins(replace(ACCESS, credentials={"RESTIC_PASSWORD": "generated"}))
    await world.post_settings("dryRun=1")
    assert world.now is before
    await world.post_settings("dryRun=1", Access=access, Reuse="credentials")
    entry = world.now.audit_log[before.audit_log_end]
    assert (entry.actor, "credentials" in entry.action) == ("ann", True)
    assert world.now.cluster == before.cluster
