"""On a macvlan network, an address belongs to a slot, and only one of its tasks runs at a time."""

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_ORDER
from shoal_common.api.objects import Rebalance
from shoal_common.api.specs import IPAM, IPAMConfig, NetworkAttachmentConfig, UpdateConfig
from shoal_common.api.states import Availability, TaskState
from tests.unit.manager.orchestrator.conftest import World, web

SUBNET = "192.168.1.0/24"


def dns(image="a", replicas=1, **fields):
    return web(image, replicas, networks=(NetworkAttachmentConfig(target="lan"),), **fields)


class Lan(World):
    """A cluster with the network `lan`. Fails as soon as two tasks of a slot may be running."""

    def __init__(self, nodes=2, ip_range="192.168.1.64/28"):
        super().__init__(nodes)
        self.network(
            "lan", driver="macvlan", ipam=IPAM(config=(IPAMConfig(subnet=SUBNET, ip_range=ip_range),))
        )
        self.settle()

    def do(self, *changes):
        super().do(*changes)
        started = [
            (task.service_id, task.slot)
            for task in self.now.tasks.values()
            if TaskState.STARTING <= task.state <= TaskState.RUNNING
            if self.now.nodes[task.node_id].is_responsive
        ]
        assert len(started) == len(set(started))


# -- order ---------------------------------------------------------------------------------------------------
def test_a_start_first_update_stops_first():
    lan, config = Lan(), UpdateConfig(order="start-first")
    lan.create(dns(update_config=config))
    lan.settle()
    lan.update(dns("b", update_config=config))
    lan.wait(10)
    assert lan.images() == ["b"]


@pytest.mark.parametrize("labels", [{}, {DRAIN_ORDER: "start-first"}])
def test_a_drain_stops_first(labels):
    lan = Lan()
    lan.create(dns(update_config=UpdateConfig(order="start-first")))
    lan.settle()
    (old,) = lan.running()
    lan.change_node(old.node_id, availability=Availability.DRAIN, **labels)
    lan.wait(10)
    (new,) = lan.running()
    assert new.node_id != old.node_id


def test_a_rebalance_moves_nothing():
    lan = Lan(nodes=1)
    lan.create(dns(replicas=2))
    lan.settle()
    lan.add_node("n2")
    service = lan.now.services["s1"]
    lan.do(Put(object=replace(service, rebalance=Rebalance(moves_left=2)), base=service.version))
    lan.settle()
    assert [task.node_id for task in lan.running()] == ["n1", "n1"]
