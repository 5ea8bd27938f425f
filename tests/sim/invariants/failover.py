"""Checks that an automatic failover is not withheld once its documented conditions hold."""

from manager.queries.nodes.maintenance import is_rebooting
from shoal_common.api.specs import SECOND, replica_count
from shoal_common.api.states import NodeState, TaskState
from tests.sim.invariants.convergence import list_services
from tests.sim.invariants.violation import Violation
from tests.sim.services import get_definition, list_volumes

MAX_REPLICA_AGE = 200 * SECOND
"""An older replica may be refused."""
STABLE_PERIOD = 100.0
"""Seconds that one leader may need. It waits for the longest fence timeout, and then probes the host."""


class FailoverChecker:
    def __init__(self, world):
        self._world = world
        self._due_at = {}
        """For each volume whose node is down, when the failover is due; None if it cannot be expected."""
        self._stable_since = {}

    def check(self):
        """Called periodically."""
        world, now, snapshot = self._world, self._world.loop.now, self._world.snapshot
        due_at, self._due_at, stable_since, self._stable_since = self._due_at, {}, self._stable_since, {}
        for volume in snapshot.volumes.values():
            node = snapshot.nodes.get(volume.primary_node)
            if node is None or node.status.state is not NodeState.DOWN or node.status.outage is None:
                continue
            key = (volume.id, node.status.outage.at)
            due = self._due_at[key] = due_at[key] if key in due_at else self._get_due_time(volume, node)
            if due is None or not self._is_possible(volume):
                continue
            leadership = (key, world.leader.manager.leadership.value.term, volume.replica)
            since = self._stable_since[leadership] = stable_since.get(leadership, now)
            if now > max(due, since + STABLE_PERIOD):
                raise Violation("timely-failover", f"{volume.id} did not fail over from {node.called}")

    def _get_due_time(self, volume, node):
        """As documented, the stored evidence is that from when the node was marked down."""
        tasks = [
            task
            for snapshot in (self._world.store_checker.outage_snapshots[node.id], self._world.snapshot)
            for task in snapshot.tasks_on(node.id).values()
            if snapshot.template_of(task).spec.container.mounts
        ]
        is_fenced = all(
            task.status.fence_timeout or TaskState.COMPLETE <= task.state < TaskState.ORPHANED
            for task in tasks
        )
        if (
            volume.replica is None
            or not is_fenced
            or node.status.outage.at - volume.replica.at > MAX_REPLICA_AGE
        ):
            return None
        return self._world.loop.now + volume.replica.failover_after / SECOND + 20

    def _is_possible(self, volume):
        world, snapshot, leader = self._world, self._world.snapshot, self._world.leader
        host, replica = world.find_host(volume.primary_node), volume.replica
        if leader is None or host is None or replica is None or not replica.failover_after:
            return False
        managers = [
            other for other in world.hosts if other.manager and world.network.is_linked(leader.id, other.id)
        ]
        if (
            is_rebooting(snapshot, host.id)
            or world.counts["step jump_clock"]
            or not all(other.daemon.is_running and not other.is_disk_full for other in managers)
            or (host.has_power and world.network.is_linked(leader.id, host.id))
        ):
            return False
        # Volumes that share tasks fail over together, so all need a replica on one node.
        target, group = (
            snapshot.nodes.get(replica.node_id),
            [item for item in snapshot.volumes.values() if item.primary_node == host.id],
        )
        return (
            target is not None
            and target.is_responsive
            and all(
                item.replica and item.replica.at and item.replica.node_id == target.id and not item.restore
                for item in group
            )
            and any(
                volume.id in list_volumes(item.spec.name, get_definition(item))[:1]
                for item in list_services(snapshot)
                if _is_active(snapshot, item)
            )
        )


def _is_active(snapshot, service):
    """As documented, a volume doesn't fail over if that could lose writes without restoring a service."""
    if service.job_status is not None and service.runs is None:
        return any(not task.state.is_terminal for task in snapshot.tasks_of(service.id).values())
    return service.spec.mode.replicated is None or bool(replica_count(service.spec))
