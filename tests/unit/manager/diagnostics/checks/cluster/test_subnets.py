"""`status` reports a WireGuard mesh that hides a part of the nodes' private network."""

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from testkit.snapshots import new_cluster
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World


@pytest.mark.parametrize(("mesh", "conflicts"), [("10.0.32.0/20", 1), ("10.72.0.0/20", 0)])
def test_a_mesh_in_another_zone_is_reported(mesh, conflicts):
    world = World(nodes=1)
    node, cluster = world.now.nodes["n1"], world.now.cluster or new_cluster()
    description = replace(node.description, subnets=("10.0.0.0/20", mesh))
    world.do(Put(object=replace(node, description=description), base=node.version))
    world.do(Put(object=replace(cluster, wireguard=mesh), base=cluster.version))
    report = status(world.now, at=world.at.wall)
    found = [one for one in (*report.problems, *report.notes) if one.type_key == "subnet-conflict"]
    assert [mesh in one.reason and "WireGuard" in one.remediation.text for one in found] == [True] * conflicts
