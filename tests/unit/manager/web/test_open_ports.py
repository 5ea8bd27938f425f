"""A published port doesn't bypass a route's access rules, unless the service sets `web_open_port`."""

from itertools import product

import pytest
from msgspec.structs import replace

from manager.allocator.controller import Allocator
from manager.controlapi.control import admit
from manager.dispatcher.service_endpoints import drain_endpoint
from manager.loops.leader_loop import StoreDelta
from manager.web.open_ports import plan_upgraded_ports
from node_agent.docker_api.resources.views.views import service_to_json
from shoal.client.upgrade_steps import OldCluster, find_upgrade_steps, parse_service
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.commands import UpdateService
from shoal_common.api.errors import FeatureLevelTooLow, InvalidArgument
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ingress.web import Web, WebLogin, WebRoute
from shoal_common.api.labels import OPEN_PORTS_LABEL
from shoal_common.api.network.endpoint import Backend
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.service_options import SUBOPTIONS, Effect
from shoal_common.api.specs import PortConfig
from shoal_common.api.states import Kind, TaskState
from stack_specs.ports import parse_port_spec
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.web.test_routes import SWARM, allocated, create, done, endpoint, put
from worker.data_plane.plan.closed_ports import list_closed_ports
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState, with_view

SITE = WebRoute(host="wiki.test", port=80)
ADMIN = replace(SITE, path="/admin")
LOGIN = WebLogin(service="auth", port=9091, path="/verify")
ROUTER = {
    "traefik.http.routers.wiki.rule": "Host(`wiki.test`)",
    "traefik.http.services.wiki.loadbalancer.server.port": "80",
    "traefik.http.middlewares.office.ipallowlist.sourcerange": "192.0.2.0/24",
}
RULES = {
    # Each has the routes or labels, and whether they protect the whole hostname.
    "auth": (Web(routes=(SITE,), auth="users"), True),
    "login": (Web(routes=(SITE,), login=LOGIN), True),
    "allow": (Web(routes=(SITE,), allow=("192.0.2.0/24",)), True),
    "exempt path": (Web(routes=(SITE,), login=replace(LOGIN, free=("/api",))), False),
    "one path": (Web(routes=(ADMIN,), auth="users"), False),
    "router": ({**ROUTER, "traefik.http.routers.wiki.middlewares": "office"}, True),
    "router for one path": (
        {
            **ROUTER,
            "traefik.http.routers.admin.rule": "Host(`wiki.test`) && PathPrefix(`/admin`)",
            "traefik.http.routers.admin.middlewares": "office",
        },
        False,
    ),
}
PORT = PortConfig(protocol="tcp", target_port=80, published_port=8000, publish_mode="ingress")
BYPASSES = [
    replace(PORT, publish_mode=mode, published_port=number)
    for mode, number in product(("ingress", "host"), (8000, 0))
]
HARMLESS = [
    replace(port, **change)
    for port in BYPASSES
    for change in (
        {"protocol": "udp"},
        {"target_port": 22},
        {"host_ip": "127.0.0.1"},
        {"host_ip": "10.0.0.1"},
    )
    if port.published_port or "host_ip" not in change
]
REJECTED = "port_bypasses_access_rules"


def with_cluster(snapshot, *, level=LEVEL_3_0, labels=None):
    cluster = snapshot.cluster
    spec = replace(cluster.spec, labels={**cluster.spec.labels, **(labels or {})})
    return put(snapshot, Put(object=replace(cluster, spec=spec, feature_level=level), base=cluster.version))


CLUSTER = with_cluster(SWARM, labels={TRAEFIK_LABELS: "true"})


def build(rule, *ports, is_open=False):
    command, (routes, _) = create("wiki", ports=ports), RULES.get(rule, (Web(routes=(SITE,)), False))
    is_native = isinstance(routes, Web)
    extensions = replace(
        command.extensions,
        web=routes if is_native else None,
        web_open_port=is_open,
        publish_on={f"{port.published_port}/tcp": port.host_ip for port in ports if port.host_ip},
    )
    return replace(
        command, spec=replace(command.spec, labels={} if is_native else routes), extensions=extensions
    )


def change(snapshot, command, **fields):
    version = snapshot.services["wiki"].version
    return UpdateService(
        request_id=f"r{version}",
        id="wiki",
        version=version,
        spec=command.spec,
        extensions=command.extensions,
        **fields,
    )


