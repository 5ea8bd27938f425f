"""Planning of cluster backups and verifications. Pure.

A run backs up the volumes first and saves the state last, so a saved state only names backups that exist. It
does not wait for a volume whose node is down. Whenever a volume is backed up later, for that reason or on its
own schedule, the state is saved again, so that a restore finds the newest data. The retry of a failed run
repeats only the volumes that failed, and the state.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from manager.data.copy_records import BackupUnit, find_backup_unit, list_backup_units
from manager.data.omissions import Omission
from manager.data.volume_stacks import record_volume_stacks
from manager.jobs.cron import parse_schedule_or_never
from manager.queries.backups.copies import get_enabled_backups
from manager.store.snapshot import Snapshot
from manager.volumes.backups.plan import (
    CLOCK_RESET_THRESHOLD,
    get_wait_reason,
    group_by_failure,
    has_failed_backup,
    is_retry_due,
)
from manager.volumes.cluster_backups.coverage import find_gaps, list_covered_volumes
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.objects import Volume
from shoal_common.api.specs import SECOND
from shoal_common.api.storage.cluster_backups import (
    VERIFY_PARTS,
    ClusterBackupRun,
    ClusterBackups,
    VerificationRun,
)
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path
from shoal_common.api.storage.volumes import BackupRun, VolumeBackup, VolumeJobResult
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion

VOLUMES_DEADLINE = 6 * 3600 * SECOND
"""After this time, the state is saved without the volume backups that are still running."""
MIN_SAVE_INTERVAL = 60 * SECOND
_MAX_NAMED_VOLUMES = 8
_MAX_REPORTED_ERRORS = 5
ONLY_SUSPECT = "backup_suspect"
"""The code of a run that saved everything, but in which a volume's backup is suspect."""
ONLY_OMITTED = "backup_omits_data"
"""The code of a run that saved all that it can. A retry wouldn't help with the rest."""


def update_backups(snapshot: Snapshot, **fields: Any) -> list[Change]:
    cluster = snapshot.cluster
    assert cluster is not None
    assert cluster.backups is not None
    updated = replace(cluster.backups, **fields)
    if updated == cluster.backups:
        return []
    return [Put(object=replace(cluster, backups=updated), base=cluster.version)]


def plan_next(snapshot: Snapshot, now: int, generate_id: IdGenerator) -> Sequence[Change]:
    """Return the changes that start what is due, or that start the current run's volume backups."""
    backups = get_enabled_backups(snapshot)
    if backups is None or snapshot.is_inactive:
        return ()
    if backups.run is not None:
        return _start_volume_backups(snapshot, backups, backups.run, now)
    if not backups.verification_scheduled_through:
        return update_backups(snapshot, verification_scheduled_through=now)
    if backups.verification is not None:
        return ()
    if backups.state and _is_due(backups.verify_schedule, backups.verification_scheduled_through, now):
        return update_backups(snapshot, verification=VerificationRun(id=generate_id()))
    if _is_due(backups.schedule, backups.started_at, now):
        return update_backups(snapshot, run=ClusterBackupRun(id=generate_id()))
    last = backups.result
    if (
        last is not None
        and last.error
        and last.code != ONLY_OMITTED
        and is_retry_due(backups.started_at, last.at, now)
    ):
        failed = (volume for volume in list_covered_volumes(snapshot) if has_failed_backup(volume))
        names = tuple(volume.id for volume in failed if volume.backup_run is None)
        return update_backups(snapshot, run=ClusterBackupRun(id=generate_id(), pending_volumes=names))
    if _should_save_again(snapshot, backups, now):
        return update_backups(snapshot, run=ClusterBackupRun(id=generate_id(), pending_volumes=()))
    return ()


def _is_due(schedule: str, since: int, now: int) -> bool:
    due = parse_schedule_or_never(schedule, "").next_after(since)
    return due is not None and (due <= now or since - now > CLOCK_RESET_THRESHOLD)


