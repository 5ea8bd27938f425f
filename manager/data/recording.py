"""Stores the claims, and keeps each volume's record in line with them. Pure.

Each plan handles one slot or one name, and takes one step. The caller repeats it until it returns nothing.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from manager.data.claims import (
    ONLY_REPLICA,
    can_store_claims,
    format_claim_id,
    list_claims,
    plan_conversion,
)
from manager.data.copies import find_claim, has_started, is_in_use, settle
from manager.data.copy_records import find_copy_record
from manager.data.host_directories import note_lacking_node
from manager.data.mounts import DataMount, describe_service_data, describe_task_data, has_replicas
from manager.data.pins import find_hook_owner, find_successor, iter_staying_claims, list_slots
from manager.data.volumes import has_replica_on, may_be_last_copy, should_retain_record, without_replica
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Expect, Put, Remove, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Volume
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volumes import StaleCopy

MAX_REMOVED_SERVICES = 200
"""Of the claims that removed services have left on one name, this many are kept."""

type Subject = Slot | str
"""A slot whose writes are recorded, or a volume or host path whose claims are settled."""
type _Step = Put | Remove | Expect | TaskChange


def list_subjects(snapshot: Snapshot) -> list[Subject]:
    """Return everything that may have something to record, without visiting tasks that have no mounts."""
    slots = {
        slot
        for service_id in {
            key[0] for key, template in snapshot.templates.items() if template.spec.container.mounts
        }
        for slot in iter_slots(snapshot, snapshot.tasks_of(service_id).values())
    }
    return [*sorted({*snapshot.volumes, *snapshot.indexes.name_claims}), *sorted(slots)]


def iter_slots(snapshot: Snapshot, tasks: Iterable[Task]) -> Iterator[Slot]:
    """Yield the slots whose claims these tasks can have changed."""
    for task in tasks:
        is_news = task.state >= TaskState.RUNNING or task.status.mount_wait is not None
        if not is_news or not snapshot.template_of(task).spec.container.mounts:
            continue
        yield slot_of(task)
        service = snapshot.services.get(task.service_id)
        if service is not None and (owner := find_hook_owner(snapshot, service)) is not None:
            yield owner[0].id, owner[1], ""


def plan_claims(snapshot: Snapshot, subjects: Iterable[Subject]) -> tuple[list[Change], list[Subject]]:
    """Return one change set for the subjects, and those that must be planned again after it."""
    changes: list[Change] = []
    unfinished: list[Subject] = []
    written, read = set[tuple[Kind, Id]](), set[tuple[Kind, Id]]()
    for subject in subjects:
        step = _plan_name(snapshot, subject) if isinstance(subject, str) else _plan_slot(snapshot, subject)
        if not step:
            continue
        unfinished.append(subject)
        writes = {_get_target(change) for change in step if not isinstance(change, Expect)}
        reads = {_get_target(change) for change in step}
        if written.isdisjoint(reads) and read.isdisjoint(writes):
            changes += (change for change in step if _get_target(change) not in read)
            written |= writes
            read |= reads
    return changes, unfinished


def _get_target(change: _Step) -> tuple[Kind, Id]:
    if isinstance(change, Put):
        return Kind.CLAIM if isinstance(change.object, Claim) else Kind.VOLUME, change.object.id
    return Kind.TASK if isinstance(change, TaskChange) else change.kind, change.id


# -- a slot's writes -----------------------------------------------------------------------------------------
def _plan_slot(snapshot: Snapshot, slot: Slot) -> Sequence[_Step]:
    service = snapshot.services.get(slot[0])
    if service is None or RUN_OF in service.spec.labels or not can_store_claims(snapshot):
        return ()
    tasks = [task for task in snapshot.tasks_of_slot(*slot) if has_started(task)]
    versions = {task.template_version: task for task in tasks}.values()
    mounts = [data for task in versions for data in describe_task_data(snapshot, task)]
    mounts += describe_service_data(snapshot, service, slot[1])
    changes: dict[tuple[Kind, Id], _Step] = {}
    for data in {data.name: data for data in mounts if data.is_claimed}.values():
        if data.volume is not None and (conversion := plan_conversion(snapshot, data.volume)):
            return conversion
        if has_replicas(service):
            step = _record_replica(snapshot, service, slot[1], data)
        else:
            step = _record_nodes(snapshot, service, tasks, data)
        if step and data.volume is not None:
            # The claim may say "primary copy", which depends on where that is.
            step.append(Expect(kind=Kind.VOLUME, id=data.volume.id, base=data.volume.version))
        changes |= {_get_target(change): change for change in step}
    return [*changes.values()] or _end_waiting_task(snapshot, slot)


def _end_waiting_task(snapshot: Snapshot, slot: Slot) -> Sequence[_Step]:
    """Free the slot to try another node, if its task has found a directory without the replica's files."""
    for task in snapshot.tasks_of_slot(*slot):
        if (claim := note_lacking_node(snapshot, task)) is not None:
            reason = f"node {snapshot.get_node_name(task.node_id)} lacks its files"
            stop = TaskChange(id=task.id, desired_state=TaskState.SHUTDOWN, stop_reason=reason)
            return [*_put(snapshot, claim), stop]
    return ()


