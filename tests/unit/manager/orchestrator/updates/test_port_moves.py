"""While an update changes a container port, each task receives traffic on the port that it listens on."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.service_endpoints import build_service_endpoint
from manager.web.port_moves import warn_interrupted_ports
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import EndpointSpec, PortConfig, UpdateConfig
from tests.unit.manager.orchestrator.conftest import web
from tests.unit.manager.orchestrator.starts.test_port_history import ListeningWorld
from worker.data_plane.plan.protocols import resolve_site

ROUTE = WebRoute(host="a.example")


def spec(image, port=0, **fields):
    ports = (PortConfig(protocol="tcp", published_port=8080, target_port=port, publish_mode="ingress"),)
    endpoint = EndpointSpec(ports=ports if port else ())
    update = UpdateConfig(parallelism=1, order="start-first")
    return replace(web(image, 1, endpoint_spec=endpoint, update_config=update), **fields)


def routed(port, *others, **fields):
    return Extensions(web=Web(routes=(replace(ROUTE, port=port), *others), **fields))


def deploy(image="good", port=80, extensions=None):
    world = ListeningWorld()
    world.deploy(spec(image, port), extensions=extensions or Extensions())
    return world


def get_targets(world):
    """Return the container ports to which the nodes send each image's traffic."""
    endpoint = build_service_endpoint(world.now, "s1")
    return {
        world.image(world.now.tasks[backend.task_id]): {
            backend.target_ports.get(f"{port.published_port}/tcp", port.target_port)
            for port in endpoint.ports
        }
        for backend in endpoint.backends
    }


def test_old_task_keeps_its_ports_and_probe_until_it_is_replaced():
    probe = Readiness(test=("TCP", "80"))
    world = deploy(extensions=replace(routed(80), readiness=probe))
    loopback_port = world.now.services["s1"].endpoint.web.ports[80]
    for image, port in (("slow", 81), ("slower", 82)):
        extensions = replace(routed(port), readiness=Readiness(test=("TCP", str(port))))
        assert world.deploy(spec(image, port), extensions=extensions) == ["good"]
        assert get_targets(world) == {"good": {80}, image: {port}}
        assert world.now.services["s1"].endpoint.web.ports == {port: loopback_port}
    [old] = [task for task in world.wanted() if task.is_ready]
    assigned = build_assigned_task(world.now, old, previous=None, version=1)
    assert (assigned.listen_ports, assigned.required_ports, assigned.readiness) == ((80,), (80,), probe)


def test_new_task_must_open_the_new_port():
    world = deploy()
    assert world.deploy(spec("broken", 81)) == ["good"]


@pytest.mark.parametrize("is_routed", [False, True])
def test_rollback_never_sends_the_old_task_to_the_new_port(is_routed):
    def state(image, port):
        return spec(image, 0 if is_routed else port), routed(port) if is_routed else Extensions()

    world = ListeningWorld()
    for service_spec, extensions in (state("good", 80), state("broken", 81)):
        world.deploy(service_spec, extensions=extensions)
    world.update(state("good", 80)[0], extensions=state("good", 80)[1])
    assert get_targets(world) == {"good": {80}, "broken": {81}}
    world.equip()
    assert get_targets(world) == {"good": {80}, "broken": {81}}


def test_route_from_traefik_labels_keeps_its_port():
    def labeled(image, port):
        labels = {
            "traefik.enable": "true",
            "traefik.http.routers.a.rule": "Host(`a.example`)",
            "traefik.http.services.a.loadbalancer.server.port": str(port),
        }
        return spec(image, labels=labels)

    world = ListeningWorld()
    cluster = world.now.cluster
    enabled = replace(cluster.spec, labels={TRAEFIK_LABELS: "true"})
    world.do(Put(object=replace(cluster, spec=enabled), base=cluster.version))
    world.deploy(labeled("good", 80))
    world.deploy(labeled("slow", 81))
    assert get_targets(world) == {"good": {80}, "slow": {81}}


def test_change_that_replaces_no_task_applies_at_once():
    world = deploy(extensions=routed(80))
    loopback_port = world.now.services["s1"].endpoint.web.ports[80]
    world.deploy(spec("good", 81, labels={"other": "label"}), extensions=routed(81))
    assert get_targets(world) == {"good": {81}}
    # The proxies must not reuse their connections to the old port.
    assert world.now.services["s1"].endpoint.web.ports[81] != loopback_port


def test_correction_of_a_wrong_port_applies_to_the_old_task():
    world = deploy("other")
    [old] = world.wanted()
    mismatch = PortMismatch(closed=(80,), listening=(81,))
    world.do(TaskChange(id=old.id, status=replace(old.status, port_mismatch=mismatch)))
    world.update(spec("new", 81))
    world.equip()
    assert get_targets(world) == {"other": {81}}


def test_old_port_is_not_exposed_to_more_clients_and_the_update_warns():
    world, before, after = ListeningWorld(), routed(80), routed(81, WebRoute(host="b.example", port=81))
    world.deploy(spec("good", 0), extensions=before)
    service = world.now.services["s1"]
    world.deploy(spec("slow", 0), extensions=after)
    assert set().union(*get_targets(world).values()) == {81}
    assert len([*warn_interrupted_ports(world.now, service, world.now.services["s1"])]) == 1
    unchanged = replace(before, web=replace(before.web, routes=routed(81).web.routes))
    safe = replace(service, spec=spec("slow", 0), extensions=unchanged)
    assert not [*warn_interrupted_ports(world.now, service, safe)]


@pytest.mark.parametrize("port", [80, 443])
def test_route_keeps_the_protocol_of_the_tasks_that_serve_it(port):
    world = deploy(port=0, extensions=routed(80))
    secure = Extensions(web=Web(routes=(replace(ROUTE, port=port, protocol="https"),)))
    for image, extensions, protocol in (
        ("slow", secure, ""),
        ("both", secure, "https"),
        ("both", routed(port), ""),
    ):
        world.deploy(spec(image, 0), extensions=extensions)
        assert resolve_site(build_service_endpoint(world.now, "s1")).routes[0].protocol == protocol


def test_old_task_keeps_its_port_when_the_access_rules_change_too():
    world = deploy(port=0, extensions=routed(80, allow=("10.0.0.0/8",)))
    world.deploy(spec("slow"), extensions=routed(81))
    assert get_targets(world) == {"good": {80}, "slow": {81}}
    assert world.now.services["s1"].endpoint.web.routes[0].rules.allow == ("10.0.0.0/8",)
