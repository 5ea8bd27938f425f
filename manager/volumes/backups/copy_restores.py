"""Decisions for the restore of a copy that is not a primary one. Pure.

    filling     read the backup into a staging directory, and wait for the job's other volumes to do so
    holding     stop the node's tasks that mount the copy -> swap the files in -> release the tasks
    undoing     after a failure in the swap: put the previous files back

Such a copy never changes its node, so there is nothing to fence. In a restored cluster, it has no node yet,
and is written to an empty volume without staging.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from manager.data.claims import format_claim_id
from manager.data.copy_records import BackupUnit, is_pending, list_backup_units
from manager.data.written_copies import list_copy_tasks
from manager.store.snapshot import Snapshot
from manager.volumes.backups.restores import require_restore
from manager.volumes.moves.plan import STALE_COPY_RETENTION
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.states import TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volumes import (
    SERVICE_RESTORE_FAILED,
    PreviousFiles,
    RestorePhase,
    VolumeJobResult,
    find_previous_files,
)

MAX_RESTORES_PER_NODE = 4
"""Each one runs a restic process, which holds the repository's index in memory."""


def select_runnable(snapshot: Snapshot, running: Collection[Id]) -> Iterator[VolumeCopy]:
    """Yield the restores to start. Those of live copies have no limit, because they wait for each other."""
    copies = [copy for _, copy in sorted(snapshot.copies.items()) if copy.restore is not None]
    load = Counter(require_restore(copy).target for copy in copies if copy.id in running)
    for copy in copies:
        target = require_restore(copy).target
        if copy.id not in running and (not is_pending(copy) or load[target] < MAX_RESTORES_PER_NODE):
            load[target] += 1
            yield copy


# -- a service's job -----------------------------------------------------------------------------------------
def _list_job(snapshot: Snapshot, job_id: Id) -> list[BackupUnit]:
    return [unit for unit in list_backup_units(snapshot) if unit.restore and unit.restore.id == job_id]


def is_reading_copies(snapshot: Snapshot, job_id: Id) -> bool:
    """Return True while a copy may yet fail the job. Its primary copies wait, so that all keep their data."""
    jobs = (copy.restore for copy in snapshot.copies.values() if copy.restore and copy.restore.id == job_id)
    return any(job.phase is RestorePhase.FILLING and not job.stop_requested for job in jobs)


def find_job_error(snapshot: Snapshot, copy: VolumeCopy) -> str:
    """Return why the copy's restore must end: it was canceled, or another part of its job has failed."""
    job = require_restore(copy)
    if job.error or not job.service_name or job.phase is not RestorePhase.FILLING:
        return job.error
    outcomes = (one for unit in list_backup_units(snapshot) for one in (unit.restore, unit.restore_result))
    return next((one.error for one in outcomes if one and one.id == job.id and one.error), "")


def may_stop_tasks(snapshot: Snapshot, copy: VolumeCopy) -> bool:
    """Return True once all backups of the job have been read."""
    job = require_restore(copy)
    return not job.service_name or all(
        (part := require_restore(unit)).phase is not RestorePhase.FILLING
        or (isinstance(unit, VolumeCopy) and part.stop_requested)
        for unit in _list_job(snapshot, job.id)
    )


# -- tasks ---------------------------------------------------------------------------------------------------
def list_users(snapshot: Snapshot, copy: VolumeCopy) -> list[Task]:
    return list_copy_tasks(snapshot, copy.source, require_restore(copy).target)


def is_job_task(snapshot: Snapshot, task: Task) -> bool:
    """A restore never interrupts these."""
    service = snapshot.services.get(task.service_id)
    return service is not None and service.job_status is not None


def plan_stop(snapshot: Snapshot, copy: VolumeCopy) -> Sequence[Change]:
    return [
        TaskChange(id=task.id, desired_state=TaskState.SHUTDOWN, stop_reason="its volume was being restored")
        for task in list_users(snapshot, copy)
        if task.is_desired and not is_job_task(snapshot, task)
    ]


# -- store updates -------------------------------------------------------------------------------------------
def get_reinstated_files(copy: VolumeCopy) -> PreviousFiles | None:
    return find_previous_files(copy.previous_files, require_restore(copy).backup.id)


def update_job(copy: VolumeCopy, **fields: object) -> Sequence[Change]:
    updated = replace(copy, restore=replace(require_restore(copy), **fields))
    return [] if updated == copy else [Put(object=updated, base=copy.version)]


def plan_success(snapshot: Snapshot, copy: VolumeCopy, omitted: str, *, at: int) -> Sequence[Change]:
    """End the restore. In a restored cluster, the replicas' claims now name the copy's new node."""
    job, reinstated = require_restore(copy), get_reinstated_files(copy)
    previous = [files for files in copy.previous_files if files != reinstated]
    if not is_pending(copy):
        until = at if job.no_undo else at + STALE_COPY_RETENTION
        previous.append(
            PreviousFiles(id=job.id, node_id=job.target, at=at, until=until, service_name=job.service_name)
        )
    is_made_up = copy.skipped_backup is not None and copy.skipped_backup.backup.id == job.backup.id
    restored = replace(
        copy,
        primary_node=job.target,
        hostname=snapshot.hostname_of(job.target),
        has_data=True,
        restore=None,
        restore_result=VolumeJobResult(id=job.id, at=at, omitted=omitted),
        previous_files=tuple(previous),
        skipped_backup=None if is_made_up else copy.skipped_backup,
        holders=(),
    )
    claims = _iter_claims(snapshot, copy, job.target) if is_pending(copy) else ()
    return [Put(object=restored, base=copy.version), *claims]


def _iter_claims(snapshot: Snapshot, copy: VolumeCopy, node_id: Id) -> Iterator[Put]:
    for holder in copy.holders:
        claim_id = holder.id if holder.slot else format_claim_id(holder.service_name, node_id, holder.name)
        stored = snapshot.claims.get(claim_id)
        # A replica that has joined another copy meanwhile keeps that one.
        if stored is None or (stored.node_id != PRIMARY_COPY and stored.node_id not in snapshot.nodes):
            claim = replace(holder, id=claim_id, node_id=node_id, earlier=(), lacking=())
            yield Put(object=claim, base=0 if stored is None else stored.version)


def plan_failure(snapshot: Snapshot, copy: VolumeCopy, error: str, *, at: int) -> Sequence[Change]:
    """End the restore, and the parts of its job that have changed nothing yet."""
    job = require_restore(copy)
    code = SERVICE_RESTORE_FAILED if job.service_name else ""
    failed = replace(
        copy,
        restore=None,
        restore_result=VolumeJobResult(id=job.id, at=at, error=error, code=code),
        holders=copy.holders if is_pending(copy) else (),
    )
    others = (
        Put(object=replace(unit, restore=replace(part, error=error)), base=unit.version)
        for unit in (_list_job(snapshot, job.id) if job.service_name else ())
        if unit.id != copy.id and (part := require_restore(unit)).phase is RestorePhase.FILLING
        if not part.error
    )
    return [Put(object=failed, base=copy.version), *others]
