"""Hostnames and replica names resolve, and a project's service is reachable before it is healthy."""

import pytest

from shoal_common.api.network.endpoint import Backend, Peer, ServiceEndpoint, ServiceNetwork
from tests.unit.worker.data_plane.dns.test_resolver import addresses, decide
from worker.data_plane.dns.resolver import Resolver
from worker.data_plane.dns.wire import encode_ptr_record
from worker.data_plane.plan.service_entries import LocalBackend, NodeContext
from worker.data_plane.plan.service_model import ServiceModel
from worker.data_plane.plan.service_state import NO_SERVICES, with_service_entries
from worker.data_plane.plan.zone import DnsClient, NetworkZone, Zone

ME = Peer(node_id="n1", number=1, addr="192.0.2.1")
NODES = NodeContext(local_peer=ME, peers={"n1": ME}, mesh_subnet="", unreachable=frozenset())


def backend(number, *names, **flags):
    return Backend(
        task_id=f"t{number}", node_id="n1", addresses={"net": f"10.0.1.{number}"}, names=names, **flags
    )


def on_network(*backends, name="db", vip="10.0.1.100", own=(), stack="", replicas=None):
    networks = (ServiceNetwork(network_id="net", vip=vip, replicas=replicas or {}),)
    endpoint = ServiceEndpoint(service_id=name, name=name, stack=stack, networks=networks, backends=backends)
    entries = ServiceModel(endpoint).update({one.task_id: one for one in backends}, dict(own), NODES)
    return with_service_entries(NO_SERVICES, entries).get_network("net")


def resolve(name, *services, stack="", client_service=""):
    names = {owner: own for service in services for owner, own in service.dns_names.items()}
    network = NetworkZone(network_id="net", name="back", services=names)
    client = DnsClient(addresses=("10.0.1.10",), networks=("net",), stack=stack, service_id=client_service)
    zone = Zone(networks={"net": network}, clients=(client,))
    return {int(address.rpartition(".")[2]) for address in addresses(decide(name, zone=zone))}


def test_a_hostname_resolves_before_its_task_is_healthy():
    service = on_network(backend(2, "db-1", "pool", started=True), backend(3, "db-2", "pool", started=True))
    assert [resolve(name, service) for name in ("db-1", "db-2.back", "pool")] == [{2}, {3}, {2, 3}]


def test_a_name_stays_with_the_old_task_while_its_successor_is_prepared_or_starting():
    assert resolve("db-1", on_network(backend(2, "db-1", started=True), backend(3, "db-1"))) == {2}
    old, new = backend(2, "db-1", started=True, ready=True), backend(3, "db-1", started=True)
    assert resolve("db-1", on_network(old, new)) == {2}


def test_a_stateful_replica_resolves_in_both_directions_with_or_without_a_task():
    running = backend(2, "db-1", started=True, container_name="db.1.t2")
    service = on_network(running, replicas={"db-1": "10.0.1.2", "db-2": "10.0.1.3"})
    assert [resolve(name, service) for name in ("db-1", "db-2", "db-2.back")] == [{2}, {3}, {3}]
    zone = Zone(networks={"net": NetworkZone(network_id="net", name="back", services=service.dns_names)})
    for address, name in {"10.0.1.2": "db-1", "10.0.1.3": "db-2", "10.0.1.100": "db"}.items():
        assert Resolver(zone).networks["net"].find_ptr_record(address) == encode_ptr_record(f"{name}.back")


def test_a_stateful_replica_in_the_same_stack_takes_precedence():
    shop = on_network(name="shop_db", stack="shop", replicas={"db-1": "10.0.1.2"})
    blog = on_network(name="blog_db", stack="blog", replicas={"db-1": "10.0.1.3"})
    assert resolve("db-1", shop, blog, stack="shop") == {2}
    assert resolve("blog_db-1", shop, blog, stack="shop") == {3}


def test_a_hostname_never_takes_traffic_from_a_service():
    assert resolve("db", on_network(backend(2, "db", ready=True))) == {100}
    victim = on_network(backend(2, ready=True), vip="")
    other = on_network(backend(3, "db", "tasks.db", ready=True), name="other")
    assert resolve("db", victim, other) == resolve("tasks.db", victim, other) == {2}


def test_a_fallback_gets_traffic_only_while_no_task_is_ready():
    def targets(*backends, own=()):
        return tuple(on_network(*backends, own=own).translations.resolved["10.0.1.100"].backends.ready)

    starting, healthy = backend(2, fallback=True), backend(3, ready=True)
    assert targets(starting, backend(4)) == ("10.0.1.2",)
    assert targets(starting, healthy) == ("10.0.1.3",)
    assert targets(starting, own={"t2": LocalBackend(deregistered=True, address="")}) == ()


@pytest.mark.parametrize(("fields", "winner"), [({"ready": True}, 3), ({"fallback": True}, 2), ({}, 2)])
def test_reserve_ranks_between_ready_and_starting_tasks_and_is_not_listed(fields, winner):
    service = on_network(backend(2, fallback=True, reserve=True), backend(3, **fields))
    assert tuple(service.translations.resolved["10.0.1.100"].backends.ready) == (f"10.0.1.{winner}",)
    assert 2 not in (resolve("tasks.db", service) or ())


def test_tasks_on_standby_are_visible_to_their_peers_and_as_a_last_resort():
    waiting = backend(2, fallback=True, standby=True)
    service = on_network(waiting, backend(3, ready=True), backend(4), vip="")
    for name in ("db", "tasks.db"):
        assert resolve(name, service, client_service="db") == {2, 3}
        assert resolve(name, service, client_service="web") == {3}
    assert resolve("tasks.db", on_network(waiting, backend(4))) == {2}
