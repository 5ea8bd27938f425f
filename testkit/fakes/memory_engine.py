"""In-memory fake of the container engine, scripted by the test.

Deterministic, works with any clock, and passes the engine contract tests
(tests/unit/worker/engines/test_conformance.py).
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import LogRange
from shoal_common.api.storage.volume_options import collect_volume_options, local_volume_names
from shoal_common.api.values import Value
from worker.interfaces import (
    SUBSCRIBED_EVENT,
    TASK_LABEL,
    ContainerPlan,
    ContainerState,
    EngineError,
    EngineEvent,
    EngineInfo,
    EngineUnavailable,
    ExecResult,
    LogLine,
    LogRotated,
    NoSuchImage,
    Process,
    RemovedExternally,
)

_TERMINATED, _KILLED = 143, 137


class ContainerBehavior(Value, frozen=True, kw_only=True):
    """Scripted behavior of a fake container."""

    exits_with: int | None = None
    """Exit immediately with this code, or keep running if None."""
    says: tuple[bytes, ...] = ()
    start_error: str = ""
    ignores_term: bool = False
    has_health: bool = False
    exposed_ports: tuple[str, ...] = ()
    answers: int = 0
    """Exit code of every exec."""
    prints: str = "not yet"
    """Output of every exec."""
    silent: bool = False
    """If True, execs hang until the container stops."""


class _Container:
    """A fake container and its log."""

    def __init__(self, plan: ContainerPlan, state: ContainerState) -> None:
        self.plan = plan
        self.state = state
        self.lines: list[LogLine] = []
        self.rotations = 0
        self.anonymous_volumes: Mapping[str, str] = {}


class MemoryEngine:
    """Fake engine. `images` are present locally, and images in `registry` can be pulled.

    `behave` maps a container plan to its `ContainerBehavior`.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        images: Sequence[str] = (),
        registry: Sequence[str] = (),
        behave: Callable[[ContainerPlan], ContainerBehavior] = lambda _: ContainerBehavior(),
    ) -> None:
        self._clock = clock
        self.images = set(images)
        self.registry = set(registry)
        self.behave = behave
        self.credentials: dict[str, str] = {}
        """Required registry credentials by image."""
        self.calls: list[str] = []
        """Mutating calls, recorded as `verb name`."""
        self.inspected: list[str] = []
        """Name or ID passed to each `inspect` call."""
        self.execs: list[tuple[str, tuple[str, ...]]] = []
        """(container name, command) of each exec."""
        self.volumes: dict[str, Mapping[str, str]] = {}
        """Volume options by volume name."""
        self.declared_volumes: dict[str, Sequence[str]] = {}
        """VOLUME paths by image."""
        self.taken: list[str] = []
        """Networks to report as removed. Each entry fails one `start` call."""
        self.refusals: list[str] = []
        """Error messages to inject. Each entry fails one `list` call."""
        self._containers: dict[str, _Container] = {}
        self._count = 0
        self._alive = True
        self._hung = WatchedValue(False)
        self._subscribers: list[asyncio.Queue[EngineEvent | None]] = []
        self._changes = WatchedValue(0)

    # -- Engine interface ------------------------------------------------------------------------------------
    async def info(self) -> EngineInfo:
        await self._simulate_call()
        return EngineInfo(
            name="memory",
            version="1",
            api_version="1.51",
            architecture="x86_64",
            cpus=2,
            memory_bytes=2 << 30,
            id="memory",
        )

    async def pull(self, image: str, *, registry_auth: str) -> None:
        await self._simulate_call()
        if image in self.images:
            return
        self.calls.append(f"pull {image}")
        if image not in self.registry:
            raise NoSuchImage(f"No such image: {image}")
        if self.credentials.get(image, registry_auth) != registry_auth:
            raise NoSuchImage(f"No such image: {image}: unauthorized: authentication required")
        self.images.add(image)

    async def create(self, plan: ContainerPlan) -> str:
        await self._simulate_call()
        if plan.spec.image not in self.images:
            raise NoSuchImage(f"No such image: {plan.spec.image}")
        leftover = self._find_by_name(plan.name)
        if leftover is not None:
            if leftover.plan.labels.get(TASK_LABEL) != plan.labels.get(TASK_LABEL):
                raise EngineError(
                    f'Conflict. The container name "/{plan.name}" is already in use by container '
                    f'"{leftover.state.id}".'
                )
            await self.remove(leftover.state.id)
        self.calls.append(f"create {plan.name}")
        local_volumes: dict[str, Mapping[str, str]] = {
            name: {} for name in local_volume_names(plan.spec.mounts)
        }
        self.volumes = {**local_volumes, **collect_volume_options(plan.spec.mounts), **self.volumes}
        self._count += 1
        container_id = f"{self._count:064x}"
        state = ContainerState(id=container_id, name=plan.name, labels=plan.labels, created_only=True)
        unmounted = {*self.declared_volumes.get(plan.spec.image, ())} - {m.target for m in plan.spec.mounts}
        container = _Container(plan, replace(state, anonymous_targets=tuple(sorted(unmounted))))
        container.anonymous_volumes = {path: f"{self._count}{path}".replace("/", "-") for path in unmounted}
        self.volumes |= {name: {} for name in container.anonymous_volumes.values()}
        self._containers[container_id] = container
        self._publish("create", container_id)
        return container_id

    async def get_volume_options(self, name: str) -> Mapping[str, str] | None:
        await self._simulate_call()
        return self.volumes.get(name)

    async def is_volume_remote(self, name: str) -> bool:
        return bool(await self.get_volume_options(name))

    async def get_image_volumes(self, image: str) -> Sequence[str]:
        await self._simulate_call()
        if image not in self.images:
            raise NoSuchImage(f"No such image: {image}")
        return self.declared_volumes.get(image, ())

    async def adopt_volumes(self, container_id: str) -> Mapping[str, str]:
        await self._simulate_call()
        return self._get(container_id).anonymous_volumes

    async def start(self, container_id: str) -> None:
        await self._simulate_call()
        if container_id not in self._containers:
            raise RemovedExternally(f"No such container: {container_id}")
        container = self._get(container_id)
        if self.taken:
            raise RemovedExternally(f"network {self.taken.pop()} not found")
        self.calls.append(f"start {container.plan.name}")
        self._start(container)

    async def stop(self, container_id: str, *, grace: float, signal: str) -> None:
        """Stop a container. If it ignores the signal, kill it after the grace period."""
        await self._simulate_call()
        container = self._containers.get(container_id)
        if container is None or not container.state.running:
            return
        self.calls.append(f"stop {container.plan.name} {signal}".rstrip())
        code = _TERMINATED
        if self.behave(container.plan).ignores_term:
            await wait_first(lambda: self._clock.sleep(grace), lambda: self._wait_stopped(container_id))
            code = _KILLED
        if container.state.running:
            self.exit(container_id, code)

    async def remove(self, container_id: str, *, keep_volumes: bool = False) -> None:
        await self._simulate_call()
        container = self._containers.get(container_id)
        if container is None:
            return
        self.calls.append(f"remove {container.plan.name}")
        for name in () if keep_volumes else container.anonymous_volumes.values():
            self.volumes.pop(name, None)
        self.remove_externally(container_id)

    async def exec(self, container_id: str, command: Sequence[str], *, user: str = "") -> ExecResult:
        """Record the command and return the scripted result."""
        del user  # the fake has no users
        await self._simulate_call()
        container = self._get(container_id)
        if not container.state.running:
            raise EngineError(f"container {container_id} is not running")
        self.execs.append((container.plan.name, tuple(command)))
        behavior = self.behave(container.plan)
        if behavior.silent:
            await self._wait_stopped(container_id)
        return ExecResult(exit_code=behavior.answers, output=behavior.prints)

    async def signal(self, container_id: str, name: str) -> None:
        """Record the signal without delivering it."""
        await self._simulate_call()
        container = self._get(container_id)
        if not container.state.running:
            raise EngineError(f"container {container_id} is not running")
        self.calls.append(f"signal {container.plan.name} {name}")

    async def inspect(self, container_id: str) -> ContainerState | None:
        """Record the call and return the container's state."""
        await self._simulate_call()
        self.inspected.append(container_id)
        container = self._containers.get(container_id) or self._find_by_name(container_id)
        return None if container is None else container.state

    def find_process(self, container: ContainerState) -> Process | None:
        """Return a fake process whose start time equals its PID."""
        return Process(pid=container.pid, started=container.pid) if container.running else None

    async def wait_exit(self, process: Process) -> None:
        while any(container.state.pid == process.pid for container in self._containers.values()):
            await self._changes.wait_change(self._changes.revision)

    async def ping(self) -> None:
        await self._simulate_call()

    async def list(self, labels: Mapping[str, str]) -> Sequence[ContainerState]:
        await self._simulate_call()
        if self.refusals:
            raise EngineError(self.refusals.pop())
        return [c.state for c in self._containers.values() if labels.items() <= c.state.labels.items()]

    async def events(self) -> AsyncGenerator[EngineEvent]:
        """Yield events until `die` is called."""
        await self._simulate_call()
        queue: asyncio.Queue[EngineEvent | None] = asyncio.Queue()
        self._subscribers.append(queue)
        try:
            yield EngineEvent(container_id="", kind=SUBSCRIBED_EVENT)
            while (event := await queue.get()) is not None:
                yield event
        finally:
            self._subscribers.remove(queue)
        raise EngineUnavailable("the memory engine died")

    def tail_logs(self, container_id: str, count: int) -> AsyncGenerator[Sequence[LogLine]]:
        return self.logs(container_id, LogRange(tail=count))

    async def logs(self, container_id: str, log_range: LogRange) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield the log lines written with `say`."""
        await self._simulate_call()
        container = self._get(container_id)
        sources = {
            number for number, requested in ((1, log_range.stdout), (2, log_range.stderr)) if requested
        }
        matching = [
            line for line in container.lines if line.source in sources and _is_in_range(line, log_range)
        ]
        position, rotations = len(container.lines), container.rotations
        if last := matching[len(matching) - log_range.tail if 0 <= log_range.tail < len(matching) else 0 :]:
            yield last
        while log_range.follow:
            revision = self._changes.revision
            if container.rotations > rotations:
                raise LogRotated
            new, position = container.lines[position:], len(container.lines)
            if matching := [line for line in new if line.source in sources and _is_in_range(line, log_range)]:
                yield matching
            if not container.state.running or container_id not in self._containers:
                return
            await self._changes.wait_change(revision)
            await self._simulate_call()

    # -- Test controls ---------------------------------------------------------------------------------------
    def exit(self, container_id: str, code: int, *, oom: bool = False) -> None:
        """Simulate the exit of the container's process."""
        container = self._get(container_id)
        container.state = replace(container.state, running=False, pid=0, exit_code=code, oom_killed=oom)
        self._publish("die", container_id, exit_code=code)

    def signal_externally(self, container_id: str, signal: int) -> None:
        """Report a signal that the worker did not request. The process keeps running until `exit`."""
        self._publish("kill", container_id, signal=signal)

    def refuse_calls(self) -> None:
        """Simulate an engine that is shutting down: calls fail, but events continue until `die`."""
        self._alive = False

    def health(self, container_id: str, status: str, *, log: str = "") -> None:
        """Set the container's health status."""
        container = self._get(container_id)
        container.state = replace(
            container.state, health=status, health_log=log, checked_at=self._clock.wall()
        )
        self._publish("health_status", container_id)

    def say(self, container_id: str, line: bytes, *, source: int = 1) -> None:
        """Append a line to the container's log."""
        self._get(container_id).lines.append(LogLine(source=source, timestamp=self._clock.wall(), line=line))
        self._changes.set(self._changes.value + 1)

    def rotate_log(self, container_id: str, *, keep: int) -> None:
        """Simulate a log rotation that outpaces readers, keeping only the last `keep` lines."""
        container = self._get(container_id)
        container.lines = container.lines[len(container.lines) - keep :]
        container.rotations += 1
        self._changes.set(self._changes.value + 1)

    def start_externally(self, container_id: str) -> None:
        """Simulate an external `docker start`."""
        self._start(self._get(container_id))

    def remove_externally(self, container_id: str) -> None:
        """Simulate an external `docker rm -f`."""
        container = self._get(container_id)
        if container.state.running:
            self.exit(container_id, _KILLED)
        self._publish("destroy", container_id)
        del self._containers[container_id]

    def die(self) -> None:
        """Make the engine unavailable. Its containers keep running."""
        self._alive = False
        self._changes.set(self._changes.value + 1)
        for queue in self._subscribers:
            queue.put_nowait(None)

    def revive(self) -> None:
        """Make the engine available again after `die`."""
        self._alive = True

    def hold(self) -> None:
        """Simulate a hung engine: calls block until `go_on`."""
        self._hung.set(True)

    def go_on(self) -> None:
        """Resume the calls blocked by `hold`."""
        self._hung.set(False)

    def container_of(self, task_id: str) -> ContainerState | None:
        """Return the newest container of a task."""
        states = [c.state for c in self._containers.values() if c.state.labels.get(TASK_LABEL) == task_id]
        return states[-1] if states else None

    def containers(self) -> Sequence[ContainerState]:
        """Return all containers, oldest first, even if the engine is unavailable."""
        return [container.state for container in self._containers.values()]

    def plan_of(self, container_id: str) -> ContainerPlan:
        return self._get(container_id).plan

    # -- Internals -------------------------------------------------------------------------------------------
    async def _simulate_call(self) -> None:
        """Simulate a round trip to the engine, which may hang or fail."""
        await asyncio.sleep(0)  # yield to the event loop, as socket I/O would
        while self._hung.value:
            await self._hung.wait_change(self._hung.revision)
        if not self._alive:
            raise EngineUnavailable("the memory engine does not answer")

    def _start(self, container: _Container) -> None:
        """Start a container and apply its scripted behavior."""
        behavior = self.behave(container.plan)
        if behavior.start_error:
            container.state = replace(container.state, exit_code=127, error=behavior.start_error)
            raise EngineError(behavior.start_error)
        self._count += 1
        container.state = replace(
            container.state,
            running=True,
            created_only=False,
            pid=1000 + self._count,
            started_at=f"start {self._count}",
            exit_code=0,
            health="starting" if behavior.has_health else "",
            health_check=container.plan.spec.healthcheck,
            ports=container.plan.host_ports,
            exposed_ports=behavior.exposed_ports,
        )
        self._publish("start", container.state.id)
        for line in behavior.says:
            self.say(container.state.id, line)
        if behavior.exits_with is not None:
            self.exit(container.state.id, behavior.exits_with)

    async def _wait_stopped(self, container_id: str) -> None:
        while container_id in self._containers and self._containers[container_id].state.running:
            await self._changes.wait_change(self._changes.revision)

    def _get(self, container_id: str) -> _Container:
        """Return the container, or raise EngineError if it does not exist."""
        if container_id not in self._containers:
            raise EngineError(f"No such container: {container_id}")
        return self._containers[container_id]

    def _find_by_name(self, name: str) -> _Container | None:
        return next((c for c in self._containers.values() if c.plan.name == name), None)

    def _publish(
        self, kind: str, container_id: str, *, exit_code: int | None = None, signal: int = 0
    ) -> None:
        labels = self._containers[container_id].state.labels
        for queue in self._subscribers:
            queue.put_nowait(
                EngineEvent(
                    container_id=container_id, kind=kind, labels=labels, exit_code=exit_code, signal=signal
                )
            )
        self._changes.set(self._changes.value + 1)


def _is_in_range(line: LogLine, log_range: LogRange) -> bool:
    return log_range.since <= line.timestamp and (not log_range.until or line.timestamp <= log_range.until)
