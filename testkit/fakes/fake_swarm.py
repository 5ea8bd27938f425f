"""A fake swarm without containers, behind the real API.

A single real manager is the leader. The nodes are simulated and only report task states.

    async with run_fake_swarm(directory, ["m1", "w1", "w2"]) as swarm:
        ...         # the API is served on swarm.socket

The image name controls task behavior: tasks of a `broken` image exit with code 1 right after starting,
tasks of a `oneshot` image complete, tasks of a `slow` image start slowly, and those of an `unready` image
never become ready. Tasks log the value of their SAYS environment variable, or generated lines.

    python -m testkit.fakes.fake_swarm 7380 m1 w1 w2       serves a fake swarm and its console
"""

import asyncio
import itertools
import json
import math
import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from manager.diagnostics.problem import Problem
from manager.load.load_history import BUCKET_SECONDS, BUCKETS_PER_DAY, CLUSTER_SERIES_ID, UsagePoint
from manager.load.utilization_history import CapacityResource, Forecast
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import ImageLocation
from manager.streams.logs.selection import LogRequest
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.separation import Comparison
from manager.web.traffic import TrafficHistory
from manager.web.url_checks.checker import UrlChecker
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    Response,
    StreamingResponse,
    json_response,
    no_content,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.resources.cluster.audit import AuditResource
from node_agent.docker_api.resources.cluster.cluster_backups import ClusterBackupHandlers
from node_agent.docker_api.resources.cluster.nodes import NodeHandlers
from node_agent.docker_api.resources.cluster.reboots import RebootHandlers
from node_agent.docker_api.resources.cluster.status import StatusHandlers
from node_agent.docker_api.resources.cluster.usage import UsageHandlers
from node_agent.docker_api.resources.errors import with_grpc_prefix
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.events.events import EventsResource
from node_agent.docker_api.resources.events.live_events import LiveEvents
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.lists import encode_list_response
from node_agent.docker_api.resources.requests import convert_json, resolve_object
from node_agent.docker_api.resources.secrets import SecretConfigHandlers
from node_agent.docker_api.resources.services.explanations import ExplanationsResource
from node_agent.docker_api.resources.services.progress import ProgressHandlers
from node_agent.docker_api.resources.services.rebuilds import RebuildHandlers
from node_agent.docker_api.resources.services.rollouts import RolloutHandlers
from node_agent.docker_api.resources.services.runs import JobRunHandlers
from node_agent.docker_api.resources.services.service_logs import LogHandlers
from node_agent.docker_api.resources.services.services import ServiceHandlers
from node_agent.docker_api.resources.services.tasks import TaskHandlers
from node_agent.docker_api.resources.stack_check import StackCheckHandlers
from node_agent.docker_api.resources.stacks.gitops import GitOpsResource
from node_agent.docker_api.resources.stacks.gitops_setup import GitOpsSetupResource
from node_agent.docker_api.resources.stacks.planner_api import PlannerThreads, ReadOnlyRoutes
from node_agent.docker_api.resources.stacks.project_files import ProjectFileHandlers
from node_agent.docker_api.resources.stacks.stack_deploys import StackDeployHandlers
from node_agent.docker_api.resources.stacks.stack_plans import StackDeployer, StackPlanHandlers
from node_agent.docker_api.resources.stacks.stack_revisions import StackRevisionHandlers
from node_agent.docker_api.resources.stacks.stacks import StackFileHandlers
from node_agent.docker_api.resources.stacks.variables import VariableHandlers
from node_agent.docker_api.resources.stacks.webhooks import WebhookHandlers
from node_agent.docker_api.resources.storage.data_locations import DataLocationsResource
from node_agent.docker_api.resources.storage.volume_moves import VolumeMoveHandlers
from node_agent.docker_api.resources.storage.volumes import VolumeHandlers
from node_agent.docker_api.resources.views import views
from node_agent.gitops.controller import GitOpsController
from node_agent.gitops.plan_subprocess import DeployPlanner
from node_agent.gitops.preview import GitOpsPreviewer
from node_agent.process import system
from shoal.cli.session import Session
from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.guards import AccessGuard
from shoal.console.server import run_server
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import AssignedTask, Assignments, DiskUsage, LogChunk, NodeUsage, TaskUsage
from shoal_common.api.changes import Put
from shoal_common.api.commands import Command, CreateNetwork, Outcome, RemoveNetwork
from shoal_common.api.contracts import AutoscaleReport, NodeUsageReport, UsagePage
from shoal_common.api.errors import Conflict
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, NodeStatus, Template
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.operations.notifications import DeliveryTestResult
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.specs import SECOND, NetworkSpec, Reservations
from shoal_common.api.states import Kind, NodeState, Role, TaskState
from shoal_common.api.storage.volumes import Separation
from shoal_common.rpc import loop
from shoal_common.rpc.environment import configure_grpc_environment
from testkit.fakes.log_chunks import build_log_chunk
from testkit.scale.scale_process import SessionStats, SimulatedNode, SimulatedTasks, rng
from testkit.scale.scale_rig import StandaloneLeader, clock
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient
from worker.reporter import StatusReporter

