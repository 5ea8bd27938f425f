"""Node-level task supervisor: runs one `Runner` per task and routes assignments and engine events to it.

Containers outlive the daemon. After a restart, runners resume from the journal and from the containers that
the engine lists by label. Tasks missing from the manager's first full assignment set are removed, as are
orphaned containers with this cluster's label.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import asdict

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import align_interval
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import AssignedTask, Assignments
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.templates import TemplateError
from shoal_common.api.specs import SECOND, TaskSpec
from shoal_common.api.states import TaskState
from worker.assignments import AssignmentSet, apply_assignments
from worker.interfaces import (
    CLUSTER_LABEL,
    NODE_LABEL,
    TASK_LABEL,
    ContainerState,
    EngineError,
    EngineEvent,
    EngineUnavailable,
)
from worker.logs.retention import is_task_requested
from worker.tasks.container_plan import HostInfo, InvalidTaskError
from worker.tasks.context import RunnerContext, WorkerDependencies
from worker.tasks.engine_slots import EngineSlots
from worker.tasks.engine_watch import EngineWatcher
from worker.tasks.fencing import Fencing
from worker.tasks.lifecycle import has_stale_files, is_exclusive, stop_grace_period
from worker.tasks.record import TaskRecord, adopt_container, build_initial_record
from worker.tasks.runner import TaskRunner
from worker.tasks.sidecars import MainState, MainTask

RESYNC_INTERVAL = 30.0
"""Seconds between full container listings, which compensate for missed events."""
PORT_CHECK_INTERVAL = 3.0
"""Seconds between the port checks of all tasks."""
CLOSED_PORT_CHECK_INTERVAL = 1.0
"""Seconds between the checks of a ready task that has closed a port, and may be about to reopen it."""
_SHUTDOWN_POLL_INTERVAL = 0.1
DISCONNECT_TIMEOUT = 10.0
"""Seconds without a leader before the node considers itself disconnected.

