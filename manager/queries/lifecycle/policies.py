"""Effective restart, update and rebalance policies of a service. Pure.

Unset fields fall back to Docker's defaults. During a rollback, the rollback config replaces the update
config.
"""

from manager.queries.availability.update_order import get_update_config, is_rolling_back
from manager.queries.lifecycle.drift import has_equivalent_template
from manager.queries.services.image_versions import is_automatic_update
from manager.queries.services.sites import get_allocated_routes
from manager.queries.services.template_equivalence import DEFAULT_RESTART_DELAY
from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from shoal_common.api.cluster_spec import REBALANCE_LABEL
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND, Mode, RestartPolicy, TaskSpec, service_mode
from shoal_common.api.states import UpdateState
from shoal_common.text.percentages import RATE_OFF

# -- restarts ------------------------------------------------------------------------------------------------
ANY, ON_FAILURE, NONE = "any", "on-failure", "none"
UNSTARTED = "unstarted"
"""Internal restart condition: only retry tasks that failed to start."""

CRASH_LOOP_THRESHOLD = 3
"""Consecutive quick failures before restart backoff applies."""
DEFAULT_MAX_BACKOFF = 300 * SECOND
PROJECT_RESTART_DELAY = SECOND // 10
"""Docker's delay, for a project's container that crashes or is stopped after it has run for a while.

An earlier crash keeps the default, because many applications exit until their database answers.
"""

CRONJOB_RESTART_POLICY = RestartPolicy(condition=UNSTARTED, max_attempts=5)
"""Default for services scheduled by swarm-cronjob labels.

Failed runs are not retried, because retries could block the next run indefinitely. A task that failed to
start may succeed on another node.
"""


def get_restart_policy(spec: TaskSpec, service: Service | None) -> RestartPolicy:
    if spec.restart_policy is not None:
        return spec.restart_policy
    if service is not None and service.runs is not None and service.runs.schedule is not None:
        return CRONJOB_RESTART_POLICY
    return RestartPolicy()


def allows_clean_exit(policy: RestartPolicy) -> bool:
    """Return True if the policy does not restart a task that exits successfully."""
    return policy.condition in (NONE, ON_FAILURE)


def is_successor(snapshot: Snapshot, service: Service, slot: Slot) -> bool:
    """Return `Task.is_successor` for the slot's next task.

    A version that has never run gets no further attempts, so that its deployment fails at once.
    """
    policy = get_restart_policy(service.spec.task_template, service)
    is_limited = policy.condition == NONE or bool(policy.max_attempts)
    if not is_limited or service.job_status is not None:
        return False
    return any(
        (task.is_successor or task.has_run) and has_equivalent_template(snapshot, task, service)
        for task in snapshot.tasks_of_slot(*slot)
    )


def get_restart_delay(policy: RestartPolicy) -> int:
    return DEFAULT_RESTART_DELAY if policy.delay is None else policy.delay


def compute_backoff_delay(policy: RestartPolicy, max_backoff: int | None, quick_failures: int) -> int:
    """Return the crash loop backoff, in nanoseconds.

    The restart delay doubles with each quick failure, starting with the third.
    """
    if quick_failures < CRASH_LOOP_THRESHOLD:
        return 0
    if max_backoff is None:
        max_backoff = DEFAULT_MAX_BACKOFF
    # Only bounds the integer size. `max_backoff` is reached much earlier.
    doublings = min(quick_failures - CRASH_LOOP_THRESHOLD + 1, 20)
    return min(max_backoff, max(get_restart_delay(policy), SECOND) << doublings)


# -- updates -------------------------------------------------------------------------------------------------
DEFAULT_MONITOR_PERIOD = 5 * SECOND
"""A new task that fails within this period after starting counts as an update failure."""
AUTO_UPDATE_MONITOR_PERIOD = 60 * SECOND
"""Minimum monitor period for automatic updates."""
ERROR_MONITOR_PERIOD, MIN_ERROR_MONITOR_PERIOD = 60 * SECOND, 20 * SECOND
"""Default and minimum with a maximum error rate. Request counts take up to 15 seconds to reach the leader."""

