"""Ends what a user's terminal runs, once the user has lost access to its container.

A terminal is an attached exec, or the input of a one-off container from `project run`. Closing its connection
stops neither.
"""

import asyncio
import re
from urllib.parse import unquote

from manager.access.teams.scope import Scope
from manager.access.teams.services import check_container_access
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest
from node_agent.docker_api.passthrough.exec_hangup import HANGUP_GRACE_PERIOD, hang_up_exec
from node_agent.docker_api.passthrough.remote_containers import RemoteEngineClient, find_remote_task
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Task
from shoal_common.api.services.replicas import RUN_OF
from worker.engines.docker.client import EngineClient

_PATH = re.compile("/exec/(?P<exec>[^/]+)/start|/containers/(?P<container>[^/]+)/attach")


class Terminal:
    """Its methods raise ShoalError if the container's node doesn't answer."""

    def __init__(self, request: ApiRequest, exec_id: str, container: str) -> None:
        """Either `exec_id` or `container` is empty."""
        self._request, self._exec_id, self._container = request, exec_id, container

    @classmethod
    def find(cls, request: ApiRequest) -> Terminal | None:
        """Return the terminal that a request would open, if any."""
        match = _PATH.fullmatch(request.path)
        if match is None or not (match["exec"] or request.query.get_bool("stdin")):
            return None
        return cls(request, match["exec"] or "", unquote(match["container"] or ""))

    @property
    def is_started(self) -> bool:
        """The other methods require this."""
        return self._request.engine is not None

    @property
    def _engine(self) -> EngineClient:
        assert self._request.engine is not None
        return self._request.engine

    async def is_allowed(self, snapshot: Snapshot, scope: Scope | None) -> bool:
        """Return True if a user with this scope could open the terminal. None is a user without access."""
        if scope is None or scope.is_admin:
            return scope is not None
        if (task := await self._find_task(snapshot)) is None:
            return False
        try:
            check_container_access(snapshot, scope, task)
        except Forbidden:
            return False
        return True

    async def hang_up(self, snapshot: Snapshot) -> None:
        if not self._exec_id:
            await self._stop_one_off(snapshot)
        elif isinstance(self._engine, RemoteEngineClient):
            await self._engine.request_checked("POST", f"/exec/{self._exec_id}/hangup")
        else:
            await hang_up_exec(self._engine, self._exec_id)

    async def _stop_one_off(self, snapshot: Snapshot) -> None:
        """Any other container is a service's replica, which doesn't belong to the terminal."""
        task = await self._find_task(snapshot)
        if task is None or task.status.container is None:
            return
        if RUN_OF in snapshot.template_of(task).service_labels:
            path = f"/containers/{task.status.container.container_id}/kill"
            await self._engine.request("POST", path, query="signal=HUP")
            # A container's first process ignores a signal that it has no handler for.
            await asyncio.sleep(HANGUP_GRACE_PERIOD)
            await self._engine.request("POST", path, query="signal=KILL")

    async def _find_task(self, snapshot: Snapshot) -> Task | None:
        if not self._container:
            details = await self._engine.request_checked("GET", f"/exec/{self._exec_id}/json")
            self._container = details.json()["ContainerID"]
        return find_remote_task(snapshot, self._container, local_node_id="")
