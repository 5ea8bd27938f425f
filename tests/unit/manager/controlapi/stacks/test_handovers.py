"""One deployment can pass hostnames and ports between its services, and can't take those that stay in use."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from manager.allocator.plan import plan
from manager.controlapi.control import admit
from manager.queries.services.sites import get_allocated_routes
from shoal_common.api.commands import DeployStack, UpdateService
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ingress.web import WebRoute
from shoal_common.api.specs import PortConfig, StackSpec
from shoal_common.api.states import Kind
from testkit.assertions import raises_code
from tests.unit.manager.web.test_routes import SWARM, allocated, create, done, put
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import plan_rig, project_manifest

CONFLICTS = {"hostname": "hostname_conflict", "port": "port_conflict"}
pytestmark = pytest.mark.parametrize("kind", CONFLICTS)


def request(snapshot, kind, name, numbers):
    """Create or update a service that claims a hostname or a port for each number."""
    if kind == "hostname":
        command = create(name, *(WebRoute(host=f"h{number}.example.org", port=80) for number in numbers))
    else:
        command = create(name, ports=tuple(PortConfig(target_port=80, published_port=n) for n in numbers))
    if name not in snapshot.services:
        return command
    version = snapshot.services[name].version
    return UpdateService(
        request_id=f"{name}-{version}",
        id=name,
        version=version,
        spec=command.spec,
        extensions=command.extensions,
    )


def deployment(snapshot, kind, claims):
    parts = tuple(request(snapshot, kind, name, numbers) for name, numbers in claims)
    return DeployStack(request_id=f"d{snapshot.version}", spec=StackSpec(name="s", text="x"), parts=parts)


def list_allocated(service):
    ports = () if service.endpoint is None else service.endpoint.ports
    hosts = [int(route.host[1]) for route in get_allocated_routes(service)]
    return [*hosts, *(port.published_port for port in ports)]


@pytest.mark.parametrize(
    "claims",
    [
        {"a": [2], "b": [1]},
        {"a": [2], "b": []},
        {"a": [3], "b": [2, 1]},
        {"a": [], "b": [2], "new": [1]},
        {"a": [2], "b": [3], "new": [1]},
    ],
    ids=str,
)
def test_claims_change_hands_in_any_order(kind, claims):
    before = done(SWARM, deployment(SWARM, kind, {"a": [1], "b": [2]}.items()))
    for order in permutations(claims.items()):
        admitted = put(before, *admit(before, deployment(before, kind, order)).changes)
        # A second pass would leave a gap, in which nodes close the port or stop their proxy.
        after = put(admitted, *plan(admitted).changes)
        assert {name: list_allocated(service) for name, service in after.services.items()} == claims
        assert not any(service.pending_reason for service in after.services.values())


@pytest.mark.parametrize(
    "claims", [{"a": [2]}, {"a": [2], "b": [1, 2]}, {"a": [2], "b": [], "new": [2]}], ids=str
)
def test_claim_that_stays_in_use_is_rejected(kind, claims):
    before = done(SWARM, deployment(SWARM, kind, {"a": [1], "b": [2]}.items()))
    for order in permutations(claims.items()):
        with raises_code(InvalidArgument, CONFLICTS[kind]):
            admit(before, deployment(before, kind, order))


@pytest.mark.parametrize("limit", [1, 500])
@pytest.mark.parametrize("names", ["a", "b", "ab", "ba"])
def test_exchange_never_allocates_twice_if_it_takes_several_passes(kind, names, limit):
    before = done(SWARM, deployment(SWARM, kind, {"a": [1], "b": [2]}.items()))
    snapshot = put(before, *admit(before, deployment(before, kind, {"a": [2], "b": [1]}.items())).changes)
    snapshot = put(snapshot, *plan(snapshot, [(Kind.SERVICE, name) for name in names], limit=limit).changes)
    assert not set(list_allocated(snapshot.services["a"])) & set(list_allocated(snapshot.services["b"]))
    assert [list_allocated(allocated(snapshot).services[name]) for name in "ab"] == [[2], [1]]


async def test_plan_accepts_an_exchange(kind, tmp_path):
    claim = "x-shoal: {web: [h%d.example.org=80]}" if kind == "hostname" else "ports: ['%d:80']"
    text = f"services:\n  a: {{image: app, {claim}}}\n  b: {{image: app, {claim}}}\n"
    ingress = [replace(network, version=0) for network in SWARM.networks.values()]
    async with plan_rig(tmp_path, *ingress) as rig:
        await rig.apply(project_manifest(text % (1, 2)))
        assert (await rig.plan(project_manifest(text % (2, 2)))).rejection.code == CONFLICTS[kind]
        assert (await rig.apply(project_manifest(text % (2, 1)))).revision == 2
