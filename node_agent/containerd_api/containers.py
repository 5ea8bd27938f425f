"""Container endpoints for tasks on containerd.

Requests for other containers are proxied to the host's dockerd, if there is one. Listings merge both kinds,
and names resolve to task containers first. Messages and status codes match Docker's, because scripts and
clients depend on them.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from urllib.parse import quote

import msgspec

from node_agent.containerd_api.usage import (
    UsageSample,
    get_host_memory,
    list_processes,
    stats_to_json,
    take_sample,
)
from node_agent.containerd_api.views import (
    container_matches_filters,
    container_summary_to_json,
    container_to_json,
)
from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.hijack import MULTIPLEXED_STREAM, RAW_STREAM
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Handler,
    Json,
    Response,
    StreamingResponse,
    json_response,
    no_content,
    to_api_response,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.services.log_range import parse_log_range
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import LogRange
from shoal_common.api.errors import Conflict, InvalidArgument, NotSupported
from shoal_common.formats.docker_logs import STDERR, SYSTEM_ERROR, encode_log_frame
from shoal_common.text.timestamps import format_log_timestamp
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.engine import ContainerdEngine
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineDown
from worker.interfaces import EngineError

DEFAULT_STOP_TIMEOUT = 10
"""Docker's default, in seconds."""
_STATS_INTERVAL = 1.0
"""Seconds between stats samples."""
_WAIT_POLL_INTERVAL = 0.1
_UNSUPPORTED_VERBS = ("start", "rename", "update")
"""Operations that task containers do not support."""

ContainerHandler = Callable[[ApiRequest, ContainerDetails], Awaitable[Response]]
"""A handler that also receives the container named in the request."""


def resolve_container_id(names: Mapping[str, str], reference: str) -> str:
    """Resolve a container ID, name or ID prefix. Returns an empty string if nothing matches.

    `names` maps IDs to names. Raises InvalidArgument if the prefix is ambiguous. Has no side effects.
    """
    # Same precedence as in Docker: full ID, name, ID prefix.
    if reference in names:
        return reference
    for container_id, name in names.items():
        if name == reference.removeprefix("/"):
            return container_id
    matching = [container_id for container_id in names if container_id.startswith(reference)]
    if len(matching) > 1:
        raise ambiguous_prefix_error(reference)
    return matching[0] if matching else ""


def ambiguous_prefix_error(reference: str) -> InvalidArgument:
    """Return Docker's error for an ambiguous ID prefix."""
    return InvalidArgument(
        f"multiple IDs found with provided prefix: {reference}",
        code="ambiguous_name",
        kind="container",
        name=reference,
    )


