"""A stopping task reaches the tasks that served a service last, and other tasks don't."""

from random import Random
from socket import inet_ntoa

import dns.message
import pytest
from msgspec.structs import replace

from manager.dispatcher.service_endpoints import drain_endpoint
from shoal_common.api.network.endpoint import Backend, OverlayNetwork, Peer, ServiceEndpoint, ServiceNetwork
from worker.data_plane.dns import wire
from worker.data_plane.dns.resolver import Answer, Resolver
from worker.data_plane.plan.desired import build_kernel_plan
from worker.data_plane.plan.dns_names import build_zone
from worker.data_plane.plan.node_state import (
    EndpointView,
    LocalTask,
    NodeNetworkState,
    with_stopping,
    with_view,
)
from worker.data_plane.plan.service_state import ServiceTracker

GATEWAY, VIP, PRIMARY_VIP, ADDRESS = "10.0.1.1", "10.0.1.2", "10.0.1.3", "10.0.1.4"
CLIENTS = {"stopping": "10.0.1.8", "running": "10.0.1.9"}
PEER = Peer(node_id="me", number=1, addr="10.99.0.1")
NETWORK = OverlayNetwork(network_id="n", name="net", subnet="10.0.1.0/24", gateway=GATEWAY, vni=4097)
TASK = Backend(task_id="t1", node_id="other", ready=True, addresses={"n": ADDRESS}, role="primary")
DB = ServiceEndpoint(
    service_id="s",
    name="shop_db",
    networks=(ServiceNetwork(network_id="n", vip=VIP, aliases=("db",), role_vips={"primary": PRIMARY_VIP}),),
    backends=(TASK,),
)


def stop(**changes):
    return replace(DB, backends=(replace(TASK, ready=False, **changes),))


def reach(client, name, *history):
    """Return the tasks that a name leads to, after the database's endpoint has gone through `history`."""
    tasks = {
        key: LocalTask(task_id=key, service_id="app", addresses={"n": address}, pid=1)
        for key, address in CLIENTS.items()
    }
    state, tracker = with_stopping(NodeNetworkState(tasks=tasks), "stopping"), ServiceTracker()
    for endpoint in (DB, *history):
        view = EndpointView(
            peers={"me": PEER}, networks={"n": NETWORK}, services={"s": endpoint} if endpoint else {}
        )
        state = with_view(state, view)
        services = tracker.update(state, PEER)
    resolver = Resolver(build_zone(state, services, gateways={"n": GATEWAY}, programmed=tasks))
    query = wire.parse_query(dns.message.make_query(name, "A").to_wire())
    answer = resolver.resolve(query, CLIENTS[client], GATEWAY, Random(0))
    [vips] = (
        build_kernel_plan(state, services, node_id="me", underlay_mtu=1500).sandboxes[client].translations
    )
    addresses = [inet_ntoa(record[-4:]) for record in answer.records] if isinstance(answer, Answer) else []
    return [
        task
        for address in addresses
        for task in (vips[address].backends.ready if address in vips else [address])
    ]


@pytest.mark.parametrize("name", ["db", "shop_db.net", "tasks.db", "db-primary"])
@pytest.mark.parametrize(
    "history",
    [(stop(),), (drain_endpoint(DB),), (stop(), drain_endpoint(DB))],
    ids=["stopped", "removed", "both"],
)
def test_only_stopping_task_reaches_stopping_service(name, history):
    assert reach("stopping", name, *history) == [ADDRESS]
    assert reach("running", name, *history) == []


@pytest.mark.parametrize("end", [None, replace(DB, backends=()), stop(node_lost=True), stop(addresses={})])
def test_task_that_has_ended_is_forgotten(end):
    assert reach("stopping", "db", stop(), end) == []


def test_ready_replacement_takes_over():
    new = replace(TASK, task_id="t2", addresses={"n": "10.0.1.5"})
    assert reach("stopping", "db", stop(), replace(DB, backends=(*stop().backends, new))) == ["10.0.1.5"]


def test_demoted_primary_gets_no_writes():
    assert reach("stopping", "db-primary", stop(role="replica")) == []
