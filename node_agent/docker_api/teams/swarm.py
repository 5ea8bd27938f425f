"""A team member's view of the cluster, restricted to their teams' stacks.

It implements the general cluster interface, so the `node_agent.docker_api.resources` handlers work with it
unchanged. Its snapshots exclude other teams' objects. Commands are sent to the leader with the username, and
the leader authorizes them.

It does not implement the administrator interface. The few administrator queries that members can use in part
each have a method here.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Mapping, Sequence
from typing import get_args

from msgspec.structs import replace

from manager.access.teams.admission import check_stack_access
from manager.access.teams.hints import redact_hints
from manager.access.teams.images import list_new_images
from manager.access.teams.scope import (
    Scope,
    can_view_backup,
    can_view_volume,
    filter_snapshot,
    get_secret_record_stack,
    infer_stack,
)
from manager.access.teams.services import (
    can_read_task_logs,
    check_container_access,
    check_log_access,
    check_retained_log_access,
    check_volume_access,
)
from manager.diagnostics.checks.status import ClusterStatus
from manager.diagnostics.checks.team_problems import build_team_status
from manager.load.load_history import UsagePoint
from manager.store.snapshot import Snapshot
from manager.streams.logs.selection import (
    LogRequest,
    LogSelector,
    RemovedSelector,
    ServiceSelector,
    StackSelector,
    TaskSelector,
)
from manager.streams.stream_broker import NodeStream
from manager.volumes.backups.nodes import RepositoryBackup
from manager.web.traffic import TrafficHistory
from manager.web.url_checks.checker import UrlChecker
from node_agent.docker_api.passthrough.remote_containers import find_remote_task
from node_agent.docker_api.resources.events.event_merge import Event
from node_agent.docker_api.resources.events.incidents import PROBLEM
from node_agent.docker_api.resources.events.swarm_events import SWARM_LABEL_PREFIX
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.interfaces import AdminSwarm, Swarm
from node_agent.docker_api.teams.image_access import check_image_access
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.api.access.teams import Team
from shoal_common.api.assignment import LogChunk
from shoal_common.api.commands import (
    AsUser,
    Command,
    CreateService,
    DeployStack,
    Outcome,
    UpdateService,
    UserCommand,
)
from shoal_common.api.contracts import AutoscaleReport, UsagePage
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.operations.notifications import DeliveryTestResult
from shoal_common.api.services.log_retention import LogOrigin
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.volume_stacks import get_labeled_stack
from shoal_common.api.states import Kind

_ALLOWED_COMMANDS = get_args(UserCommand)
_SCOPED_EVENT_TYPES = frozenset({"service", "secret", "config", "network"})
"""Event types that members receive for their own objects."""
_VISIBLE_NODE_ATTRIBUTES = frozenset({"name", "state.old", "state.new", "index"})
"""Node event attributes that members can see, matching what node lists expose."""
_WITHHELD = "only an administrator can read this task's log: it had a secret or config outside your stacks"


class TeamSwarm:
    """The cluster interface, scoped to one user."""

    def __init__(self, swarm: AdminSwarm, scope: Scope) -> None:
        self._swarm, self._scope = swarm, scope
        self._cached_view: tuple[Snapshot, Snapshot] | None = None
        """The most recent snapshot and its filtered view."""
        self.images: SharedImages | None = None
        """Finds images on nodes and in registries. Set with the user's routes."""

    @property
    def user(self) -> str:
        return self._scope.user

    @property
    def scope(self) -> Scope:
        return self._scope

    @property
    def unfiltered(self) -> Swarm:
        """The cluster with all objects, but without the administrator queries.

        Some responses depend on hidden objects: a stack may conflict with one, or a task may be waiting on
        one.
        """
        return self._swarm

    # -- general cluster interface ---------------------------------------------------------------------------
    @property
    def node_id(self) -> Id:
        """Always empty, so that local containers also go through a container-scoped connection."""
        return ""

    @property
    def no_leader_reason(self) -> str:
        return self._swarm.no_leader_reason

    def managers(self) -> Mapping[Id, ManagerView]:
        return self._swarm.managers()

    async def read(self) -> Snapshot:
        return self._filter_snapshot(await self._swarm.read())

    def local_snapshot(self) -> Snapshot | None:
        snapshot = self._swarm.local_snapshot()
        if snapshot is None:
            return None
        return self._filter_snapshot(snapshot)

    def _filter_snapshot(self, snapshot: Snapshot) -> Snapshot:
        """Return the part of a snapshot that is visible to the user.

        The last result is cached, because consecutive requests often read the same snapshot.
        """
        if self._cached_view is None or self._cached_view[0] is not snapshot:
            self._cached_view = (snapshot, filter_snapshot(snapshot, self._scope))
        return self._cached_view[1]

    async def execute(self, command: Command) -> Outcome:
        """Send a command to the leader on the user's behalf. Raises Forbidden for administrator commands."""
        if not isinstance(command, _ALLOWED_COMMANDS):
            raise Forbidden(
                "permission denied: this operation requires a cluster administrator",
                code="permission_denied",
                required_role="admin",
            )
        if isinstance(command, CreateService | UpdateService | DeployStack):
            snapshot = await self._swarm.read()
            if uses := list_new_images(snapshot, command):
                assert self.images is not None
                await check_image_access(self.images, snapshot, self._scope, uses)
        return await self._swarm.execute(AsUser(person=self._scope.user, command=command))

    async def authorize_stack_write(self, stack: str) -> None:
        """Raise Forbidden unless the user may deploy the stack."""
        check_stack_access(await self._swarm.read(), self._scope, stack)

    def logs(self, request: LogRequest) -> AsyncIterator[LogChunk]:
        """Stream the logs of a service or task that is visible to the user.

        Raises NotFound for any other, or Forbidden if the logs may contain other teams' secrets.
        """
        if not self._can_read_logs(request.selector):
            raise NotFound("no such service or task")
        # Select only retained lines, which record their source and can be authorized individually.
        if isinstance(request.selector, RemovedSelector):
            request = replace(request, selector=RemovedSelector())
        return self._stream_authorized_logs(request)

    def _can_read_logs(self, selection: LogSelector) -> bool:
        """True if the selected service or task is visible to the user.

        Raises Forbidden if the logs may contain other teams' secrets.
        """
        snapshot, full_snapshot = self.local_snapshot(), self._swarm.local_snapshot()
        if snapshot is None or full_snapshot is None:
            return False
        source: Service | Task | None
        match selection:
            case ServiceSelector(service_id=service_id):
                source = snapshot.services.get(service_id)
            case TaskSelector(task_id=task_id):
                source = snapshot.tasks.get(task_id)
            case StackSelector():
                services = selection.services(snapshot)
                for service in services:
                    check_log_access(full_snapshot, self._scope, service)
                return bool(services)
            case RemovedSelector():
                return True  # each line is authorized by its source
            case _:
                return False
        if source is None:
            return False
        check_log_access(full_snapshot, self._scope, source)
        return True

    async def _stream_authorized_logs(self, request: LogRequest) -> AsyncGenerator[LogChunk]:
        """Yield log chunks for as long as the user is authorized.

        Authorization is rechecked because following a service includes tasks created later. An earlier task
        may have had another team's secret. A notice then takes the place of its lines.
        """
        checked_snapshot = self._swarm.local_snapshot()
        # Judge the existing tasks now, because a task can be deleted while its lines are still in transit.
        tasks = () if checked_snapshot is None else request.selector.tasks(checked_snapshot)
        verdicts = {task_id: self._can_read_task(request.selector, task_id) for task_id in tasks}
        reported = set[Id]()
        async for chunk in self._swarm.logs(request):
            snapshot, task_id = self._swarm.local_snapshot(), chunk.task_id
            if snapshot is not checked_snapshot:
                # Raises, and thereby ends the stream, if the user has lost access.
                self._can_read_logs(request.selector)
                checked_snapshot = snapshot
            if chunk.writer is not None:
                if self._can_read_retained(chunk.writer):
                    yield chunk
                continue
            is_output = chunk.formatted and not request.requests_of
            if is_output and task_id not in verdicts:
                verdicts[task_id] = self._can_read_task(request.selector, task_id)
            if not is_output or verdicts[task_id]:
                yield chunk
            elif task_id not in reported:
                reported.add(task_id)
                yield LogChunk(stream=chunk.stream, task_id=task_id, source=2, error=_WITHHELD, end=True)

    def _can_read_task(self, selector: LogSelector, task_id: Id) -> bool:
        snapshot = self._swarm.local_snapshot()
        if snapshot is None:
            return False
        services: Iterable[Service] = ()
        if isinstance(selector, StackSelector):
            services = selector.services(snapshot)
        elif isinstance(selector, ServiceSelector):
            services = filter(None, [snapshot.services.get(selector.service_id)])
        return can_read_task_logs(snapshot, self._scope, task_id, services)

    def _can_read_retained(self, origin: LogOrigin) -> bool:
        """True if the user may read a retained log line of a removed task.

        Its service may have belonged to another team, or temporarily had access to that team's secrets.
        """
        full_snapshot = self._swarm.local_snapshot()
        if full_snapshot is None:
            return False
        try:
            check_retained_log_access(full_snapshot, self._scope, origin)
        except Forbidden:
            return False
        return True

    async def connect(
        self, task_id: Id, local_stream: ByteStream, *, node_id: Id = "", port: int = 0
    ) -> NodeStream:
        """Connect to the container of one of the user's tasks. Node-level connections are never allowed."""
        snapshot = await self.read()
        if node_id or task_id not in snapshot.tasks:
            raise NotFound(f"task {task_id} not found", code="not_found", kind="task", name=task_id)
        return await self._swarm.connect(task_id, local_stream, port=port)

    def generate_id(self) -> Id:
        return self._swarm.generate_id()

    # -- administrator queries, which the handlers filter to the user's services -----------------------------
    async def usages(self) -> UsagePage:
        return await self._swarm.manager().fetch_usage()

    async def find_unreachable_nodes(self, *, ping: bool) -> Collection[Id]:
        return await self._swarm.manager().find_unreachable_nodes(ping=ping)

    async def scaling(self) -> Sequence[AutoscaleReport]:
        return await self._swarm.manager().fetch_scaling_decisions()

    @property
    def traffic(self) -> TrafficHistory:
        return self._swarm.manager().traffic

    @property
    def urls(self) -> UrlChecker:
        return self._swarm.manager().urls

    def load_history(self, service: Service) -> Sequence[UsagePoint]:
        return self._swarm.manager().get_load_history(service.id)

    async def status(self, at: int, only: Collection[Id] | None = None) -> ClusterStatus:
        """Return the problems of the user's services. `at` is the wall-clock time in nanoseconds."""
        full_snapshot, forecasts = await self._swarm.read(), await self._swarm.manager().fetch_forecasts()
        return build_team_status(
            full_snapshot,
            self._filter_snapshot(full_snapshot),
            self._scope,
            at=at,
            forecasts=forecasts,
            unpullable=await self._swarm.manager().find_unpullable_images(full_snapshot),
            traffic=self.traffic,
            only=only,
        )

    # -- messages and events ---------------------------------------------------------------------------------
    def redact_messages(self, snapshot: Snapshot, messages: Sequence[str]) -> list[str]:
        """Redact from cluster-wide messages anything that the user may not see.

        `snapshot` must be unfiltered.
        """
        return redact_hints(snapshot, self._scope, messages)

    def filter_event(self, event: Event) -> Event | None:
        """Return an event redacted for the user, or None if its object is not visible to them."""
        snapshot, attributes = self._swarm.local_snapshot(), event.actor.attributes
        if snapshot is None:
            return None
        if event.type == "node":
            visible_attributes = {
                name: value for name, value in attributes.items() if name in _VISIBLE_NODE_ATTRIBUTES
            }
            return replace(event, actor=replace(event.actor, attributes=visible_attributes))
        if event.type == PROBLEM:
            return self._filter_problem_event(event, snapshot)
        if not self._is_event_visible(event, snapshot):
            return None
        if "reason" not in attributes:
            return event
        (reason,) = self.redact_messages(snapshot, [attributes["reason"]])
        return replace(event, actor=replace(event.actor, attributes={**attributes, "reason": reason}))

    def _filter_problem_event(self, event: Event, snapshot: Snapshot) -> Event | None:
        """Return the redacted event if its problem is of a kind that `build_team_status` shows."""
        attributes, object_id = dict(event.actor.attributes), event.actor.id
        if attributes["kind"] == Kind.SERVICE:
            is_visible = self._is_object_visible(
                snapshot, Kind.SERVICE, object_id, attributes["name"], attributes
            )
        elif attributes["kind"] == Kind.VOLUME:
            stacks = filter(None, attributes.get(STACK_LABEL, "").split(","))
            is_visible = self.can_see_volume(object_id) and all(map(self._scope.can_view, stacks))
        else:
            is_visible = attributes["code"] == "deployment_failed" and self._scope.can_view(object_id)
        if not object_id or not is_visible:
            return None
        texts = [attributes.get("title", ""), attributes.get("reason", "")]
        if attributes.pop("objects", ""):
            # The text names the other objects, and those that were removed since cannot be redacted.
            texts = [f"{attributes['name']}: {attributes['code'].replace('_', ' ')}", ""]
        attributes["title"], attributes["reason"] = self.redact_messages(snapshot, texts)
        return replace(event, actor=replace(event.actor, attributes=attributes))

    def _is_event_visible(self, event: Event, snapshot: Snapshot) -> bool:
        """True if the event concerns a visible object, or a task of a visible service."""
        attributes = event.actor.attributes
        if event.type == "task":
            service_id = attributes.get(f"{SWARM_LABEL_PREFIX}service.id", "")
            return self._is_object_visible(
                snapshot,
                "service",
                service_id,
                attributes.get(f"{SWARM_LABEL_PREFIX}service.name", ""),
                attributes,
            )
        return event.type in _SCOPED_EVENT_TYPES and self._is_object_visible(
            snapshot, event.type, event.actor.id, attributes.get("name", ""), attributes
        )

    def _is_object_visible(
        self, snapshot: Snapshot, kind: str, object_id: Id, name: str, attributes: Mapping[str, str]
    ) -> bool:
        """True if the user can see the object. For a removed one, the event's attributes tell the stack."""
        if snapshot.get(Kind(kind), object_id) is not None:
            return object_id in self._filter_snapshot(snapshot).table(Kind(kind))
        stack = attributes.get(STACK_LABEL) or infer_stack(snapshot.cluster, name)
        if kind == Kind.SECRET:
            stack = get_secret_record_stack(snapshot.cluster, name, stack)
        return self._scope.can_view(stack)

    async def send_test_notifications(self, team: Team) -> Sequence[DeliveryTestResult]:
        """Send a test notification to each receiver of a team that the user leads."""
        return await self._swarm.manager().send_test_notifications(team.name)

    # -- volumes ---------------------------------------------------------------------------------------------
    def can_see_volume(self, name: str, labels: Mapping[str, str] = {}) -> bool:
        """True if the volume belongs to a stack that the user can see.

        `labels` come from the engine, and cover a volume that its node has not reported yet.
        """
        if (stack := get_labeled_stack(name, labels)) and not self._scope.can_view(stack):
            return False
        snapshot = self._swarm.local_snapshot()
        return snapshot is not None and can_view_volume(snapshot, self._scope, name)

    async def authorize_volume_write(self, name: str) -> None:
        """Raise NotFound or Forbidden unless the user may modify the volume's data."""
        check_volume_access(await self._swarm.read(), self._scope, name)

    async def backups(self, volume: str) -> Sequence[RepositoryBackup]:
        """List the backups of one or all of the user's volumes, newest first.

        Backups from other clusters that share the repository are excluded, since the stack may have a
        different owner there. So are those that a predecessor made after the state that was restored.
        """
        if volume and not self.can_see_volume(volume):
            return []
        snapshot = await self._swarm.read()
        all_backups = await self._swarm.manager().list_backups(volume)
        predecessors = {} if snapshot.cluster is None else snapshot.cluster.predecessors
        return [
            backup
            for backup in all_backups
            if (
                backup.cluster_id == snapshot.cluster_id
                or backup.backup.at <= predecessors.get(backup.cluster_id, -1)
            )
            and can_view_backup(snapshot, self._scope, backup.volume, backup.stacks, backup.backup.at)
        ]

    # -- containers ------------------------------------------------------------------------------------------
    async def authorize_container_access(self, container: str) -> None:
        """Raise NotFound or Forbidden unless the user may exec into the container and access its files."""
        snapshot = await self._swarm.read()
        check_container_access(snapshot, self._scope, self._find_container_task(snapshot, container))

    async def authorize_container_read(self, container: str) -> None:
        """Raise NotFound or Forbidden unless the user may read the container's output."""
        snapshot = await self._swarm.read()
        check_log_access(snapshot, self._scope, self._find_container_task(snapshot, container))

    def _find_container_task(self, snapshot: Snapshot, container: str) -> Task:
        task = find_remote_task(self._filter_snapshot(snapshot), container, local_node_id="")
        if task is None:
            raise NotFound(
                f"No such container: {container}", code="not_found", kind="container", name=container
            )
        return task
