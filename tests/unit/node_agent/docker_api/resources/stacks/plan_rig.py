"""The plan and apply routes on real sockets, backed by real admission and an in-memory store."""

import asyncio
import textwrap
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial
from unittest.mock import MagicMock

import msgspec
from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from manager.store.store import Store
from manager.streams.image_broker import ImageLocation
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.messages import json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.networks import NetworksResource
from node_agent.docker_api.resources.secrets import SecretConfigHandlers
from node_agent.docker_api.resources.services.services import ServiceHandlers
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from node_agent.docker_api.resources.stack_check import StackCheckHandlers
from node_agent.docker_api.resources.stacks.gitops import GitOpsResource
from node_agent.docker_api.resources.stacks.gitops_setup import GitOpsSetupResource
from node_agent.docker_api.resources.stacks.planner_api import PlannerThreads, ReadOnlyRoutes
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer, StackPlanHandlers
from node_agent.docker_api.resources.stacks.stacks import StackFileHandlers
from node_agent.docker_api.resources.stacks.variables import VariableHandlers
from node_agent.docker_api.resources.storage.existing_volumes import VolumeAdopter
from node_agent.docker_api.resources.storage.volumes import VolumeHandlers
from node_agent.docker_api.teams.handlers import SharedDependencies, build_team_routes
from node_agent.docker_api.teams.routes import filter_allowed_routes
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.listeners.metrics_endpoint import NotFoundUpstream
from shoal.deploy.manifest import Manifest, Policies, StackFile
from shoal.deploy.plan import ApplyRequest, ApplyResult, Plan, PlanRequest
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import NotFound
from shoal_common.api.images.images import ImageOffer
from shoal_common.api.operations.membership import LocalState
from shoal_common.api.states import Kind
from stack_specs.compose.swarm.project import ConversionContext, convert_project
from stack_specs.conversion import convert
from stack_specs.loading import loader
from testkit.api_client import send_request
from testkit.console.sign_in_rig import InMemorySwarm
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.unit.stack_specs.compose.compose_projects import project
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient

TEAMS = (
    Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY, "vic": TeamRole.VIEW}),
    Team(name="blog", stacks=("blog",), members={"bob": TeamRole.DEPLOY, "ann": TeamRole.VIEW}),
)


def digest(character):
    return "sha256:" + character * 64


def node_image(image_id):
    return ImageLocation("n1", "n1", ImageOffer(id=image_id))


def stack_manifest(text, stack="shop", *, files=None, **policies):
    """Render a stack file. `files` maps the names of secret and config files to their data."""
    text = textwrap.dedent(text)
    read = {
        "/stack.yml": text.encode(),
        **{f"/{name}": data for name, data in (files or {}).items()},
    }.__getitem__
    loaded = loader.load(["/stack.yml"], env={}, read=read, working_dir="/")
    objects = convert.build_stack_requests(loaded, name=stack, read=read)
    return Manifest(stack=stack, objects=objects, file=StackFile(text=text), policies=Policies(**policies))


def project_manifest(text, *, images=None, **policies):
    """Render a Compose file of the project `shop`."""
    context = ConversionContext(read_file=lambda _: b"1", images=images or {})
    return Manifest(
        stack="shop",
        objects=convert_project(project(text), context).requests,
        file=StackFile(text=text, is_project=True),
        policies=Policies(**policies),
    )


class Swarm(InMemorySwarm):
    node_id, is_manager, state = "n1", True, LocalState.ACTIVE

    def __init__(self, store, clock):
        super().__init__(store, clock)
        self.proposer = MemoryProposer(store, clock)
        self.commands, self.before_execute, self.node_images = [], [], {}

    async def execute(self, command):
        """Run the next `before_execute` hook, which simulates a concurrent change."""
        if self.before_execute:
            await self.before_execute.pop()()
        self.commands.append(command)
        return await super().execute(command)

    async def find_image(self, reference, *, everywhere):
        return self.node_images.get(reference, ())


class Engine:
    """An engine without images or networks, whose registry has every image except `missing`."""

    def __init__(self):
        self.digest, self.lookups, self.credentials = digest("a"), Counter(), set()
        self.gate = None
        """If set, awaited before each registry response."""

    def routes(self):
        async def nothing(_):
            return json_response([])

        async def not_found(_):
            raise NotFound("no such object")

        async def version(_):
            return json_response({"Version": "28.0.0", "ApiVersion": "1.51", "MinAPIVersion": "1.24"})

        return [
            Route("GET", "/version", version),
            Route("GET", "/networks", nothing),
            Route("GET", "/networks/{id}", not_found),
            Route("GET", "/images/json", nothing),
            Route("GET", "/distribution/{name:*}/json", self._inspect),
        ]

    async def _inspect(self, request):
        self.lookups[request.params["name"]] += 1
        self.credentials.add(request.headers.get("x-registry-auth"))
        if self.gate is not None:
            await self.gate()
        if request.params["name"].startswith("missing"):
            raise NotFound("manifest unknown")
        if request.params["name"].startswith("private/") and not request.headers.get("x-registry-auth"):
            raise NotFound("pull access denied")
        platforms = [{"architecture": "amd64", "os": "linux"}]
        return json_response({"Descriptor": {"digest": self.digest}, "Platforms": platforms})


