"""`/shoal/volumes/NAME/backup` and `/restore`: start, monitor and cancel backups and restores.

`/shoal/backups` lists the contents of the backup repository.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from manager.controlapi.storage.backups import (
    find_colocated_volumes,
    find_job_unit,
    find_restorable_copy,
    format_skipped_restore_command,
    get_primary_node_id,
)
from manager.data.copy_records import (
    BackupUnit,
    find_backup_unit,
    get_name_on_node,
    is_pending,
    list_backup_units,
    list_copy_records,
)
from manager.queries.backups.backup_revisions import describe_changes_since
from manager.queries.backups.copies import list_known_copies
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.selection import (
    BackupSelection,
    is_own_backup,
    list_volume_history,
    mark_if_suspect,
    select_backup,
)
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import decode_body, resolve_object
from node_agent.docker_api.resources.storage.volumes import backup_to_json, starting_task_ids
from shoal_common.api.commands import BackUpVolume, RestoreVolume, SetBackupPolicy, StopVolumeJob
from shoal_common.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.states import Kind
from shoal_common.api.storage.cluster_backups import LOST_NODE, PENDING_RESTORE_NODE
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_copies import VolumeCopy, get_volume_name
from shoal_common.api.storage.volumes import (
    PREVIOUS_FILES_ID,
    SCHEDULE_OFF,
    PreviousFiles,
    RestorePhase,
    VolumeBackup,
    VolumeJobResult,
    find_previous_files,
)
from shoal_common.text.suggestion import Suggestion


class _RestoreBody(Struct, frozen=True, kw_only=True, rename="pascal"):
    backup: str = ""
    """Backup ID or ID prefix. By default, `manager.volumes.backups.selection` chooses.

    `former` selects the data that the volume had before its last restore, and `former-ID` an earlier one.
    """
    node: str = ""
    """Name or ID of the node to restore to. Defaults to the volume's primary node."""
    skip_damaged: bool = False
    """Restore without the files that cannot be read, instead of failing."""
    no_undo: bool = False
    """Delete the replaced data instead of keeping it for a day."""


class _PolicyBody(Struct, frozen=True, kw_only=True, rename="pascal"):
    schedule: str = ""
    keep: str = ""


