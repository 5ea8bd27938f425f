"""Runs the planner in a thread, and serves its reads from the caller's own API handlers.

The planner therefore sees exactly what the caller could request, with the same team scope and redaction. Only
the routes in `_READ_ONLY_ROUTES` are reachable, so it cannot write.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any
lazy import builtins

import msgspec

from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Peer,
    Query,
    Response,
    error_body,
    to_api_response,
)
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.http.server import ERROR_STATUSES
from shoal.client.connection.client import Filters, Json, build_api_error, build_target, encode_filters
from shoal.client.connection.client import Headers as RequestHeaders
from shoal.client.connection.client import Query as QueryValues
from shoal.client.errors import ApiError, CliError
from shoal_common.api.errors import Forbidden, InvalidArgument, NotFound, ShoalError, Unavailable
from shoal_common.http.protocol import Headers
from worker.engines.docker.client import EngineClient
from worker.engines.docker.versions import DEFAULT_API_VERSION
lazy from shoal.deploy.planner.api import Lookup, PlannerApi

MAX_CONCURRENT_PLANS = 8
"""Per node. Further plans wait, and the wait counts toward their deadline."""
PLAN_DEADLINE = 180.0
ENGINE_TIMEOUT = 45.0
"""Seconds for a request to the engine, which may in turn wait for a registry."""
MAX_CONCURRENT_LOOKUPS = 50

ENGINE_ROUTES = ("/distribution/{name:*}/json", "/images/json", "/images/{name:*}/json")
"""Routes that the engine serves for administrators."""
_READ_ONLY_ROUTES = frozenset(
    {
        *(("GET", path) for path in ENGINE_ROUTES),
        *(("GET", path) for path in ("/services", "/tasks", "/secrets", "/configs", "/swarm", "/nodes")),
        ("GET", "/networks"),
        ("GET", "/networks/{id}"),
        ("GET", "/shoal/images/{name:*}/pinned"),
        ("GET", "/shoal/nodes/{id}/containers/json"),
        ("GET", "/shoal/stacks"),
        ("GET", "/shoal/stacks/check"),
        ("GET", "/shoal/stacks/{name}/file"),
        ("GET", "/shoal/status"),
        ("GET", "/shoal/volumes"),
        ("POST", "/shoal/data"),
        ("POST", "/shoal/data/placement"),
        ("POST", "/shoal/stacks/check"),
    }
)
_DOT_SEGMENT = re.compile(r"/\.\.?(/|$)")


class PlannerThreads:
    """A node's threads for planning.

    They are separate from the default executor. The handlers that a planner waits for use that one, as does
    admission, so a full pool of planners would otherwise deadlock.
    """

    def __init__(self, *, limit: int = MAX_CONCURRENT_PLANS, deadline: float = PLAN_DEADLINE) -> None:
        self._executor = ThreadPoolExecutor(limit, thread_name_prefix="planner")
        self._deadline = deadline

    async def run[T](self, reads: ReadOnlyRoutes, plan: Callable[[PlannerApi], T]) -> T:
        """Return the result of `plan`. Raises Unavailable at the deadline, or if a read fails."""
        loop = asyncio.get_running_loop()
        api = _InProcessApi(reads, loop)
        try:
            async with asyncio.timeout(self._deadline):
                return await loop.run_in_executor(self._executor, copy_context().run, plan, api)
        except TimeoutError:
            raise Unavailable(
                f"planning did not finish within {self._deadline:g}s. Check that the registries and nodes "
                "respond, then try again",
                code="plan_timeout",
            ) from None
        except ApiError as error:
            raise _to_shoal_error(error) from error
        finally:
            api.close()


def _to_shoal_error(error: ApiError) -> ShoalError:
    error_type = ShoalError
    if error.status != 500:
        error_type = next((kind for kind, status in ERROR_STATUSES if status == error.status), ShoalError)
    details: dict[str, Any] = error.details
    return error_type(error.daemon_message, code=error.error_code, **details)


class ReadOnlyRoutes:
    """The part of a caller's API that the planner may use."""

    def __init__(self, routes: Iterable[Route], engine: EngineClient | None, *, is_admin: bool) -> None:
        """`routes` must be those that the caller may request. `engine` is the local engine, if any."""
        readable = [route for route in routes if (route.method, route.pattern) in _READ_ONLY_ROUTES]
        if is_admin:
            readable += [Route("GET", pattern, _pass_to_engine) for pattern in ENGINE_ROUTES]
        self._router, self._engine, self._is_admin = Router(readable), engine, is_admin

    async def call(
        self, method: str, target: str, headers: RequestHeaders | None, body: bytes
    ) -> ApiResponse:
        """Handle a request, and return errors as responses."""
        path, _, query = target.partition("?")
        request = ApiRequest(
            method=method,
            path=path,
            query=Query(query),
            headers=Headers((headers or {}).items()),
            version=DEFAULT_API_VERSION,
            peer=Peer(),
            body=_BufferedBody(body),
        )
        try:
            return await self._dispatch(request)
        except ShoalError as error:
            status = next(status for error_type, status in ERROR_STATUSES if isinstance(error, error_type))
            return ApiResponse(status=status, body=msgspec.json.encode(error_body(error)))

    async def _dispatch(self, request: ApiRequest) -> ApiResponse:
        # Paths contain names from the manifest, which must not select another route of the engine.
        if _DOT_SEGMENT.search(request.path):
            raise InvalidArgument("invalid name: it contains a relative path", code="invalid_value")
        match = self._router.find(request.method, request.path)
        if match is None and self._is_admin:
            raise NotFound("page not found", code="unknown_route")
        if match is None:
            raise Forbidden(
                "permission denied: this operation requires a swarm administrator",
                code="permission_denied",
                required_role="admin",
            )
        request.params = match.params
        response = await match.handler(request)
        if isinstance(response, EnginePassthrough):
            return await self._forward(request, response)
        assert isinstance(response, ApiResponse)  # no read-only route streams
        return response

    async def _forward(self, request: ApiRequest, passthrough: EnginePassthrough) -> ApiResponse:
        engine = passthrough.engine or (self._engine if self._is_admin else None)
        if engine is None:
            raise NotFound("page not found", code="unknown_route")
        query = request.query.text if passthrough.query is None else passthrough.query
        try:
            async with (
                asyncio.timeout(ENGINE_TIMEOUT),
                engine.open_request(
                    "GET", passthrough.path or request.path, query=query, headers=request.headers.fields
                ) as stream,
            ):
                reply = await stream.read_all()
        except TimeoutError:
            raise Unavailable(f"no response within {ENGINE_TIMEOUT:g}s", code="plan_timeout") from None
        if passthrough.transform_response is None:
            return to_api_response(reply)
        return await passthrough.transform_response(reply)


