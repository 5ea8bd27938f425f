"""`swarm leave`: notifies the managers, stops local tasks and removes all cluster state from this host."""

import logging
from collections.abc import Collection

from node_agent.membership.lifecycle import NodeLifecycle
from node_agent.state.key_files import SwarmLocked
from shoal_common.api.errors import Unavailable
from shoal_common.api.states import Role
lazy from manager.manager import MemberView

log = logging.getLogger(__name__)


async def leave_cluster(lifecycle: NodeLifecycle, *, force: bool) -> None:
    """Leave the cluster.

    Raises Unavailable if the node is not in a cluster, its tasks cannot be stopped, or it is a manager and
    `force` is not set.
    """
    if lifecycle.state.keys.is_locked:
        await _leave_locked(lifecycle, force=force)
        return
    enrollment, node = lifecycle.enrollment, lifecycle.node
    if enrollment is None:
        raise Unavailable("This node is not part of a swarm", code="not_in_swarm")
    if lifecycle.role is Role.MANAGER and not force:
        members = node.manager.members() if node is not None and node.manager is not None else {}
        raise Unavailable(format_manager_leave_error(members.values()), code="manager_leave_requires_force")
    if node is not None:
        await node.leave(force=force)
    await lifecycle.stop()
    await lifecycle.remove_cluster_state(enrollment.metadata.cluster_id)
    log.info("this node left the swarm")


async def _leave_locked(lifecycle: NodeLifecycle, *, force: bool) -> None:
    """Leave without notifying the managers, because the TLS key is still encrypted."""
    node = lifecycle.state.load_metadata()
    if node is None:
        raise SwarmLocked
    if not force:
        raise SwarmLocked(
            "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message. "
            "Leaving erases this manager's copy of the swarm state."
        )
    await lifecycle.remove_cluster_state(node.cluster_id)


def format_manager_leave_error(members: Collection[MemberView]) -> str:
    """Return Docker's error message for a manager that tries to leave without `--force`."""
    reachable = sum(member.reachable for member in members)
    message = "You are attempting to leave the swarm on a node that is participating as a manager. "
    if len(members) <= 1:
        return message + (
            "Removing the last manager erases all current state of the swarm. Use `--force` to ignore "
            "this message."
        )
    # Warn if the remaining managers would lose quorum.
    if reachable - 1 <= (len(members) - 1) // 2:
        message += f"Removing this node leaves {reachable - 1} managers out of {len(members)}. "
        message += "Without a Raft quorum your swarm will be inaccessible. "
    return message + (
        "The only way to restore a swarm that has lost consensus is to reinitialize it with "
        "`--force-new-cluster`. "
        "Use `--force` to suppress this message."
    )
