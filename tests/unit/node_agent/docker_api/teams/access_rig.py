"""The daemon's team listener in one process, on a cluster with every kind of foreign object.

The gateway, the handlers and admission are real. The nodes are replaced by `Nodes`, which checks nothing and
answers every request with the data of the object that it names.
"""

import asyncio
import base64
import hashlib
import json
import time
from contextlib import asynccontextmanager
from functools import cache, partial
from itertools import count
from typing import NamedTuple
from unittest.mock import AsyncMock, MagicMock

import msgspec
from msgspec.structs import replace

from manager.ca.authority import create_root_ca
from manager.controlapi.control import admit
from manager.controlapi.stacks.rollback_images import check_no_images
from manager.data.volume_stacks import get_volume_stacks
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT
from manager.streams.stream_broker import NodeStream
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.separation import Comparison
from manager.web.certificates.acme import generate_key
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.resources.cluster.system import ProductInfo
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.extensions import resolve_extensions
from node_agent.docker_api.resources.requests import convert_json
from node_agent.listeners.node_api import NodeApi
from node_agent.manager_role import ROLE
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api import commands
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.access.teams import Team, TeamRole, Teams, Token, hash_token
from shoal_common.api.assignment import LogChunk, NodeUsage, TaskUsage
from shoal_common.api.changes import ChangeSet, Put, Remove
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL, ClusterSpec
from shoal_common.api.contracts import NodeUsageReport, UsagePage
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.objects import Node, NodeStatus, Task, Volume
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.services.log_retention import LogOrigin
from shoal_common.api.specs import STACK_LABEL, ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec, StackSpec
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from shoal_common.api.states import Kind, NodeState, TaskState
from shoal_common.api.storage.backup_settings import BACKUP_KEYS_LABEL, BACKUP_REPOSITORY_LABEL
from shoal_common.api.storage.volumes import Separation, VolumeBackup
from testkit.snapshots import apply_changes, new_cluster
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient
from worker.interfaces import TASK_LABEL

SECRET_VALUE = "secret:the-value-of-a-secret"
DATA_NODE = "node-with-data"
IMAGE = "localhost/app@sha256:" + "a" * 64
_ids = (f"generated{number}" for number in count())


class Tenant(NamedTuple):
    """A stack with one object of each kind."""

    stack: str
    tag: str
    is_restricted: bool = False
    """Its services use the secret of an administrator's stack."""
    is_removed: bool = False

    def name(self, key):
        return f"{self.stack}_{key}"

    def id(self, key):
        return f"{self.tag}{key}id"

    @property
    def container(self):
        return hashlib.sha256(self.tag.encode()).hexdigest()

    @property
    def metadata(self):
        """The marker in its labels, environment, configs and stack file."""
        return f"metadata-of-{self.tag}"

    @property
    def data(self):
        """The marker in its logs, containers and volumes."""
        return f"content-of-{self.tag}"

    def value(self, place):
        """The marker in a variable's value."""
        return f"value-of-{self.tag}-in-{place}"

    @property
    def file(self):
        return (
            f"x-shared: &shared {{DSN: {self.value('anchor')}}}  # was {self.value('comment')}\n"
            f"services:\n  app:\n    image: {IMAGE}\n    labels: {{marker: {self.metadata}}}\n"
            f"    environment:\n      <<: *shared\n      VERSION: 2\n      REGION: {self.value('file')}\n"
        )

    @property
    def labels(self):
        return {STACK_LABEL: self.stack, "marker": self.metadata}

    @property
    def identifiers(self):
        return _list_identifiers(self)

    def spec(self, key="app", *, version=2, **container):
        """Return the spec of a service. Only `app` has secrets, configs and a project's files."""
        volumes = {"app": ("data", "folder-src"), "db": ("rows",)}.get(key, ())
        secrets = [self] * (key == "app") + [REMOVED if self.is_removed else PREFIXED] * (
            self.is_restricted and key in SERVICES
        )
        return {
            "Name": self.name(key),
            "Labels": self.labels,
            "Mode": {"ReplicatedJob": {}} if key == "job" else {"Replicated": {"Replicas": 1}},
            "TaskTemplate": {
                "Networks": [{"Target": self.id("net")}],
                "ContainerSpec": {
                    "Image": IMAGE,
                    "Env": [f"MARKER={self.metadata}", f"VERSION={version}", f"DSN={self.value('spec')}"],
                    "Mounts": [mount(self.name(volume)) for volume in volumes],
                    "Secrets": [owner.reference("Secret", "key") for owner in secrets],
                    "Configs": [self.reference("Config", "conf")] * (key == "app"),
                    **container,
                },
            },
        }

    def reference(self, kind, key):
        file = {"Name": self.name(key), "UID": "0", "GID": "0", "Mode": 0o444}
        return {f"{kind}ID": self.id(key), f"{kind}Name": self.name(key), "File": file}

    def file_spec(self, key, text):
        return {
            "Name": self.name(key),
            "Labels": self.labels,
            "Data": base64.b64encode(text.encode()).decode(),
        }


