"""On a macvlan network, an address belongs to a slot, and only one of its tasks runs at a time."""

from itertools import count

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.diagnostics.checks.cluster.subnets import check_subnets
from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.service_endpoints import build_service_endpoint
from manager.queries.services.lan import find_lan_nodes
from manager.scheduler.explain import explain_rejections
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    AttachContainer,
    CreateNetwork,
    CreateService,
    RebalanceService,
    RemoveNetwork,
    UpdateService,
)
from shoal_common.api.errors import ShoalError
from shoal_common.api.labels import DRAIN_ORDER
from shoal_common.api.network.lan import LanLinks, find_parent
from shoal_common.api.objects import JobStatus, Rebalance
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import (
    IPAM,
    ConfigFrom,
    EndpointSpec,
    GlobalMode,
    IPAMConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ReplicatedJobMode,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from testkit.assertions import mentions, raises_code
from tests.unit.manager.orchestrator.conftest import World, web

SUBNET, FIXED = "192.168.1.0/24", "192.168.1.53"
MAC = RunOptions(mac_address="02:00:00:00:00:53")


def dns(image="a", replicas=1, **fields):
    return web(image, replicas, networks=(NetworkAttachmentConfig(target="lan"),), **fields)


def fixed(address=FIXED, **options):
    return Extensions(network_ip={"lan": address}, **options)


def network(ip_range="192.168.1.64/28", **fields):
    ipam = IPAM(config=(IPAMConfig(subnet=SUBNET, ip_range=ip_range),))
    defaults = {"name": "lan", "driver": "macvlan", "ipam": ipam, "options": {"parent": "eth0"}}
    return NetworkSpec(**defaults | fields)


class Lan(World):
    """A cluster with the network `lan`. Fails as soon as two tasks on live nodes may have one address."""

    def __init__(self, nodes=2, ip_range="192.168.1.64/28"):
        self._requests = count(1)
        super().__init__(nodes)
        self.request(CreateNetwork(id="lan", spec=network(ip_range)))

    def add_node(self, node_id, **labels):
        super().add_node(node_id, **labels)
        self.describe(node_id, LanLinks(addresses={"eth0": (f"192.168.1.1{node_id[1:]}/24",)}))

    def describe(self, node_id, links):
        node = self.now.nodes[node_id]
        description = replace(node.description, lan=links, subnets=(SUBNET,))
        self.do(Put(object=replace(node, description=description), base=node.version))

    def do(self, *changes):
        super().do(*changes)
        started = [
            attachment.address
            for task in self.now.tasks.values()
            if TaskState.STARTING <= task.state <= TaskState.RUNNING
            if self.now.nodes[task.node_id].is_responsive
            for attachment in task.attachments
        ]
        assert len(started) == len(set(started))

    def request(self, command):
        admission = admit(self.now, command)
        self.do(*admission.changes)
        self.wait(10, step=5)
        return admission.warnings

    def deploy(self, spec, extensions=None, service_id="s1"):
        fields = {"id": service_id, "spec": spec, "extensions": extensions or Extensions()}
        if service_id not in self.now.services:
            return self.request(CreateService(**fields))
        version = self.now.services[service_id].spec_version
        return self.request(UpdateService(**fields, version=version, request_id=f"r{next(self._requests)}"))

    def addresses(self, service_id="s1"):
        return [task.attachments[0].address.partition("/")[0] for task in self.running(service_id)]


# -- order ---------------------------------------------------------------------------------------------------
def test_a_start_first_update_stops_first_and_keeps_the_addresses():
    lan, config = Lan(), UpdateConfig(order="start-first")
    lan.deploy(dns(replicas=2, update_config=config))
    lan.deploy(dns("b", replicas=2, update_config=config))
    lan.wait(30, step=5)
    assert (lan.images(), lan.addresses()) == (["b", "b"], ["192.168.1.64", "192.168.1.65"])


@pytest.mark.parametrize("labels", [{}, {DRAIN_ORDER: "start-first"}])
def test_a_drain_stops_first(labels):
    lan = Lan()
    lan.deploy(dns(update_config=UpdateConfig(order="start-first")), fixed())
    (old,) = lan.running()
    lan.change_node(old.node_id, availability=Availability.DRAIN, **labels)
    lan.wait(10)
    assert lan.running()[0].node_id != old.node_id
    assert lan.addresses() == [FIXED]


def test_a_rebalance_is_refused_and_an_automatic_one_moves_nothing():
    lan = Lan(nodes=1)
    lan.deploy(dns(replicas=2))
    lan.add_node("n2")
    with raises_code(ShoalError, "lan_service"):
        lan.request(RebalanceService(id="s1", request_id="r"))
    service = lan.now.services["s1"]
    lan.do(Put(object=replace(service, rebalance=Rebalance(moves_left=2)), base=service.version))
    lan.settle()
    assert [task.node_id for task in lan.running()] == ["n1", "n1"]


# -- addresses -----------------------------------------------------------------------------------------------
def test_the_service_has_no_vip_and_the_lan_is_no_conflict():
    lan = Lan()
    assert not lan.deploy(dns(endpoint_spec=EndpointSpec(mode="dnsrr")), fixed())
    assert not lan.deploy(dns(), fixed())
    (attached,) = build_service_endpoint(lan.now, "s1").networks
    assert (attached.vip, attached.replicas, [*check_subnets(lan.now)]) == ("", {}, [])


@pytest.mark.parametrize("extensions", [Extensions(), fixed("192.168.1.64")], ids=["range_of_one", "fixed"])
def test_a_lost_task_does_not_keep_the_address_from_its_successor_or_from_a_new_service(extensions):
    lan = Lan(nodes=3, ip_range="192.168.1.64/32")
    lan.deploy(dns(), extensions)
    lan.change_node(lan.running()[0].node_id, state=NodeState.DOWN)
    lan.wait(10)
    assert lan.addresses() == ["192.168.1.64"]
    lan.remove()
    lan.settle()
    lan.deploy(dns(), extensions, "s2")
    assert lan.addresses("s2") == ["192.168.1.64"]


def test_a_stopping_task_on_a_live_node_keeps_its_address():
    lan = Lan()
    lan.deploy(dns(), fixed())
    script, lan.script = lan.script, lambda task: script(task) if task.is_desired else None
    lan.remove()
    lan.deploy(dns(), fixed(), "s2")
    assert mentions(lan.now.services["s2"].pending_reason, FIXED)
    lan.script = script
    lan.settle()
    assert lan.addresses("s2") == [FIXED]


def test_the_network_is_created_again_while_a_lost_task_keeps_the_removed_one():
    lan = Lan()
    with raises_code(ShoalError, "subnet_overlap"):
        lan.request(CreateNetwork(id="other", spec=network(name="other")))
    lan.deploy(dns(), fixed())
    lan.change_node(lan.running()[0].node_id, state=NodeState.DOWN)
    lan.remove()
    lan.settle()
    lan.request(RemoveNetwork(id="lan"))
    lan.request(CreateNetwork(id="again", spec=network()))
    assert lan.now.networks["lan"].pending_delete
    spec = web(networks=(NetworkAttachmentConfig(target="again"),))
    lan.deploy(spec, Extensions(network_ip={"again": FIXED}), "s2")
    assert lan.addresses("s2") == [FIXED]


def test_the_last_replica_keeps_its_address_in_any_slot():
    lan = Lan(nodes=3)
    lan.deploy(dns(replicas=3))
    *others, last = lan.running()
    for task in others:
        lan.report(task.id, TaskState.FAILED)
    lan.scale(1)
    lan.wait(10)
    assert [task.slot for task in lan.running()] == [last.slot] == [3]
    assert lan.now.services["s1"].endpoint.replica_addresses == {"lan": {3: "192.168.1.66/24"}}
    for spec in (dns("b"), dns("b", replicas=0), dns("b")):
        lan.deploy(spec)
    assert lan.addresses() == ["192.168.1.66"]


def test_a_changed_address_replaces_the_task_and_a_rollback_restores_it():
    lan = Lan()
    lan.deploy(dns(), fixed())
    lan.deploy(dns(), fixed("192.168.1.54"))
    assert lan.addresses() == ["192.168.1.54"]
    lan.request(UpdateService(id="s1", spec=dns(), version=lan.now.version, rollback=True, request_id="back"))
    assert lan.addresses() == [FIXED]
    lan.deploy(dns(replicas=2))
    assert lan.addresses() == [FIXED, "192.168.1.64"]


def test_without_a_range_the_nodes_addresses_are_skipped_and_a_warning_names_dhcp():
    lan = Lan(ip_range="")
    assert any("DHCP" in warning for warning in lan.deploy(dns(replicas=10)))
    assert len({*lan.addresses()} - {"192.168.1.1", "192.168.1.11", "192.168.1.12"}) == 10
    assert not lan.deploy(dns("b", replicas=10))


def test_a_job_does_not_get_the_mac_address_that_it_inherits():
    lan = Lan()
    lan.deploy(dns(), fixed(run=MAC))
    job = dns(name="hook", mode=ServiceMode(replicated_job=ReplicatedJobMode(total_completions=1)))
    lan.create(job, "hook", extensions=Extensions(run=MAC), job_status=JobStatus())
    lan.settle()
    assigned = [
        build_assigned_task(lan.now, lan.tasks(key)[0], previous=None, version=0) for key in ("s1", "hook")
    ]
    assert [task.run.mac_address for task in assigned] == [MAC.mac_address, ""]


# -- nodes ---------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("addresses", "configs", "requested", "parent"),
    [
        ({"eth0": ("192.168.1.2/24",), "br0": ("192.168.1.3/24",)}, {}, "eth0", "eth0"),
        ({"enp1s0": ("192.168.1.2/24",)}, {}, "eth0", "enp1s0"),
        ({"eth0": ("10.0.0.2/24",), "eth1": ("192.168.1.2/24",)}, {}, "eth0", "eth1"),
        ({"eth0": ("192.168.1.2/24",), "eth1": ()}, {}, "eth1", "eth1"),
        ({"eth0": ("192.168.1.2/24",), "eth1": ("10.0.0.2/24",)}, {"config": "eth1"}, "eth0", "eth1"),
        ({"eth0": ("10.0.0.2/24",)}, {}, "eth0.20", "eth0.20"),
        ({"ens3": ("10.0.0.2/24",)}, {}, "eth0", ""),
    ],
)
def test_choice_of_the_parent(addresses, configs, requested, parent):
    spec = network(options={"parent": requested}, config_from=ConfigFrom(network="config"))
    assert find_parent(LanLinks(addresses=addresses, configs=configs), spec, SUBNET) == parent


