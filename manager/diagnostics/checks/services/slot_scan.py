"""Single-pass scan of all tasks that finds and classifies unhealthy slots. No I/O."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain, pairwise

from msgspec import Struct

from manager.data.copies import find_stranded_data
from manager.data.volumes import get_pinned_volumes, is_volume_blocked
from manager.deployments.assessment import Assessment, assess_replicas, is_failure
from manager.diagnostics.explain_mounts import is_awaiting_mount
from manager.diagnostics.explain_task import explain_no_restart, is_missing_generic_resources
from manager.orchestrator import dry_run
from manager.queries.lifecycle.deadlines import get_progress_timeout
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.policies import CRASH_LOOP_THRESHOLD, is_updating
from manager.queries.lifecycle.working_version import has_crashed, takes_traffic
from manager.store.indexes import Slot, slot_of
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
from shoal_common.aio.time_slicing import Steps, iter_batches
from shoal_common.api.ids import Id
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import SECOND, replica_count
from shoal_common.api.states import NodeState, TaskState

FAILURE_WINDOW = 600 * SECOND
"""Sliding window in which failures are counted."""
MIN_STABLE_UPTIME = 10 * SECOND
"""Uptime after which a task is no longer considered to be in a fast crash loop."""
OUTAGE_WINDOW = 120 * SECOND
"""Two crashes within this time are enough for a service that takes traffic, because visitors notice each."""
READINESS_GRACE_PERIOD = 30 * SECOND
"""How long a running task may be unready before it is reported."""
SLOW_START_THRESHOLD = 300 * SECOND
"""How long a task may take to start. Allows for large image pulls and start dependencies."""


class TaskIssues(Struct, kw_only=True):
    """A service's unhealthy tasks by category, with at most one entry per slot."""

    failing: list[tuple[Task, Task]] = []
    """Crash-looping slots, as (last failed task, replacement) pairs."""
    retrying: list[tuple[Task, Task]] = []
    """Slots that have failed only once or twice, in the same format as `failing`."""
    failed: list[Task] = []
    """Failed tasks that will not be replaced."""
    pending: list[Task] = []
    """Tasks waiting for a node or an IP address."""
    unready: list[Task] = []
    """Tasks that are unhealthy or have exceeded the readiness grace period."""
    awaiting_mount: list[Task] = []
    """Tasks whose node lacks the disk or share that held their data."""
    slow: list[Task] = []
    """Tasks that have exceeded the slow start threshold without failing."""
    with_warnings: list[Task] = []
    """Running tasks for which the engine could not apply a service option."""
    with_empty_volumes: list[Task] = []
    """Tasks that started with empty volumes while their data is on another node."""


class SlotScan(Struct, kw_only=True):
    examined: Sequence[Service] = ()
    """The scanned services, sorted by name."""
    is_partial: bool = False
    """True if they are only a selection."""
    ready_tasks: int = 0
    services: dict[Id, TaskIssues] = {}
    port_mismatches: dict[Id, Task] = {}
    """One running task with a port mismatch per affected service."""
    unavailable_services: tuple[str, ...] = ()
    """Names of the services that should be running but have no ready task, even briefly."""
    replicas: dict[Id, Assessment] = {}
    """The services whose ready tasks are fewer than their specs say, or that have other tasks too."""


