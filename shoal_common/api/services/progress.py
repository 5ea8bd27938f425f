"""States and codes of a service's progress, shared by the managers that evaluate it and their clients."""

import enum

STABILITY_PERIOD = 0.5
"""Seconds that a project's service must stay healthy. This catches a bad command or a missing variable."""
RESTART_STABILITY_PERIOD = 1.5
"""Applies without a deployment, whose confirmation by the leader leaves more time to notice a crash."""
STABILITY_PERIOD_AFTER_FAILURE = 5.0
"""Minimum period once a service has stopped being healthy, to detect crash loops."""
MAX_SERVICES_PER_REQUEST = 100
MAX_LISTED_REPLICAS = 20
"""A larger service lists only the replicas that have an error."""


class ProgressState(enum.StrEnum):
    PROGRESSING = "progressing"
    WAITING = "waiting"
    """Blocked by a dependency, a pre-start hook, a sidecar's main service or a disruption budget."""
    PAUSED = "paused"
    """A user paused the update."""
    AWAITING_PROMOTION = "awaiting_promotion"
    HEALTHY = "healthy"
    DEGRADED = "degraded"
    """Ready tasks keep crashing, fail requests or can't be reached. This alone ends no deployment."""
    FAILED = "failed"


class ProgressCode(enum.StrEnum):
    """Reasons that a service is not healthy, in addition to the failures in `UpdateCode`."""

    CRASH_LOOP = "crash_loop"
    PORT_NOT_LISTENING = "port_not_listening"
    TASK_UNHEALTHY = "task_unhealthy"
    CHECK_FAILED = "readiness_check_failed"
    ROLLED_BACK = "update_rolled_back"
    SERVICE_REMOVED = "service_removed"
    NO_ELIGIBLE_NODE = "no_eligible_node"
    """Not a failure, because a node may join or free up capacity."""
    MONITORING_ERRORS = "monitoring_error_rate"
    """All replicas are updated, but HTTP errors can still fail the update."""
    AWAITING_OLD_TASKS = "awaiting_old_tasks"
    """The update grants access, which applies when the old tasks have stopped."""
    AWAITING_CLIENTS = "awaiting_clients"
    """An old task is kept for clients on a node that is restarting or silent."""
    UNREACHABLE = "tasks_unreachable"
    """A node that accepts the service's traffic can reach none of its tasks."""
    NO_TASKS = "no_tasks"
    """No node can run a global service or job."""