This is longer than an election, and the managers have moved traffic away from the node by then.
"""
_log = logging.getLogger(__name__)


class Worker:
    """Supervises the tasks on this node.

    While `run` is active, the session calls `assign`, `mark_endpoints_settled` and `set_connected`.
    """

    def __init__(self, host: HostInfo, deps: WorkerDependencies, *, cores: int) -> None:
        self._host = host
        self._deps = deps
        self._assignments = AssignmentSet(
            tasks=deps.journal.restored.tasks, networks=deps.journal.restored.networks
        )
        self._propagated_version = WatchedValue(0)
        """Endpoint version that all ready nodes have applied.

        A task is stopped only once the version that removes its endpoint has propagated.
        """
        self._leader_reachable = WatchedValue(False)
        self._runners: dict[Id, TaskRunner] = {}
        self._task_group: asyncio.TaskGroup | None = None
        self._has_adopted = False
        """Whether the previous daemon's containers have been adopted.

        Nothing is started or removed until then.
        """
        self._revived_tasks: set[Id] = set()
        """Tasks with pinned volumes whose shutdown was reverted by a recovery from older state."""
        self._is_leaving = False
        self._is_disconnected = False
        """True after `DISCONNECT_TIMEOUT` without a leader. Tasks may have been rescheduled by then."""
        self._shutdown_filter: Callable[[AssignedTask], bool] = lambda _: False
        """Selects the tasks to stop for a host shutdown."""
        self._unclaimed_containers: dict[Id, ContainerState] = {}
        """Containers without a task record.

        If the journal was lost, the first full assignment set matches them to their tasks.
        """
        self.preserved_containers: WatchedValue[tuple[str, ...]] = WatchedValue(())
        """Names of stopped containers that are preserved until a user removes them.

        Their tasks are unknown to the recovered cluster, or belong to a previous node identity of this host.
        """
        self._changes = WatchedValue(0)
        self._engine_watcher = EngineWatcher(
            deps.engine,
            deps.clock,
            deps.rng,
            on_subscribe=self._resync_after_subscribe,
            on_event=self._dispatch_event,
        )
        self.fencing = Fencing(deps.watchdog, deps.reporter, deps.clock)
        self._context = RunnerContext(
            **asdict(deps),
            host=host,
            fencing=self.fencing,
            create_slots=EngineSlots(max(4, 2 * cores), deps.clock),
            start_slots=EngineSlots(max(8, 4 * cores), deps.clock),
            propagated_version=self._propagated_version,
            leader_reachable=self._leader_reachable,
            is_disconnected=lambda: self._is_disconnected,
            should_stop_for_shutdown=self._should_stop_for_shutdown,
            ensure_engine_not_stopping=self._engine_watcher.ensure_not_stopping,
            wait_for_subscription=self._engine_watcher.wait_for_subscription,
            is_engine_down=lambda: self.engine_reachable.value is False,
            has_synced=lambda: self._assignments.synced,
            get_main_task=self._get_main_task,
            wake_sidecars=self._wake_sidecars,
            get_networks=self._get_task_networks,
        )

    @property
    def engine_reachable(self) -> WatchedValue[bool | None]:
        """Whether the engine is reachable, or None before the first connection attempt completes."""
        return self._engine_watcher.reachable

    # -- public interface ------------------------------------------------------------------------------------
    @property
    def assignment_version(self) -> int:
        """The assignment version to send when opening a session.

        Resets to 0 on restart, because secrets are not persisted and must be resent.
        """
        return self._assignments.version if self._assignments.synced else 0

    @property
    def live_tasks(self) -> tuple[Id, ...]:
        """IDs of the tasks that are not in a terminal state."""
        return tuple(
            task_id for task_id, runner in self._runners.items() if not runner.record.state.is_terminal
        )

    @property
    def task_images(self) -> set[str]:
        """References of the images that non-terminal tasks run or mount."""
        images = set[str]()
        for runner in self._runners.values():
            if not runner.record.state.is_terminal:
                container = runner.task.spec.container
                images.add(container.image)
                images.update(mount.source for mount in container.mounts if mount.type == "image")
        return images

    @property
    def processes(self) -> Mapping[Id, tuple[str, int]]:
        """The container ID and PID of each running task."""
        processes = {}
        for task_id, runner in self._runners.items():
            record = runner.record
            if not record.state.is_terminal and record.process is not None:
                processes[task_id] = record.container_id, record.process.pid
        return processes

    @property
    def live_assignments(self) -> list[AssignedTask]:
        return [runner.task for runner in self._runners.values() if not runner.record.state.is_terminal]

    @property
    def start_times(self) -> list[tuple[AssignedTask, int]]:
        """Each live task, and the wall-clock time since which it has been running, or 0."""
        runners = (runner for runner in self._runners.values() if not runner.record.state.is_terminal)
        return [(runner.task, runner.record.running_since) for runner in runners]

    @property
    def load_targets(self) -> list[tuple[AssignedTask, str]]:
        """Ready tasks that require load metrics, with their container IDs."""
        targets = []
        for runner in self._runners.values():
            record = runner.record
            if runner.task.load is not None and record.state is TaskState.RUNNING and record.status.ready:
                targets.append((runner.task, record.container_id))
        return targets

    def assign(self, message: Assignments) -> None:
        """Apply an assignment message. Raises AssignmentVersionMismatch if the session must be restarted."""
        if self._is_leaving:
            return
        previous, self._assignments = self._assignments, apply_assignments(self._assignments, message)
        if self._assignments.parts:
            return  # wait for the remaining chunks

        current = self._assignments
        # Supply secrets first: runners read them as soon as they are woken.
        self._deps.dependencies.set_assigned(current.secrets, current.configs)
        for task_id, task in current.tasks.items():
            previous_task = previous.tasks.get(task_id)
            if previous_task != task:
                self._deps.journal.put_assignment(task)
            if previous_task is not None and task.pinned_volumes and _is_revived(previous_task, task):
                self._revived_tasks.add(task_id)
        self._deps.journal.set_networks(current.networks)

        # Until adoption, we don't know which tasks are already running.
        if self._has_adopted:
            self._apply_assignments()
            if not previous.synced:
                for runner in self._runners.values():
                    runner.reconsider()
                self._verify_files()
                self._remove_orphans()
        if message.complete:
            for task_id, runner in self._runners.items():
                # A recovered cluster may lack the anonymous volumes in the status, and `resend_status` holds
                # back some exits until the first assignments.
                is_due = runner.record.status.anonymous_volumes or (
                    runner.task.pinned_volumes and runner.record.state.is_terminal
                )
                if is_due and task_id not in self._revived_tasks:
                    runner.resend_status()

    def mark_endpoints_settled(self, version: int) -> None:
        """Record the endpoint version that all ready nodes have applied."""
        self._propagated_version.set(max(version, self._propagated_version.value))

    def has_leader(self) -> bool:
        return self._leader_reachable.value

    def set_connected(self, *, leader: bool) -> None:
        """Record whether the node has a session with the leader.

        Without a session, stopping a task does not wait for endpoint propagation.
        """
        # Called on every failed reconnect, which must not reset the disconnect timer.
        if leader is not self._leader_reachable.value:
            self._leader_reachable.set(leader)
            if leader:
                self.fencing.resend_timeouts()

    def get_container_id(self, task_id: Id) -> str | None:
        """Return the ID of a task's container, running or exited, or None if it has none."""
        runner = self._runners.get(task_id)
        if runner is None or runner.record.removed:
            return None
        return runner.record.container_id or None

    def get_started_container_id(self, task_id: Id) -> str | None:
        """Return the ID of a task's container, or None if it has not been started.

        An unstarted container has no log yet, so following it would return immediately.
        """
        runner = self._runners.get(task_id)
        if runner is None or not runner.record.start_requested:
            return None
        return self.get_container_id(task_id)

    def is_task_terminal(self, task_id: Id) -> bool:
        """Return True if the task is unknown or terminal, and so will never get another container."""
        runner = self._runners.get(task_id)
        return runner is None or runner.record.state.is_terminal

    def is_removal_pending(self, name: str) -> bool:
        """Return True if a stopped container of this service, stack or task is about to be removed."""
        return any(
            runner.is_removal_pending and is_task_requested(runner.task, runner.record.container_id, name)
            for runner in self._runners.values()
        )

    def set_log_retention(self, limits: str) -> None:
        """Apply the cluster's log retention setting."""
        if self._deps.kept_logs is not None and not self._is_leaving:
            self._deps.kept_logs.configure(limits)

    async def wait_adopted(self) -> None:
        """Wait until the previous daemon's containers have been adopted."""
        await self._changes.wait_until(lambda _: self._has_adopted)

    async def leave(self) -> None:
        """Stop and remove all tasks because the node is leaving the cluster.

        Returns when all tasks are removed. Later assignments are ignored.
        """
        self._is_leaving = True
        if self._deps.kept_logs is not None:
            self._deps.kept_logs.configure("")  # nobody can read them after the node leaves
        # An empty full set unassigns every task.
        self._assignments = AssignmentSet(synced=True)
        self._deps.dependencies.set_assigned({}, {})
        self._apply_assignments()
        # Running containers are unknown until adoption.
        await self._changes.wait_until(lambda _: self._has_adopted and not self._runners)

    def max_shutdown_duration(self) -> float:
        """Return the maximum time, in seconds, that `stop_for_host_shutdown` needs.

        Exclusive tasks are stopped first, then all others.
        """
        longest_exclusive = longest_other = 0
        for task in self._iter_running_tasks():
            duration = task.drain_timeout + stop_grace_period(task)
            if is_exclusive(task):
                longest_exclusive = max(longest_exclusive, duration)
            else:
                longest_other = max(longest_other, duration)
        return (longest_exclusive + longest_other) / SECOND

    async def stop_for_host_shutdown(self, predicate: Callable[[AssignedTask], bool]) -> None:
        """Gracefully stop the matching tasks for a host shutdown, and prevent them from starting.

        With `live-restore`, the engine would leave them to the init system, which knows neither their stop
        signals nor their grace periods. Returns when their processes have exited or the engine is
        unreachable.
        """
        self._shutdown_filter = predicate
        self._wake_all()
        while self.engine_reachable.value is not False and any(map(predicate, self._iter_running_tasks())):
            await self._deps.clock.sleep(_SHUTDOWN_POLL_INTERVAL)

    def _iter_running_tasks(self) -> Iterator[AssignedTask]:
        return (runner.task for runner in self._runners.values() if runner.has_process)

    def _should_stop_for_shutdown(self, task: AssignedTask) -> bool:
        return self._shutdown_filter(task)

    # -- main loop -------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Supervise tasks until cancelled. Containers keep running after cancellation."""
        async with asyncio.TaskGroup() as group:
            self._task_group = group
            group.create_task(self._deps.journal.run(), name="journal")
            group.create_task(self._resync_loop(), name="sweep")
            group.create_task(self._port_check_loop(), name="ports")
            group.create_task(self._watch_leader_connection(), name="reach")
            group.create_task(self.fencing.run(), name="fencing")
            self._resume_tasks_with_process()
            await self._engine_watcher.run()

    async def _watch_leader_connection(self) -> None:
        """Wake all runners when the disconnect timeout expires, and again on reconnect."""
        reachable = self._leader_reachable
        while True:
            revision = reachable.revision

            async def wait_for_change(revision: int = revision) -> None:
                await reachable.wait_change(revision)

            # The timer runs only between losing the leader and being marked disconnected.
            if reachable.value or self._is_disconnected:
                await wait_for_change()
                if reachable.value and self._is_disconnected:
                    self._is_disconnected = False
                    self._wake_all()
            elif await wait_first(wait_for_change, lambda: self._deps.clock.sleep(DISCONNECT_TIMEOUT)) == 1:
                self._is_disconnected = True
                self._wake_all()

    async def _resync_after_subscribe(self) -> int:
        """Resync containers to catch up on events missed while unsubscribed. Return the task count."""
        await self._resync_containers()
        self._wake_all()
        return len(self._runners)

    def _wake_all(self) -> None:
        for runner in self._runners.values():
            runner.wake()

    def report_oom_kills(self, task_id: Id, count: int) -> None:
        if runner := self._runners.get(task_id):
            runner.report_oom_kills(count)

    def _dispatch_event(self, event: EngineEvent) -> None:
        """Forward an engine event to the runner of its task."""
        runner = self._runners.get(event.labels.get(TASK_LABEL, ""))
        if runner is None:
            return
        match event.kind:
            case "die":
                runner.on_exit_event(event.exit_code)
            case "kill":
                if runner.on_signal_event(event.signal):
                    self._engine_watcher.check_stopping(
                        lambda result: runner.on_signal_cause(is_engine_stopping=result)
                    )
            case "start":
                runner.on_start_event()
            case _:
                runner.wake()

    async def _resync_loop(self) -> None:
        while True:
            await self._deps.clock.sleep(RESYNC_INTERVAL)
            # The initial listing is triggered by the event subscription.
            if not self._has_adopted:
                continue
            try:
                await self._resync_containers()
            except EngineUnavailable:
                # EngineWatcher logs the outage and triggers a resync on reconnect.
                continue
            except EngineError as error:
                _log.warning("failed to list containers: %s; retrying in %g s", error, RESYNC_INTERVAL)

    async def _port_check_loop(self) -> None:
        """Check all tasks on one timer, because a wakeup costs more than the check of a healthy task."""
        clock = self._deps.clock
        while True:
            due_at = clock.monotonic()
            due_at += align_interval(due_at, PORT_CHECK_INTERVAL)
            await self._check_tasks(tuple(self._runners.values()))
            while closing := [runner for runner in self._runners.values() if runner.has_closed_port]:
                delay = align_interval(clock.monotonic(), CLOSED_PORT_CHECK_INTERVAL)
                if clock.monotonic() + delay > due_at - CLOSED_PORT_CHECK_INTERVAL / 2:
                    break
                await clock.sleep(delay)
                await self._check_tasks(closing)
            await clock.sleep(max(0.0, due_at - clock.monotonic()))

    async def _check_tasks(self, runners: Iterable[TaskRunner]) -> None:
        for runner in runners:
            try:
                await runner.check_ports()
                runner.check_memory_kills()
            except Exception:  # noqa: BLE001 - a bug in one task must not affect the others
                _log.exception("task %s: port check failed", runner.task.name)

    # -- container adoption and resync -----------------------------------------------------------------------
    async def _resync_containers(self) -> None:
        """List this cluster's containers and wake the runners whose records are out of date.

        The first call also adopts existing containers.
        """
        containers = {}
        for container in await self._deps.engine.list({CLUSTER_LABEL: self._host.cluster_id}):
            task_id = container.labels.get(TASK_LABEL)
            if task_id:
                containers[task_id] = container

        if not self._has_adopted:
            self._adopt_containers(containers)
        for task_id, runner in self._runners.items():
            # The engine emits no event if an already unhealthy container fails its next check.
            if runner.is_unhealthy_ignored or _is_out_of_sync(runner.record, containers.get(task_id)):
                runner.wake()
        self._unclaimed_containers = self._filter_unclaimed(containers)
        if self._assignments.synced:
            self._remove_orphans()

    def _filter_unclaimed(self, containers: Mapping[Id, ContainerState]) -> dict[Id, ContainerState]:
        """Return the containers whose task has no runner."""
        return {
            task_id: container for task_id, container in containers.items() if task_id not in self._runners
        }

    def _resume_tasks_with_process(self) -> None:
        """Start runners for journaled tasks that have a recorded process.

        Process exits are reported by the kernel, so this works before the engine is reachable.
        """
        restored = self._deps.journal.restored
        for task_id, record in restored.records.items():
            if record.process is not None and not record.cleaned and task_id in restored.tasks:
                self._start_runner(restored.tasks[task_id], record)

    def _adopt_containers(self, containers: Mapping[Id, ContainerState]) -> None:
        """Resume the previous daemon's tasks and match them to the existing containers."""
        restored = self._deps.journal.restored
        for task_id, record in restored.records.items():
            # Prefer the managers' copy of the task, which is newer than the journal's.
            task = self._assignments.tasks.get(task_id) or restored.tasks.get(task_id)
            if task is not None and task_id not in self._runners:
                self._start_runner(task, _recover_record(record, containers.get(task_id)))
        self._has_adopted = True
        self._changes.set(self._changes.value + 1)

        # An assigned task may claim a container that is missing from the journal.
        self._unclaimed_containers = self._filter_unclaimed(containers)
        self._apply_assignments()
        if self._assignments.synced:
            self._verify_files()

    def _remove_orphans(self) -> None:
        """Remove containers whose task is neither assigned nor in the journal.

        A container from a previous node identity of this host may hold the only copy of its data, so it is
        stopped but preserved.
        """
        for task_id, container in self._unclaimed_containers.items():
            task = _make_orphan_task(task_id, container, self._host)
            runner = self._start_runner(task, _make_orphan_record(task_id, container))
            # A container that never ran has no data to preserve.
            if task.node_id != self._host.node_id and not container.created_only:
                self._deps.journal.put_assignment(task)
                runner.set_preserved(preserved=True)
            else:
                _log.info("removing orphaned container %s", container.name)
            runner.unassign()
        self._unclaimed_containers = {}
        self._publish_preserved()
        self._deps.dependencies.prune(self._runners)

    # -- runners ---------------------------------------------------------------------------------------------
    def _apply_assignments(self) -> None:
        """Start a runner for each new task and update the existing runners."""
        for task_id, task in self._assignments.tasks.items():
            runner = self._runners.get(task_id)
            if runner is not None:
                runner.update(task)
            else:
                container = self._unclaimed_containers.pop(task_id, None)
                runner = self._start_runner(
                    task, build_initial_record(task, container, now=self._deps.clock.wall())
                )
            if task_id in self._revived_tasks:
                self._revived_tasks.remove(task_id)
                runner.fail_revived()

        if self._has_adopted:
            self.fencing.on_assignments_applied()
        # Until the first full set arrives, an unlisted task may still be assigned.
        if self._assignments.synced:
            self._stop_unassigned()

    def _stop_unassigned(self) -> None:
        """Stop the tasks that are no longer assigned.

        A cluster recovered from older state lacks the newer tasks, so their containers are preserved. Its
        status for the remaining tasks may be stale, so they resend it.
        """
        journal, assignments = self._deps.journal, self._assignments
        is_recovered = assignments.recovery not in (0, journal.recovery)
        if assignments.version < journal.version and not self._is_leaving:
            # A manager cannot detect that its VM was rolled back to a snapshot, but its nodes can.
            is_recovered = True
            _log.warning(
                "cluster state was rolled back (received version %d after %d); stopping tasks unknown to "
                "the managers and preserving their containers",
                assignments.version,
                journal.version,
            )
        for task_id, runner in self._runners.items():
            if task_id in self._assignments.tasks:
                if is_recovered:
                    runner.resend_status()
                continue
            if self._is_leaving:
                # Leaving the cluster removes everything, including preserved containers.
                runner.set_preserved(preserved=False)
            elif is_recovered and runner.has_data:
                runner.set_preserved(preserved=True)
            runner.unassign()
        if is_recovered:
            self._propagated_version.set(0)  # endpoint versions were rolled back too
        journal.set_assignment_version(
            version=assignments.version, recovery=assignments.recovery or journal.recovery
        )
        self._publish_preserved()

    def _publish_preserved(self) -> None:
        names = sorted(runner.task.name for runner in self._runners.values() if runner.record.preserved)
        self.preserved_containers.set(tuple(names))

    def _start_runner(self, task: AssignedTask, record: TaskRecord) -> TaskRunner:
        if self._task_group is None:
            raise RuntimeError("cannot start a task: the worker is not running")
        runner = TaskRunner(task, record, self._context)
        self._runners[task.id] = runner
        self._task_group.create_task(self._supervise(runner), name=task.name)
        return runner

    async def _supervise(self, runner: TaskRunner) -> None:
        """Run a runner, restarting it with backoff after an unexpected exception."""
        backoff = Backoff(first=1.0, cap=60.0, rng=self._deps.rng)
        while True:
            try:
                await runner.run()
                break
            except Exception:  # noqa: BLE001 - a bug in one task must not affect the others
                _log.exception("runner for task %s failed; restarting", runner.task.name)
                await self._deps.clock.sleep(backoff.next())
        self._runners.pop(runner.task.id, None)
        self.fencing.untrack(runner.task.id)
        self._publish_preserved()
        self._changes.set(self._changes.value + 1)

    def _verify_files(self) -> None:
        """Restore any secret or config files of running tasks that changed while the daemon was down."""
        for runner in self._runners.values():
            task, record = runner.task, runner.record
            if has_stale_files(task, record):
                continue  # the runner will hot reload them
            if not record.container_id or record.cleaned or self._deps.dependencies.find_missing(task):
                continue
            try:
                self._deps.dependencies.verify(task, self._host)
            except (OSError, InvalidTaskError, TemplateError) as error:
                _log.error("cannot verify the files of task %s: %s", task.name, error)

    def _get_main_task(self, sidecar: AssignedTask) -> MainTask:
        """Return a sidecar's main task, which may not have a runner until adoption."""
        runner = self._runners.get(sidecar.main_task_id)
        if runner is not None:
            return runner.as_main_task
        return MainTask(state=MainState.TERMINATED if self._has_adopted else MainState.PENDING)

    def _wake_sidecars(self, task: AssignedTask) -> None:
        for runner in self._runners.values():
            if runner.task.main_task_id == task.id:
                runner.wake()

    def _get_task_networks(self, task: AssignedTask) -> tuple[OverlayNetwork, ...]:
        networks = self._assignments.networks
        network_ids = [attachment.network_id for attachment in task.attachments]
        return tuple(networks[network_id] for network_id in network_ids if network_id in networks)