def _should_save_again(snapshot: Snapshot, backups: ClusterBackups, now: int) -> bool:
    last = backups.result
    if last is None or now - last.at < MIN_SAVE_INTERVAL:
        return False
    results = (volume.backup_result for volume in list_backup_units(snapshot))
    return any(result and not result.error and last.at < result.at <= now for result in results)


def _start_volume_backups(
    snapshot: Snapshot, backups: ClusterBackups, run: ClusterBackupRun, now: int
) -> Sequence[Change]:
    names, started_at = run.pending_volumes, backups.started_at
    if names is None:
        volumes = [
            record_volume_stacks(snapshot, unit) if isinstance(unit, Volume) else unit
            for unit in list_covered_volumes(snapshot)
        ]
        started_at = now
    else:
        volumes = [*filter(None, (find_backup_unit(snapshot, name) for name in names))]
    changes: list[Change] = []
    pending = []
    for volume in volumes:
        # A backup in progress may have started before the writes that this run must include.
        if volume.backup_run is None and volume.restore is None:
            started = replace(volume, backup_run=BackupRun(id=run.id, due=started_at))
            changes.append(Put(object=started, base=volume.version))
        else:
            pending.append(volume.id)
    run = replace(run, pending_volumes=tuple(pending))
    return [*changes, *update_backups(snapshot, run=run, started_at=started_at)]


def list_awaited_volumes(snapshot: Snapshot, run: ClusterBackupRun) -> list[BackupUnit]:
    pending = frozenset(run.pending_volumes or ())
    return [
        volume
        for volume in sorted(list_backup_units(snapshot), key=lambda unit: unit.id)
        if (volume.id in pending or (volume.backup_run is not None and volume.backup_run.id == run.id))
        and not get_wait_reason(snapshot, volume)
    ]


def is_ready_to_save(snapshot: Snapshot, backups: ClusterBackups, now: int) -> bool:
    if backups.run is None or backups.run.pending_volumes is None:
        return False
    # A retry has its own deadline.
    since = max(backups.started_at, 0 if backups.result is None else backups.result.at)
    return now - since > VOLUMES_DEADLINE or not list_awaited_volumes(snapshot, backups.run)


def iter_volume_errors(snapshot: Snapshot, started_at: int) -> Iterator[str]:
    """Yield the errors of the covered volumes that have had no backup since the run started."""
    volumes = list_covered_volumes(snapshot)
    yield from describe_failures(snapshot, volumes)
    for volume in volumes:
        result = volume.backup_result
        is_old = result is None or (not result.error and result.at < started_at)
        # Without a job, the volume has only been covered since then.
        if is_old and (volume.backup_run is not None or volume.restore is not None):
            yield f"volume {volume.id}: {get_wait_reason(snapshot, volume) or 'its backup is unfinished'}"


def describe_gaps(snapshot: Snapshot) -> list[str]:
    return [
        f"{describe_volume(name)} is left out ({reason}). To accept that, run `{suggest_opt_out(name)}`"
        if reason not in (Omission.NEEDS_UPGRADE, Omission.UNCONFIRMED)
        else f"{describe_volume(name)} is left out ({reason})"
        for name, reason in find_gaps(snapshot).items()
    ]


def suggest_opt_out(name: str) -> Suggestion:
    if is_host_path(name):
        return Suggestion("cluster backup run --skip-host-path", name)
    return Suggestion("volume backup --schedule off", name)


def build_result(snapshot: Snapshot, run_id: Id, errors: Sequence[str], *, at: int) -> VolumeJobResult:
    """Return the outcome of a run. `errors` are its failures, and `snapshot` the state that it saves."""
    suspect, gaps = [*iter_suspect_backups(snapshot)], describe_gaps(snapshot)
    code = "" if errors else ONLY_SUSPECT if suspect else ONLY_OMITTED if gaps else ""
    texts = [*errors, *suspect, *gaps]
    if (omitted := len(texts) - _MAX_REPORTED_ERRORS) > 0:
        texts[_MAX_REPORTED_ERRORS:] = [f"and {omitted} more"]
    return VolumeJobResult(id=run_id, at=at, error="; ".join(texts), code=code)


