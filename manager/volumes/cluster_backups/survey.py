"""Asks the nodes, before a cluster backup, about the data that the store knows too little about.

Claims don't show every copy of a volume: its service may have been scaled to zero before there were claims,
and a user may have removed it since. A host path can be a single file, which a backup cannot restore.
"""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import can_store_claims
from manager.data.copy_records import find_copy_record, get_name_on_node, is_pending
from manager.data.omissions import Omission
from manager.data.written_copies import group_writers, is_member, list_copy_tasks
from manager.queries.backups.copies import (
    KnownCopy,
    build_copy_record,
    find_known_copies,
    find_predecessor,
    format_copy_id,
    get_enabled_backups,
)
from manager.store.snapshot import Snapshot
from manager.volumes.backups.nodes import BackupClient
from manager.volumes.cluster_backups.coverage import (
    find_unlocated_volumes,
    list_covered_volumes,
    list_surveyed_volumes,
)
from manager.volumes.cluster_backups.plan import update_backups
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change, Put, Remove
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volume_copies import VolumeCopy

REQUEST_TIMEOUT = 60.0


class Survey(NamedTuple):
    exists: Mapping[tuple[str, Id], bool]
    """By name and node, for the nodes that have answered."""
    is_complete: bool
    """True if every node has answered."""
    is_file: Mapping[str, bool]
    """By host path, for those whose node has answered."""


async def survey_nodes(snapshot: Snapshot, client: BackupClient, clock: Clock, *, term: int) -> Survey:
    names = list_surveyed_volumes(snapshot) if can_store_claims(snapshot) else []
    questions = {node_id: {*names} for node_id in snapshot.nodes if names and is_member(snapshot, node_id)}
    for copy in find_known_copies(snapshot).values():
        if copy.obstacle is not Omission.REMOTE and (copy.record.version or copy.omission is None):
            questions.setdefault(copy.record.primary_node, set()).add(copy.record.name)
    exists, is_file, answered = dict[tuple[str, Id], bool](), dict[str, bool](), set[Id]()

    async def find_missing(node_id: Id) -> None:
        with suppress(ShoalError):
            missing = {*await client.find_missing(node_id, sorted(questions[node_id]), term=term)}
            exists.update({(name, node_id): name not in missing for name in questions[node_id]})
            answered.add(node_id)

    async def inspect(path: str, node_id: Id) -> None:
        with suppress(ShoalError):
            is_file[path] = (
                await client.inspect(node_id, ops.Inspect(name=path, term=term, is_shared=True))
            ).is_file

    paths = {
        get_name_on_node(unit): unit.primary_node
        for unit in list_covered_volumes(snapshot)
        if is_host_path(unit.id) and unit.backup is None
    }
    # A file may have been replaced by a directory.
    paths |= {
        name: volume.primary_node for name, volume in snapshot.volumes.items() if _is_file(snapshot, name)
    }
    paths |= {
        copy.record.name: copy.record.primary_node
        for copy in find_known_copies(snapshot).values()
        if copy.obstacle is Omission.SINGLE_FILE
    }
    with suppress(TimeoutError):
        async with clock.timeout(REQUEST_TIMEOUT), asyncio.TaskGroup() as group:
            for node_id in questions:
                group.create_task(find_missing(node_id))
            for path, node_id in paths.items():
                group.create_task(inspect(path, node_id))
    return Survey(exists, len(answered) == len(questions), is_file)


def _is_file(snapshot: Snapshot, path: str) -> bool:
    backups = get_enabled_backups(snapshot)
    return backups is not None and backups.omissions.get(path) == Omission.SINGLE_FILE


def record_survey(snapshot: Snapshot, survey: Survey) -> Sequence[Change]:
    """Bring the copies' records in line with the nodes' answers, and record why the rest is omitted."""
    if get_enabled_backups(snapshot) is None:
        return ()
    known = find_known_copies(snapshot)
    changes = [change for copy in known.values() for change in _update_record(snapshot, copy, survey)]
    places = {(copy.record.name, copy.record.primary_node) for copy in known.values()}
    surveyed = {*list_surveyed_volumes(snapshot)}
    found = [place for place, exists in survey.exists.items() if exists and place[0] in surveyed]
    for name, node_id in sorted({*found} - places):
        stored = find_copy_record(snapshot, name, node_id)
        if is_member(snapshot, node_id) and (stored is None or not is_pending(stored)):
            record = replace(stored, has_data=True) if stored else build_copy_record(snapshot, name, node_id)
            changes.append(Put(object=record, base=record.version))
    touched = {*known, *(change.object.id for change in changes if isinstance(change, Put))}
    changes += _remove_unused_records(
        snapshot, [one for one in snapshot.copies.values() if one.id not in touched]
    )
    in_use = {*snapshot.volumes, *(name for name, _ in places)}
    omissions = {
        name: Omission.SINGLE_FILE.value
        for name in in_use
        if survey.is_file.get(name, _is_file(snapshot, name))
    }
    asked = {name for name, _ in survey.exists}
    for name in (find_unlocated_volumes(snapshot).keys() & surveyed) - {name for name, _ in found}:
        if not survey.is_complete:
            omissions[name] = Omission.UNCONFIRMED.value
        elif name in asked:
            omissions[name] = Omission.NOT_CREATED.value
    return [*changes, *update_backups(snapshot, omissions=omissions)]


def _update_record(snapshot: Snapshot, copy: KnownCopy, survey: Survey) -> Iterator[Put | Remove]:
    record = copy.record
    if (exists := survey.exists.get((record.name, record.primary_node))) is None or _is_busy(record):
        return
    # If a disk isn't mounted, or a task has the copy, its absence must fail the backup.
    is_expected = record.backup is not None and is_host_path(record.name) and bool(copy.holders)
    has_data = exists or is_expected or bool(list_copy_tasks(snapshot, record.source, record.primary_node))
    copy_id = format_copy_id(snapshot, record.name, record.primary_node)
    if has_data != record.has_data:
        forgotten = {} if has_data else {"backup": None, "last_good_backup": None, "backup_result": None}
        yield Put(object=replace(record, has_data=has_data, **forgotten), base=record.version)
    elif record.version and copy_id != record.id and copy_id not in snapshot.copies:
        # The cluster was restored onto a host with another name.
        yield Put(object=replace(record, id=copy_id))
        yield Remove(kind=Kind.COPY, id=record.id, base=record.version)


def _remove_unused_records(snapshot: Snapshot, records: Collection[VolumeCopy]) -> Iterator[Remove]:
    """These copies are gone, or have become primary. The repository keeps their backups."""
    mounted = group_writers(snapshot) if records else {}
    for record in records:
        is_inherited = record == find_predecessor(snapshot, record.source)
        has_policy = record.backup_policy is not None and record.source in mounted
        if not (is_pending(record) or _is_busy(record) or is_inherited or has_policy):
            yield Remove(kind=Kind.COPY, id=record.id, base=record.version)


def _is_busy(record: VolumeCopy) -> bool:
    return record.restore is not None or bool(record.previous_files)