# -- helpers -------------------------------------------------------------------------------------------------
def _is_revived(previous_task: AssignedTask, task: AssignedTask) -> bool:
    """Return True if the desired state went back from shutdown to running."""
    return previous_task.desired_state >= TaskState.SHUTDOWN > task.desired_state


def _is_out_of_sync(record: TaskRecord, container: ContainerState | None) -> bool:
    """Return True if the container's running state contradicts the task record."""
    running = container is not None and container.running
    return running != (TaskState.STARTING <= record.state <= TaskState.RUNNING)


def _recover_record(record: TaskRecord, container: ContainerState | None) -> TaskRecord:
    """Update a journaled record with a container created or started just before the daemon exited."""
    if container is None or (record.container_id == container.id and record.start_requested):
        return record
    return adopt_container(record, container)


def _make_orphan_task(task_id: Id, container: ContainerState, host: HostInfo) -> AssignedTask:
    """Build a placeholder task for an orphaned container, so that a runner can remove it."""
    labels = container.labels
    slot_part = container.name.split(".")[-2:-1]  # see `AssignedTask.name`
    return AssignedTask(
        id=task_id,
        service_id=labels.get("com.docker.swarm.service.id", ""),
        service_name=labels.get("com.docker.swarm.service.name", ""),
        slot=int(slot_part[0]) if slot_part and slot_part[0].isdecimal() else 0,
        node_id=labels.get(NODE_LABEL, host.node_id),
        spec=TaskSpec(),
        desired_state=TaskState.REMOVE,
    )


def _make_orphan_record(task_id: Id, container: ContainerState) -> TaskRecord:
    return TaskRecord(
        task_id=task_id,
        status=TaskStatus(state=TaskState.RUNNING),
        container_id=container.id,
        start_requested=True,
    )
