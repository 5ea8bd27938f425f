"""The rules of any operation that takes nodes away one at a time: order, quorum, halting and resuming. Pure.

What happens to each node is up to `manager.maintenance.reboot` or `manager.maintenance.upgrade`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from datetime import timedelta

from msgspec import Struct
from msgspec.structs import replace

from manager.data.volumes import format_node_name
from manager.queries.availability.roles import list_primaries
from manager.store.snapshot import Snapshot
from shoal_common.api.assignment import MaintenanceOrder
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.operations.maintenance import Maintenance, MaintenanceState
from shoal_common.api.operations.upgrades import InstallationState
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState
from shoal_common.text.humanize import humanize_duration, join_names

MIN_FAULT_TOLERANT_MANAGERS = 3
TRANSFERRING_LEADERSHIP = "transferring leadership"


class LeaderView(Struct, frozen=True, kw_only=True):
    """What the leader knows beyond the store."""

    leader_id: Id
    voters: Set[Id]
    replicating: Set[Id]
    """The Raft members that respond and have caught up with the log."""
    has_heartbeat: Callable[[Id], bool]
    """True if the node is connected, and the stored statuses of its tasks are current."""
    is_network_ready: Callable[[Id], bool]
    """True if the node has set up its published ports and HTTP ingress."""
    at: int = 0
    """The time, in Unix nanoseconds."""

    def is_up(self, node: Node) -> bool:
        status = node.status
        return status.state is NodeState.READY and not status.restart_window and self.has_heartbeat(node.id)


class Plan(Struct, frozen=True, kw_only=True):
    operation: Maintenance
    changes: Sequence[Change] = ()
    """Committed together with `operation`."""
    transfer_leadership: bool = False
    orders: Mapping[Id, MaintenanceOrder] = {}
    """By node. Only set if the stored operation already calls for them."""


def store_operation(snapshot: Snapshot, operation: Maintenance) -> tuple[Change, ...]:
    cluster = snapshot.cluster
    if cluster is None or cluster.maintenance == operation:
        return ()
    return (Put(object=replace(cluster, maintenance=operation), base=cluster.version),)


# -- order and quorum ----------------------------------------------------------------------------------------
def order_nodes(snapshot: Snapshot, node_ids: Iterable[Id], leader_id: Id) -> list[Id]:
    """Put the nodes of primary replicas last and the leader before them, so that each role moves rarely.

    A switchover interrupts the application's writes, which a change of leader does not.
    """
    primaries = {
        task.node_id
        for service in snapshot.services.values()
        if service.extensions.primary is not None
        for task in list_primaries(snapshot, service.id)
    }
    return sorted(node_ids, key=lambda node_id: (node_id in primaries, node_id == leader_id))


def interrupts_control_plane(node_id: Id, voters: Set[Id]) -> bool:
    return node_id in voters and len(voters) < MIN_FAULT_TOLERANT_MANAGERS


def find_quorum_risk(snapshot: Snapshot, node_id: Id, voters: Set[Id], available: Set[Id]) -> str:
    """Return why the node must not go away now, or an empty string.

    Of two managers, the other one must be available, or the quorum would not return with this node.
    """
    others = voters - {node_id}
    if node_id not in voters or len(others & available) >= min(len(voters) // 2 + 1, len(others)):
        return ""
    names = sorted(format_node_name(snapshot, other) for other in others - available)
    return f"the quorum is at risk while {join_names(names)} {'is' if len(names) == 1 else 'are'} unavailable"


def find_node_blocker(snapshot: Snapshot, operation: Maintenance, node: Node, view: LeaderView) -> str:
    """Return why the node cannot be taken away now, or an empty string."""
    if not view.is_up(node):
        return "waiting for the node to connect"
    if interrupts_control_plane(node.id, view.voters) and not operation.allow_outage:
        return f"fewer than {MIN_FAULT_TOLERANT_MANAGERS} managers are left, so the quorum would be lost"
    # A canceled upgrade can leave a manager on trial, and its host is about to restart it.
    available = {
        other.id
        for other in map(snapshot.nodes.get, view.replicating)
        if other is not None
        and view.is_up(other)
        and other.description.installation.state is not InstallationState.TRIAL
    }
    return find_quorum_risk(snapshot, node.id, view.voters, available)


def must_transfer_leadership(node: Node, view: LeaderView) -> bool:
    return node.id == view.leader_id and len(view.voters) > 1


# -- transitions ---------------------------------------------------------------------------------------------
def report(operation: Maintenance, node_id: Id, message: str) -> Maintenance:
    """Record what the operation is doing. A halted operation keeps its reason."""
    if operation.state is MaintenanceState.HALTED:
        return operation
    return replace(operation, node_id=node_id, message=message)


def advance(operation: Maintenance) -> Maintenance:
    return replace(operation, step=operation.step + 1)


def halt(operation: Maintenance, node_id: Id, reason: str) -> Maintenance:
    return replace(report(operation, node_id, reason), state=MaintenanceState.HALTED)


def wait_or_halt(operation: Maintenance, node_id: Id, reason: str, *, is_overdue: bool) -> Maintenance:
    if not is_overdue:
        return report(operation, node_id, reason)
    timeout = humanize_duration(timedelta(seconds=operation.timeout / SECOND)).lower()
    return halt(operation, node_id, f"timed out after {timeout}: {reason}")


def halt_after_recovery(snapshot: Snapshot, operation: Maintenance, node_id: Id) -> Maintenance:
    """A restored snapshot can contain an operation that nobody wants anymore."""
    if operation.recovered_at == snapshot.recovered_at:
        return operation
    return halt(operation, node_id, "the cluster was recovered")


def resume(snapshot: Snapshot, operation: Maintenance) -> Maintenance:
    resumed = replace(advance(operation), state=MaintenanceState.RUNNING, message="resuming")
    return replace(resumed, recovered_at=snapshot.recovered_at)


def finish_node(operation: Maintenance, node_id: Id, *, is_done: bool) -> Maintenance:
    """Take a node off the list. The operation ends with its last node, even if it was halted."""
    pending = tuple(other for other in operation.pending if other != node_id)
    done = (*operation.done, node_id) if is_done else operation.done
    operation = replace(advance(operation), pending=pending, done=done)
    if operation.is_canceled:
        return end(operation, MaintenanceState.CANCELED)
    return operation if pending else end(operation, MaintenanceState.COMPLETED)


def end(operation: Maintenance, state: MaintenanceState) -> Maintenance:
    return replace(operation, state=state, node_id="", message="")
