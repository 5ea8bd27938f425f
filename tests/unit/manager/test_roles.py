"""Roles from the store to a node's data plane, and in dependencies, diagnostics and task lists."""

import pytest
from msgspec.structs import replace

from manager.diagnostics.checks.services.roles import NO_PRIMARY_GRACE_PERIOD
from manager.dispatcher.service_endpoints import build_service_endpoint
from manager.queries.lifecycle.dependencies import get_wait_reason
from node_agent.docker_api.resources.views.task_views import task_to_brief_json, task_to_json
from shoal.cli.views.role_column import add_role_column
from shoal.cli.views.task_table import LISTING
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.ingress.web import WebSite
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.objects import Network
from shoal_common.api.services.extensions import Dependency, Extensions, Readiness
from shoal_common.api.specs import SECOND, EndpointSpec, NetworkAttachmentConfig, NetworkSpec, PortConfig
from shoal_common.api.states import NodeState, TaskState
from tests.remedies.admission import of_service, status
from tests.unit.manager.orchestrator.conftest import World, web
from worker.data_plane.plan.roles import find_valid_destinations
from worker.data_plane.plan.service_entries import LocalBackend, NodeContext
from worker.data_plane.plan.service_model import ServiceModel

PEERS = {f"n{n}": Peer(node_id=f"n{n}", number=n, addr=f"192.0.2.{n}") for n in (1, 2, 3, 4)}
OPTIONS = Extensions(primary=Readiness(test=("HTTP", "8008/primary")), publish_primary=("5432",))


@pytest.fixture
def world():
    world = World()
    world.do(Put(object=Network(id="ingress", spec=NetworkSpec(name="ingress", ingress=True))))
    world.network()
    spec = web(replicas=3)
    networks = (NetworkAttachmentConfig(target="net1", aliases=("DB",)),)
    ports = tuple(PortConfig(target_port=port, published_port=port) for port in (5432, 8008))
    spec = replace(
        spec,
        task_template=replace(spec.task_template, networks=networks),
        endpoint_spec=EndpointSpec(ports=ports),
    )
    world.create(spec, extensions=OPTIONS)
    world.settle()
    return world


def slot(world, number):
    return next(task for task in world.now.tasks_of("s1").values() if task.slot == number)


def report(world, number, **fields):
    task = slot(world, number)
    world.do(TaskChange(id=task.id, status=replace(task.status, **fields)))


def entries(world, node_id="n4", local=()):
    nodes = NodeContext(
        local_peer=PEERS[node_id], peers=PEERS, mesh_subnet="10.9.0.0/20", unreachable=frozenset()
    )
    service = build_service_endpoint(world.now, "s1")
    backends = {backend.task_id: backend for backend in service.backends}
    return ServiceModel(service).update(backends, dict(local), nodes)["s1"]


def routed(world, name):
    """Return the slots that a name's VIP sends new connections to."""
    network = entries(world).on_networks["net1"]
    (vip,) = network.dns_names.names[name].vips
    addresses = network.translations[vip].backends.eligible
    return {
        task.slot
        for task in world.now.tasks_of("s1").values()
        if task.attachments[0].address.split("/")[0] in addresses
    }


def role_problems(world, after=0):
    problems = status(world.now, at=world.at.wall + after).problems
    return [problem for problem in problems if "primar" in problem.code]


def test_each_name_routes_to_the_ready_tasks_with_its_role(world):
    assert (routed(world, "web-primary"), routed(world, "web-replicas")) == (set(), set())
    report(world, 1, primary=True)
    report(world, 2, replica=True)
    assert [routed(world, name) for name in ("web", "db-primary", "db-replicas")] == [{1, 2, 3}, {1}, {2}]
    report(world, 1, ready=False)
    report(world, 2, ready=False)
    assert (routed(world, "web-primary"), routed(world, "web-replicas")) == (set(), set())


def test_role_vips_are_reserved_until_the_check_is_removed(world):
    used = len(world.now.addresses("net1"))
    (vip,) = world.now.services["s1"].endpoint.virtual_ips
    assert len({vip.addr, *vip.role_addrs.values()}) == 3
    report(world, 1, primary=True)
    world.update(world.now.services["s1"].spec, extensions=Extensions())
    world.settle()
    assert len(world.now.addresses("net1")) == used - 2
    assert "web-primary" not in entries(world).on_networks["net1"].dns_names.names
    assert "Role" not in task_to_json(slot(world, 1), world.now)["Shoal"]


