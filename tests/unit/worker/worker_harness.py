"""A whole worker on fakes and a clock turned by hand, killed and started again as tests please."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import AssignedConfig, AssignedSecret, AssignedTask, Assignments
from shoal_common.api.ids import Id
from shoal_common.api.reports import TaskStatus
from testkit.fakes.local_images import local_images
from testkit.fakes.memory_engine import ContainerBehavior, MemoryEngine
from testkit.fakes.memory_sandbox import MemorySandbox
from tests.unit.worker.worker_fixtures import HOST
from worker.interfaces import ContainerPlan, HostMounts, Process
from worker.logs.retention import RetainedLogs
from worker.reporter import StatusReporter
from worker.tasks.context import WorkerDependencies
from worker.tasks.journal import Journal
from worker.tasks.secrets_configs import TaskFileManager
from worker.volumes.freeze_tracker import FreezeTracker
from worker.worker import Worker


class Stage:
    """What outlives a daemon: the engine with its containers, the folder on disk, the tmpfs, the clock."""

    def __init__(
        self,
        folder: Path,
        *,
        behave: Callable[[ContainerPlan], ContainerBehavior] = lambda _: ContainerBehavior(),
    ) -> None:
        self.directory = folder
        self.host = HOST
        self.watchdog = None
        self.host_mounts: HostMounts | None = None
        self.has_files = None
        self.clock = ManualClock()
        self.standstills = FreezeTracker(self.clock)
        self.engine = MemoryEngine(self.clock, images=["app"], behave=behave)
        self.told: list[tuple[Id, TaskStatus]] = []
        self.ended_at: dict[Id, int] = {}
        """How many calls the engine had taken when the manager learnt that a task had ended."""
        self.ports: dict[Id, frozenset[int]] = {}
        """Listening ports by task, which survive a daemon restart."""
        self.has_oom_kills = self.is_process_gone = False
        self.version = 0
        self.swapped: list[str] = []
        """Paths in containers that got another file in one step."""

    async def swap(self, _process: Process, _source: Path, target: str) -> None:
        self.swapped.append(target)

    @asynccontextmanager
    async def daemon(self, kept_logs: RetainedLogs | None = None) -> AsyncIterator[Daemon]:
        """A daemon from start to kill: leaving the block sends no messages."""
        daemon = Daemon(self, kept_logs)
        async with background(daemon.worker.run, daemon.collect):
            await self.clock.advance(0.01)
            yield daemon

    def states(self, task_id: Id) -> list[str]:
        """All that the manager was told of a task, in order, without repetition."""
        told = [status.state.api_name for told_id, status in self.told if told_id == task_id]
        return [state for at, state in enumerate(told) if at == 0 or told[at - 1] != state]

    def last(self, task_id: Id) -> TaskStatus:
        return [status for told_id, status in self.told if told_id == task_id][-1]


class Daemon:
    def __init__(self, stage: Stage, kept_logs: RetainedLogs | None = None) -> None:
        self._stage = stage
        self.sandbox = MemorySandbox()
        self.sandbox.ports = stage.ports
        self.reporter = StatusReporter(stage.clock)
        self.dependencies = TaskFileManager(stage.directory / "secrets", swap=stage.swap)
        ports = WorkerDependencies(
            engine=stage.engine,
            images=local_images(stage.engine, stage.clock),
            sandbox=self.sandbox,
            journal=Journal(
                stage.directory / "worker",
                node_id=HOST.node_id,
                cluster_id=HOST.cluster_id,
                clock=stage.clock,
            ),
            dependencies=self.dependencies,
            reporter=self.reporter,
            clock=stage.clock,
            rng=Random(1),
            standstills=stage.standstills,
            kept_logs=kept_logs,
            watchdog=stage.watchdog,
            host_mounts=stage.host_mounts,
            has_files=stage.has_files,
            has_oom_kills=lambda _pid, _container_id: stage.has_oom_kills,
            is_process_gone=lambda _pid: stage.is_process_gone,
        )
        self.worker = Worker(stage.host, ports, cores=2)

    async def collect(self) -> None:
        async for message in self.reporter.messages():
            for one in message.statuses:
                self._stage.told.append((one.task_id, one.status))
                if one.status.state.is_terminal:
                    self._stage.ended_at.setdefault(one.task_id, len(self._stage.engine.calls))
            self.reporter.acknowledge(message.sequence)

    async def complete(
        self,
        *tasks: AssignedTask,
        secrets: Sequence[AssignedSecret] = (),
        configs: Sequence[AssignedConfig] = (),
        settle: float = 1.0,
        recovery: int = 0,
    ) -> None:
        self._stage.version += 1
        message = Assignments(
            version=self._stage.version,
            complete=True,
            tasks=tasks,
            secrets=tuple(secrets),
            configs=tuple(configs),
            recovery=recovery,
        )
        self.worker.assign(message)
        await self._stage.clock.advance(settle)

    async def step(self, *tasks: AssignedTask, gone: Sequence[Id] = (), settle: float = 1.0) -> None:
        applies_to = self._stage.version
        self._stage.version += 1
        self.worker.assign(
            Assignments(
                version=self._stage.version, applies_to=applies_to, tasks=tasks, removed_tasks=tuple(gone)
            )
        )
        await self._stage.clock.advance(settle)