def _record_replica(snapshot: Snapshot, service: Service, slot: int, data: DataMount) -> list[_Step]:
    claim = find_claim(snapshot, service.id, slot, data)
    if claim is None:
        return []
    changes: list[_Step] = []
    is_only = replica_count(service.spec) == 1 and list_slots(snapshot, service.id) == [slot]
    if not claim.is_owner and (is_only or claim.is_only):
        only_id = format_claim_id(service.spec.name, ONLY_REPLICA, data.name)
        # The slot succeeds an earlier only replica, and so has left that one's copy.
        if claim.id != only_id and (before := snapshot.claims.get(only_id)) is not None:
            earlier = dict.fromkeys((*before.earlier, *claim.earlier, before.node_id))
            claim = replace(claim, earlier=tuple(copy for copy in earlier if copy != claim.node_id))
        claim = settle(snapshot, data.volume, replace(claim, id=only_id, slot=slot, is_only=True)) or claim
        if (own := snapshot.claims.get(format_claim_id(service.spec.name, slot, data.name))) is not None:
            changes.append(_remove(own))
    changes += _put(snapshot, claim)
    if changes and data.is_database:
        # A server that had the copy before must not join this one if it returns.
        changes += (
            _remove(other)
            for other in list_claims(snapshot, data.name)
            if other.node_id == claim.node_id and not other.is_owner and _is_orphan(snapshot, other)
        )
    return changes


def _record_nodes(
    snapshot: Snapshot, service: Service, tasks: Iterable[Task], data: DataMount
) -> list[_Step]:
    """A global service or a job has no replicas to follow, so it claims each copy that it has written."""
    claims: dict[Id, Claim] = {}
    for task in sorted(tasks, key=lambda task: task.created_at):
        claim_id = format_claim_id(service.spec.name, task.node_id, data.name)
        stored = snapshot.claims.get(claim_id)
        if task.node_id not in snapshot.nodes or (stored and stored.written_at >= task.created_at):
            continue
        if any(own.name == data.name and own.is_claimed for own in describe_task_data(snapshot, task)):
            claims[claim_id] = Claim(
                id=claim_id,
                name=data.name,
                service_name=service.spec.name,
                node_id=task.node_id,
                written_at=task.created_at,
                share=task.status.shares.get(data.source, ""),
            )
    return [change for claim in claims.values() for change in _put(snapshot, claim)]


def _put(snapshot: Snapshot, claim: Claim) -> list[Put]:
    if (stored := snapshot.claims.get(claim.id)) is None:
        return [Put(object=claim)]
    claim = replace(claim, version=stored.version, created_at=stored.created_at, updated_at=stored.updated_at)
    return [] if claim == stored else [Put(object=claim, base=stored.version)]


def _remove(claim: Claim) -> Remove:
    return Remove(kind=Kind.CLAIM, id=claim.id, base=claim.version)


# -- the claims on one name ----------------------------------------------------------------------------------
def _plan_name(snapshot: Snapshot, name: str) -> Sequence[_Step]:
    volume = snapshot.volumes.get(name)
    if volume is None:
        return [*_tidy_claims(snapshot, name, None)]
    return (
        plan_conversion(snapshot, volume)
        or _release_used_copies(snapshot, volume)
        or _follow_successor(snapshot, volume)
        or [*_tidy_claims(snapshot, name, volume)]
    )


def _release_used_copies(snapshot: Snapshot, volume: Volume) -> Sequence[Put | Remove]:
    """A stale copy that a task has written to is that replica's own, so nothing deletes or overwrites it."""
    targets = {job.target for job in (volume.move, volume.restore) if job is not None}
    used = [
        copy
        for copy in volume.stale_copies
        if copy.node_id not in targets and is_in_use(snapshot, volume, copy)
    ]
    if not used:
        return ()
    released = replace(volume, stale_copies=tuple(copy for copy in volume.stale_copies if copy not in used))
    if should_retain_record(released):
        return [Put(object=released, base=volume.version)]
    return [Remove(kind=Kind.VOLUME, id=volume.id, base=volume.version)]