NODE_CAPACITY = Reservations(nano_cpus=8 * SECOND, memory_bytes=32 << 30)
STARTUP_STATES = (TaskState.PREPARING, TaskState.READY, TaskState.STARTING, TaskState.RUNNING)


class SlowCrew(SimulatedTasks):
    """Simulates tasks with startup and shutdown delays, and behavior selected by image name."""

    def __init__(
        self, reporter: StatusReporter, seen: SessionStats, *, pace: float, group: asyncio.TaskGroup
    ) -> None:
        super().__init__(reporter, seen)
        self._pace, self._group = pace, group
        self._desired_states: dict[Id, WatchedValue[TaskState]] = {}

    def assign(self, message: Assignments) -> None:
        for task in message.tasks:
            if task.id in self._desired_states:
                self._desired_states[task.id].set(task.desired_state)
            elif task.state < TaskState.RUNNING:
                self._desired_states[task.id] = WatchedValue(task.desired_state)
                self._group.create_task(self._run_task(task))
        for task_id in message.removed_tasks:
            self._tasks.pop(task_id, None)
            self._reporter.forget(task_id)
        if not message.more:
            self.assignment_version = message.version

    async def _run_task(self, task: AssignedTask) -> None:
        image = task.spec.container_spec.image if task.spec.container_spec else ""
        container = ContainerStatus(container_id=rng.randbytes(32).hex(), pid=rng.randrange(1 << 22))
        for state in STARTUP_STATES:
            if state is TaskState.STARTING:
                await self._wait_desired_state(task.id, TaskState.RUNNING)
            is_unready = state is TaskState.RUNNING and "unready" in image
            self._report_state(
                task.id, state, container, "readiness: port 80 is closed" if is_unready else ""
            )
            await clock.sleep(self._pace * (5 if "slow" in image else 1))
        if "broken" in image:
            self._report_state(
                task.id, TaskState.FAILED, replace(container, exit_code=1), "task: non-zero exit (1)"
            )
            return
        if "oneshot" in image:
            self._report_state(task.id, TaskState.COMPLETE, container)
            return
        await self._wait_desired_state(task.id, TaskState.SHUTDOWN)
        await clock.sleep(self._pace)
        self._report_state(task.id, TaskState.SHUTDOWN, container)

    async def _wait_desired_state(self, task_id: Id, state: TaskState) -> None:
        async for desired in self._desired_states[task_id].values():
            if desired >= state:
                return

    def _report_state(self, task_id: Id, state: TaskState, container: ContainerStatus, err: str = "") -> None:
        now = time.time_ns()
        status = TaskStatus(
            state=state, timestamp=now, message=state.api_name, err=err, container=container, ready=not err
        )
        self._set_status(task_id, status)