def iter_suspect_backups(snapshot: Snapshot) -> Iterator[str]:
    for volume in list_covered_volumes(snapshot):
        if volume.backup is not None and volume.backup.suspect_reason:
            yield f"volume {volume.id}: its backup may be unusable: {volume.backup.suspect_reason}"


def describe_failures(snapshot: Snapshot, volumes: Sequence[BackupUnit]) -> list[str]:
    """Return one sentence for each cause of the volumes' failed backups."""
    errors = []
    for error, group in group_by_failure(snapshot, volumes):
        names = [volume.id for volume in group]
        if len(names) > _MAX_NAMED_VOLUMES:
            names[_MAX_NAMED_VOLUMES - 1 :] = [f"{len(names) - _MAX_NAMED_VOLUMES + 1} more"]
        errors.append(f"{'volumes' if len(group) > 1 else 'volume'} {join_names(names)}: {error}")
    return errors


def list_failed_volumes(snapshot: Snapshot) -> list[BackupUnit]:
    """Return the volumes whose failure counts as that of the cluster backup, even before its run ends."""
    if (backups := get_enabled_backups(snapshot)) is None:
        return []
    last, failed = (
        backups.result,
        [volume for volume in list_backup_units(snapshot) if has_failed_backup(volume)],
    )
    if last is None or not last.error or last.code in (ONLY_SUSPECT, ONLY_OMITTED):
        run_id = "" if backups.run is None else backups.run.id
        failed = [volume for volume in failed if volume.backup_result and volume.backup_result.id == run_id]
    names = {volume.id for volume in failed}
    return [volume for volume in list_covered_volumes(snapshot) if volume.id in names] if names else []


def is_running(snapshot: Snapshot, run_id: Id) -> bool:
    """Return False once the backup or verification has finished, or was replaced or canceled."""
    backups = get_enabled_backups(snapshot)
    return backups is not None and any(
        run and run.id == run_id for run in (backups.run, backups.verification)
    )


def record_wait(snapshot: Snapshot, run_id: Id, reason: str) -> Sequence[Change]:
    backups = get_enabled_backups(snapshot)
    if backups is not None and backups.run is not None and backups.run.id == run_id:
        return update_backups(snapshot, run=replace(backups.run, wait_reason=reason))
    if backups is not None and backups.verification is not None and backups.verification.id == run_id:
        return update_backups(snapshot, verification=replace(backups.verification, wait_reason=reason))
    return ()


def record_run(snapshot: Snapshot, result: VolumeJobResult, state: VolumeBackup | None) -> Sequence[Change]:
    backups = get_enabled_backups(snapshot)
    if backups is None or not is_running(snapshot, result.id):
        return ()
    return update_backups(
        snapshot,
        run=None,
        result=result,
        state=state or backups.state,
        complete_as_of=backups.complete_as_of if result.error else backups.started_at,
    )


def select_data_subset(backups: ClusterBackups, run: VerificationRun) -> str:
    """Return the part to read back. After a failure it is everything, so that no sound part hides damage."""
    if run.reads_all or (backups.verification_result is not None and backups.verification_result.error):
        return "1/1"
    return f"{backups.verified_parts % VERIFY_PARTS + 1}/{VERIFY_PARTS}"


def record_verification(snapshot: Snapshot, result: VolumeJobResult) -> Sequence[Change]:
    backups = get_enabled_backups(snapshot)
    if backups is None or not is_running(snapshot, result.id):
        return ()
    return update_backups(
        snapshot,
        verification=None,
        verification_result=result,
        verification_scheduled_through=result.at,
        verified_at=backups.verified_at if result.error else result.at,
        verified_parts=backups.verified_parts + (not result.error),
    )