def test_a_conflict_is_reported_and_routes_to_neither_until_one_node_is_down(world):
    report(world, 1, primary=True)
    report(world, 2, primary=True)
    assert (routed(world, "web-primary"), routed(world, "web-replicas")) == (set(), set())
    (problem,) = role_problems(world)
    assert (problem.code, problem.details["tasks"]) == ("multiple_primaries", ["web.1", "web.2"])
    world.change_node(slot(world, 1).node_id, state=NodeState.DOWN)
    assert (routed(world, "web-primary"), role_problems(world)) == ({2}, [])


def test_only_a_lasting_absence_of_a_primary_is_a_problem(world):
    report(world, 1, primary=True)
    world.time += 3600
    report(world, 1, primary=False, demoted_at=world.at.wall, primary_error="timed out after 2 s")
    assert role_problems(world, NO_PRIMARY_GRACE_PERIOD - SECOND) == []
    assert "no_primary" in [cause.code for cause in of_service(world.now, world.now.services["s1"]).causes]
    (problem,) = role_problems(world, NO_PRIMARY_GRACE_PERIOD + SECOND)
    assert problem.code == "no_primary"
    assert "timed out" in problem.reason


def test_a_stopping_primary_keeps_its_connections_and_gets_no_new_ones(world):
    report(world, 1, primary=True)
    task = slot(world, 1)
    world.do(TaskChange(id=task.id, desired_state=TaskState.SHUTDOWN))
    assert routed(world, "web-primary") == set()
    port = next(port for port in entries(world).published if port.port == 5432)
    assert (port.remote, list(port.primaries)) == ({}, [task.id])


def test_a_primary_only_port_never_falls_back_to_a_replica(world):
    report(world, 1, primary=True)
    replica = slot(world, 2)
    draining = LocalBackend(deregistered=True, was_ready=True, address="10.0.0.9")
    ports = {port.port: port for port in entries(world, replica.node_id, {replica.id: draining}).published}
    assert (len(ports[5432].remote), ports[5432].peer_destinations) == (1, ())
    assert (len(ports[8008].remote), ports[8008].peer_destinations) == (2, ("10.0.0.9",))


def test_http_ingress_to_the_target_of_a_primary_only_port_reaches_only_the_primary(world):
    service = world.now.services["s1"]
    endpoint = replace(service.endpoint, web=WebSite(ports={5432: 29001, 8008: 29002}))
    world.do(Put(object=replace(service, endpoint=endpoint), base=service.version))
    built = build_service_endpoint(world.now, "s1")
    assert [port.published_port for port in built.primary_ports] == [5432, 29001]
    assert [port.published_port for port in built.ports] == [8008, 29002]


@pytest.mark.parametrize(
    ("before", "after", "valid"),
    [
        ({"a": "1"}, {"a": "1", "b": "2"}, None),
        ({"a": "1", "b": "2"}, {"b": "2"}, {"2"}),
        ({"a": "1"}, {"b": "1"}, set()),
        (None, {"b": "2"}, {"2"}),
        ({"a": "1"}, None, None),
    ],
)
def test_connections_are_reset_only_if_a_claim_ends_or_the_past_is_unknown(before, after, valid):
    assert find_valid_destinations(before, after) == valid


def test_a_healthy_dependency_has_a_primary(world):
    depends_on = (Dependency(service="web", condition="service_healthy"),)
    world.create(replace(web(), name="app"), "s2", extensions=Extensions(depends_on=depends_on))
    world.settle()
    assert "primary" in get_wait_reason(world.now, world.now.services["s2"])
    report(world, 1, primary=True)
    world.settle()
    assert [task.state for task in world.now.tasks_of("s2").values()] == [TaskState.RUNNING]


def test_a_sidecar_does_not_wait_for_the_primary_that_it_may_have_to_elect(world):
    depends_on = (Dependency(service="web", condition="service_healthy"),)
    extensions = Extensions(depends_on=depends_on, companion_of="web")
    world.create(web(replicas=3, name="sentinel"), "s2", extensions=extensions)
    world.settle()
    assert len(world.running("s2")) == 3


def test_task_lists_have_a_role_column_only_if_a_task_has_a_role(world):
    report(world, 1, primary=True)
    report(world, 2, replica=True)
    tasks = [task_to_brief_json(slot(world, number), world.now) for number in (1, 2, 3)]
    listing, rows = add_role_column(LISTING, [{}] * 3, tasks, "", after="Node")
    assert "Role" in listing.default_fields
    assert [row["Role"] for row in rows] == ["primary", "replica", "unknown"]
    assert add_role_column(LISTING, [{}], [{}], "json", after="Node") == (LISTING, [{}])
    assert add_role_column(LISTING, [{}], [{}], "{{.Role}}", after="Node")[1] == [{"Role": ""}]