class VolumeBackupHandlers:
    """Handlers for the volume backup and restore endpoints."""

    def __init__(
        self, cluster_id: Swarm, list_backups: Callable[[str], Awaitable[Sequence[RepositoryBackup]]]
    ) -> None:
        """`list_backups` returns a volume's backups, newest first. An empty name selects all volumes."""
        self._swarm, self._list_backups = cluster_id, list_backups

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/backups", self.list, role="view"),
            Route("POST", "/shoal/volumes/{name}/backup", self.start_backup, role="deploy"),
            Route("GET", "/shoal/volumes/{name}/backup", self.inspect_backup, role="view"),
            Route("DELETE", "/shoal/volumes/{name}/backup", self.cancel_backup, role="deploy"),
            Route("POST", "/shoal/volumes/{name}/backup/policy", self.set_policy, role="deploy"),
            Route("POST", "/shoal/volumes/{name}/restore", self.start_restore, role="deploy"),
            Route("GET", "/shoal/volumes/{name}/restore", self.inspect_restore, role="view"),
            Route("DELETE", "/shoal/volumes/{name}/restore", self.cancel_restore, role="deploy"),
        )

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the backups of `volume`, or of all volumes, newest first.

        With `former=1`, the retained pre-restore files follow.
        """
        name = request.query.get("volume", "")
        available = await self._list_backups(name)
        snapshot = await self._swarm.read()
        backups = [mark_if_suspect(snapshot, entry) for entry in available]
        defaults = _find_default_ids(snapshot, available)
        # restic omits a snapshot that it cannot read.
        listed = {entry.backup.id for entry in backups}
        backups[:0] = (
            RepositoryBackup(volume.id, snapshot.cluster_id, last)
            for volume in list_backup_units(snapshot)
            if name in ("", volume.id, get_name_on_node(volume))
            and (last := volume.backup)
            and last.id in volume.damaged_backups
            if last.id not in listed
        )
        if request.query.get_bool("former"):
            backups += (
                RepositoryBackup(volume.id, snapshot.cluster_id, _as_backup(snapshot, files, files.backup_id))
                for volume in sorted(list_backup_units(snapshot), key=lambda unit: unit.id)
                if name in ("", volume.id, get_name_on_node(volume))
                for files in reversed(volume.previous_files)
            )
        return json_response(
            [
                {**backup_entry_to_json(snapshot, entry), "IsDefault": entry.backup.id in defaults}
                for entry in backups
            ]
        )

    async def start_backup(self, request: ApiRequest) -> ApiResponse:
        """Start a backup in the background and return its ID, or the ID of the backup in progress.

        With `trust=1`, no backup is started. Instead, the latest backup, which was flagged as suspect, is
        marked as good.
        """
        request_id, name, trust = (
            self._swarm.generate_id(),
            request.params["name"],
            request.query.get_bool("trust"),
        )
        outcome = await self._swarm.execute(BackUpVolume(request_id=request_id, name=name, trust=trust))
        snapshot = await self._swarm.read()
        units = filter(None, (find_backup_unit(snapshot, name), *list_copy_records(snapshot, name)))
        jobs = {
            unit.id: job.id
            for unit in units
            if (job := unit.backup_run or unit.backup_result) and (unit.backup_run or job.id == outcome.id)
        }
        return json_response({"ID": outcome.id, "Copies": jobs}, status=201)

    async def inspect_backup(self, request: ApiRequest) -> ApiResponse:
        """Return the status of the current or most recent backup."""
        volume = await self._read_volume(request)
        if volume is None or (volume.backup_run is None and volume.backup_result is None):
            raise NotFound(
                f"no current or previous backup operation for volume {request.params['name']}",
                code="not_found",
                kind="volume_backup",
                name=request.params["name"],
            )
        return json_response(backup_status_to_json(volume))

    async def cancel_backup(self, request: ApiRequest) -> ApiResponse:
        request_id = self._swarm.generate_id()
        await self._swarm.execute(StopVolumeJob(request_id=request_id, name=request.params["name"]))
        return no_content()

    async def set_policy(self, request: ApiRequest) -> ApiResponse:
        """Change the volume's backup schedule or retention policy."""
        body, name = await decode_body(request, _PolicyBody), request.params["name"]
        schedule = body.schedule.strip()
        if schedule.lower() == SCHEDULE_OFF:
            schedule = SCHEDULE_OFF
        await self._swarm.execute(
            SetBackupPolicy(
                request_id=self._swarm.generate_id(), name=name, schedule=schedule, keep=body.keep
            )
        )
        return no_content()

    async def start_restore(self, request: ApiRequest) -> ApiResponse:
        """Start a restore in the background, and return its ID and the selected backups."""
        body, name = await decode_body(request, _RestoreBody), request.params["name"]
        snapshot = await self._swarm.read()
        target = resolve_object(snapshot, Kind.NODE, body.node).id if body.node else ""
        if (copy := select_copy(snapshot, name, target)) is not None:
            name, target = copy.id, target or copy.primary_node
        target = target or get_primary_node_id(snapshot, name)
        if target in ("", PENDING_RESTORE_NODE, LOST_NODE):
            raise InvalidArgument(
                f"cannot restore volume {name}: no node has it yet. Specify the target node with --node",
                code="missing_field",
                field="Node",
                volume=name,
            )
        selections: Mapping[str, BackupSelection]
        if body.backup.startswith(PREVIOUS_FILES_ID):
            previous = pre_restore_backup(snapshot, name, target, body.backup)
            source = RepositoryBackup(name, snapshot.cluster_id, previous)
            selections = {name: BackupSelection(previous)}
        else:
            related = () if copy else find_colocated_volumes(snapshot, name, target)
            # List all backups if an ID is given or other volumes are involved.
            available = await self._list_backups("" if body.backup or related else name)
            selections, source = select_backups(snapshot, available, name, related, body.backup)
        backups = get_selected_backups(selections)
        if not (request.query.get_bool("force") or body.no_undo):
            check_overwrites_no_copy(snapshot, backups, target)
        warnings = [*warn_changed_settings(snapshot, backups)]
        if name not in (source.volume, get_volume_name(source.volume)):
            warnings.append(
                f"backup {source.backup.id} was made from volume {source.volume}, not from {name}"
            )
        request_id = self._swarm.generate_id()
        outcome = await self._swarm.execute(
            RestoreVolume(
                request_id=request_id,
                name=name,
                target=target,
                backups=backups,
                source=source.volume,
                source_stacks=source.stacks or (),
                skips_damaged=body.skip_damaged,
                no_undo=body.no_undo,
                missing_backups=list_missing_backups(selections),
            )
        )
        response = {
            "ID": outcome.id,
            **({"KeepsPrevious": True} if copy and not is_pending(copy) else {}),
            "Backups": [
                {"Volume": volume, **backup_to_json(backup, find_backup_unit(snapshot, volume))}
                for volume, backup in backups.items()
            ],
            "Warnings": [*outcome.warnings, *warnings, *iter_selection_warnings(snapshot, selections)],
        }
        return json_response(response, status=201)

    async def inspect_restore(self, request: ApiRequest) -> ApiResponse:
        """Return the status of the current or most recent restore."""
        volume = await self._read_volume(request)
        if volume is None or (volume.restore is None and volume.restore_result is None):
            raise NotFound(
                f"no current or previous restore operation for volume {request.params['name']}",
                code="not_found",
                kind="volume_restore",
                name=request.params["name"],
            )
        return json_response(restore_status_to_json(await self._swarm.read(), volume))

    async def cancel_restore(self, request: ApiRequest) -> ApiResponse:
        request_id, name = self._swarm.generate_id(), request.params["name"]
        await self._swarm.execute(StopVolumeJob(request_id=request_id, name=name, is_restore=True))
        return no_content()

    async def _read_volume(self, request: ApiRequest) -> BackupUnit | None:
        return find_job_unit(await self._swarm.read(), request.params["name"])


