"""Admission of node updates (role, availability, labels) and node removal. Pure."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.controlapi.admission import Admission, admit_update, check_labels
from manager.controlapi.cluster.wireguard import check_wireguard_port
from manager.controlapi.networks import release_node_attachments
from manager.controlapi.storage.drains import plan_drain
from manager.controlapi.storage.rebuild import can_rebuild
from manager.data.carrying import list_stopped_data
from manager.data.external_volumes import list_sole_definitions
from manager.data.node_copies import NodeCopy, list_node_copies
from manager.data.volumes import has_replica_on, is_awaited, list_needed_data, may_be_last_copy
from manager.data.writers import may_have_started
from manager.queries.availability.identity import iter_replica_nodes
from manager.queries.availability.lost_tasks import is_unrepeatable
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Expect, RecordRequest, Remove, TaskChange
from shoal_common.api.commands import RemoveNode, UpdateNode
from shoal_common.api.errors import FailedPrecondition, InvalidValue, NotFound, OutOfSequence
from shoal_common.api.external_addresses import PUBLIC_ADDRESS_LABEL, parse_public_address
from shoal_common.api.features import format_level_mismatch
from shoal_common.api.ids import Id
from shoal_common.api.ingress.certificates import WEB_ADDRESS_LABEL
from shoal_common.api.ingress.dns_failover import parse_node_addresses
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.objects import Node
from shoal_common.api.services.exit_reasons import ENDED_UNKNOWN
from shoal_common.api.states import Availability, Kind, NodeState, Role, TaskState
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import DRAIN_VOLUMES
from shoal_common.text.humanize import format_names, join_names
from shoal_common.text.suggestion import Suggestion

MAX_NAMED_COPIES = 20


def update(snapshot: Snapshot, command: UpdateNode) -> Admission:
    """Admit a change to a node's role, availability or labels.

    A role change takes effect with the node's next certificate, which the node requests immediately.
    """
    node = _require_node(snapshot, command.id)
    if command.version < node.spec_version:
        raise OutOfSequence(f"node {node.id}")
    check_labels(command.spec.labels)
    if command.spec.labels.get(WEB_ADDRESS_LABEL) != node.spec.labels.get(WEB_ADDRESS_LABEL):
        try:
            parse_node_addresses(command.spec.labels)
        except ValueError as error:
            raise InvalidValue(str(error), WEB_ADDRESS_LABEL) from error
    _check_public_address(node, command.spec.labels)
    check_wireguard_port(node, command.spec.labels)
    preconditions: tuple[Expect, ...] = ()
    warnings: list[str] = []
    if command.spec.role is Role.MANAGER:
        _check_feature_level(snapshot, node)
    elif node.spec.role is Role.MANAGER:
        preconditions = _check_demotion_quorum(snapshot, node)
        if snapshot.cluster and snapshot.cluster.maintenance and snapshot.cluster.maintenance.upgrade:
            warnings.append(
                f"{node.called} deletes any snapshot that it saved before an upgrade. A downgrade needs one"
            )
    spec = command.spec
    if spec.availability is not Availability.DRAIN:
        # Docker clients send all labels back, which would also apply to the next drain.
        was_drained = node.spec.availability is Availability.DRAIN
        ended = (DRAIN_FORCE, DRAIN_VOLUMES) if was_drained else (DRAIN_FORCE,)
        spec = replace(spec, labels={key: value for key, value in spec.labels.items() if key not in ended})
    updated, records = plan_drain(snapshot, node, spec)
    return admit_update(
        node, updated, command.request_id, preconditions=(*preconditions, *records), warnings=warnings
    )


def _check_public_address(node: Node, labels: Mapping[str, str]) -> None:
    text = labels.get(PUBLIC_ADDRESS_LABEL, "")
    if text not in (parse_public_address(labels), node.spec.labels.get(PUBLIC_ADDRESS_LABEL)):
        raise InvalidValue(
            f"label {PUBLIC_ADDRESS_LABEL}: invalid value {text[:80]!r}: expected a public IPv4 address",
            PUBLIC_ADDRESS_LABEL,
        )


def _check_feature_level(snapshot: Snapshot, node: Node) -> None:
    """Raise FailedPrecondition if a node being promoted is below the cluster's feature level.

    Such a manager would halt at the first log entry that it cannot apply.
    """
    level = node.description.feature_level
    if node.spec.role is Role.WORKER and level < snapshot.feature_level:
        raise FailedPrecondition(
            format_level_mismatch(f"node {node.called}", level, snapshot.feature_level),
            code="node_too_old",
            node=node.called,
        )


def _check_demotion_quorum(snapshot: Snapshot, demoted: Node) -> tuple[Expect, ...]:
    """Check that the remaining managers have a quorum, and return preconditions that they stay unchanged.

    The preconditions stop two concurrent demotions from each counting the other node toward the quorum.
    """
    other_managers = [
        node for node in snapshot.nodes.values() if node.spec.role is Role.MANAGER and node.id != demoted.id
    ]
    if not other_managers:
        raise FailedPrecondition("attempting to demote the last manager of the swarm", code="last_manager")
    # The demoted node leaves Raft whether or not it is up, so exclude it.
    available = sum(node.status.state is not NodeState.DOWN and not node.is_silent for node in other_managers)
    if available < len(other_managers) // 2 + 1:
        raise FailedPrecondition(
            f"can't remove member {demoted.id} from the raft: this would result in a loss of quorum "
            f"({available} of {len(other_managers)} others are up)",
            code="quorum_at_risk",
            node=demoted.id,
        )
    return tuple(
        Expect(kind=Kind.NODE, id=node.id, base=node.version)
        for node in sorted(other_managers, key=lambda node: node.id)
    )


def remove(snapshot: Snapshot, command: RemoveNode) -> Admission:
    """Admit a node removal.

    Without `--force`, the node must be down and its removal must not lose volume data.
    """
    node = _require_node(snapshot, command.id)
    # A demoted manager counts toward the quorum until Raft has applied its removal.
    if node.spec.role is Role.MANAGER or node.member is not None:
        raise FailedPrecondition(
            f"node {node.id} is a cluster manager and is a member of the raft cluster. It must be demoted to "
            "worker before removal",
            code="node_is_manager",
            node=node.id,
        )
    copies = list_node_copies(snapshot, node)
    if not command.force:
        _check_safe_to_remove(snapshot, node, copies)
    return Admission(
        id=node.id,
        warnings=tuple(f"{copy.description} remains on the disk of {node.called}" for copy in copies),
        changes=(
            *_orphan_tasks(snapshot, node.id),
            *release_node_attachments(snapshot, node.id),
            # Check the version, because the node may reconnect before the removal is applied.
            Remove(kind=Kind.NODE, id=node.id, base=node.version),
            RecordRequest(request_id=node.id, object_id=node.id),
        ),
    )


def _check_safe_to_remove(snapshot: Snapshot, node: Node, copies: Sequence[NodeCopy]) -> None:
    """Reject the removal of a node that is ready, or has a copy that an existing replica stays with."""
    if node.status.state is NodeState.READY:
        raise FailedPrecondition(
            f"node {node.id} is not down and can't be removed", code="node_not_down", node=node.id
        )
    stopped = (data.name for data in list_stopped_data(snapshot, node.id) if data.stays)
    if volumes := sorted({*list_needed_data(snapshot, {node.id}), *stopped}):
        name = node.called
        noun = "volume" if len(volumes) == 1 else "volumes"
        needed = set(volumes)
        others = [copy.description for copy in copies if copy.name not in needed]
        also = f"It also has {format_names(others, MAX_NAMED_COPIES)}. " if others else ""
        raise FailedPrecondition(
            f"cannot remove node {name}: it stores {noun} "
            f"{', '.join(volumes)}, whose tasks cannot run elsewhere. {also}"
            f"{_suggest_rebuilds(snapshot, node)}To remove it anyway, run "
            f"`{Suggestion('node rm --force', name)}`",
            code="node_has_volumes",
            node=name,
            volumes=volumes,
        )
    if external := list_sole_definitions(snapshot, node):
        raise FailedPrecondition(
            f"cannot remove node {node.called}: no other node has {describe_volume(external[0])} with a "
            "driver or options, so its tasks would start with an empty volume. First create it on another "
            f"node. To remove the node anyway, run `{Suggestion('node rm --force', node.called)}`",
            code="node_has_volumes",
            node=node.called,
            volumes=external,
        )
    for volume in snapshot.volumes.values():
        if (
            has_replica_on(snapshot, volume.id, node.id)
            and may_be_last_copy(snapshot, volume)
            and is_awaited(snapshot, volume)
        ):
            raise FailedPrecondition(
                f"cannot remove node {node.called}: its replica may be the only remaining copy of "
                f"{describe_volume(volume.id)}. To remove the node anyway, run "
                f"`{Suggestion('node rm --force', node.called)}`",
                code="last_volume_copy",
                volume=volume.id,
                node=node.called,
            )


def _suggest_rebuilds(snapshot: Snapshot, node: Node) -> str:
    """Return a sentence on rebuilding the node's stateful replicas, or an empty string if none can be."""
    commands = sorted(
        {
            f"`{Suggestion('service rebuild', service.spec.name, task.slot)}`"
            for service in snapshot.services.values()
            if service.extensions.stateful
            for task, node_id in iter_replica_nodes(snapshot, service.id)
            if node_id == node.id and can_rebuild(snapshot, service.id, task.slot)
        }
    )
    if not commands:
        return ""
    replicas = "replica" if len(commands) == 1 else "replicas"
    return (
        f"To start its stateful {replicas} elsewhere with empty volumes, first run {join_names(commands)}. "
    )


def _orphan_tasks(snapshot: Snapshot, node_id: Id) -> Iterator[TaskChange]:
    """Mark the node's unfinished tasks as orphaned, because it will never report their final state.

    An orphaned task is replaced, so one that may not be retried fails instead.
    """
    for _, task in sorted(snapshot.tasks_on(node_id).items()):
        if not task.state.is_terminal:
            message = "Task belonged to a node that has been removed"
            status = replace(task.status, state=TaskState.ORPHANED, timestamp=0, message=message)
            if may_have_started(task) and is_unrepeatable(snapshot, task):
                error = "its node was removed from the cluster, so its result is unknown"
                status = replace(status, state=TaskState.FAILED, err=error, end_cause=ENDED_UNKNOWN)
            yield TaskChange(id=task.id, status=status)


def _require_node(snapshot: Snapshot, node_id: Id) -> Node:
    node = snapshot.nodes.get(node_id)
    if node is None:
        raise NotFound(f"node {node_id} not found", kind="node", name=node_id)
    return node