class FakeSwarm:
    """Implements the subset of the `docker_api` swarm interface that the console needs."""

    def __init__(self, leader: StandaloneLeader, socket: Path) -> None:
        self.leader, self.socket = leader, socket
        self.node_id = leader.node_id
        self.is_manager, self.no_leader_reason = True, ""
        self.volumes: dict[Id, set[str]] = {}
        """Names of all volumes mounted so far, by node ID."""
        self.labels: dict[str, str] = {}

    async def read(self) -> Snapshot:
        return await self.leader.manager.read()

    def local_snapshot(self) -> Snapshot:
        return self.leader.manager.local_snapshot()

    async def execute(self, command: Command) -> Outcome:
        try:
            return await self.leader.manager.execute(command)
        except Exception as error:
            raise with_grpc_prefix(cast("Any", error)) from error

    def managers(self) -> Mapping[Id, ManagerView]:
        return {self.node_id: ManagerView(addr=self.leader.address, leader=True)}

    generate_id = staticmethod(system.generate_id)

    async def locate_image_copies(self, _: str) -> Sequence[ImageLocation]:
        """Simulated nodes store no images."""
        return ()

    def manager(self) -> FakeMetrics:
        return FakeMetrics(self.local_snapshot())

    async def logs(self, request: LogRequest) -> AsyncIterator[LogChunk]:
        """Yield one log line per running task every second."""
        for number in itertools.count():
            snapshot = self.local_snapshot()
            for task_id in request.selector.tasks(snapshot):
                task = snapshot.tasks[task_id]
                if number > 0 and task.state.is_terminal:
                    continue
                text = (
                    _configured_log_line(snapshot.template_of(task))
                    or f"GET /basket/{number} 200 in {task.slot * 3 + 2} ms"
                )
                line = text.encode() + b"\n"
                yield build_log_chunk(request, task, line, time.time_ns())
            await clock.sleep(1)

    async def check_network(self, name: str) -> None:
        if self.local_snapshot().get_by_name(Kind.NETWORK, name) is not None:
            raise Conflict(f"network with name {name} already exists")

    # -- endpoints that the Docker API cannot serve without an engine -----------------------------------------
    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/info", self._info),
            Route("GET", "/version", self._version),
            Route("HEAD", "/_ping", self._ping),
            Route("GET", "/networks", self._networks),
            Route("GET", "/networks/{id}", self._network),
            Route("POST", "/networks/create", self._create_network),
            Route("DELETE", "/networks/{id}", self._remove_network),
            Route("GET", "/swarm", self._swarm),
            Route("POST", "/swarm/update", self._update_swarm),
            Route("GET", "/containers/{id}/stats", self._stats),
            Route("GET", "/shoal/nodes/{id}/system/df", self._list_volumes),
            Route("GET", "/shoal/nodes/{id}/volumes", self._list_volumes),
        )

    async def _info(self, _: ApiRequest) -> ApiResponse:
        swarm = {"NodeID": self.node_id, "LocalNodeState": "active", "ControlAvailable": True}
        return json_response(
            {"Name": self.local_snapshot().nodes[self.node_id].description.hostname, "Swarm": swarm}
        )

    async def _ping(self, _: ApiRequest) -> ApiResponse:
        return ApiResponse(headers={"Shoal-Feature-Level": str(FEATURE_LEVEL)})

    async def _list_volumes(self, request: ApiRequest) -> ApiResponse:
        """List the volumes mounted by the node's tasks, as if an engine had created them."""
        usage = {"Size": 1_200_000_000, "RefCount": 1}
        names = sorted(self.volumes.get(request.params["id"], set()))
        return json_response({"Volumes": [{"Name": name, "UsageData": usage} for name in names]})

    async def track_volumes(self, steps: AsyncIterator[Snapshot]) -> None:
        """Record the volumes mounted on each node. As on a real engine, volumes outlive their tasks."""
        async for snapshot in steps:
            for task in snapshot.tasks.values():
                spec = snapshot.template_of(task).spec.container_spec
                if task.state is TaskState.RUNNING and spec is not None:
                    volumes = [mount.source for mount in spec.mounts if mount.type == "volume"]
                    self.volumes.setdefault(task.node_id, set()).update(volumes)

    async def _version(self, _: ApiRequest) -> ApiResponse:
        return json_response({"Version": "made up", "ApiVersion": "1.51"})

    async def _networks(self, request: ApiRequest) -> ApiResponse:
        snapshot, filters = self.local_snapshot(), request.query.get_filters("label", "name", "scope")
        networks = [
            network
            for network in snapshot.networks.values()
            if filters.matches_labels(network.spec.labels)
            and filters.matches_pattern("name", network.spec.name)
        ]
        rows = (views.network_to_json(network, snapshot, version=request.version) for network in networks)
        return await encode_list_response(rows, snapshot)

    async def _network(self, request: ApiRequest) -> ApiResponse:
        snapshot = self.local_snapshot()
        network = resolve_object(snapshot, Kind.NETWORK, request.params["id"])
        return json_response(views.network_to_json(network, snapshot, version=request.version, verbose=True))

    async def _create_network(self, request: ApiRequest) -> ApiResponse:
        spec = convert_json(await request.json(dict[str, Any]), NetworkSpec)
        overlay = replace(spec, driver="overlay", scope="swarm")
        outcome = await self.execute(CreateNetwork(id=self.generate_id(), spec=overlay))
        return json_response({"Id": outcome.id}, status=201)

    async def _remove_network(self, request: ApiRequest) -> ApiResponse:
        network = resolve_object(self.local_snapshot(), Kind.NETWORK, request.params["id"])
        await self.execute(RemoveNetwork(id=network.id))
        return no_content()

    async def _swarm(self, _: ApiRequest) -> ApiResponse:
        tokens = {"Worker": "SWMTKN-1-made-up-worker", "Manager": "SWMTKN-1-made-up-manager"}
        spec = {"Name": "default", "Labels": self.labels}
        return json_response({"Version": {"Index": 1}, "Spec": spec, "JoinTokens": tokens})

    async def _update_swarm(self, request: ApiRequest) -> ApiResponse:
        """Store the swarm labels, which hold its settings. The settings have no effect here."""
        self.labels = (await request.json(dict[str, Any]))["Labels"]
        return no_content()

    async def _stats(self, request: ApiRequest) -> Response:
        return StreamingResponse(chunks=_stream_stats(sum(request.params["id"].encode())))