def test_only_nodes_on_the_lan_get_tasks():
    lan = Lan(nodes=4)
    elsewhere = LanLinks(addresses={"eth0": ("10.0.0.2/24",)})
    for node_id, links in {"n1": None, "n2": LanLinks(), "n3": elsewhere}.items():
        lan.describe(node_id, links)
    lan.deploy(dns(replicas=4))
    assert [task.node_id for task in lan.running()] == ["n4"] * 4
    lan.change_node("n4", availability=Availability.DRAIN)
    lan.wait(10)
    waiting = next(task for task in lan.wanted() if task.state is TaskState.PENDING)
    assert mentions(waiting.status.err, "macvlan", 3)
    reasons = {each.node_id: each.reasons[0] for each in explain_rejections(lan.now, waiting)}
    assert "Docker Engine" in reasons["n1"]
    assert "no interface" in reasons["n2"]
    # If no host has an address in the subnet, only the name is left.
    lan.describe("n4", None)
    assert find_lan_nodes(lan.now, network()) == {"n3"}


# -- refusals ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"driver": "ipvlan"}, "invalid_value"),
        ({"ipam": None}, "missing_field"),
        ({"internal": True}, "conflicting_fields"),
        ({"ingress": True}, "conflicting_fields"),
        ({"options": {"encrypted": ""}}, "conflicting_fields"),
        ({"options": {"macvlan_mode": "passthru"}}, "conflicting_fields"),
    ],
)
def test_refused_network(fields, code):
    with raises_code(ShoalError, code):
        admit(Lan().now, CreateNetwork(id="new", spec=network(name="new", **fields)))


