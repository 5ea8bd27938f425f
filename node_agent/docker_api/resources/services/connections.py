"""`/shoal/services/ID/reach`: whether a service reaches a destination, and why not.

Also fetches what egress lists have blocked. Only the tasks' nodes know either.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import msgspec

from manager.diagnostics.explain_connection import (
    DEFAULT_PORT,
    Connection,
    explain_blocked,
    explain_connection,
    find_target,
    get_network_task_id,
    list_limited_tasks,
    select_running_task,
)
from manager.diagnostics.explain_service import Cause
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.passthrough.remote_containers import RemoteEngineClient, format_container_name
from node_agent.docker_api.passthrough.task_probes import BLOCKED_PATH, CONNECT_PATH, LISTENERS_PATH
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.views.views import code_fields
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import FailedPrecondition, InvalidValue, ShoalError, Unavailable
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.network.connections import ConnectionAttempt, Outcome
from shoal_common.api.network.port_mismatch import Listeners
from shoal_common.api.objects import Service
from shoal_common.api.services.egress import parse_destination
from shoal_common.api.states import Kind
from shoal_common.http.connection import HangupMonitor
from shoal_common.text.humanize import format_names

_QUERY_TIMEOUT, _CONNECT_TIMEOUT = 3.0, 20.0
_MAX_NODES, _MAX_TASKS_PER_NODE = 10, 20
"""Limits for blocked destinations. Replicas need the same hosts, and clients poll `why`."""


class NodeProbes:
    """Client for the routes in `task_probes`. `swarm` must be unfiltered."""

    def __init__(self, swarm: Swarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock
        self._hangups: HangupMonitor | None = None

    async def ask(self, snapshot: Snapshot, node_id: Id, path: str, query: Mapping[str, object]) -> object:
        """Return the decoded response. Raises ShoalError."""
        node, name = snapshot.nodes.get(node_id), snapshot.get_node_name(node_id)
        if node is not None and node.description.feature_level < LEVEL_3_0:
            raise FailedPrecondition(f"node {name} needs Shoal 3.0 for this", code="node_too_old", node=name)
        # Created lazily because it needs a running event loop.
        self._hangups = self._hangups or HangupMonitor()
        client = RemoteEngineClient(
            f"node {name}", partial(self._swarm.connect, "", node_id=node_id), self._hangups
        )
        method, seconds = ("POST", _CONNECT_TIMEOUT) if path == CONNECT_PATH else ("GET", _QUERY_TIMEOUT)
        try:
            async with self._clock.timeout(seconds):
                reply = await client.request(method, path, query=urlencode(query, doseq=True))
        except TimeoutError:
            raise Unavailable(f"node {name} did not respond", code="node_timeout", node=name) from None
        finally:
            client.close()
        if not reply.ok:
            raise reply.error
        return reply.json()

    async def explain_egress(self, snapshot: Snapshot, service: Service) -> list[Cause]:
        """Return what the service's egress list has blocked. Asks no node about a service without one."""
        tasks: dict[Id, list[Id]] = {}
        for task in list_limited_tasks(snapshot, service):
            if task.node_id in tasks or len(tasks) < _MAX_NODES:
                tasks.setdefault(task.node_id, []).append(task.id)
        silent = []

        async def list_blocked(node_id: Id) -> list[str]:
            query = {"task": tasks[node_id][:_MAX_TASKS_PER_NODE]}
            try:
                return msgspec.convert(await self.ask(snapshot, node_id, BLOCKED_PATH, query), list[str])
            except ShoalError:
                silent.append(snapshot.get_node_name(node_id))
                return []

        lists = await asyncio.gather(*map(list_blocked, tasks))
        causes = [*filter(None, [explain_blocked(blocked for each in lists for blocked in each)])]
        if silent:
            message = f"egress: no report of blocked destinations from {format_names(sorted(silent), 3)}"
            causes.append(Cause("egress_unknown", "", message))
        return causes


async def _allow(_container: str) -> None:
    """Administrators may access every container."""


class ConnectionHandlers:
    def __init__(
        self,
        swarm: Swarm,
        clock: Clock,
        *,
        unfiltered: Swarm | None = None,
        authorize: Callable[[str], Awaitable[None]] = _allow,
        redact: Callable[[Snapshot, Sequence[str]], Sequence[str]] = lambda _, messages: messages,
    ) -> None:
        """`authorize` raises an error unless the user may exec into the named container."""
        self._swarm, self._unfiltered = swarm, unfiltered or swarm
        self._authorize, self._redact = authorize, redact
        self._probes = NodeProbes(self._unfiltered, clock)

    def routes(self) -> Sequence[Route]:
        return (Route("POST", "/shoal/services/{id}/reach", self.reach, role="deploy"),)

    async def reach(self, request: ApiRequest) -> ApiResponse:
        visible = await self._swarm.read()
        host, port = _parse_target(request.query.get("to"))
        source: Service = resolve_object(visible, Kind.SERVICE, request.params["id"])
        # To a team member, another team's service is only a name.
        connection = Connection(source, host, port, find_target(visible, source, host))
        snapshot = await self._unfiltered.read()
        if task := select_running_task(snapshot, source):
            await self._authorize(format_container_name(snapshot, task))
        connection = await self._try(snapshot, connection._replace(task=task))
        causes = explain_connection(snapshot, connection)
        messages = self._redact(snapshot, [cause.message for cause in causes])
        attempt = connection.attempt
        return json_response(
            {
                "ID": source.id,
                "Name": source.spec.name,
                "Host": host,
                "Port": connection.port,
                "Task": "" if task is None else format_container_name(snapshot, task),
                "Address": "" if attempt is None else attempt.address,
                "Reachable": None if attempt is None else attempt.outcome is Outcome.CONNECTED,
                "Causes": [
                    {**code_fields(cause.code, cause.details), "Message": message}
                    for cause, message in zip(causes, messages, strict=True)
                ],
            }
        )

    async def _try(self, snapshot: Snapshot, connection: Connection) -> Connection:
        """Return the connection with its port and the nodes' reports."""
        listeners, task = None, connection.task
        if server := connection.target and select_running_task(snapshot, connection.target):
            with suppress(ShoalError):  # The attempt shows whether that node can be reached.
                found = await self._probes.ask(snapshot, server.node_id, LISTENERS_PATH, {"task": server.id})
                listeners = msgspec.convert(found, Listeners | None)
        open_ports = listeners.ports or listeners.loopback if listeners else ()
        port = connection.port or min(open_ports, default=DEFAULT_PORT)
        connection = connection._replace(port=port, listeners=listeners)
        if task is None:
            return connection
        query = {"task": get_network_task_id(snapshot, task), "host": connection.host, "port": port}
        attempt = await self._probes.ask(snapshot, task.node_id, CONNECT_PATH, query)
        return connection._replace(attempt=msgspec.convert(attempt, ConnectionAttempt))


def _parse_target(text: str) -> tuple[str, int]:
    with suppress(ValueError):
        host, port = parse_destination(text)
        if isinstance(host, str) and not host.startswith("*"):
            return host, port
        if not isinstance(host, str) and host.num_addresses == 1:
            return str(host.network_address), port
    raise InvalidValue(
        f"invalid destination {text!r}: expected a service, a name or an address, with an optional :PORT",
        "to",
        text,
    )
