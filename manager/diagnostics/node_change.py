"""Dry run of a change to a node's role or labels, or of its removal, and the data that it leaves. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from manager.controlapi.control import admit, dry_run_command
from manager.data.node_copies import CopyKind, list_anonymous_targets, list_node_copies
from manager.data.volume_data import list_local_data
from manager.data.volumes import (
    VolumeUsers,
    get_pinned_volumes,
    may_be_last_copy,
)
from manager.diagnostics.drain import DrainedTask, TaskOutcome, preview_departures
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import RemoveNode, UpdateNode
from shoal_common.api.objects import Node
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import NodeState, Role
from shoal_common.api.storage.sticky_paths import is_subpath


class NodeChangePreview(NamedTuple):
    tasks: tuple[DrainedTask, ...]
    volumes: tuple[str, ...] = ()
    """The volumes and host paths whose data leaves the cluster with the node."""


def preview_update(snapshot: Snapshot, node: Node, spec: NodeSpec) -> NodeChangePreview:
    """Raises ShoalError if the managers would reject the update."""
    after, _ = dry_run_command(
        snapshot, UpdateNode(request_id="", id=node.id, version=node.version, spec=spec)
    )
    return NodeChangePreview(tuple(preview_departures(snapshot, after, node.id)))


def preview_removal(snapshot: Snapshot, node: Node) -> NodeChangePreview:
    """Predict a forced removal, after demoting a manager that is down. Raises ShoalError."""
    if node.status.state is NodeState.DOWN:
        spec = replace(node.spec, role=Role.WORKER)
        admit(snapshot, UpdateNode(request_id="", id=node.id, version=node.version, spec=spec))
        snapshot = replace(snapshot, nodes=snapshot.nodes.set(node.id, replace(node, spec=spec, member=None)))
    after, _ = dry_run_command(snapshot, RemoveNode(id=node.id, force=True))
    volumes = [*_iter_stored_data(snapshot, node)]
    return NodeChangePreview(tuple(preview_departures(snapshot, after, node.id)), tuple(volumes))


def _iter_stored_data(snapshot: Snapshot, node: Node) -> Iterator[str]:
    """Omit the copies whose data another node has as well."""
    for copy in list_node_copies(snapshot, node):
        if copy.kind is CopyKind.ANONYMOUS:
            yield copy.description
        elif copy.kind is not CopyKind.STALE and (
            copy.kind is not CopyKind.REPLICA or may_be_last_copy(snapshot, snapshot.volumes[copy.name])
        ):
            yield copy.name


def list_left_data(snapshot: Snapshot, effect: DrainedTask) -> list[str]:
    """Return the volumes and host paths whose data the task will not find on its next node."""
    task = effect.task
    if effect.outcome is not TaskOutcome.MOVES and not effect.volumes:
        return []
    names = _omit(list_local_data(snapshot, task), *effect.volumes, *get_pinned_volumes(snapshot, task))
    if task.node_id or not names:
        return names + [f"the anonymous volume at {path}" for path in list_anonymous_targets(snapshot, task)]
    users = VolumeUsers(snapshot)
    return [name for name in names if (nodes := users.find_data_nodes(name)) and effect.node_id not in nodes]


def _omit(names: list[str], *kept: str) -> list[str]:
    return [name for name in names if not any(name == other or is_subpath(name, other) for other in kept)]