def scan_slots(snapshot: Snapshot, now: int, only: Collection[Id] | None = None) -> Steps[SlotScan]:
    """Scan the slots of all services, or `only` of these."""
    selected = (
        snapshot.services.values() if only is None else [*filter(None, map(snapshot.services.get, only))]
    )
    service_ids = snapshot.indexes.by_service if only is None else [service.id for service in selected]
    scanned = chain.from_iterable(snapshot.select_tasks(key, _may_matter) for key in service_ids)
    down_node_ids = {node.id for node in snapshot.nodes.values() if node.status.state is NodeState.DOWN}
    ready_tasks, serving = 0, Counter[Id]()
    suspect_slots: dict[Id, set[Slot]] = {}
    mismatches: dict[Id, Task] = {}
    running, shutdown = TaskState.RUNNING, TaskState.SHUTDOWN
    for batch in iter_batches(scanned):
        for task in batch:
            status = task.status
            mismatch = status.port_mismatch
            is_refusing = mismatch is not None and (status.ready or mismatch.is_misconfigured)
            if is_refusing and task.is_desired and task.node_id not in down_node_ids:
                worst = mismatches.get(task.service_id, task)
                mismatches[task.service_id] = min(task, worst, key=_rank_mismatch)
            # Fast path: nearly all tasks in a healthy cluster are running and ready.
            if status.state is running and status.ready:
                ready_tasks += task.node_id not in down_node_ids and not task.is_reserve
                serving[task.service_id] += task.node_id not in down_node_ids and task.is_desired
                if not task.quick_failures and not status.warning and not status.new_volumes:
                    continue
            is_live = task.desired_state < shutdown and not status.state.is_terminal
            if is_live or is_failure(snapshot, task):
                suspect_slots.setdefault(task.service_id, set()).add(slot_of(task))
        yield len(batch)

    services: dict[Id, TaskIssues] = {}
    replicas: dict[Id, Assessment] = {}
    for service in selected:
        for slot in sorted(suspect_slots.pop(service.id, ())):
            # Ignore failures from earlier job iterations.
            iteration = service.job_iteration
            tasks = [task for task in snapshot.tasks_of_slot(*slot) if task.job_iteration == iteration]
            _classify_slot(snapshot, tasks, services.setdefault(service.id, TaskIssues()), now)
            yield len(tasks)
        is_suspect = service.id in services or serving[service.id] < replica_count(service.spec)
        if is_suspect and service.job_status is None:
            replicas[service.id] = assess_replicas(snapshot, service)
            yield len(replicas[service.id].replicas)
        yield 1
    for issues in services.values():
        # Sum failures across slots: many tasks failing once is as significant as one task failing repeatedly.
        if sum(max(1, successor.quick_failures) for _, successor in issues.retrying) >= CRASH_LOOP_THRESHOLD:
            issues.failing += issues.retrying
    unavailable = (key for key, counts in replicas.items() if counts.expected and not serving[key])
    return SlotScan(
        examined=_sort_all(snapshot.services) if only is None else _sort_by_name(selected),
        is_partial=only is not None,
        ready_tasks=ready_tasks,
        services=services,
        port_mismatches=mismatches,
        unavailable_services=tuple(sorted(snapshot.services[key].spec.name for key in unavailable)),
        replicas=replicas,
    )


def _sort_by_name(services: Iterable[Service]) -> Sequence[Service]:
    return sorted(services, key=lambda service: service.spec.name)


@cache_latest
def _sort_all(services: Mapping[Id, Service]) -> Sequence[Service]:
    """Checks reuse their results for the same list."""
    return _sort_by_name(services.values())


def _may_matter(task: Task) -> bool:
    """Most tasks are history that the managers have shut down."""
    return task.is_desired or task.state is not TaskState.SHUTDOWN


def has_crash_loop(snapshot: Snapshot, service: Service, now: int) -> bool:
    """Return True if `status` reports a slot of the service as failing, even if its task is ready now."""
    if service.job_status is not None:
        return False
    issues, tasks = TaskIssues(), snapshot.tasks_of(service.id).values()
    for slot in sorted({slot_of(task) for task in tasks if is_failure(snapshot, task)}):
        _classify_slot(snapshot, snapshot.tasks_of_slot(*slot), issues, now)
    return bool(issues.failing)


def _rank_mismatch(task: Task) -> tuple[object, ...]:
    """Sort the worst mismatch first, then the oldest task, so that the message is stable between scans."""
    mismatch = task.status.port_mismatch or PortMismatch()
    return not mismatch.is_misconfigured, not mismatch.all_closed, creation_order(task)


def _classify_slot(snapshot: Snapshot, tasks: Sequence[Task], issues: TaskIssues, now: int) -> None:
    """Add the slot's task to the matching category of `issues`, if any."""
    desired = max(
        (task for task in tasks if task.desired_state < TaskState.SHUTDOWN), key=creation_order, default=None
    )
    failed = [task for task in tasks if is_failure(snapshot, task)]
    last_failed = max(failed, key=creation_order, default=None)
    if desired is not None and desired.state is TaskState.COMPLETE and desired not in failed:
        return
    # Order matters, because a crash-looping task can also be pending.
    if desired is None:
        if (
            last_failed is not None
            and last_failed.desired_state is not TaskState.REMOVE
            and explain_no_restart(snapshot, last_failed)
        ):
            issues.failed.append(last_failed)
    elif is_awaiting_mount(snapshot, desired):
        issues.awaiting_mount.append(desired)
    elif _is_crash_looping(snapshot, desired, failed, now):
        issues.failing.append((last_failed or desired, desired))
    elif last_failed is not None and _is_waiting_to_retry(desired, last_failed, now):
        issues.retrying.append((last_failed, desired))
    elif desired.state < TaskState.ASSIGNED and _is_waiting_for_volume(snapshot, desired):
        return  # starts automatically after the volume is restored or moved
    elif desired.state < TaskState.ASSIGNED and desired.status.err:
        if not is_missing_generic_resources(snapshot, desired):
            issues.pending.append(desired)
    elif _is_unready_too_long(desired, now):
        issues.unready.append(desired)
    elif _is_slow_to_start(snapshot, desired, now):
        issues.slow.append(desired)
    elif _has_missed_deadline(snapshot, desired, now):
        (issues.unready if desired.state is TaskState.RUNNING else issues.slow).append(desired)
    elif find_stranded_data(snapshot, desired) is not None:
        issues.with_empty_volumes.append(desired)
    elif desired.status.warning:
        issues.with_warnings.append(desired)