class ContainerHandlers:
    """Handlers for the `/containers` endpoints."""

    def __init__(self, engine: ContainerdEngine, docker: EngineClient | None, clock: Clock) -> None:
        self._engine, self._docker, self._clock = engine, docker, clock

    def routes(self) -> Sequence[Route]:
        handlers: tuple[tuple[str, str, ContainerHandler], ...] = (
            ("GET", "json", self.inspect),
            ("GET", "logs", self.logs),
            ("GET", "top", self.top),
            ("GET", "stats", self.stats),
            ("POST", "wait", self.wait),
            ("POST", "stop", self.stop),
            ("POST", "restart", self.restart),
            ("POST", "pause", self.pause),
            ("POST", "unpause", self.unpause),
            ("POST", "kill", self.kill),
            *(("POST", verb, _reject_unsupported) for verb in _UNSUPPORTED_VERBS),
        )
        return [
            Route("GET", "/containers/json", self.list),
            Route("DELETE", "/containers/{id}", self.with_container(self.remove)),
            *(
                Route(method, f"/containers/{{id}}/{verb}", self.with_container(handler))
                for method, verb, handler in handlers
            ),
        ]

    def with_container(self, handler: ContainerHandler) -> Handler:
        """Wrap `handler` so that it receives the container named by the route's `{id}`.

        References that match no task are proxied to dockerd. Without dockerd, the fallback in `server`
        rejects them.
        """

        async def handle(request: ApiRequest) -> Response:
            names, reference = await self._engine.details.list_names(), request.params["id"]
            container_id = resolve_container_id(names, reference)
            if not container_id:
                return EnginePassthrough()
            is_exact = reference.removeprefix("/") in (container_id, names[container_id])
            if not is_exact and await self._exists_in_dockerd(reference):
                return EnginePassthrough()
            container = await self._engine.details.get(container_id)
            return EnginePassthrough() if container is None else await handler(request, container)

        return handle

    async def _exists_in_dockerd(self, reference: str) -> bool:
        """True if dockerd has a container with this name.

        A name such as `db` can also be a prefix of a task container's ID. Raises InvalidArgument if the
        prefix matches in both engines.
        """
        if self._docker is None:
            return False
        try:
            reply = await self._docker.request("GET", f"/containers/{quote(reference, safe='')}/json")
        except EngineDown:
            return False
        if reply.ok and reply.json()["Name"] != f"/{reference}":
            raise ambiguous_prefix_error(reference)
        return reply.ok

    # -- inspection ------------------------------------------------------------------------------------------
    async def list(self, request: ApiRequest) -> Response:
        """List task containers, merged with dockerd's containers if the host runs dockerd."""
        filters = Filters.parse(request.query.get("filters"))
        limit = request.query.get_int("limit", 0)
        now = self._clock.wall()
        rows = list[Json]()
        if self._docker is not None:
            try:
                reply = await self._docker.request(
                    "GET", "/containers/json", query=request.query.text, client_version=request.version
                )
            except EngineDown:
                pass  # tasks don't depend on dockerd
            else:
                # A query that dockerd rejects is invalid for task containers too.
                if not reply.ok:
                    return to_api_response(reply)
                rows += reply.json() or ()

        # As in Docker, these options include stopped containers.
        include_stopped = request.query.get_bool("all") or limit > 0 or "status" in filters
        include_sizes = request.query.get_bool("size")
        for container in await self._engine.details.list_all():
            if (include_stopped or container.state.running) and container_matches_filters(container, filters):
                sizes = await self._measure_sizes(container) if include_sizes else {}
                rows.append({**container_summary_to_json(container, now), **sizes})
        # Interleave task containers with dockerd's, newest first.
        rows.sort(key=lambda entry: -int(entry["Created"]))
        return json_response(rows[:limit] if limit > 0 else rows)

    async def inspect(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Inspect a container.

        Sizes require a filesystem walk, so they are included only on request.
        """
        sizes = await self._measure_sizes(container) if request.query.get_bool("size") else {}
        return json_response({**container_to_json(container), **sizes})

    async def _measure_sizes(self, container: ContainerDetails) -> Json:
        """Return the size of a container's writable layer and of its whole root filesystem."""
        writable_size = await self._engine.get_writable_layer_size(container.state.id)
        try:
            image = await self._engine.image_commands.find(container.image_id)
        except EngineError:  # the image was removed
            return {"SizeRw": writable_size, "SizeRootFs": writable_size}
        return {"SizeRw": writable_size, "SizeRootFs": writable_size + image.unpacked_size}

    async def top(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """List the container's processes by running `ps` with the client's arguments."""
        require_running(container)
        self._engine.log_event(container.state.id, "top")
        pids = await self._engine.details.list_pids(container.state.id)
        return json_response(await list_processes(request.query.get("ps_args"), pids))

    async def logs(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Stream the container's logs.

        Since API 1.42, the content type indicates multiplexing. Older clients detect it through `inspect`.
        """
        log_range = parse_log_range(request.query, now=self._clock.wall())
        if container.log_driver == "none":
            raise NotSupported("configured logging driver does not support reading", code="logs_not_readable")
        lines = self._stream_logs(container, log_range, timestamps=request.query.get_bool("timestamps"))
        is_raw = container.tty or request.version < (1, 42)
        return StreamingResponse(chunks=lines, content_type=RAW_STREAM if is_raw else MULTIPLEXED_STREAM)

    async def _stream_logs(
        self, container: ContainerDetails, log_range: LogRange, *, timestamps: bool
    ) -> AsyncGenerator[bytes]:
        """Yield log lines as multiplexed frames, or raw for a TTY, which has a single stream."""
        log = self._engine.logs(container.state.id, log_range)
        error_message = b""
        async with aclosing(log):
            async for lines in log:
                parts = []
                for line in lines:
                    text = line.line
                    if timestamps:
                        text = f"{format_log_timestamp(line.timestamp)} ".encode() + text
                    if line.source == SYSTEM_ERROR:  # clients stop reading at an error frame, so send it last
                        error_message = line.line
                    parts.append(text if container.tty else encode_log_frame(min(line.source, STDERR), text))
                yield b"".join(parts)
        if error_message and not container.tty:
            yield encode_log_frame(SYSTEM_ERROR, error_message)

    async def stats(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Return one resource usage sample, or a stream of samples.

        CPU usage needs two samples, so a non-streaming response takes a second.
        """
        if request.query.get_bool("stream", default=True):
            return StreamingResponse(chunks=self._stream_stats(container))
        previous = UsageSample()
        if container.state.running and not request.query.get_bool("one-shot"):
            previous = await self._read_sample(container)
            await self._clock.sleep(_STATS_INTERVAL)
        return json_response(_stats_to_json(container, await self._read_sample(container), previous))

    async def _stream_stats(self, container: ContainerDetails) -> AsyncGenerator[bytes]:
        """Yield samples until the container is removed."""
        previous, exists = UsageSample(), True
        while exists:
            sample = await self._read_sample(container)
            yield msgspec.json.encode(_stats_to_json(container, sample, previous)) + b"\n"
            previous = sample
            await self._clock.sleep(_STATS_INTERVAL)
            exists = await self._engine.inspect(container.state.id) is not None

    async def _read_sample(self, container: ContainerDetails) -> UsageSample:
        """Take a stats sample. It is empty if the container is not running."""
        state = container.state
        if not state.running:
            return UsageSample()
        try:
            pids = await self._engine.details.list_pids(state.id)
            return await asyncio.to_thread(take_sample, state.id, state.pid, pids, now=self._clock.wall())
        except OSError, ValueError:
            # The container just exited.
            return UsageSample()

    # -- lifecycle -------------------------------------------------------------------------------------------
    async def wait(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Wait for the container to exit.

        A task container runs only once, so its next exit is its only exit.
        """
        return StreamingResponse(
            chunks=self._wait_for_exit(
                container.state.id, until_removed=request.query.get("condition") == "removed"
            )
        )

    async def _wait_for_exit(self, container_id: str, *, until_removed: bool) -> AsyncGenerator[bytes]:
        """Yield the exit code once the container has exited or, with `until_removed`, has been removed."""
        exit_code = 0
        while True:
            state = await self._engine.inspect(container_id)
            if state is None:
                break
            exit_code = state.exit_code
            has_exited = not state.running and not state.created_only
            if has_exited and not until_removed:
                break
            await self._clock.sleep(_WAIT_POLL_INTERVAL)
        yield msgspec.json.encode({"StatusCode": exit_code}) + b"\n"

    async def stop(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Stop the container, within `t` seconds or its grace period. A negative `t` waits indefinitely.

        As in Docker, returns 304 if the container is not running.
        """
        if not container.state.running:
            return ApiResponse(status=304)
        default = DEFAULT_STOP_TIMEOUT if container.stop_timeout is None else container.stop_timeout
        seconds = request.query.get_int("t", default)
        grace = seconds if seconds >= 0 else float("inf")
        await self._engine.stop(container.state.id, grace=grace, signal=request.query.get("signal"))
        return no_content()

    async def restart(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Stop the container. As with dockerd, this terminates the task, and the orchestrator replaces it."""
        require_running(container)
        await self.stop(request, container)
        return no_content()

    async def pause(self, _: ApiRequest, container: ContainerDetails) -> Response:
        """Freeze the container's processes. As with dockerd, the task still counts as running."""
        require_running(container)
        if container.paused:
            raise Conflict(
                f"Container {container.state.id} is already paused",
                code="container_paused",
                container=container.state.id,
            )
        await self._engine.pause(container.state.id)
        return no_content()

    async def unpause(self, _: ApiRequest, container: ContainerDetails) -> Response:
        if not container.paused:
            raise Conflict(
                f"Container {container.state.id} is not paused",
                code="container_not_paused",
                container=container.state.id,
            )
        await self._engine.resume(container.state.id)
        return no_content()

    async def kill(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Send a signal, SIGKILL by default, to the container's main process."""
        require_running(container)
        await self._engine.signal(container.state.id, request.query.get("signal") or "SIGKILL")
        return no_content()

    async def remove(self, request: ApiRequest, container: ContainerDetails) -> Response:
        """Remove a container. A running container requires `force`.

        This terminates its task, and the orchestrator replaces it.
        """
        if container.state.running and not request.query.get_bool("force"):
            raise Conflict(
                f'cannot remove container "/{container.state.name}": container is running: stop the '
                "container before removing or force remove",
                code="container_running",
                container=container.state.id,
            )
        if container.state.running:
            # A forced removal kills immediately, skipping the container's stop signal.
            await self._engine.signal(container.state.id, "SIGKILL")
        await self._engine.remove(container.state.id)
        return no_content()


def _stats_to_json(container: ContainerDetails, sample: UsageSample, previous: UsageSample) -> Json:
    """Return a sample in Docker's stats format.

    Without a memory limit, report the host's memory as Docker does, because clients divide by the limit.
    """
    resources = (container.spec.get("linux") or {}).get("resources") or {}
    limit = (resources.get("memory") or {}).get("limit") or get_host_memory()
    return stats_to_json(container.state.id, container.state.name, sample, previous, memory_limit=limit)


def require_running(container: ContainerDetails) -> None:
    if not container.state.running:
        raise Conflict(
            f"container {container.state.id} is not running",
            code="container_not_running",
            container=container.state.id,
        )


async def _reject_unsupported(request: ApiRequest, container: ContainerDetails) -> Response:
    """Reject an operation that would modify a task container. Tasks are replaced, never modified."""
    verb = request.path.rpartition("/")[2]
    raise NotSupported(
        f"docker {verb} requires a node with Docker: task {container.state.name} runs on containerd",
        code="requires_docker",
        feature=verb,
    )