@cache
def _list_identifiers(tenant):
    return frozenset({tenant.container, *map(tenant.name, KEYS), *map(tenant.id, KEYS)})


SERVICES = ("app", "job", "db", "web")
VOLUMES = ("data", "folder-src", "rows")
KEYS = (*SERVICES, *VOLUMES, "net", "key", "conf", "sparenet", "sparekey", "spareconf", "backup", "exec")
SHOP, BANK = Tenant("shop", "alpha"), Tenant("bank", "bravo")
PREFIXED = Tenant("shop_eu", "charlie")
"""An administrator's stack, whose names have the prefix of team `shop`."""
REMOVED = Tenant("shop_old", "echo", is_removed=True)
TENANTS = (
    PREFIXED,
    SHOP,
    BANK,
    Tenant("shop-ops", "delta", is_restricted=True),
    REMOVED,
    Tenant("shop-gone", "foxtrot", is_restricted=True, is_removed=True),
)


class User(NamedTuple):
    name: str
    own: Tenant
    role: TeamRole | None
    """None for a former member, whose token is still valid."""

    def can_see(self, tenant):
        return self.role is not None and self.own.stack == tenant.stack.partition("-")[0]


USERS = (
    User("viewer", SHOP, TeamRole.VIEW),
    User("deployer", SHOP, TeamRole.DEPLOY),
    User("lead", SHOP, TeamRole.LEAD),
    User("neighbor", BANK, TeamRole.DEPLOY),
    User("former", SHOP, None),
)


AUDITOR = User("auditor", BANK, TeamRole.DEPLOY)
"""Also has the `view` role in team `shop`."""
ADMINISTRATOR = User("admin", BANK, TeamRole.ADMIN)


def mount(source):
    return {"Type": "volume", "Source": source, "Target": f"/{source}"}


def encode_options(options):
    return base64.b64encode(json.dumps(options).encode()).decode()


def to_spec(body):
    return convert_json(body, ServiceSpec)


# -- the cluster's state -------------------------------------------------------------------------------------
def commit(snapshot, changes):
    after, rejection = apply_change_set(
        snapshot, snapshot.version + 1, ChangeSet(at=time.time_ns(), changes=tuple(changes))
    )
    assert rejection is None, rejection
    return after


def update(snapshot, item, **fields):
    """Return the snapshot with some fields of an object changed. A removed object stays removed."""
    if item is None:
        return snapshot
    return apply_changes(snapshot, Put(object=replace(item, **fields), base=item.version))


@cache
def build_history():
    """Return every snapshot from the founding of the cluster until some of its stacks were removed."""
    history = [EMPTY_SNAPSHOT]

    def put(*objects):
        history.append(commit(history[-1], (Put(object=item) for item in objects)))

    def run(command):
        attributed = commands.AttributedCommand(by="root", command=command)
        history.append(commit(history[-1], admit(history[-1], attributed).changes))

    put(_build_cluster(), *map(_build_node, ("empty-node", DATA_NODE)))
    run(commands.CreateSecret(id="restic", spec=SecretSpec(name="restic", data=b"RESTIC_PASSWORD=x")))
    ingress = NetworkSpec(name="ingress", driver="overlay", scope="swarm", ingress=True)
    run(commands.CreateNetwork(id="ingress", spec=ingress))
    for tenant in TENANTS:
        _deploy(tenant, history, run)
        put(*_build_volumes(tenant), *(_build_task(history[-1], tenant, key) for key in ("app", "db")))
    for tenant in (tenant for tenant in reversed(TENANTS) if tenant.is_removed):
        for key in SERVICES:
            run(commands.RemoveService(id=tenant.id(key)))
        tasks = (Remove(kind=Kind.TASK, id=tenant.id(key) + "task") for key in ("app", "db"))
        history.append(commit(history[-1], tasks))
        for spare in ("", "spare"):
            run(commands.RemoveSecret(id=tenant.id(f"{spare}key"), force=True))
            run(commands.RemoveConfig(id=tenant.id(f"{spare}conf"), force=True))
            run(commands.RemoveNetwork(id=tenant.id(f"{spare}net")))
    return history