def test_a_network_needs_a_capable_node():
    world, command = World(), CreateNetwork(id="lan", spec=network())
    with raises_code(ShoalError, "unsupported_engine"):
        admit(world.now, command)


HOST_PORT = EndpointSpec(ports=(PortConfig(target_port=53, published_port=53, publish_mode="host"),))


@pytest.mark.parametrize(
    ("spec", "extensions", "code"),
    [
        (dns(replicas=2), fixed(), "conflicting_fields"),
        (dns(replicas=2), Extensions(run=MAC), "conflicting_fields"),
        (dns(mode=ServiceMode(global_=GlobalMode())), fixed(), "conflicting_fields"),
        (dns(), fixed(autoscale=Autoscale(min=1, max=2, connections=5)), "conflicting_fields"),
        (dns(replicas=2), Extensions(update_canary="1"), "conflicting_fields"),
        (dns(replicas=2), Extensions(rebalance=1), "conflicting_fields"),
        (dns(endpoint_spec=HOST_PORT), Extensions(), "conflicting_fields"),
        (dns(), fixed("192.168.1.1"), "address_in_use"),
        (dns(), fixed("192.168.1.11"), "address_in_use"),
        (dns(), fixed("192.168.1.255"), "address_in_use"),
    ],
)
def test_refused_service(spec, extensions, code):
    lan = Lan()
    with raises_code(ShoalError, code) as caught:
        lan.deploy(spec, extensions)
    assert "lan" in str(caught.value)


def test_a_standalone_container_is_refused():
    lan = Lan()
    stored = lan.now.networks["lan"]
    lan.do(Put(object=replace(stored, spec=network(attachable=True)), base=stored.version))
    with raises_code(ShoalError, "network_not_attachable"):
        lan.request(AttachContainer(id="c1", node_id="n1", network="lan"))
