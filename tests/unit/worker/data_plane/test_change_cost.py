"""Replacing a task takes the same number of Python calls in a small cluster and in a large one."""

import sys

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import ManualClock
from shoal_common.api.ingress.web import WebProxyConfig, WebSite
from shoal_common.api.network.endpoint import (
    Backend,
    BackendChanges,
    EndpointUpdate,
    OverlayNetwork,
    Peer,
    PeerChanges,
    ServiceEndpoint,
    ServiceNetwork,
)
from shoal_common.api.services.roles import PRIMARY, REPLICA
from shoal_common.api.specs import PortConfig
from testkit.fakes.memory_networks import MemoryNetworks
from tests.unit.worker.data_plane.fake_datapath import FakeDatapath
from worker.data_plane.datapath import ReconcileResult
from worker.data_plane.dns.resolver import Resolver
from worker.data_plane.dns.zone_update import apply_zone_update, diff_zones
from worker.data_plane.kernel.rulesets import diff_tables, find_removed_backends
from worker.data_plane.plan import service_model
from worker.data_plane.plan.desired import EMPTY_KERNEL_PLAN, build_kernel_plan
from worker.data_plane.plan.dns_names import build_zone
from worker.data_plane.plan.encryption import diff_entries
from worker.data_plane.plan.flows import build_flow_queries
from worker.data_plane.plan.node_state import LocalTask
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.plan.zone import Zone
from worker.data_plane.plane import DataPlane

MAX_CALLS_PER_CHANGE = 700
NET = OverlayNetwork(network_id="net", name="net", subnet="10.1.0.0/16", gateway="10.1.0.1", vni=4097)
NETWORKS = {
    "ipv6": replace(NET, ipv6_subnet="fd00:1::/64"),
    "encrypted": replace(NET, options={"encrypted": ""}),
}
SERVICES = {
    "plain": {},
    "affinity": {"affinity": "client-ip"},
    "sticky": {"web": WebSite(ports={80: 8000}, sticky=True)},
    "hostname": {"web": WebSite(ports={80: 8000})},
    "roles": {
        "networks": (ServiceNetwork(network_id="net", role_vips={PRIMARY: "10.1.0.2", REPLICA: "10.1.0.3"}),),
        "primary_ports": (PortConfig(published_port=7000, target_port=80),),
    },
    "ipv6": {"ipv6": True},
    "prefer local": {"prefer_local": True},
    "encrypted": {},
    "one address": {"ports": (PortConfig(published_port=8000, target_port=80, host_ip="192.0.2.1"),)},
    "dnsrr": {"dnsrr": True, "networks": (ServiceNetwork(network_id="net"),)},
}


class PlanningDatapath(FakeDatapath):
    """Computes everything that the kernel datapath and the DNS server do, without sending it anywhere."""

    def __init__(self):
        super().__init__()
        self.tracker, self.plan = ServiceTracker(), EMPTY_KERNEL_PLAN
        self.sent, self.zone, self.resolver = None, Zone(), None
        self.needed_library = False

    async def apply(self, state, bridges, *, data_keys, recheck):
        services, old = self.tracker.update(state, state.view.peers.get("n1")), self.plan
        plan = self.plan = build_kernel_plan(
            state, services, node_id="n1", underlay_mtu=1500, ipv6_relayed_ports=frozenset(), previous=old
        )
        if old.sandboxes:
            before, after = old.sandboxes["client"], plan.sandboxes["client"]
            deltas = diff_tables(old.node_table, plan.node_table), diff_tables(before.table, after.table)
            self.needed_library = any(isinstance(delta, str) for delta in deltas)
            find_removed_backends(before.translations, after.translations)
            build_flow_queries(old.served_ports, plan.served_ports)
            assert old.encryption is None or diff_entries(old.encryption, plan.encryption) is not None
        zone = build_zone(state, services, gateways={"net": NET.gateway}, programmed=())
        if update := diff_zones(self.sent, zone):
            self.zone = apply_zone_update(self.zone, update)
        self.sent, self.resolver = zone, Resolver(self.zone, self.resolver)
        return ReconcileResult(complete=True)


def make_peer(number):
    return Peer(node_id=f"n{number}", number=number, addr=f"192.0.{2 + number // 250}.{number % 250}")