# -- backup selection ----------------------------------------------------------------------------------------
def select_copy(snapshot: Snapshot, name: str, node_id: Id) -> VolumeCopy | None:
    """Return the copy that a restore replaces, or None if it is about the primary copy. Raises Conflict."""
    if (copy := find_restorable_copy(snapshot, name)) is not None:
        return copy
    copies = [one for one in list_known_copies(snapshot, name) if node_id in ("", one.record.primary_node)]
    # A restore of the primary copy onto another's node must not replace that one.
    if name in snapshot.volumes or not copies:
        return None
    records = [one.record for one in [one for one in copies if one.holders] or copies]
    if len(records) > 1:
        raise Conflict(
            f"{describe_volume(name)} has a separate copy on each of several nodes. Name one of them: "
            f"{', '.join(record.id for record in records)}",
            code="volume_on_multiple_nodes",
            volume=name,
        )
    return records[0]


def pre_restore_backup(
    snapshot: Snapshot, name: str, target: Id, reference: str = PREVIOUS_FILES_ID
) -> VolumeBackup:
    """Return a pseudo-backup for the data that the volume had before a restore. Pure.

    Raises NotFound, or FailedPrecondition if restoring it would overwrite the only copy of newer data.
    """
    volume, target_name = find_backup_unit(snapshot, name) or Volume(id=name), get_node_name(snapshot, target)
    stale_copies = volume.stale_copies if isinstance(volume, Volume) else ()
    previous = find_previous_files(volume.previous_files, reference)
    if previous is not None and previous.node_id in snapshot.nodes and has_moved_since(volume, previous):
        raise build_moved_error(snapshot, volume, previous)
    if reference != PREVIOUS_FILES_ID and (previous is None or previous.node_id != target):
        raise NotFound(
            f"node {target_name} has no pre-restore copy {reference} of volume {name}. List the copies and "
            f"their nodes with `{Suggestion('volume backups', name)}`, and select a node with --node",
            code="no_previous_data",
            volume=name,
            node=target_name,
        )
    # Only the target node of the last restore retains the previous data.
    if previous is None or previous.node_id != target:
        command = Suggestion("volume set-primary", name, "NODE")
        hint = f". To use a stale copy on another node, stop the tasks, then switch to it with `{command}`"
        raise NotFound(
            f"node {target_name} has no pre-restore data for volume {name}: this data is only retained for "
            f"one day after a restore{hint if stale_copies else ''}",
            code="no_previous_data",
            volume=name,
            node=target_name,
        )
    if any(copy.node_id == target and copy.since > previous.at for copy in stale_copies):
        raise FailedPrecondition(
            f"cannot restore volume {name}: node {target_name} has a stale copy that is newer than the "
            "pre-restore data. To use that copy, stop the tasks, then switch to it with "
            f"`{Suggestion('volume set-primary', name, target_name)}`",
            code="newer_stale_copy",
            volume=name,
            node=target_name,
        )
    is_last = previous == volume.previous_files[-1]
    return _as_backup(snapshot, previous, PREVIOUS_FILES_ID if is_last else reference)