def store(command, snapshot=CLUSTER):
    """Store a service without admission, as 2.0.0 accepted it."""
    service = Service(id="wiki", spec=command.spec, extensions=command.extensions)
    return allocated(put(snapshot, Put(object=service)))


def is_closed(snapshot):
    """Return True if the nodes are told to keep other hosts from the service's only published port."""
    addresses = [port.host_ip for port in snapshot.services["wiki"].endpoint.ports]
    return addresses == ["127.0.0.1"] or endpoint(snapshot, "wiki").closed_ports == (80,)


def list_problems(snapshot):
    report = status(snapshot, at=1)
    return [problem.code for problem in (*report.problems, *report.notes) if problem.code.startswith("port_")]


def test_every_access_option_is_covered():
    assert {option.name for option in SUBOPTIONS["web"] if option.effect is Effect.ACCESS} <= RULES.keys()


@pytest.mark.parametrize(("rule", "port"), list(product(RULES, BYPASSES)))
def test_a_change_that_adds_a_bypass_is_rejected(rule, port):
    command = build(rule, port)
    with raises_code(InvalidArgument, REJECTED):
        admit(CLUSTER, command)
    bound = replace(port, published_port=8000, host_ip="127.0.0.1")
    for start in (build(rule), build("public", port), build(rule, bound), build(rule, port, is_open=True)):
        snapshot = done(CLUSTER, start)
        assert (list_problems(snapshot), endpoint(snapshot, "wiki").closed_ports) == ([], ())
        with raises_code(InvalidArgument, REJECTED):
            admit(snapshot, change(snapshot, command))
    assert not is_closed(snapshot)


@pytest.mark.parametrize("port", BYPASSES)
def test_the_suggested_mapping_has_one_address(port):
    with pytest.raises(InvalidArgument) as failure:
        admit(CLUSTER, build("auth", port))
    mapping = str(failure.value).split('"')[1].replace("PORT", "8000")
    assert [parsed.address for parsed in parse_port_spec(mapping).ports] == ["127.0.0.1"]


@pytest.mark.parametrize("rule", RULES)
def test_other_ports_are_left_alone(rule):
    for port in HARMLESS:
        snapshot = done(CLUSTER, build(rule, port))
        assert [own.host_ip for own in snapshot.services["wiki"].endpoint.ports] in ([], [port.host_ip])
        assert (list_problems(snapshot), endpoint(snapshot, "wiki").closed_ports) == ([], ())


@pytest.mark.parametrize(("rule", "port"), list(product(RULES, BYPASSES)))
def test_an_existing_bypass_is_closed_or_reported_until_the_user_decides(rule, port):
    command, (_, is_whole) = build(rule, port), RULES[rule]
    snapshot = store(command)
    assert is_closed(snapshot) == is_whole
    assert list_problems(snapshot) == ["port_closed" if is_whole else REJECTED]
    assert "forward_auth_bypass" in [
        cause.code for cause in of_service(snapshot, snapshot.services["wiki"]).causes
    ]

    unchanged = done(snapshot, change(snapshot, command))
    assert is_closed(unchanged) == is_whole
    with raises_code(InvalidArgument, REJECTED):
        admit(snapshot, change(snapshot, build(rule, replace(port, published_port=9000))))
    opened = done(snapshot, change(snapshot, build(rule, port, is_open=True)))
    assert (is_closed(opened), list_problems(opened)) == (False, [])
    assert opened.services["wiki"].template_version == snapshot.services["wiki"].template_version


@pytest.mark.parametrize("lack", [{}, {"in_routing_mesh": False}, {"feature_level": LEVEL_3_0 - 1}])
@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_a_port_is_not_called_closed_on_a_node_that_cannot_close_it(mode, lack):
    snapshot = store(build("auth", replace(PORT, publish_mode=mode)))
    description = replace(NodeDescription(hostname="edge", feature_level=LEVEL_3_0), **lack)
    task = Task(
        id="t1",
        service_id="wiki",
        node_id="edge",
        slot=1,
        template_version=snapshot.services["wiki"].template_version,
        desired_state=TaskState.RUNNING,
        status=TaskStatus(state=TaskState.RUNNING),
    )
    snapshot = put(snapshot, Put(object=Node(id="edge", description=description)), Put(object=task))
    is_open = mode == "host" and bool(lack)
    assert list_problems(snapshot) == [REJECTED if is_open else "port_closed"]
    causes = of_service(snapshot, snapshot.services["wiki"]).causes
    (cause,) = (cause for cause in causes if cause.code == "forward_auth_bypass")
    assert (mentions(cause.message, "edge"), mentions(cause.message, "closed")) == (is_open, not is_open)