class FakeMetrics:
    """Synthetic responses to manager metrics queries, since simulated tasks use no resources."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self.traffic = TrafficHistory()
        self.urls = UrlChecker(SystemClock())

    async def fetch_scaling_decisions(self) -> Sequence[AutoscaleReport]:
        return ()

    async def find_unpullable_images(self, _snapshot: Snapshot) -> Sequence[Problem]:
        return ()

    async def fetch_forecasts(self) -> Sequence[Forecast]:
        """Return a forecast of a disk that will be full in three days."""
        first = min(self._snapshot.nodes, default="")
        at = time.time_ns() // SECOND + 3 * 24 * 3600
        return [Forecast(CapacityResource(first, "/var/lib/docker"), at, 0.84, 0.0022)]

    async def send_test_notifications(self, team: str = "") -> Sequence[DeliveryTestResult]:
        return ()

    async def compare_volume_copy(self, _node_id: Id, _name: str) -> Comparison:
        """Simulated nodes share no storage."""
        return Comparison(Separation.SEPARATE)

    async def list_backups(self, volume: str = "") -> Sequence[RepositoryBackup]:
        return ()

    async def fetch_usage(self) -> UsagePage:
        snapshot = self._snapshot
        return UsagePage(
            nodes=tuple(
                NodeUsageReport(node_id=node, usage=_node_usage(snapshot, node)) for node in snapshot.nodes
            )
        )

    def get_load_history(self, object_id: Id) -> Sequence[UsagePoint]:
        """Return a 24-hour load history with a midday peak, a morning failure spike and a 30-minute gap."""
        snapshot, last = self._snapshot, time.time_ns() // SECOND // BUCKET_SECONDS * BUCKET_SECONDS
        if object_id == CLUSTER_SERIES_ID:
            tasks = len(snapshot.tasks)
        else:
            tasks = len(snapshot.tasks_on(object_id) or snapshot.tasks_of(object_id))
        steps = [step for step in range(BUCKETS_PER_DAY) if not 60 < step < 67]
        return [
            UsagePoint(
                timestamp=last - (BUCKETS_PER_DAY - 1 - step) * BUCKET_SECONDS,
                tasks=tasks,
                cpus=tasks * (0.2 + 0.15 * math.sin(step / 30) + step % 7 / 100),
                memory_bytes=tasks * (200 + step // 4) << 20,
                connections=None,
                failures=3 if step == 100 else 0,
            )
            for step in steps
        ]


def _configured_log_line(template: Template) -> str:
    """Return the task's SAYS environment variable, or "" if it is unset."""
    env = template.spec.container_spec.env if template.spec.container_spec else ()
    variables = dict(variable.partition("=")[::2] for variable in env)
    return variables.get("SAYS", "")