def _build_cluster():
    users = (*USERS, AUDITOR, ADMINISTRATOR)
    teams = tuple(
        Team(
            name=own.stack,
            stacks=(own.stack, f"{own.stack}-*"),
            members={AUDITOR.name: TeamRole.VIEW}
            | {user.name: user.role for user in users if user.own == own and user.role},
        )
        for own in (BANK, SHOP)
    )
    tokens = tuple(Token(id=user.name, user=user.name, digest=hash_token(user.name)) for user in users)
    labels = {BACKUP_REPOSITORY_LABEL: "/backups", BACKUP_KEYS_LABEL: "restic", STICKY_VOLUMES_LABEL: "true"}
    authority = create_root_ca(generate_key().decode(), cluster_id="cluster", now=time.time(), serial=1)
    return new_cluster(
        id="cluster",
        spec=ClusterSpec(labels=labels),
        root_ca=RootCA(cert=authority.certificate, key=authority.key),
        teams=Teams(teams=teams, tokens=tokens),
    )


def _build_node(name):
    description = NodeDescription(hostname=name, feature_level=FEATURE_LEVEL)
    return Node(id=name, description=description, status=NodeStatus(state=NodeState.READY))


def _deploy(tenant, history, run):
    """Create the stack with two revisions, and sync it from a repository."""
    for spare in ("", "spare"):
        network = NetworkSpec(name=tenant.name(f"{spare}net"), labels=tenant.labels, driver="overlay")
        run(commands.CreateNetwork(id=tenant.id(f"{spare}net"), spec=replace(network, scope="swarm")))
        secret = convert_json(tenant.file_spec(f"{spare}key", SECRET_VALUE), SecretSpec)
        run(commands.CreateSecret(id=tenant.id(f"{spare}key"), spec=secret))
        config = convert_json(tenant.file_spec(f"{spare}conf", tenant.metadata), ConfigSpec)
        run(commands.CreateConfig(id=tenant.id(f"{spare}conf"), spec=config))
    file = StackSpec(name=tenant.stack, text=tenant.file, variables={"ZONE": tenant.value("shell")})
    hooks = {"PostStart": [{"Command": ["true"], "Env": [f"DSN={tenant.value('hook')}"]}]}
    specs = {key: to_spec(tenant.spec(key, version=1)) for key in SERVICES}
    parts = tuple(
        commands.CreateService(
            id=tenant.id(key),
            spec=spec,
            extensions=resolve_extensions(
                encode_options({"Stateful": key == "db", **hooks}), spec, replace_all=True
            ),
            registry_auth=SECRET_VALUE,
        )
        for key, spec in specs.items()
    )
    run(commands.DeployStack(request_id=next(_ids), spec=file, parts=parts))
    app = history[-1].services[tenant.id("app")]
    change = commands.UpdateService(
        request_id=next(_ids), id=app.id, version=app.spec_version, spec=to_spec(tenant.spec())
    )
    run(commands.DeployStack(request_id=next(_ids), spec=file, parts=(change,)))
    variables = {"KEY": SECRET_VALUE, **file.variables}
    repository = Repository(url="https://localhost/app", path="stack.yml", variables=variables)
    run(
        commands.SetStackRepository(
            request_id=next(_ids),
            name=tenant.stack,
            following=GitOpsState(repository=repository),
            version=history[-1].stacks[tenant.stack].version,
        )
    )


def _build_volumes(tenant):
    for key in VOLUMES:
        yield Volume(
            id=tenant.name(key),
            primary_node=DATA_NODE,
            has_data=True,
            stacks=(tenant.stack,) * ("_" in tenant.stack),
            backup=VolumeBackup(id=tenant.id("backup") + key),
        )


