"""Dependencies and node-wide state shared by all task runners."""

from collections.abc import Awaitable, Callable, Sequence
from random import Random

from msgspec import Struct, field

from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.specs import Mount
from worker.images import TaskImageProvider
from worker.interfaces import Engine, HostMounts, Sandbox
from worker.logs.retention import RetainedLogs
from worker.reporter import StatusReporter
from worker.tasks.container_plan import HostInfo
from worker.tasks.engine_slots import EngineSlots
from worker.tasks.fencing import Fencing, Watchdog
from worker.tasks.journal import Journal
from worker.tasks.secrets_configs import TaskFileManager
from worker.tasks.sidecars import MainTask
from worker.tasks.start_gate import StartGate
from worker.tasks.status_messages import TaskFailureLog
from worker.volumes.freeze_tracker import FreezeTracker


class WorkerDependencies(Struct, frozen=True, kw_only=True):
    """The worker's injected dependencies."""

    engine: Engine
    images: TaskImageProvider
    sandbox: Sandbox
    journal: Journal
    dependencies: TaskFileManager
    reporter: StatusReporter
    clock: Clock
    rng: Random
    standstills: FreezeTracker
    start_gate: StartGate = field(default_factory=StartGate)
    kept_logs: RetainedLogs | None = None
    watchdog: Watchdog | None = None
    host_mounts: HostMounts | None = None
    recover_disks: Callable[[Sequence[Mount]], Awaitable[None]] | None = None
    """Finishes or undoes the file swaps that a crash has interrupted on the mounts' disks."""
    has_files: Callable[[str], Awaitable[bool]] | None = None
    """Returns False if a volume is missing or empty. Without it, every volume counts as having files."""
    report_volumes: Callable[[], None] = lambda: None
    """Called when a container mounts a volume that the node's description must list, to update it at once."""
    has_oom_kills: Callable[[int, str], bool] = lambda _pid, _container_id: False
    """Returns True if the kernel has killed a process of a running container for lack of memory."""
    is_process_gone: Callable[[int], bool] = lambda _pid: False


class RunnerContext(WorkerDependencies, frozen=True, kw_only=True):
    """Context shared by all runners. The callables expose live worker state."""

    host: HostInfo
    fencing: Fencing
    create_slots: EngineSlots
    """Limits concurrent container creation. Engines slow down beyond about two per core."""
    start_slots: EngineSlots
    """Limits concurrent container starts.

    The limit is twice the creation limit, because a start mostly waits on other processes. It is separate so
    that the first tasks can run while later ones are still being created.
    """
    propagated_version: WatchedValue[int]
    """Endpoint version that all ready nodes have applied."""
    leader_reachable: WatchedValue[bool]
    """Whether the node has a session with the leader."""
    is_disconnected: Callable[[], bool]
    """Returns True if the node has been without a leader long enough for its tasks to be rescheduled."""
    should_stop_for_shutdown: Callable[[AssignedTask], bool]
    """Returns True if the task must stop because the host is shutting down."""
    ensure_engine_not_stopping: Callable[[], Awaitable[None]]
    """Called before a task is blamed for an error. Raises EngineUnavailable, so that the step is retried."""
    wait_for_subscription: Callable[[], Awaitable[None]]
    """Called before an inspection, which the first subscription to the engine's events would outdate."""
    is_engine_down: Callable[[], bool]
    has_synced: Callable[[], bool]
    """Returns True if assignments have been received since the daemon started."""
    get_main_task: Callable[[AssignedTask], MainTask]
    """Returns a sidecar's main task."""
    wake_sidecars: Callable[[AssignedTask], None]
    get_networks: Callable[[AssignedTask], tuple[OverlayNetwork, ...]]
    failure_log: TaskFailureLog = field(default_factory=TaskFailureLog)
    """Rate-limits log messages for repeated task failures."""
    probe_exempt_versions: set[int] = field(default_factory=set)
    """Service versions that get no early health probes (see `worker.tasks.health`)."""

    async def wait_propagated(self, version: int) -> None:
        """Wait until all ready nodes have applied the given endpoint version."""
        await self.propagated_version.wait_until(lambda propagated: propagated >= version)

    async def wait_leader_lost(self) -> None:
        """Wait until the session with the leader is closed."""
        await self.leader_reachable.wait_until(lambda reachable: not reachable)
