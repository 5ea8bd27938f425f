"""Shared fixtures for dispatcher tests."""

import pytest

from shoal_common.api.changes import Put
from shoal_common.api.objects import Network, Node, Service
from shoal_common.api.specs import NetworkSpec, ServiceSpec
from testkit.snapshots import new_cluster
from tests.unit.manager.dispatcher.sessions import Swarm


@pytest.fixture
async def swarm() -> Swarm:
    swarm = Swarm()
    await swarm.put(
        Put(object=new_cluster(id="c1")),
        Put(object=Node(id="n1")),
        Put(object=Node(id="n2")),
        Put(
            object=Network(
                id="net1", spec=NetworkSpec(name="front"), subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097
            )
        ),
    )
    await swarm.put(Put(object=Service(id="s1", spec=ServiceSpec(name="web"))))
    return swarm
