"""docs/reference/openapi.yaml is valid and matches the daemon's routes and responses."""

from contextlib import asynccontextmanager
from functools import partial
from itertools import product
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
import yaml
from jsonschema import Draft202012Validator
from msgspec.structs import replace
from openapi_spec_validator import OpenAPIV31SpecValidator

from manager.controlapi.stacks.rollback_images import check_no_images
from node_agent.docker_api.http import server
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.resources.storage.node_data import build_node_data_routes
from node_agent.docker_api.teams.handlers import SharedDependencies, build_team_routes
from node_agent.listeners.metrics_endpoint import NotFoundUpstream
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.changes import Put
from shoal_common.api.objects import Volume
from shoal_common.api.specs import Placement
from testkit.console.sign_in_rig import PASSWORD, SignInRig, sign_in_rig
from testkit.inventory.daemon_routes import daemon_routes
from testkit.inventory.team_routes import REQUIRED_ROLES
from testkit.samples.populated_objects import filled
from tests.unit.manager.orchestrator.conftest import World, web

SPEC = yaml.load((Path(__file__).parents[4] / "docs/reference/openapi.yaml").read_text(), yaml.CSafeLoader)
OPERATIONS = {
    (method.upper(), path): operation
    for path, item in SPEC["paths"].items()
    for method, operation in item.items()
    if method != "parameters"
}
OPERATION_ROUTER = Router(Route(*key, operation) for key, operation in OPERATIONS.items())


def shoal_keys(routes):
    keys = {(route.method, route.pattern.replace(":*}", "}")) for route in routes}
    return {(method, path) for method, path in keys if path.startswith("/shoal/")}


def resolve(node):
    if "$ref" not in node:
        return node
    *_, section, name = node["$ref"].split("/")
    return SPEC["components"][section][name]


def strict(schema, *, is_base=False):
    """Return the schema with references inlined and undocumented fields forbidden."""
    schema = dict(resolve(schema))
    for key in schema.keys() & {"items", "additionalProperties"}:
        schema[key] = strict(schema[key])
    for key in schema.keys() & {"allOf", "oneOf"}:
        schema[key] = [strict(part, is_base=key == "allOf") for part in schema[key]]
    if "properties" in schema:
        schema["properties"] = {name: strict(field) for name, field in schema["properties"].items()}
        if not is_base:
            schema["unevaluatedProperties"] = False
    return schema


def check_body(description, body):
    Draft202012Validator(strict(description["content"]["application/json"]["schema"])).validate(body)


async def call(client, method, path, body=None, *, status=200, token=""):
    """Send a request, check it and its response against the description, and return the response body."""
    path = f"/shoal/{path}"
    operation = OPERATION_ROUTER.find(method, path.partition("?")[0]).handler
    if body is not None:
        check_body(operation["requestBody"], body)
    response = await client.ask(method, path, body, token=token)
    assert response.status == status, (path, response.body)
    description = resolve(operation["responses"][str(status) if status < 400 else "default"])
    if "content" in description:
        check_body(description, response.body)
    else:
        assert not response.body
    return response.body


@asynccontextmanager
async def serve_api(directory, swarm):
    """Serve the daemon's routes for `swarm`, and yield `call` bound to that server."""
    clock, socket = ManualClock(), directory / "api.sock"
    api = server.ApiServer(daemon_routes(swarm, clock), NotFoundUpstream(""))
    async with background(partial(api.run, [bind_unix(str(socket), group=None, mode=0o600)])):
        yield partial(call, SignInRig(socket, swarm, clock))


@pytest.mark.slow
def test_description_is_valid_openapi():
    OpenAPIV31SpecValidator(SPEC).validate()


def test_operations_match_routes():
    mock = MagicMock()
    node_routes = build_node_data_routes(mock, mock)
    team_routes = build_team_routes(SharedDependencies(*[mock] * len(SharedDependencies._fields)), mock)
    routes = [*daemon_routes(mock, ManualClock()), *team_routes, *node_routes]
    assert OPERATIONS.keys() == shoal_keys(routes)
    tagged = {key for key, operation in OPERATIONS.items() if operation["tags"] == ["node-to-node"]}
    assert tagged == shoal_keys(node_routes)