async def _pass_to_engine(_: ApiRequest) -> Response:
    return EnginePassthrough()


class _BufferedBody:
    def __init__(self, data: bytes) -> None:
        self.cached = data

    async def read(self, max_bytes: int) -> bytes:  # noqa: ARG002 - the manifest's limit bounds the size
        return self.cached

    async def stream(self) -> AsyncIterator[bytes]:
        yield self.cached


class _InProcessApi:
    """`PlannerApi` for a planner thread. Each request runs on the event loop."""

    def __init__(self, routes: ReadOnlyRoutes, loop: asyncio.AbstractEventLoop) -> None:
        self._routes, self._loop = routes, loop
        self._tasks = set[asyncio.Task[Any]]()
        self._is_closed = False

    def close(self) -> None:
        """Cancel the current and any later request, which ends the thread. Call this on the event loop."""
        self._is_closed = True
        for task in self._tasks:
            task.cancel()

    def get(
        self, path: str, query: QueryValues | None = None, *, headers: RequestHeaders | None = None
    ) -> Json:
        return _decode(self._wait(self._routes.call, "GET", build_target(path, query), headers, b""))

    def list(self, path: str, filters: Filters | None = None, **query: object) -> builtins.list[Json]:
        return [*(self.get(path, {**query, **encode_filters(filters)}) or ())]

    def post(self, path: str, body: Json = None, query: QueryValues | None = None) -> Json:
        data = msgspec.json.encode(body)
        return _decode(self._wait(self._routes.call, "POST", build_target(path, query), None, data))

    def get_all(self, lookups: Sequence[Lookup]) -> Sequence[Json | CliError]:
        return self._wait(self._get_all, lookups)

    async def _get_all(self, lookups: Sequence[Lookup]) -> Sequence[Json | CliError]:
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

        async def get(path: str, headers: RequestHeaders | None) -> Json | CliError:
            try:
                async with semaphore:
                    return _decode(await self._routes.call("GET", build_target(path, None), headers, b""))
            except CliError as error:
                return error

        return await asyncio.gather(*(get(*lookup) for lookup in lookups))

    def _wait[T](self, function: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
        async def run() -> T:
            task = asyncio.current_task()
            if self._is_closed or task is None:
                raise asyncio.CancelledError
            self._tasks.add(task)
            try:
                return await function(*arguments)
            finally:
                self._tasks.discard(task)

        # After shutdown, the loop would never run the request.
        if self._is_closed:
            raise CliError("planning was canceled")
        return asyncio.run_coroutine_threadsafe(run(), self._loop).result()


def _decode(response: ApiResponse) -> Json:
    if response.status >= 400:
        raise build_api_error(response.status, "", response.body.decode("utf-8", "replace").strip())
    return msgspec.json.decode(response.body) if response.body.strip() else None