def check_overwrites_no_copy(snapshot: Snapshot, names: Iterable[str], target: Id) -> None:
    """Raise Conflict if the target has a stale copy, such as the data that a restore elsewhere replaced."""
    node = get_node_name(snapshot, target)
    for name in names:
        copies = snapshot.volumes.get(name, Volume(id=name)).stale_copies
        # Admission refuses a copy that never expires. The copy of a failed job expires at once.
        if any(copy.node_id == target and copy.until > copy.since for copy in copies):
            raise Conflict(
                f"the restore would delete the stale copy of volume {name} on {node}, which may be newer "
                "than the backup. To use that copy instead, stop the tasks and run "
                f"`{Suggestion('volume set-primary', name, node)}`. To delete it, add --force",
                code="confirm_overwrite_copy",
                volume=name,
                node=node,
            )


def has_moved_since(volume: BackupUnit, files: PreviousFiles) -> bool:
    move = volume.last_move if isinstance(volume, Volume) else None
    return files.node_id != volume.primary_node and move is not None and move.at > files.at


def build_moved_error(snapshot: Snapshot, volume: BackupUnit, files: PreviousFiles) -> NotFound:
    node = get_node_name(snapshot, files.node_id)
    return NotFound(
        f"volume {volume.id} has moved since the restore, and its pre-restore data is still on {node}. Move "
        f"it back with `{Suggestion('volume move', volume.id, node)}`, then repeat this command",
        code="no_previous_data",
        volume=volume.id,
        node=node,
    )


def _as_backup(snapshot: Snapshot, files: PreviousFiles, backup_id: str) -> VolumeBackup:
    return VolumeBackup(id=backup_id, at=files.at, node=get_node_name(snapshot, files.node_id))


def _find_default_ids(snapshot: Snapshot, available: Sequence[RepositoryBackup]) -> set[str]:
    """Return the IDs of the backups that a restore of their volume uses unless the user selects one."""
    histories: dict[str, list[RepositoryBackup]] = {}
    for entry in available:
        if is_own_backup(snapshot, entry):
            histories.setdefault(entry.volume, []).append(entry)
    selections = {name: select_backup(snapshot, name, history) for name, history in histories.items()}
    return {backup.id for backup in get_selected_backups(selections).values()}


def get_selected_backups(selections: Mapping[str, BackupSelection]) -> dict[str, VolumeBackup]:
    return {name: backup for name, (backup, _) in selections.items() if backup is not None}


def list_missing_backups(selections: Mapping[str, BackupSelection]) -> tuple[str, ...]:
    return tuple(skipped.backup.id for _, skipped in selections.values() if skipped and skipped.is_missing)


def warn_changed_settings(snapshot: Snapshot, backups: Mapping[str, VolumeBackup]) -> Iterator[str]:
    times = {name: one.at for name, one in backups.items() if not one.id.startswith(PREVIOUS_FILES_ID)}
    for text in describe_changes_since(snapshot, times):
        yield f"{text}. The service keeps its current settings, but a database gets its old passwords back"


def iter_selection_warnings(snapshot: Snapshot, selections: Mapping[str, BackupSelection]) -> Iterator[str]:
    """Yield a warning for each selected backup that is suspect, and for each newer one that is skipped."""
    for name, (backup, skipped) in selections.items():
        volume = find_backup_unit(snapshot, name) or Volume(id=name)
        good = volume.last_good_backup
        if backup is not None and backup.suspect_reason:
            hint = "" if good is None or good.suspect_reason else f". The last good backup is {good.id}"
            yield f"backup {backup.id} of volume {name} may be unusable: {backup.suspect_reason}{hint}"
        if skipped is not None:
            command = format_skipped_restore_command(snapshot, volume, skipped)
            hint = f". To restore it, run `{command}`" if command else ""
            yield f"the newer backup {skipped.backup.id} of volume {name} is skipped: {skipped.reason}{hint}"