class Locations:
    """Stands in for the queries to the nodes."""

    def __init__(self):
        self.reports, self.directories = [], []

    def routes(self):
        async def find(_):
            return json_response(self.reports)

        return [Route("POST", "/shoal/data", find)]

    async def locate_volumes(self, *_):
        return self.reports

    async def ensure_directory(self, node_id, path):
        self.directories.append((node_id, path))


class PlanRig:
    def __init__(self, directory, swarm, engine, locations, deployer):
        self.directory, self.swarm, self.engine = directory, swarm, engine
        self.locations, self.deployer = locations, deployer

    @property
    def snapshot(self):
        return self.swarm.local_snapshot()

    def service(self, key):
        return self.snapshot.get_by_name(Kind.SERVICE, f"shop_{key}")

    async def send(self, method, path, body=None, user="admin"):
        socket = self.directory / f"{user}.sock"
        return await asyncio.to_thread(send_request, socket, method, path, msgspec.to_builtins(body))

    async def try_plan(self, manifest, user="admin", **fields):
        body = PlanRequest(manifest=manifest, **fields)
        return await self.send("POST", f"/shoal/stacks/{manifest.stack}/plan", body, user)

    async def try_apply(self, manifest, user="admin", **fields):
        body = ApplyRequest(manifest=manifest, **fields)
        return await self.send("POST", f"/shoal/stacks/{manifest.stack}/deployments", body, user)

    async def plan(self, manifest, user="admin", **fields):
        response = await self.try_plan(manifest, user, **fields)
        assert response.status == 200, response.body
        return msgspec.convert(response.body, Plan)

    async def apply(self, manifest, user="admin", **fields):
        response = await self.try_apply(manifest, user, **fields)
        assert response.status == 200, response.body
        return msgspec.convert(response.body, ApplyResult)

    async def update_service(self, key, change):
        """Change a service's spec outside a deploy."""
        service = (await self.send("GET", f"/services/shop_{key}")).body
        change(service["Spec"])
        path = f"/services/shop_{key}/update?version={service['Version']['Index']}"
        assert (await self.send("POST", path, service["Spec"])).status == 200


def actions(plan):
    return {step.name: step.action for step in plan.steps}


def with_file(manifest, **changes):
    return replace(manifest, file=replace(manifest.file, **changes))


@asynccontextmanager
async def plan_rig(directory, *objects, threads=None, is_upgraded=False, **cluster_fields):
    """Serve the API to an administrator (`admin`) and to each member of `TEAMS`."""
    clock, store, engine, locations = ManualClock(), Store(), Engine(), Locations()
    cluster = new_cluster(**{"teams": Teams(teams=TEAMS), **cluster_fields})
    if is_upgraded:  # it lacks the initial settings
        cluster = replace(cluster, spec=ClusterSpec())
    await MemoryProposer(store, clock).propose([Put(object=item) for item in (cluster, *objects)])
    swarm, threads = Swarm(store, clock), threads or PlannerThreads()
    client = EngineClient(EngineAddress("docker", path=str(directory / "engine.sock")))
    mapper = MagicMock(find_bridge=lambda _: None)
    images, networks = SharedImages(swarm, client), NetworksResource(swarm, client, clock, mapper)
    resources = (
        ServiceHandlers(swarm, clock, images),
        TaskHandlers(swarm),
        SecretConfigHandlers(swarm, Kind.SECRET),
        SecretConfigHandlers(swarm, Kind.CONFIG),
        StackCheckHandlers(swarm, networks.check_name_available),
        StackFileHandlers(swarm),
        VariableHandlers(swarm, clock),
        GitOpsResource(swarm),
        GitOpsSetupResource(swarm, MagicMock()),
        VolumeHandlers(swarm, MagicMock()),
        *(networks, images, locations),
    )
    routes = [route for resource in resources for route in resource.routes()]
    reads = ReadOnlyRoutes(routes, client, is_admin=True)
    deployer = StackDeployer(
        swarm, threads, reads, images, clock, locations=locations, volumes=VolumeAdopter(swarm, locations)
    )
    listeners = {"engine": engine.routes(), "admin": [*routes, *StackPlanHandlers(swarm, deployer).routes()]}
    shared = SharedDependencies(
        client, MagicMock(), clock, images, MagicMock(), MagicMock(), threads, MagicMock(), MagicMock()
    )
    for user in ("ann", "bob", "vic"):
        scope = get_user_scope(cluster, user)
        listeners[user] = filter_allowed_routes(build_team_routes(shared, TeamSwarm(swarm, scope)), scope)
    servers = [
        partial(
            ApiServer(table, EngineProxy(client) if name == "admin" else NotFoundUpstream("")).run,
            [bind_unix(str(directory / f"{name}.sock"), group=None, mode=0o600)],
        )
        for name, table in listeners.items()
    ]
    async with background(*servers):
        yield PlanRig(directory, swarm, engine, locations, deployer)
        client.close()