def test_roles_match_team_allowlist():
    documented = {key: operation["x-role"] for key, operation in OPERATIONS.items() if "x-role" in operation}
    assert documented == {
        (method, path.replace(":*}", "}")): role
        for (method, path), role in REQUIRED_ROLES.items()
        if path.startswith("/shoal/")
    }


async def test_account_responses_match_schemas(tmp_path):
    async with sign_in_rig(tmp_path, ann=TeamRole.DEPLOY, eve=TeamRole.ADMIN) as rig:
        await call(rig, "GET", "sign-in")
        await call(rig, "POST", "sign-in/passkey/begin")
        member = await call(rig, "POST", "sign-in", {"Name": "ann", "Password": PASSWORD})
        for path in ("whoami", "sessions", "teams/shop"):
            await call(rig, "GET", path, token=member["Token"])
        await call(rig, "GET", "users", status=403, token=member["Token"])

        admin = partial(call, rig, token=(await rig.sign_in("eve")).body["Token"])
        await admin("POST", "teams/create", {"Name": "blog", "LimitCPU": 10**9}, status=201)
        await admin("PUT", "teams/blog/members/ann?role=lead", status=204)
        for credential in ("token", "cert", "invitation"):
            await admin("POST", f"users/ann/{credential}", status=201)
        await admin("GET", "users")


async def test_cluster_responses_match_schemas(tmp_path):
    world = World()
    world.create(web())
    world.create(web(name="stuck", placement=Placement(constraints=("node.labels.disk==ssd",))), "s2")
    world.settle()
    volume = replace(filled(Volume), legacy_used_by={"x.1": "x"})
    idle_volume = replace(volume, id="idle", move=None, restore=None, backup_run=None)
    world.do(Put(object=volume), Put(object=idle_volume))
    manager = AsyncMock(get_load_history=lambda _: ())
    swarm = MagicMock(no_leader_reason="", read=AsyncMock(return_value=world.now), manager=lambda: manager)
    async with serve_api(tmp_path, swarm) as send:
        assert (await send("GET", "status"))["Troubles"]
        assert (await send("GET", "services/stuck/why"))["Tasks"]
        assert (await send("GET", "nodes/n1/drain"))["Tasks"]
        await send("GET", "nodes/n1/preview?remove=true")
        assert len(await send("GET", "volumes")) == 2
        for path in ("usage", "load", "services/web/history", "services/web/runs"):
            await send("GET", path)
        for name, operation in product(("x", "idle"), ("move", "copy", "backup", "restore")):
            await send("GET", f"volumes/{name}/{operation}")
        await send("GET", "services/missing/why", status=404)


async def test_stack_responses_match_schemas(tmp_path):
    spec = {
        "Name": "shop_web",
        "Labels": {"com.docker.stack.namespace": "shop"},
        "TaskTemplate": {"ContainerSpec": {"Image": "localhost/web"}},
    }
    deploy = {
        "Text": "services: {web: {image: localhost/web}}",
        "Requests": [{"Kind": "service", "ID": "new", "Spec": spec}],
    }
    repository = {"URL": "https://git.example.org/shop", "Path": "stack.yml"}
    async with sign_in_rig(tmp_path) as rig:
        store = rig.swarm
        swarm = MagicMock(node_id="n1", read=store.read, execute=store.execute, generate_id=store.generate_id)
        swarm.manager().create_image_check.return_value = check_no_images
        async with serve_api(tmp_path, swarm) as send:
            assert await send("POST", "stacks/check", [{"Kind": "gone", "ID": "missing"}])
            await send("POST", "stacks/shop/deploy", deploy)
            await send("POST", "stacks/shop/repository?accept-losses=1", repository, status=204)
            for path in ("stacks", "stacks/shop/file?services=1", "stacks/check?stack=shop"):
                assert await send("GET", path)
            spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["MODE=debug"]
            (service,) = store.local_snapshot().services.values()
            update = {"Kind": "service", "ID": service.id, "Version": service.version, "Spec": spec}
            await send("POST", "stacks/shop/deploy", {**deploy, "Requests": [update]})
            assert (await send("POST", "stacks/shop/rollback", {"To": 1}))["Steps"]
            for path in ("deployments?check=1&drift=1", "deployments/current", "deployments/2/diff"):
                assert await send("GET", f"stacks/shop/{path}")