def select_backups(
    snapshot: Snapshot,
    available: Sequence[RepositoryBackup],
    name: str,
    related_volumes: Sequence[str],
    reference: str,
) -> tuple[Mapping[str, BackupSelection], RepositoryBackup]:
    """Select the backups of a volume and of its tasks' other volumes, and return the former's origin. Pure.

    Raises NotFound, Conflict for an ambiguous ID, or FailedPrecondition if a related volume has no backup.
    """
    if reference:
        source = mark_if_suspect(snapshot, _find_by_id_prefix(available, reference))
        selections = {name: BackupSelection(source.backup)}
    else:
        history = list_volume_history(snapshot, name, available)
        selections = {name: select_backup(snapshot, name, history)}
        if (backup := selections[name].backup) is None:
            raise _build_no_backup_error(available, name)
        source = next(entry for entry in history if entry.backup.id == backup.id)
    origin = "" if is_own_backup(snapshot, source) else source.cluster_id
    for other in related_volumes:
        if not (history := list_volume_history(snapshot, other, available, origin)):
            raise FailedPrecondition(
                f"cannot restore volume {name}: its tasks also use volume {other}, which has no backup. If "
                f"they can start without that data, first unpin {other} with "
                f"`{Suggestion('volume forget', other)}`",
                code="no_backup",
                volume=other,
            )
        if reference:
            # Tasks that mount several volumes need them restored to about the same point in time.
            marked = [mark_if_suspect(snapshot, entry) for entry in history]
            sound = [
                entry for entry in marked if source.backup.suspect_reason or not entry.backup.suspect_reason
            ]
            closest = min(sound or marked, key=lambda entry: abs(entry.backup.at - source.backup.at))
            selections[other] = BackupSelection(closest.backup)
        else:
            selections[other] = select_backup(snapshot, other, history)
    return selections, source


def _find_by_id_prefix(available: Sequence[RepositoryBackup], reference: str) -> RepositoryBackup:
    matching = {entry.backup.id: entry for entry in available if entry.backup.id.startswith(reference)}
    if not matching:
        raise NotFound(
            f"backup {reference} not found. List backups with `{Suggestion('volume backups')}`",
            code="not_found",
            kind="backup",
            name=reference,
        )
    if len(matching) > 1:
        raise Conflict(
            f"backup ID prefix {reference} is ambiguous ({len(matching)} matches found). Use a longer prefix",
            code="ambiguous_name",
            kind="backup",
            name=reference,
            matches=len(matching),
        )
    (entry,) = matching.values()
    return entry


def _build_no_backup_error(available: Sequence[RepositoryBackup], name: str) -> NotFound:
    hint = ""
    # Several clusters can share a repository.
    if any(entry.volume == name for entry in available):
        hint = (
            " from this swarm. To restore a backup from another swarm, find its ID with "
            f"`{Suggestion('volume backups --all')}` and pass it to --backup"
        )
    return NotFound(f"volume {name} has no backups{hint}", code="no_backup", volume=name)


# -- JSON views ----------------------------------------------------------------------------------------------
def backup_entry_to_json(snapshot: Snapshot, entry: RepositoryBackup) -> Json:
    return {
        **backup_to_json(entry.backup, find_backup_unit(snapshot, entry.volume)),
        "Volume": entry.volume,
        "Swarm": entry.cluster_id,
        "IsOurs": is_own_backup(snapshot, entry),
        "IsInherited": entry.cluster_id != snapshot.cluster_id and is_own_backup(snapshot, entry),
    }


def backup_status_to_json(volume: BackupUnit) -> Json:
    """Return the status of a volume's current or most recent backup. Pure."""
    job = volume.backup_run
    if job is not None:
        return {"ID": job.id, "Ended": False, "Done": job.done, "Size": job.size, "WaitsFor": job.wait_reason}
    last = volume.backup
    return {
        **_job_result_to_json(volume.backup_result),
        "Backup": None if last is None else backup_to_json(last, volume),
    }


def restore_status_to_json(snapshot: Snapshot, volume: BackupUnit) -> Json:
    """Return the status of a volume's current or most recent restore. Pure."""
    restore = volume.restore
    if restore is None:
        result = volume.restore_result
        return {
            **_job_result_to_json(result),
            "Starting": starting_task_ids(snapshot, get_name_on_node(volume)),
            "Omitted": "" if result is None or result.error else result.omitted,
        }
    # The volumes of the same tasks, or of a whole service, are restored together.
    restores = [other.restore for other in list_backup_units(snapshot) if other.restore is not None]
    group = [part for part in restores if part.id == restore.id]
    return {
        "ID": restore.id,
        "Ended": False,
        "Node": ", ".join(sorted({get_node_name(snapshot, part.target) for part in group})),
        "Phase": restore.phase,
        "IsDump": restore.phase is RestorePhase.LOADING,
        "Done": sum(part.done for part in group),
        # Use the backup's size as an estimate until the actual size is known.
        "Size": sum(part.size or part.backup.size for part in group),
        "WaitsFor": next(filter(None, (part.wait_reason for part in (restore, *group))), ""),
        "Error": restore.error,
    }


def _job_result_to_json(result: VolumeJobResult | None) -> Json:
    result = result or VolumeJobResult(id="")
    return {"ID": result.id, "Ended": True, "Error": result.error, "Said": result.stderr}
