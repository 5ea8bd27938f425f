"""Self-fencing: how soon a node kills a task with `--on-disconnect stop` once it has lost the leader.

The node enforces the timeout and reports it in the task's status. Failover relies on that report, never on
the service's spec, which the node may not have received.
"""

from collections.abc import Mapping

from cluster.api.specs import SECOND
from cluster.api.values import Value

STOP = "stop"
"""The value of `on_disconnect` for services whose tasks must not run without contact to the leader."""
DETECTION = 15 * SECOND
"""The longest time from the last contact until the node starts to stop such tasks gracefully."""


def fence_timeout(*, drain_timeout: int, grace: int, has_pre_stop: bool) -> int:
    """Return the nanoseconds from the last contact until SIGKILL: enough for a graceful stop."""
    return DETECTION + drain_timeout + grace * (2 if has_pre_stop else 1)


class NodeOutage(Value, frozen=True, kw_only=True):
    """What was known about the replicated volumes of a node when it was marked down.

    The tasks that this was derived from may be deleted later, while their containers still run.
    """

    at: int
    """Wall clock, ns."""
    fence_timeouts: Mapping[str, int] = {}
    """By volume: the longest fence timeout of its tasks, in ns."""
    unfenced: Mapping[str, str] = {}
    """By volume: the name of a service whose task was not confirmed to stop."""
    host_responds: bool = False
    """True if failover is due, but the host responded to a probe or could not be probed."""