_IN_PROGRESS = (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED)
_PAUSED = (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)


def is_updating(service: Service) -> bool:
    """Return True if an update or rollback is in progress and not paused."""
    status = service.update_status
    if status is None:
        return False
    return status.state in _IN_PROGRESS or _is_awaiting_promotion(service)


def is_paused(service: Service) -> bool:
    """Return True if the update was paused by a user or a failure.

    Excludes canaries awaiting promotion. They are still monitored, and only report PAUSED because Docker's
    API has no better state.
    """
    status = service.update_status
    if status is None:
        return False
    return status.state in _PAUSED and not _is_awaiting_promotion(service)


def _is_awaiting_promotion(service: Service) -> bool:
    return service.canaries is not None and service.canaries.awaiting_promotion


def is_checking_errors(service: Service) -> bool:
    """Return True if an update is in progress that a higher HTTP error rate would fail."""
    return (
        service.extensions.update_max_error_rate not in ("", RATE_OFF)
        and is_updating(service)
        and not is_rolling_back(service)
        and service.previous_spec is not None
        and bool(get_allocated_routes(service))
        and (get_update_config(service).failure_action != "continue" or is_automatic_update(service))
    )


def was_checked_for_errors(service: Service) -> bool:
    """Return True if the service's last change was such an update, and it has completed."""
    status = service.update_status
    return service.error_check is not None and status is not None and status.state is UpdateState.COMPLETED


def get_verification_period(service: Service) -> int:
    """Return how long a healthy service is watched before its rollout counts as successful.

    An update that checks errors is not reported as healthy until it has been monitored.
    """
    return 0 if was_checked_for_errors(service) else get_monitor_period(service)


def get_monitor_period(service: Service) -> int:
    """Return how long an update monitors each new task for failure, in nanoseconds.

    Automatic updates monitor for at least a minute, because a later failure may go unnoticed.
    """
    monitor = get_update_config(service).monitor
    period = DEFAULT_MONITOR_PERIOD if monitor is None else monitor
    if is_checking_errors(service):
        # Clients fill in Docker's default, so it cannot be told from an unset period.
        is_default = period in (0, DEFAULT_MONITOR_PERIOD)
        period = ERROR_MONITOR_PERIOD if is_default else max(period, MIN_ERROR_MONITOR_PERIOD)
    if not is_automatic_update(service):
        return period
    return max(period, AUTO_UPDATE_MONITOR_PERIOD)


def get_canary_period(service: Service) -> int:
    """Return how long canaries must be ready before promotion, in nanoseconds."""
    delay = service.extensions.update_promote_after
    if delay and is_checking_errors(service) and not is_automatic_update(service):
        # The longer default must not override the user's delay. The check continues after the promotion.
        return max(delay, get_update_config(service).monitor or 0, MIN_ERROR_MONITOR_PERIOD)
    return max(delay, get_monitor_period(service))


# -- rebalancing ---------------------------------------------------------------------------------------------
def get_rebalance_parallelism(snapshot: Snapshot, service: Service) -> int:
    """Return how many tasks may be moved concurrently when a node joins, or 0 if rebalancing is off.

    The service option takes precedence over the cluster label.
    """
    if service.extensions.companion_of:
        return 0  # sidecars move with their main tasks
    if service.extensions.stateful:
        return 0  # a move starts the new task first
    if (
        service.extensions.rebalance
        or snapshot.cluster is None
        or service_mode(service.spec) is not Mode.REPLICATED
    ):
        return service.extensions.rebalance
    label = snapshot.cluster.spec.labels.get(REBALANCE_LABEL, "")
    # `isdigit` alone accepts superscript digits, which `int` rejects.
    return int(label) if label.isascii() and label.isdigit() else 0