def _build_task(snapshot, tenant, key):
    container = ContainerStatus(container_id=tenant.container if key == "app" else "")
    return Task(
        id=tenant.id(key) + "task",
        service_id=tenant.id(key),
        template_version=snapshot.services[tenant.id(key)].template_version,
        slot=1,
        node_id=DATA_NODE,
        status=TaskStatus(state=TaskState.RUNNING, ready=True, container=container),
    )


# -- stand-ins for the nodes ---------------------------------------------------------------------------------
class Nodes:
    """The API of a node. Implements `Upstream`."""

    def __init__(self, requests, tenants):
        """`tenants` have their volumes on the node."""
        self.requests, self._tenants = requests, tenants

    async def forward(self, exchange, request, _):
        await request.read()
        self.requests.append(f"{request.method} {request.path}")
        status, body = self._answer(request.method, request.path)
        exchange.respond(status, json.dumps(body).encode(), content_type="application/json", fields=())

    def _answer(self, method, path):
        volumes = [
            {"Name": tenant.name(key), "Labels": tenant.labels, "Options": {"o": SECRET_VALUE}}
            for tenant in self._tenants
            for key in VOLUMES
        ]
        containers = [
            {"Id": tenant.container, "Labels": {TASK_LABEL: tenant.id("app") + "task", **tenant.labels}}
            for tenant in TENANTS
        ]
        lists = {
            "/version": {"Version": "28.0.0", "ApiVersion": "1.51", "MinAPIVersion": "1.24"},
            "/info": {"Name": "empty-node", "HttpProxy": SECRET_VALUE},
            "/volumes": {"Volumes": volumes},
            "/system/df": {"Volumes": volumes, "Containers": containers},
            "/containers/json": containers,
            "/shoal/probes/connect": {"Outcome": "connected"},
        }
        if path in lists:
            return 200, lists[path]
        if path.startswith("/distribution/"):
            return 200, {"Descriptor": {"digest": IMAGE.partition("@")[2]}, "Platforms": []}
        for tenant in TENANTS:
            if any(name in path for name in tenant.identifiers):
                is_metadata = method == "GET" and path.endswith(("/json", "/stats"))
                return 200, {
                    "Id": tenant.id("exec"),
                    "Image": tenant.metadata if is_metadata else tenant.data,
                    "Config": {"Env": [f"DSN={tenant.value('container')}"] * path.endswith("/json")},
                }
        return 404, {"message": "no such object"}


class Swarm:
    """The administrator's interface to the cluster, which the gateway must restrict."""

    node_id, is_manager, no_leader_reason = "empty-node", True, ""

    def __init__(self, nodes, node_server):
        self.snapshot, self.traffic = build_history()[-1], TrafficHistory()
        self._nodes, self._node_server, self._streams = nodes, node_server, set()
        self.generate_id = self.generate_secret = partial(next, _ids)
        self.ping, self.warnings, self.managers = (lambda: "active/manager"), tuple, dict
        self.list_local_tasks, self.get_plane_state = tuple, NodeNetworkState
        self.info, self.watch_store = AsyncMock(return_value={}), AsyncMock()
        self.sticky_volumes = self.wake_event_watchers = self.wait_for_local_snapshot = MagicMock()
        self.find_unpullable_images = AsyncMock(return_value=())
        self.find_image = self.fetch_forecasts = self.fetch_scaling_decisions = AsyncMock(return_value=())
        self.find_unreachable_nodes = AsyncMock(return_value={DATA_NODE})
        self.send_test_notifications = AsyncMock(return_value=())

    def manager(self):
        return self

    def local_snapshot(self):
        return self.snapshot

    async def read(self):
        return self.snapshot

    async def execute(self, command):
        admission = admit(self.snapshot, commands.AttributedCommand(by="someone", command=command))
        if admission.changes:
            self.snapshot = commit(self.snapshot, admission.changes)
        return commands.Outcome(id=admission.id, version=self.snapshot.version, warnings=admission.warnings)

    async def connect(self, task_id, local_stream, *, node_id="", port=0):
        if port:
            self._nodes.requests.append(f"CONNECT {task_id}")
            await local_stream.send(_find_tenant(task_id).data.encode())
        else:
            self._streams.add(asyncio.create_task(self._node_server.serve_connection(local_stream)))
        return NodeStream(node_id)

    async def logs(self, request):
        for task_id in request.selector.tasks(self.snapshot):
            yield LogChunk(
                stream="", task_id=task_id, formatted=True, content=_find_tenant(task_id).data.encode()
            )
        for tenant in TENANTS:
            if request.retained_id in (tenant.stack, tenant.name("app")):
                origin = LogOrigin(
                    "old",
                    tenant.id("app"),
                    tenant.name("app"),
                    stack=tenant.stack,
                    files=tuple(
                        ("secret", secret["SecretID"], secret["SecretName"])
                        for secret in tenant.spec()["TaskTemplate"]["ContainerSpec"]["Secrets"]
                    ),
                )
                yield LogChunk(
                    stream="", task_id="old", formatted=True, content=tenant.data.encode(), writer=origin
                )

    async def compare_volume_copy(self, node_id, name):
        return Comparison(Separation.SEPARATE)

    async def list_backups(self, volume=""):
        snapshot = build_history()[-1]
        return [
            RepositoryBackup(item.id, "cluster", item.backup, get_volume_stacks(snapshot, item.id))
            for item in snapshot.volumes.values()
            if volume in ("", item.id)
        ]

    async def fetch_usage(self):
        usage = NodeUsage(
            nano_cpus=1,
            memory_bytes=1,
            tasks=tuple(TaskUsage(task_id, 1, 1) for task_id in self.snapshot.tasks),
        )
        return UsagePage(nodes=(NodeUsageReport(node_id=DATA_NODE, usage=usage),))

    def get_load_history(self, _):
        return ()

    def create_image_check(self):
        return check_no_images

    async def close(self):
        for stream in self._streams:
            stream.cancel()
        await asyncio.gather(*self._streams, return_exceptions=True)


