"""Which copies go along when a task leaves a drained node, and what the task needs on the next one. Pure.

A move works on a volume's primary copy. A proxy has no record, or one that points to a node that it has left,
so a drain first gives it one for the copy that it uses. Such a record pins nothing.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from manager.data.claims import can_store_claims, list_claims, read_legacy_claims
from manager.data.copies import find_claim, get_claimed_node, is_local
from manager.data.copy_records import find_copy_record
from manager.data.host_directories import list_filled_directories
from manager.data.mounts import (
    DataMount,
    Reason,
    Storage,
    describe_service_data,
    describe_task_data,
    has_replicas,
)
from manager.data.pins import describe_slot_data, is_needed
from manager.data.volume_stacks import record_volume_stacks
from manager.data.volumes import get_pinned_volumes
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import PRIMARY_COPY
from shoal_common.api.storage.databases import has_one_replica
from shoal_common.api.storage.sticky_paths import is_host_path


def list_proxy_volumes(snapshot: Snapshot, task: Task, node_id: Id) -> list[str]:
    """Return the volumes of which the task's replica, a proxy, uses the node's copy."""
    mounts = (data for data in describe_slot_data(snapshot, task) if data.reason is Reason.PROXY)
    return [data.name for data in mounts if _uses_copy(snapshot, task, data, node_id)]


def list_awaited_volumes(snapshot: Snapshot, task: Task, node_id: Id) -> list[str]:
    """Return the volumes on the node without which the task's replica, the only one, would stay down."""
    if not has_one_replica(snapshot.services[task.service_id].spec):
        return []
    mounts = (data for data in describe_slot_data(snapshot, task) if data.stays)
    return [data.name for data in mounts if _uses_copy(snapshot, task, data, node_id)]


def list_stopped_data(snapshot: Snapshot, node_id: Id) -> list[DataMount]:
    """Return the volumes without a record that a stopped proxy or only replica last wrote on the node."""
    found = []
    for name in sorted(
        {claim.service_name for claim in snapshot.claims.values() if claim.node_id == node_id}
    ):
        service = snapshot.get_by_name(Kind.SERVICE, name)
        if not isinstance(service, Service) or not has_replicas(service) or replica_count(service.spec):
            continue
        for data in describe_service_data(snapshot, service):
            is_wanted = data.storage is Storage.VOLUME and (data.stays or data.reason is Reason.PROXY)
            if not is_wanted or data.volume is not None or "{{" in data.name:
                continue
            claim = find_claim(snapshot, service.id, 1, data)
            if claim and claim.node_id == node_id and is_local(snapshot, data, node_id, claim.share):
                found.append(data)
    return found


def _uses_copy(snapshot: Snapshot, task: Task, data: DataMount, node_id: Id) -> bool:
    """`task` is the replica's current one. If it has no container yet, an earlier task may have data."""
    if data.storage is not Storage.VOLUME or "{{" in data.name:
        return False
    if not is_local(snapshot, data, node_id, task.status.shares.get(data.source, "")):
        return False
    if task.status.container is not None:
        return task.node_id == node_id
    if (claim := find_claim(snapshot, task.service_id, task.slot, data)) is not None:
        return task.node_id in ("", node_id) and get_claimed_node(data.volume, claim) == node_id
    volume = data.volume
    return data.stays and volume is not None and volume.has_data and volume.primary_node == node_id


def explain_exclusion(snapshot: Snapshot, task: Task) -> str:
    """Return why the task's volumes move only on request, or ""."""
    template = snapshot.template_of(task)
    if template.stateful:
        return f"{template.service_name} is stateful"
    if template.host_ports:
        return f"{template.service_name} publishes a port in host mode"
    for data in describe_task_data(snapshot, task):
        if data.storage is Storage.HOST_PATH and data.is_claimed:
            return f"{template.service_name} writes to host path {data.name}"
    return ""


# -- records -------------------------------------------------------------------------------------------------
def as_advisory(snapshot: Snapshot, volume: Volume) -> Volume:
    """Return the record for a drain's move. If it is new, it pins nobody who wasn't pinned before."""
    if volume.id in snapshot.volumes or is_host_path(volume.id) or not can_store_claims(snapshot):
        return volume
    return replace(volume, is_automatic=True, is_advisory=True)


def plan_adoption(snapshot: Snapshot, name: str, node: Node) -> Sequence[Put] | None:
    """Return the changes that make the node's copy the primary, or None if another copy must remain that."""
    stored, hostname = snapshot.volumes.get(name), node.description.hostname
    if (copy := find_copy_record(snapshot, name, node.id)) is not None and copy.restore is not None:
        return None
    if stored is None:
        volume = Volume(id=name, primary_node=node.id, hostname=hostname, has_data=True)
        return [Put(object=as_advisory(snapshot, record_volume_stacks(snapshot, volume)))]
    if stored.primary_node == node.id:
        return ()
    is_busy = any(job is not None for job in (stored.move, stored.restore, stored.backup_run, stored.replica))
    if is_busy or read_legacy_claims(stored) or is_needed(snapshot, stored):
        return None
    adopted = replace(
        stored,
        primary_node=node.id,
        hostname=hostname,
        has_data=True,
        placed_tasks=(),
        missing_since=0,
        stale_copies=tuple(copy for copy in stored.stale_copies if copy.node_id != node.id),
    )
    return [Put(object=adopted, base=stored.version), *_rename_copies(snapshot, stored, node.id)]


def _rename_copies(snapshot: Snapshot, volume: Volume, node_id: Id) -> Iterator[Put]:
    """The copy that was the primary now goes by its node, and no move overwrites it."""
    names = {PRIMARY_COPY: volume.primary_node, node_id: PRIMARY_COPY}
    for claim in list_claims(snapshot, volume.id):
        if claim.slot and not claim.is_owner:
            current, *earlier = (names.get(copy, copy) for copy in (claim.node_id, *claim.earlier))
            if (renamed := replace(claim, node_id=current, earlier=tuple(earlier))) != claim:
                yield Put(object=renamed, base=claim.version)


# -- the other mounts ----------------------------------------------------------------------------------------
def list_required_paths(snapshot: Snapshot, tasks: Iterable[Task]) -> dict[str, bool]:
    """Return the host paths that the tasks need on another node, and whether each must have files there."""
    paths: dict[str, bool] = {}
    for task in tasks:
        moving = get_pinned_volumes(snapshot, task)
        filled = {directory.data.name for directory in list_filled_directories(snapshot, task)}
        for data in describe_slot_data(snapshot, task):
            if not is_host_path(data.name) or "{{" in data.name or data.name in moving:
                continue
            options = data.mount.bind_options
            is_created = options is not None and options.create_mountpoint and data.is_claimed
            if data.name in filled or not is_created:
                paths[data.name] = paths.get(data.name, False) or data.name in filled
    return paths