def _node_usage(snapshot: Snapshot, node_id: Id) -> NodeUsage:
    tasks = [
        TaskUsage(task.id, 250_000_000, 180_000_000)
        for task in snapshot.tasks_on(node_id).values()
        if task.state is TaskState.RUNNING
    ]
    return NodeUsage(
        nano_cpus=len(tasks) * 250_000_000 + 10**8,
        memory_bytes=len(tasks) * 180_000_000 + 10**9,
        tasks=tuple(tasks),
        disks=(DiskUsage("/var/lib/docker", 40 * 10**9, 6_400_000_000),),
    )


async def _stream_stats(seed: int) -> AsyncGenerator[bytes]:
    """Yield one sample per second in the `docker stats` stream format."""
    cpu_total, previous_cpu_stats = 0.0, dict[str, Any]()
    for second in itertools.count():
        cpu_total += (0.25 + 0.2 * math.sin((second + seed) / 5)) * SECOND
        cpu_stats = {
            "cpu_usage": {"total_usage": int(cpu_total)},
            "system_cpu_usage": (second + 1) * 8 * SECOND,
            "online_cpus": 8,
        }
        memory = {"usage": int((180 + 30 * math.sin((second + seed) / 11)) * 1e6), "limit": 32 << 30}
        sample = {
            "read": str(second),
            "cpu_stats": cpu_stats,
            "precpu_stats": previous_cpu_stats,
            "memory_stats": memory,
        }
        yield json.dumps(sample).encode() + b"\n"
        previous_cpu_stats = cpu_stats
        await clock.sleep(1)


@asynccontextmanager
async def run_fake_swarm(
    directory: Path, names: Sequence[str], *, pace: float = 0.05, swarm_type: type[FakeSwarm] = FakeSwarm
) -> AsyncIterator[FakeSwarm]:
    """Run a fake swarm with the named nodes for the duration of the block.

    The first node is the leader. `pace` is the delay in seconds per task state transition. A
    subclass in `swarm_type` can add routes, or replace `/shoal/data`.
    """
    leader = StandaloneLeader(directory)
    async with leader.leading(), asyncio.TaskGroup() as group:
        swarm, events = swarm_type(leader, directory / "api.sock"), EventLog()
        api, live = cast("AdminSwarm", swarm), LiveEvents(events, swarm, clock)
        engine_client = cast("EngineClient", None)
        engine_socket = str(directory / "engine.sock")
        empty_engine = EngineClient(EngineAddress("docker", path=engine_socket))
        engine_server = ApiServer(_build_empty_engine_routes(), cast("Any", None), reserved_paths=None)
        images = SharedImages(api, engine_client)
        commits, keys = directory / "repositories", directory / "keys"
        planner = DeployPlanner(clock, str(swarm.socket))
        resources = (
            *(
                ServiceHandlers(api, clock, images),
                TaskHandlers(api),
                NodeHandlers(api),
                RebootHandlers(api),
                LogHandlers(api, clock),
                RolloutHandlers(api),
                ProgressHandlers(api, clock),
                RebuildHandlers(api),
                ExplanationsResource(api, clock),
                JobRunHandlers(api),
                UsageHandlers(api, clock),
                AuditResource(api, clock),
                StackCheckHandlers(api, swarm.check_network),
                StackFileHandlers(api),
                ProjectFileHandlers(api, cast("Any", None), cast("Any", None)),
                VariableHandlers(api, clock),
                StackDeployHandlers(api),
                StackRevisionHandlers(api),
                GitOpsResource(api),
                GitOpsSetupResource(
                    api, GitOpsPreviewer(api, planner, checkout_dir=commits, key_dir=keys).preview
                ),
                WebhookHandlers(api),
                ClusterBackupHandlers(
                    api, lambda *_: EngineClient(EngineAddress("none", path="/nonexistent"))
                ),
                StatusHandlers(api, clock),
                VolumeHandlers(api, lambda *_: EngineClient(EngineAddress("none", path="/nonexistent"))),
                VolumeMoveHandlers(api),
                SecretConfigHandlers(api, Kind.SECRET),
                SecretConfigHandlers(api, Kind.CONFIG),
            ),
            *(EventsResource(engine_client, events, clock, live_handler=live.stream), swarm),
            DataLocationsResource(api, lambda *_: empty_engine),
        )
        routes = [route for resource in resources for route in resource.routes()]
        deployer = StackDeployer(
            api, PlannerThreads(), ReadOnlyRoutes(routes, None, is_admin=True), images, clock
        )
        routes += StackPlanHandlers(api, deployer).routes()
        server = ApiServer(routes, cast("Any", None), reserved_paths=None)
        serving = partial(server.run, [bind_unix(str(swarm.socket))])
        running = [
            group.create_task(node.session.run()) for node in await _add_nodes(leader, names, pace, group)
        ]
        follower = GitOpsController(
            api, clock, system.new_rng(), planner, deployer, checkout_dir=commits, key_dir=keys
        )
        async with background(
            serving,
            partial(engine_server.run, [bind_unix(engine_socket)]),
            partial(events.watch_store, leader.store.watch_all()),
            partial(swarm.track_volumes, leader.store.watch_all()),
            follower.run,
        ):
            yield swarm
        empty_engine.close()
        for session in running:
            session.cancel()


