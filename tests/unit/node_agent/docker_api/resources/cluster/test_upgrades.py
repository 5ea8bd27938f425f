"""With autolock, an upgrade continues after the managers were upgraded manually, and exposes no secrets."""

import hashlib
import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.cluster.upgrades import UpgradeHandlers
from node_agent.upgrade.snapshots import ManagerUpgradeStorage
from shoal_common.aio.clock import SystemClock
from shoal_common.api.changes import Put
from shoal_common.api.commands import UpgradeCluster
from shoal_common.api.operations.upgrades import Installation
from shoal_common.api.states import NodeState
from tests.unit.manager.maintenance.test_upgrade import PACKAGE, UpgradeWorld


class Swarm(UpgradeWorld):
    def managers(self):
        return {}

    def generate_id(self):
        return "request"

    async def read(self):
        return self.now

    async def execute(self, command):
        self.request(UpgradeCluster, package=command.package, nodes=command.nodes)
        return self.operation


@pytest.mark.parametrize(("autolock", "pending", "snapshots"), [(True, ("n2",), 0), (False, ("n1", "n2"), 1)])
async def test_autolock_skips_a_manually_upgraded_manager_and_the_snapshot(
    tmp_path, autolock, pending, snapshots
):
    swarm = Swarm(nodes=3, managers=1)
    swarm.change_node("n3", state=NodeState.DOWN)
    swarm.describe("n1", installation=Installation(version=PACKAGE.version))
    cluster = swarm.now.cluster
    encryption = replace(cluster.spec.encryption_config, auto_lock_managers=autolock)
    spec = replace(cluster.spec, encryption_config=encryption)
    swarm.do(Put(object=replace(cluster, spec=spec), base=cluster.version))
    saved = []

    class Storage(ManagerUpgradeStorage):
        async def save_snapshot(self, snapshot):
            saved.append(snapshot)
            return "path"

    async def read(max_bytes):
        return b"package"

    query = Query(
        f"version={PACKAGE.version}&buildID={'a' * 12}&featureLevel={PACKAGE.feature_level}"
        f"&sha256={hashlib.sha256(b'package').hexdigest()}"
    )
    handlers = UpgradeHandlers(swarm, Storage(tmp_path, SystemClock()))
    response = await handlers.start(SimpleNamespace(query=query, read=read))
    assert (swarm.operation.pending, len(saved)) == (pending, snapshots)
    assert json.loads(response.body)["Unavailable"] == ["n3"]