def _follow_successor(snapshot: Snapshot, volume: Volume) -> Sequence[Put]:
    """Make the copy of a replica that has run elsewhere the primary. The earlier copy is kept."""
    successor = find_successor(snapshot, volume)
    if successor is None:
        return ()
    before, node_id = volume.primary_node, successor.node_id
    others = [
        claim
        for claim in list_claims(snapshot, volume.id)
        if claim.id != successor.id and claim.node_id in (PRIMARY_COPY, before) and claim.slot
    ]
    is_shared = any(not claim.is_owner and _is_present(snapshot, claim) for claim in others)
    # The next sync would overwrite what may be the last of the earlier copy's data.
    is_replica_kept = may_be_last_copy(snapshot, volume) or has_replica_on(snapshot, volume.id, node_id)
    followed = without_replica(volume) if is_replica_kept else volume
    stale_copies = [copy for copy in followed.stale_copies if copy.node_id != node_id]
    if before in snapshot.nodes and volume.has_data and not is_shared:
        stale_copies.append(StaleCopy(node_id=before, hostname=volume.hostname))
    followed = replace(
        followed,
        primary_node=node_id,
        hostname=snapshot.hostname_of(node_id),
        has_data=True,
        placed_tasks=(),
        missing_since=0,
        stale_copies=tuple(stale_copies),
    )
    changes = [Put(object=followed, base=volume.version)]
    for stored in list_claims(snapshot, volume.id) if can_store_claims(snapshot) else ():
        claim = successor if stored.id == successor.id else stored
        # The copy that was the primary now goes by its node.
        copy = PRIMARY_COPY if claim is successor or claim.is_owner else claim.node_id or before
        earlier = tuple(filter(None, (other or before for other in claim.earlier)))
        changes += _put(snapshot, replace(claim, node_id=copy, earlier=earlier))
    return changes


def _tidy_claims(snapshot: Snapshot, name: str, volume: Volume | None) -> Iterator[_Step]:
    """Refer to the primary copy as such, and drop the claims that locate nothing."""
    if not can_store_claims(snapshot):
        return
    claims, changes = list_claims(snapshot, name), list[_Step]()
    orphans = sorted(
        (claim for claim in claims if not claim.is_owner and _is_orphan(snapshot, claim)),
        key=lambda claim: (claim.written_at, claim.id),
    )
    surplus = {claim.id for claim in orphans[:-MAX_REMOVED_SERVICES]}
    # Only a volume's removal tells that its copy is gone, and a host path without a record has none.
    is_untracked = volume is None and is_host_path(name)
    surplus.update(claim.id for claim in orphans if is_untracked or _is_on_removed_node(snapshot, claim))
    for claim in claims:
        settled = settle(snapshot, volume, claim) if claim.slot else claim
        if (
            settled is None
            or claim.id in surplus
            or (not claim.slot and _is_on_removed_node(snapshot, claim))
        ):
            changes.append(_remove(claim))
        else:
            changes += _put(snapshot, settled)
    yield from changes
    if changes and volume is not None:
        yield Expect(kind=Kind.VOLUME, id=name, base=volume.version)


def list_orphaned_copies(snapshot: Snapshot) -> list[tuple[Id, str]]:
    """Return the nodes and names of the volumes, other than primary copies, that removed services claim."""
    return sorted(
        {
            (claim.node_id, claim.name)
            for service_name, claim_ids in snapshot.indexes.service_claims.items()
            if snapshot.get_by_name(Kind.SERVICE, service_name) is None
            for claim in map(snapshot.claims.__getitem__, claim_ids)
            if claim.node_id != PRIMARY_COPY and not is_host_path(claim.name)
        }
    )


def _is_orphan(snapshot: Snapshot, claim: Claim) -> bool:
    return snapshot.get_by_name(Kind.SERVICE, claim.service_name) is None


def _is_present(snapshot: Snapshot, claim: Claim) -> bool:
    service = snapshot.get_by_name(Kind.SERVICE, claim.service_name)
    return service is not None and claim.slot in list_slots(snapshot, service.id)


def _is_on_removed_node(snapshot: Snapshot, claim: Claim) -> bool:
    return claim.node_id != PRIMARY_COPY and claim.node_id not in snapshot.nodes


# -- changes that users ask for ------------------------------------------------------------------------------
def plan_return(snapshot: Snapshot, volume: Volume, node_id: Id) -> list[Put]:
    """Return the changes with which replicas return to a copy that they left, once a user has chosen it."""
    changes = []
    # While a replica stays with the primary copy, the choice is about that replica.
    is_vacant = all(claim.node_id != PRIMARY_COPY for claim in iter_staying_claims(snapshot, volume))
    for claim in list_claims(snapshot, volume.id):
        is_following = claim.node_id == PRIMARY_COPY and node_id in claim.earlier
        if claim.version and (is_following or (is_vacant and PRIMARY_COPY in claim.earlier)):
            copies = (copy or volume.primary_node for copy in (*claim.earlier, claim.node_id))
            earlier = tuple(dict.fromkeys(copy for copy in copies if copy not in ("", node_id)))
            changes += _put(snapshot, replace(claim, node_id=PRIMARY_COPY, earlier=earlier))
    return changes


def plan_copy_removal(snapshot: Snapshot, name: str, node_id: Id) -> list[Put | Remove]:
    """Return the changes that drop the claims on a copy that its node no longer has, and its record."""
    changes: list[Put | Remove] = []
    if (record := find_copy_record(snapshot, name, node_id)) is not None and record.restore is None:
        changes.append(Remove(kind=Kind.COPY, id=record.id, base=record.version))
    for claim in list_claims(snapshot, name):
        if not claim.version:
            continue
        if claim.node_id == node_id:
            changes.append(_remove(claim))
        else:
            earlier = tuple(copy for copy in claim.earlier if copy != node_id)
            changes += _put(snapshot, replace(claim, earlier=earlier))
    return changes