def _is_slow_to_start(snapshot: Snapshot, task: Task, now: int) -> bool:
    age = now - task.created_at
    if task.state >= TaskState.RUNNING or age <= READINESS_GRACE_PERIOD:
        return False
    return age > SLOW_START_THRESHOLD or bool(dry_run.explain_engine_wait(snapshot, task))


def _is_waiting_for_volume(snapshot: Snapshot, task: Task) -> bool:
    return any(is_volume_blocked(snapshot.volumes.get(name)) for name in get_pinned_volumes(snapshot, task))


def _is_unready_too_long(task: Task, now: int) -> bool:
    """Return True if the task is unhealthy, or is running but still not ready after the grace period.

    The node has already allowed a grace period for a port that was open before.
    """
    if task.is_unhealthy:
        return True
    is_unready = task.state is TaskState.RUNNING and not task.status.ready and bool(task.status.err)
    return is_unready and (has_closed_port(task) or now - task.state_since > READINESS_GRACE_PERIOD)


def has_closed_port(task: Task) -> bool:
    """Return True if the task has stopped listening on a port that it had opened."""
    mismatch = task.status.port_mismatch
    return mismatch is not None and not set(mismatch.closed).isdisjoint(task.status.open_ports)


def _has_missed_deadline(snapshot: Snapshot, task: Task, now: int) -> bool:
    """Return True if the task did not become ready within a progress deadline that the user set.

    Commands fail at that deadline, which can be shorter than the grace periods here.
    """
    service = snapshot.services[task.service_id]
    if not service.extensions.update_progress_deadline or task.is_ready or task.state.is_terminal:
        return False
    deadline = task.created_at + get_progress_timeout(snapshot, service) * SECOND
    # A later change of state normally means that the task was ready in time. During its update, the task may
    # instead have started late.
    is_new = is_updating(service) and task.template_version == service.template_version
    return deadline <= now and (is_new or task.state_since < deadline)


def _is_crash_looping(snapshot: Snapshot, desired: Task, failed: list[Task], now: int) -> bool:
    """Return True if the slot fails repeatedly, either right after startup or after running for a while.

    Quick failures are cleared after `MIN_STABLE_UPTIME`. Slow failures count for `FAILURE_WINDOW`, or until
    a task has clearly outlived them. Failures of older templates and those caused by a node shutdown are
    ignored.

    `desired` may itself have failed, because a task that fails during preparation stays desired until its
    restart delay expires.
    """
    # All earlier failures are outside the window.
    if desired.is_ready and now - desired.state_since > FAILURE_WINDOW:
        return False
    quick_failures = desired.quick_failures + desired.state.is_terminal
    if quick_failures >= CRASH_LOOP_THRESHOLD and not (
        desired.is_ready and now - desired.state_since > MIN_STABLE_UPTIME
    ):
        return True
    same_template = [task for task in failed if task.template_version == desired.template_version]
    oldest_first = sorted((task for task in same_template if task is not desired), key=creation_order)
    # Quick failures are already counted in the successor's `quick_failures`.
    slow = [
        task
        for task, successor in pairwise([*oldest_first, desired])
        if not successor.quick_failures
        and not task.was_interrupted
        and now - task.updated_at < FAILURE_WINDOW
    ]
    if len(slow) < 2:
        return False
    gaps = [later.updated_at - task.updated_at for task, later in pairwise(slow[-CRASH_LOOP_THRESHOLD:])]
    if desired.is_ready and now - desired.state_since > max(1.5 * max(gaps), READINESS_GRACE_PERIOD):
        return False
    is_noticed = takes_traffic(snapshot.services[desired.service_id]) and gaps[-1] < OUTAGE_WINDOW
    return len(slow) >= CRASH_LOOP_THRESHOLD or (
        is_noticed and all(has_crashed(snapshot, task) for task in slow)
    )


def _is_waiting_to_retry(desired: Task, last_failed: Task, now: int) -> bool:
    """Return True if the task is in its restart delay after a quick failure of the current template.

    Returns False for a task that is retried immediately on another node.
    """
    is_delayed = desired.state.is_terminal or (
        desired.start_after > 0 and desired.desired_state <= TaskState.READY
    )
    return (
        is_delayed
        and desired.quick_failures > 0
        and last_failed.template_version == desired.template_version
        and now - last_failed.updated_at < FAILURE_WINDOW
    )