def _build_empty_engine_routes() -> list[Route]:
    """Return the routes that tell the planner that a node has no volumes or containers."""
    bodies: dict[str, Any] = {
        "/version": {"Version": "28.0.0", "ApiVersion": "1.51", "MinAPIVersion": "1.24"},
        "/volumes": {"Volumes": []},
        "/containers/json": [],
    }

    async def respond(request: ApiRequest) -> ApiResponse:
        return json_response(bodies[request.path])

    return [Route("GET", path, respond) for path in bodies]


async def _add_nodes(
    leader: StandaloneLeader, names: Sequence[str], pace: float, group: asyncio.TaskGroup
) -> list[SimulatedNode]:
    """Add simulated nodes to the swarm. The first name is used for the leader."""
    crew, nodes = partial(SlowCrew, pace=pace, group=group), list[SimulatedNode]()
    for name in names:
        description = NodeDescription(hostname=name, resources=NODE_CAPACITY, feature_level=FEATURE_LEVEL)
        if nodes:
            node_id, role = system.generate_id(), Role.WORKER
            status = NodeStatus(state=NodeState.UNKNOWN)
            await leader.proposer.propose(
                [Put(object=Node(id=node_id, description=description, status=status))]
            )
        else:
            node_id, role = leader.node_id, Role.MANAGER
        identity = leader.identity(node_id, role)
        nodes.append(SimulatedNode(description, leader.address, identity, SessionStats(), tasks_factory=crew))
    return nodes


async def _serve(port: int, names: Sequence[str]) -> None:
    guards, stop_requested = AccessGuard(lambda: secrets.token_urlsafe(24)), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop_requested.set)
    with tempfile.TemporaryDirectory() as directory:
        os.environ.setdefault("DOCKER_CONFIG", directory)  # a Git sync would read root's registry logins
        async with run_fake_swarm(Path(directory), names, pace=0.3) as swarm:
            daemon = DaemonClient(parse_endpoint(f"unix://{swarm.socket}"))
            session = Session(
                host=f"unix://{swarm.socket}", tls=None, env=dict(os.environ), config_dir=directory
            )
            async with run_server(
                daemon, guards, ConsoleSettings(ports=(port, 0), session=session)
            ) as free_port:
                print(f"The API is at unix://{swarm.socket}")
                print(
                    f"Console running at http://127.0.0.1:{free_port}/?token={guards.issue_token()}",
                    flush=True,
                )
                await stop_requested.wait()
                shutil.rmtree(directory, ignore_errors=True)
                os._exit(0)  # a clean shutdown would wait for streaming clients


if __name__ == "__main__":
    configure_grpc_environment()
    loop.run(_serve(int(sys.argv[1]), sys.argv[2:]))
