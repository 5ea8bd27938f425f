"""Recognizes a run of `docker stack deploy` by the requests on its connection, and reports when it ends.

Docker's CLI has no request for a whole stack, and the same user agent for every command. With `L` for the
filter by the stack's label, it sends:

    GET /info
    GET /services?L, DELETE /services/ID...                   only with --prune
    GET /networks?L, then networks, secrets and configs
    GET /services?L
    GET /distribution/IMAGE/json, POST /services/...          for every service, in random order

Any other request ends the run, such as the first poll of `--detach=false`. `service update` and `scale`
inspect their service first, so they never match. See `shoal_common.api.stacks.runs` for the leader's part.
"""

import asyncio
import enum
import logging
import re
from collections.abc import Callable
from contextlib import suppress

from node_agent.docker_api.http.messages import SHOAL_CLIENTS, ApiRequest, Renew
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.runs import IDLE_TIMEOUT, RENEWAL_INTERVAL, RunRef

log = logging.getLogger("shoal.api")

_SERVICE_WRITE = re.compile(r"/services/(create|[^/]+/update)")
_PREREQUISITES = ("/networks", "/secrets", "/configs")


class _Phase(enum.Enum):
    NONE = enum.auto()
    INFO = enum.auto()
    PRUNING = enum.auto()
    PREPARING = enum.auto()
    DEPLOYING = enum.auto()


class StackRunTracker:
    """Follows the requests of one connection. `group` must outlive the call of `close`."""

    def __init__(self, group: asyncio.TaskGroup, clock: Clock) -> None:
        self._group, self._clock = group, clock
        self._phase, self._stack = _Phase.NONE, ""
        self._idle_since: float | None = None
        """None during a request, such as a registry lookup, which can take longer than the idle timeout."""
        self._run: RunRef | None = None
        self._has_written = False
        self._ended = asyncio.Event()
        self._keeper: asyncio.Task[None] | None = None

    async def begin_request(self, request: ApiRequest) -> None:
        """If the request is no part of the run, wait until that has ended, so that it sees the revision."""
        # A client that stalls in the middle of a run is still deploying, and continues with another run.
        if not self._has_written and self._get_idle_time() >= IDLE_TIMEOUT:
            self._phase = _Phase.NONE
        self._idle_since = None
        phase, stack = self._follow(request)
        if phase in (_Phase.NONE, _Phase.INFO) or stack != self._stack:
            self._has_written = False
            self.close()
        if self._run is None and self._keeper is not None:
            await asyncio.wait([self._keeper])
            self._keeper = None
        self._phase, self._stack = phase, stack
        is_part = phase is _Phase.DEPLOYING or (phase is _Phase.PRUNING and request.method == "DELETE")
        request.join_run = self._join if is_part else None

    def end_request(self) -> None:
        self._idle_since = self._clock.monotonic()

    def close(self) -> None:
        self._run = None
        self._ended.set()

    def _follow(self, request: ApiRequest) -> tuple[_Phase, str]:
        """Return the phase and the stack after the request."""
        method, path, phase = request.method, request.path, self._phase
        if (method, path) == ("GET", "/info"):
            return _Phase.INFO, ""
        stack = _get_listed_stack(request) if method == "GET" and path in ("/networks", "/services") else ""
        if stack and path == "/networks":
            return _Phase.PREPARING, stack
        match phase:
            case _Phase.INFO if stack:
                return _Phase.PRUNING, stack
            case _Phase.PREPARING if stack == self._stack:
                return _Phase.DEPLOYING, stack
            case _Phase.PRUNING:
                # External networks are inspected before the stack's own are listed.
                is_next = path.startswith("/services/" if method == "DELETE" else "/networks/")
            case _Phase.PREPARING:
                is_next = method != "DELETE" and path.startswith(_PREREQUISITES)
            case _Phase.DEPLOYING if method == "POST":
                is_next = bool(_SERVICE_WRITE.fullmatch(path))
            case _Phase.DEPLOYING:
                is_next = path.startswith("/distribution/")
            case _:
                is_next = False
        return (phase, self._stack) if is_next else (_Phase.NONE, "")

    def _join(self, generate_id: Callable[[], Id], renew: Renew) -> RunRef:
        """Return the run for a command that is about to be sent. The first one begins it."""
        if self._run is None:
            self._run, self._ended = RunRef(id=generate_id(), stack=self._stack), asyncio.Event()
            self._keeper = self._group.create_task(self._keep(self._run, self._ended, renew))
            self._has_written = True
        return self._run

    async def _keep(self, run: RunRef, ended: asyncio.Event, renew: Renew) -> None:
        """Renew the run until it ends."""
        while not ended.is_set():
            with suppress(TimeoutError):
                async with self._clock.timeout(min(RENEWAL_INTERVAL, IDLE_TIMEOUT - self._get_idle_time())):
                    await ended.wait()
            if self._get_idle_time() >= IDLE_TIMEOUT:
                self.close()
            if not ended.is_set():
                await _try_renew(run, renew, is_finished=False)
        await _try_renew(run, renew, is_finished=True)

    def _get_idle_time(self) -> float:
        return 0.0 if self._idle_since is None else self._clock.monotonic() - self._idle_since


async def _try_renew(run: RunRef, renew: Renew, *, is_finished: bool) -> None:
    """The leader ends the run by itself if it hears nothing more, so a failure only delays the rollout."""
    try:
        await renew(run, is_finished)
    except ShoalError as error:
        log.warning("cannot report on the deployment of stack %s: %s", run.stack, error)
    except Exception:  # an error on one connection must not affect the others
        log.exception("cannot report on the deployment of stack %s", run.stack)


def _get_listed_stack(request: ApiRequest) -> str:
    """Return the stack whose label is the request's only filter, or "". Shoal's clients deploy atomically."""
    if STACK_LABEL not in request.query.text or request.headers.get("user-agent") in SHOAL_CLIENTS:
        return ""
    try:
        labels = request.query.get_filters("label").get("label")
    except ShoalError:
        return ""
    key, _, stack = labels[0].partition("=") if len(labels) == 1 else ("", "", "")
    return stack if key == STACK_LABEL else ""
