"""`/shoal/stacks/NAME/variables`: lists, reads and changes a project's stored variables."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from manager.access.teams.admission import check_stack_access
from manager.access.teams.variables import check_variable_access, get_stored_values
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.gitops_setup import get_local_files
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stack_plans import TeamMember
from shoal_common.aio.clock import Clock
from shoal_common.api.commands import VARIABLES_READ, ChangeVariables, RecordVariablesRead
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import MAX_DEPLOY_BYTES
from shoal_common.api.stacks.variables import StoredValues
from shoal_common.api.values import Value

_READ_WINDOW = 600 * SECOND
"""The console's editor reads the values whenever the user pauses, which must not flood the audit log."""


class VariablesUpdate(Value, frozen=True, kw_only=True):
    values: Mapping[str, bytes | None]


class VariableHandlers:
    def __init__(self, swarm: Swarm, clock: Clock, member: TeamMember | None = None) -> None:
        self._swarm, self._clock, self._member = swarm, clock, member

    def routes(self) -> Sequence[Route]:
        path = "/shoal/stacks/{name}/variables"
        return (
            Route("GET", path, self.list_keys, role="deploy"),
            Route("POST", path, self.update, role="deploy"),
            Route("POST", f"{path}/read", self.read, role="deploy"),
        )

    async def list_keys(self, request: ApiRequest) -> ApiResponse:
        _, stored = await self._fetch(request.params["name"])
        return json_response(replace(stored, values={}))

    async def read(self, request: ApiRequest) -> ApiResponse:
        name = request.params["name"]
        snapshot, stored = await self._fetch(name)
        if stored.values and not _is_read_recorded(snapshot, name, AUDIT_ACTOR.get(), self._clock.wall()):
            await self._swarm.execute(RecordVariablesRead(request_id=self._swarm.generate_id(), name=name))
        return json_response(stored)

    async def update(self, request: ApiRequest) -> ApiResponse:
        await self._fetch(name := request.params["name"])  # denies access before a large body is read
        body = await request.json(VariablesUpdate, max_bytes=MAX_DEPLOY_BYTES)
        await self._swarm.execute(
            ChangeVariables(request_id=self._swarm.generate_id(), name=name, values=body.values)
        )
        return await self.list_keys(request)

    async def _fetch(self, name: str) -> tuple[Snapshot, StoredValues]:
        snapshot = await (self._swarm if self._member is None else self._member.cluster).read()
        stored, stack = get_stored_values(snapshot, name), snapshot.stacks.get(name)
        if self._member is not None:
            check_stack_access(snapshot, self._member.scope, name)
            if not stored.values:
                return snapshot, StoredValues()
            check_variable_access(snapshot, name)
            return snapshot, replace(stored, unreviewed={})
        if stack is not None and stack.gitops is not None:
            local = get_local_files(snapshot, stack.gitops.repository)
            stored = replace(
                stored, is_synced=True, sync_keys=tuple(sorted((*local.files, *local.variables)))
            )
        return snapshot, stored


def _is_read_recorded(snapshot: Snapshot, stack: str, actor: str, now: int) -> bool:
    """Return True if the audit log shows that the actor has just read these same values."""
    number, version = snapshot.audit_log_end - 1, snapshot.environments[stack].version
    while (record := snapshot.audit_log.get(number)) and record.version > version:
        if now - record.at > _READ_WINDOW:
            break
        if (record.actor, record.action) == (actor, f"{VARIABLES_READ} {stack}"):
            return True
        number -= 1
    return False