def _find_tenant(task_id):
    return next(tenant for tenant in TENANTS if task_id.startswith(tenant.tag))


# -- the listener --------------------------------------------------------------------------------------------
class AccessRig(NamedTuple):
    socket: str
    swarm: Swarm
    nodes: Nodes

    async def send(self, user, method, target, body=None, headers=()):
        """Return the status and the whole response."""
        payload = b"" if body is None else msgspec.json.encode(body)
        fields = {"Host": "localhost", "Authorization": f"Bearer {user.name}", "Connection": "close"}
        fields |= {"Content-Type": "application/json", "Content-Length": len(payload), **dict(headers)}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        reader, writer = await asyncio.open_unix_connection(self.socket)
        writer.write(f"{method} {target} HTTP/1.1\r\n{head}\r\n".encode() + payload)
        response = b""
        async with asyncio.timeout(30):
            # A forwarded port stays open until the client closes it.
            while not ("port-forward" in target and b"content-of-" in response):
                if not (data := await reader.read(1 << 16)):
                    break
                response += data
        writer.close()
        return int(response.split()[1]), response.decode(errors="replace")


@asynccontextmanager
async def access_rig(directory, clock=None):
    nodes, events = Nodes([], TENANTS), EventLog()
    local_server = ApiServer([], Nodes(nodes.requests, ()), reserved_paths=frozenset())
    node_server = ApiServer([], nodes, reserved_paths=frozenset())
    swarm, engine = (
        Swarm(nodes, node_server),
        EngineClient(EngineAddress("docker", path=f"{directory}/n.sock")),
    )

    async def replay():
        for snapshot in build_history():
            yield snapshot

    await events.watch_store(replay())
    listeners = [bind_unix(f"{directory}/teams.sock", group=None, mode=0o600)]
    sockets = MagicMock(**{"teams.build_listeners.return_value": listeners})
    loops = NodeApi(
        MagicMock(hostname="localhost", hosts=(), data=directory),
        swarm,
        engine,
        clock or SystemClock(),
        lifecycle=MagicMock(),
        product=ProductInfo(version="1"),
        dependencies=MagicMock(
            events=events, standstills=None, start_gate=None, manager_loader=MagicMock(get_role=lambda: ROLE)
        ),
    ).build_loops(sockets)
    (serve_teams,) = (loop.run for loop in loops if getattr(loop, "name", "") == "team API")
    node_listeners = [bind_unix(f"{directory}/n.sock", group=None, mode=0o600)]
    async with background(serve_teams, partial(local_server.run, node_listeners)):
        rig = AccessRig(f"{directory}/teams.sock", swarm, nodes)
        try:
            for user in USERS:
                await rig.send(user, "POST", f"/containers/{user.own.container}/exec", {"Cmd": ["true"]})
            yield rig
        finally:
            listeners[0].sock.close()
            engine.close()
            await swarm.close()
