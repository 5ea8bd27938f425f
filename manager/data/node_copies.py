"""Lists each copy of a volume or host path that a node is known to have, even if no task uses it. Pure.

The preview of a drain, its result and the removal of a node all report this list.
"""

import enum
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from manager.data.claims import can_store_claims
from manager.data.copies import format_replica, get_claimed_node, has_started, is_copy_on, settle
from manager.data.external_volumes import is_node_copy
from manager.data.mounts import Storage, describe_service_data, describe_task_data
from manager.data.replicas import keeps_anonymous_volumes
from manager.data.volumes import has_fixed_primary, has_replica_on
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path
from shoal_common.text.humanize import format_names

MAX_NAMED_USERS = 3


class CopyKind(enum.StrEnum):
    """If several apply to a copy, the first counts."""

    PRIMARY = "primary"
    LOCAL = "local"
    """The copy that a replica last wrote, which is not the primary."""
    REPLICA = "replica"
    STALE = "stale"
    EARLIER = "earlier"
    """Its replicas have written to another copy since."""
    ANONYMOUS = "anonymous"
    """It belongs to one task, and is named by its path in the container."""


class NodeCopy(NamedTuple):
    name: str
    kind: CopyKind
    users: tuple[str, ...] = ()
    """The replicas that wrote to it. Their services may have been removed."""

    @property
    def description(self) -> str:
        users = f" of {format_names(self.users, MAX_NAMED_USERS)}" if self.users else ""
        match self.kind:
            case CopyKind.PRIMARY | CopyKind.LOCAL:
                return f"{describe_volume(self.name)}{users}"
            case CopyKind.ANONYMOUS:
                return f"the anonymous volume at {self.name}{users}"
            case CopyKind.REPLICA:
                return f"the replica of {describe_volume(self.name)}"
            case CopyKind.STALE:
                return f"a stale copy of {describe_volume(self.name)}"
            case CopyKind.EARLIER:
                return f"an earlier copy of {describe_volume(self.name)}{users}"


def list_node_copies(snapshot: Snapshot, node: Node) -> list[NodeCopy]:
    """Return the node's copies by name, except those on shared storage."""
    found: dict[tuple[str, bool], dict[CopyKind, set[str]]] = {}
    for copy in (
        *_iter_recorded(snapshot, node),
        *_iter_claimed(snapshot, node),
        *_iter_used(snapshot, node),
    ):
        kinds = found.setdefault((copy.name, copy.kind is CopyKind.ANONYMOUS), {})
        kinds.setdefault(copy.kind, set()).update(copy.users)
    copies = []
    for (name, _), kinds in sorted(found.items()):
        kind = next(kind for kind in CopyKind if kind in kinds)
        copies.append(NodeCopy(name, kind, tuple(sorted(kinds[kind]))))
    return copies


def _iter_recorded(snapshot: Snapshot, node: Node) -> Iterator[NodeCopy]:
    for volume in snapshot.volumes.values():
        if volume.primary_node == node.id and has_fixed_primary(snapshot, volume):
            yield NodeCopy(volume.id, CopyKind.PRIMARY)
        elif has_replica_on(snapshot, volume.id, node.id):
            yield NodeCopy(volume.id, CopyKind.REPLICA)
        elif any(is_copy_on(snapshot, copy, node) for copy in volume.stale_copies):
            yield NodeCopy(volume.id, CopyKind.STALE)


def _iter_claimed(snapshot: Snapshot, node: Node) -> Iterator[NodeCopy]:
    for stored in snapshot.claims.values():
        volume = snapshot.volumes.get(stored.name)
        is_primary = volume is not None and volume.primary_node == node.id
        if not is_primary and node.id not in (stored.node_id, *stored.earlier):
            continue
        if (claim := settle(snapshot, volume, stored)) is None or _is_shared(snapshot, claim, node):
            continue
        if get_claimed_node(volume, claim) == node.id:
            kind = CopyKind.PRIMARY if is_primary else CopyKind.LOCAL
            yield NodeCopy(claim.name, kind, (format_replica(claim),))
        elif node.id in claim.earlier:
            yield NodeCopy(claim.name, CopyKind.EARLIER, (format_replica(claim),))


def _is_shared(snapshot: Snapshot, claim: Claim, node: Node) -> bool:
    if claim.share or not (is_host_path(claim.name) or is_node_copy(snapshot, claim.name, node.id, "")):
        return True
    service = snapshot.get_by_name(Kind.SERVICE, claim.service_name)
    mounts = describe_service_data(snapshot, service, claim.slot or 1) if isinstance(service, Service) else ()
    return any(data.name == claim.name and data.storage is Storage.REMOTE for data in mounts)


def _iter_used(snapshot: Snapshot, node: Node) -> Iterator[NodeCopy]:
    """Yield what has no claim: anonymous volumes, and the copies of tasks that have only just started."""
    for task in filter(has_started, snapshot.tasks_on(node.id).values()):
        user = snapshot.template_of(task).service_name + (f".{task.slot}" if task.slot else "")
        for target in list_anonymous_targets(snapshot, task):
            yield NodeCopy(target, CopyKind.ANONYMOUS, (user,))
        if task.state.is_terminal and can_store_claims(snapshot):
            continue
        for data in describe_task_data(snapshot, task):
            is_local = data.storage is not Storage.REMOTE and data.source not in task.status.shares
            is_unknown = data.volume is None or not task.state.is_terminal
            if data.is_claimed and is_local and is_unknown and is_node_copy(snapshot, data.name, node.id, ""):
                is_primary = data.volume is not None and data.volume.primary_node == node.id
                yield NodeCopy(data.name, CopyKind.PRIMARY if is_primary else CopyKind.LOCAL, (user,))


def list_anonymous_targets(snapshot: Snapshot, task: Task) -> Sequence[str]:
    """Return the paths of the task's anonymous volumes that its successor doesn't inherit."""
    targets = task.status.anonymous_targets
    is_kept = targets and keeps_anonymous_volumes(snapshot, snapshot.template_of(task), task.service_id)
    return () if is_kept else targets