def make_backend(serial, slot, nodes):
    return Backend(
        task_id=f"t{serial}",
        node_id=f"n{1 + slot % nodes}",
        slot=slot,
        ready=True,
        addresses={"net": f"10.1.{10 + serial // 250}.{serial % 250}"},
        container_name=f"web.{slot}.t{serial}",
        names=("shared-hostname",),
        role=PRIMARY if slot == 1 else REPLICA,
    )


async def start(directory, kind, *, nodes, services, replicas):
    datapath = PlanningDatapath()
    plane = DataPlane(datapath, node_id="n1", runtime=directory, engine=MemoryNetworks(), clock=ManualClock())
    endpoints = [
        ServiceEndpoint(
            service_id=f"s{number}",
            name=f"s{number}",
            networks=(ServiceNetwork(network_id="net", vip=f"10.1.1.{number + 1}"),),
            ports=(PortConfig(published_port=8000 + number, target_port=80),),
            backends=tuple(
                make_backend(number * replicas + slot, slot, nodes) for slot in range(1, replicas + 1)
            ),
        )
        for number in range(services)
    ]
    endpoints[0] = replace(endpoints[0], **SERVICES[kind])
    directory.mkdir()
    update = EndpointUpdate(
        version=1,
        complete=True,
        peers=tuple(map(make_peer, range(1, nodes + 1))),
        networks=(NETWORKS.get(kind, NET),),
        services=tuple(endpoints),
        ingress_subnet="10.96.0.0/20",
        # A node that serves HTTP ingress would start HAProxy.
        web=WebProxyConfig(enabled=False),
    )
    await plane.update(update)
    client = LocalTask(
        task_id="client", service_id="", addresses={"net": "10.1.0.9"}, pid=1 << 30, was_ready=True
    )
    await plane.set_attachments({"client": client})
    return plane, datapath


async def record_calls(plane, updates):
    """Return the code object of each Python call, on this thread."""
    calls = []
    sys.setprofile(lambda frame, event, _: calls.append(frame.f_code) if event == "call" else None)
    try:
        for update in updates:
            assert await plane.update(update) == update.version
    finally:
        sys.setprofile(None)
    return calls


async def count_replacement(directory, kind, **shape):
    plane, datapath = await start(directory, kind, **shape)
    old, new = make_backend(3, 3, shape["nodes"]), make_backend(9000, 3, shape["nodes"])
    steps = (
        {"backends": (replace(old, ready=False),)},
        {"backends": (replace(new, ready=False),)},
        {"removed": (old.task_id,)},
        {"backends": (new,)},
    )
    updates = [
        EndpointUpdate(
            version=version, backend_changes=(BackendChanges(service_id="s0", version=version, **step),)
        )
        for version, step in enumerate(steps, 2)
    ]
    size = (directory / "network.state").stat().st_size
    calls = await record_calls(plane, updates)
    assert not datapath.needed_library
    assert (directory / "network.state").stat().st_size == size
    return len(calls)


@pytest.mark.parametrize("kind", SERVICES)
async def test_replacing_a_task_costs_the_same_in_a_large_service(tmp_path, kind):
    small = await count_replacement(tmp_path / "small", kind, nodes=12, services=1, replicas=36)
    large = await count_replacement(tmp_path / "large", kind, nodes=150, services=1, replicas=450)
    assert large < 1.1 * small


async def test_replacing_a_task_costs_the_same_among_many_services(tmp_path):
    small = await count_replacement(tmp_path / "small", "plain", nodes=12, services=12, replicas=5)
    large = await count_replacement(tmp_path / "large", "plain", nodes=200, services=200, replicas=5)
    assert large < 1.1 * small < 4 * MAX_CALLS_PER_CHANGE


async def test_joining_node_recomputes_no_service(tmp_path):
    plane, _ = await start(tmp_path / "node", "plain", nodes=12, services=12, replicas=5)
    join = EndpointUpdate(version=2, peer_changes=PeerChanges(peers=(make_peer(13),)))
    calls = await record_calls(plane, [join])
    assert ServiceTracker.update.__code__ in calls
    assert service_model.ServiceModel.update.__code__ not in calls
