"""Self-fencing: how soon a node kills a task with `--on-disconnect stop` once it has lost the leader.

The node enforces the timeout and reports it in the task's status. Failover relies on that report, never on
the service's spec, which the node may not have received.
"""

from collections.abc import Mapping

from shoal_common.api.specs import SECOND
from shoal_common.api.values import Value

ON_DISCONNECT_STOP = "stop"
"""The `on_disconnect` value that stops a service's tasks when their node loses contact with the leader."""
DISCONNECT_DETECTION_TIMEOUT = 15 * SECOND
"""Maximum delay between the last leader contact and the start of a graceful stop."""


def fence_timeout(*, drain_timeout: int, grace: int, has_pre_stop: bool) -> int:
    """Return the time from the last leader contact to SIGKILL, in ns. It allows for a graceful stop."""
    return DISCONNECT_DETECTION_TIMEOUT + drain_timeout + grace * (2 if has_pre_stop else 1)


class NodeOutage(Value, frozen=True, kw_only=True):
    """Fencing state of a node's replicated volumes, captured when the node was marked down.

    Stored separately because the tasks it derives from may be deleted while their containers are still
    running.
    """

    at: int
    """Unix time in ns."""
    fence_timeouts: Mapping[str, int] = {}
    """Maps each volume to the longest fence timeout of its tasks, in ns."""
    unfenced: Mapping[str, str] = {}
    """Maps each volume to the name of a service whose task is not confirmed to self-fence."""
    host_responds: bool = False
    """True if failover is due, but the host responded to a probe or could not be probed."""
    host_presumed_up: bool = False
    """True if the node has an only replica that writes to shareable storage, until a probe gets no answer."""