def test_a_host_port_stays_closed_after_a_removal_but_opens_without_its_routes():
    snapshot = store(build("auth", replace(PORT, publish_mode="host")))
    backend = Backend(task_id="t1", node_id="edge", ready=True)
    served = replace(endpoint(snapshot, "wiki"), backends=(backend,), expects_task=True)
    task = LocalTask(task_id="t1", service_id="wiki", host_ports={8000: 80}, pid=1)
    state = NodeNetworkState(view=EndpointView(services={"wiki": served}), tasks={"t1": task})
    assert list_closed_ports(state) == {8000}
    for services, closed in (
        ({"wiki": drain_endpoint(served)}, {8000}),
        ({}, {8000}),
        ({"wiki": replace(served, web=None, closed_ports=())}, set()),
    ):
        assert list_closed_ports(with_view(state, EndpointView(services=services))) == closed


def test_an_exempt_path_does_not_reopen_a_closed_port():
    snapshot = store(build("login", PORT))
    with raises_code(InvalidArgument, REJECTED):
        admit(snapshot, change(snapshot, build("exempt path", PORT)))


def test_a_rollback_is_admitted_and_its_port_is_closed():
    snapshot = store(build("auth", PORT))
    snapshot = done(snapshot, change(snapshot, build("auth")))
    rollback = change(snapshot, build("auth"), rollback=True)
    assert any(mentions(warning, 8000, "closed") for warning in admit(snapshot, rollback).warnings)
    assert is_closed(done(snapshot, rollback))


# -- the upgrade from 2.0.0 ----------------------------------------------------------------------------------
OLD_CLUSTER = with_cluster(CLUSTER, level=LEVEL_3_0 - 1)


@pytest.mark.parametrize(("rule", "port"), list(product((*RULES, "public"), (*BYPASSES, *HARMLESS[:4]))))
def test_the_upgrade_lists_every_port_that_it_closes(rule, port):
    before = store(build(rule, port), OLD_CLUSTER)
    service = parse_service(service_to_json(before.services["wiki"], before, version=(1, 47)))
    found = find_upgrade_steps(OldCluster(services=[service]))
    steps = [finding for step, findings in found.items() if "ports" in step.title for finding in findings]
    assert bool(steps) == (rule in RULES and port in BYPASSES)
    if steps:
        assert not is_closed(before)
        # The client can't tell which paths a middleware protects.
        is_offered = is_closed(allocated(with_cluster(before))) or rule == "router for one path"
        assert steps[0].closed_services == (("wiki",) if is_offered else ())


def test_the_allocator_closes_ports_as_soon_as_the_level_rises():
    before, allocator = store(build("auth", PORT), OLD_CLUSTER), Allocator()
    allocator.resync(before)
    allocator.dequeue(100)
    after = with_cluster(before)
    allocator.on_change(after, StoreDelta(before, after.changes_since(before)))
    assert (Kind.SERVICE, "wiki") in allocator.dequeue(100)


def test_a_port_that_the_user_keeps_is_never_closed():
    snapshot = with_cluster(
        store(build("auth", PORT), OLD_CLUSTER), level=LEVEL_3_0 - 1, labels={OPEN_PORTS_LABEL: "gone wiki"}
    )
    assert plan_upgraded_ports(snapshot) == ()
    with raises_code(FeatureLevelTooLow, "feature_level_too_low"):
        admit(snapshot, change(snapshot, build("auth", PORT, is_open=True)))
    snapshot = allocated(with_cluster(snapshot))
    assert not is_closed(snapshot)
    snapshot = allocated(put(snapshot, *plan_upgraded_ports(snapshot)))
    assert snapshot.services["wiki"].extensions.web_open_port
    assert (is_closed(snapshot), OPEN_PORTS_LABEL in snapshot.settings) == (False, False)
