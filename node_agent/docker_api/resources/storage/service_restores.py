"""`/shoal/services/ID/restore`: restore all volumes of a service in one job, undo that, or preview either.

The job can include further services. It is monitored and canceled through any of its volumes.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain

from msgspec import Struct, field

from manager.controlapi.control import dry_run_command
from manager.data.copy_records import BackupUnit
from manager.queries.backups.other_stacks import Matches, check_separate, match_volumes
from manager.queries.backups.service_backups import (
    ServiceBackups,
    assign_backups,
    find_other_users,
    list_service_units,
)
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.selection import BackupSelection, list_volume_history, select_backup
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import decode_body, resolve_object
from node_agent.docker_api.resources.storage.volume_backups import (
    build_moved_error,
    get_selected_backups,
    has_moved_since,
    iter_selection_warnings,
    list_missing_backups,
    warn_changed_settings,
)
from node_agent.docker_api.resources.storage.volumes import backup_to_json
from shoal_common.api.commands import AsUser, RestoreService
from shoal_common.api.errors import NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import EMPTY_BACKUP, PreviousFiles, ServiceRestore, VolumeBackup
from shoal_common.text.suggestion import Suggestion

type _Sources = Mapping[Id, BackupUnit] | None
"""For a restore from another stack, the volume whose backups each volume gets."""


class RestoreSelection(Struct, frozen=True, kw_only=True, rename="pascal"):
    at: int | None = None
    """Ignore later backups or, for an undo, later restores. Unix time in nanoseconds."""
    undo: bool = False
    latest: bool = False
    """Use each volume's newest backup, even if it is suspect or was never recorded."""
    swarm: str = ""
    """The ID of another cluster whose backups to use."""
    backups: tuple[str, ...] = ()
    """If set, consider only these IDs. Clients send those of the preview that the user confirmed."""
    skip_damaged: bool = False
    """Restore without the files that cannot be read, instead of failing."""
    no_undo: bool = False
    """Delete the replaced data instead of keeping it for a day."""
    services: tuple[str, ...] = ()
    """Further services to restore in the same job."""
    source: str = field(default="", name="From")
    """Another project or stack whose backups to use."""

    def allows(self, backup_id: str, at: int) -> bool:
        return (self.at is None or at <= self.at) and (not self.backups or backup_id in self.backups)


class ServiceRestoreHandlers:
    """For a team member, `swarm` is scoped to `user` and `unfiltered` is the whole cluster."""

    def __init__(
        self,
        swarm: Swarm,
        list_backups: Callable[[str], Awaitable[Sequence[RepositoryBackup]]],
        unfiltered: Swarm | None = None,
        user: str = "",
    ) -> None:
        self._swarm, self._unfiltered, self._user = swarm, unfiltered or swarm, user
        self._list_backups = list_backups

    def routes(self) -> Sequence[Route]:
        return (Route("POST", "/shoal/services/{id}/restore", self.restore, role="deploy"),)

    async def restore(self, request: ApiRequest) -> ApiResponse:
        """Start the restore in the background, and return what each volume gets."""
        selection, visible = await decode_body(request, RestoreSelection), await self._swarm.read()
        named = (
            resolve_object(visible, Kind.SERVICE, name)
            for name in (request.params["id"], *selection.services)
        )
        services: dict[Id, Service] = {service.id: service for service in named}
        source, matches = "" if selection.undo else selection.source, None
        if source:
            check_separate(visible, services.values(), source)
            matches = match_volumes(visible, services.values(), source)
        sources = None if matches is None else matches.sources
        available = () if selection.undo else await self._list_backups("")
        first, *others = parts = select_parts(visible, services.values(), available, selection, sources)
        backups = {name: backup for part in parts for name, backup in part.backups.items()}
        _check_confirmed(selection, {backup.id for backup in backups.values()})
        selections, missing = dict[str, BackupSelection](), list[str]()
        for service in () if selection.undo else services.values():
            selections |= _select_backups(visible, service, available, selection, sources)
            if not source:
                missing += list_missing_backups(
                    _select_backups(visible, service, available, RestoreSelection())
                )
        origins = {entry.backup.id: entry for entry in available if source}
        used = {name: origins[one.id] for name, one in backups.items() if one.id in origins}
        command = RestoreService(
            request_id=self._swarm.generate_id(),
            id=first.id,
            backups=first.backups,
            source_slot=first.source_slot,
            skips_damaged=selection.skip_damaged,
            no_undo=selection.no_undo,
            others=tuple(others),
            missing_backups=tuple(missing),
            source=source,
            source_volumes={entry.volume: entry.stacks or () for entry in used.values()},
        )
        snapshot, job_id = await self._unfiltered.read(), ""
        scoped = AsUser(person=self._user, command=command) if self._user else command
        _, warnings = dry_run_command(snapshot, scoped)
        if not request.query.get_bool("dryRun"):
            job_id = (await self._swarm.execute(command)).id
        units = {
            unit.id: unit for service in services.values() for unit in list_service_units(visible, service)
        }
        volumes = [
            {
                "Name": name,
                "Node": get_node_name(snapshot, units[name].primary_node),
                **({"Source": used[name].volume} if name in used else {}),
                **({} if backup == EMPTY_BACKUP else {"Backup": backup_to_json(backup, units[name])}),
            }
            for name, backup in sorted(backups.items())
        ]
        shared = find_other_users(visible, services, backups)
        users = find_other_users(visible, [part.id for part in parts if part.backups], backups)
        sharing_warnings = (
            f"{describe_volume(name)} is restored as a whole, which also replaces the data of "
            + ", ".join(names)
            for name, names in shared.items()
        )
        selection_warnings = (
            (*iter_selection_warnings(snapshot, selections), *warn_changed_settings(visible, backups))
            if matches is None
            else _warn_about_source(source, matches, selections)
        )
        return json_response(
            {
                "ID": job_id,
                "Volumes": volumes,
                "Services": [services[part.id].spec.name for part in parts if part.backups],
                "SourceReplica": 0 if any(part.backups for part in others) else first.source_slot,
                "OtherServices": sorted({name for names in users.values() for name in names}),
                "Warnings": [
                    *warnings,
                    *sharing_warnings,
                    *selection_warnings,
                ],
            }
        )


def _warn_about_source(
    source: str, matches: Matches, selections: Mapping[str, BackupSelection]
) -> Iterator[str]:
    """Recommend no restore by a volume's name, which would be that of the source."""
    yield from matches.warnings
    for name, (backup, skipped) in selections.items():
        origin = describe_volume(matches.sources[name].id)
        if backup is None:
            yield f"{origin} of {source} has no backup, so {name} doesn't get its data"
        elif backup.suspect_reason:
            yield f"backup {backup.id} of {origin} may be unusable: {backup.suspect_reason}"
        if skipped is not None:
            hint = "" if skipped.is_missing else ". To use it, add --latest"
            yield f"the newer backup {skipped.backup.id} of {origin} is skipped: {skipped.reason}{hint}"
    yield f"databases get the passwords of {source}, while the services keep their own settings"


def select_parts(
    snapshot: Snapshot,
    services: Collection[Service],
    available: Sequence[RepositoryBackup],
    selection: RestoreSelection,
    sources: _Sources = None,
) -> list[ServiceRestore]:
    """Select what each service gets, those with something to restore first. Pure.

    Raises NotFound if there is none. An undo covers only the last restore of any of the services.
    """
    selected, errors = dict[Id, ServiceBackups](), list[NotFound]()
    # A replica's volume must go with its peers, even if another service mounts it too.
    ordered = sorted(
        services, key=lambda one: (not list_service_units(snapshot, one), not one.extensions.stateful)
    )
    if selection.undo:
        retained = {
            one.id: [files for _, files in _list_previous_files(snapshot, one, selection)] for one in ordered
        }
        last = max(chain(*retained.values()), key=lambda files: files.at, default=None)
        # The copies of one job are swapped at different times.
        selected = {
            one.id: select_previous_files(snapshot, one, selection)
            for one in ordered
            if last is None or any(files.id == last.id or files.at == last.at for files in retained[one.id])
        }
    else:
        for service in ordered:
            try:
                selected[service.id] = select_service_backups(
                    snapshot, service, available, selection, sources
                )
            except NotFound as error:
                selected[service.id] = ServiceBackups({})
                errors.append(error)
        if len(errors) == len(ordered):
            raise errors[0]
    parts, taken = [], set[str]()
    for service_id, (backups, source_slot) in selected.items():
        own = {name: backup for name, backup in backups.items() if name not in taken}
        parts.append(ServiceRestore(id=service_id, backups=own, source_slot=source_slot))
        taken.update(own)
    return sorted(parts, key=lambda part: not part.backups)


def _check_confirmed(selection: RestoreSelection, selected_ids: Collection[str]) -> None:
    for backup_id in selection.backups:
        if backup_id not in selected_ids:
            raise NotFound(
                f"backup {backup_id} is no longer available for this service. Start the restore again",
                kind="backup",
                name=backup_id,
            )


def select_service_backups(
    snapshot: Snapshot,
    service: Service,
    available: Sequence[RepositoryBackup],
    selection: RestoreSelection,
    sources: _Sources = None,
) -> ServiceBackups:
    """Select what each volume of the service gets. Pure. Raises NotFound."""
    volumes = list_service_units(snapshot, service)
    own = get_selected_backups(_select_backups(snapshot, service, available, selection, sources))
    selected = assign_backups(snapshot, service, own)
    if selected.backups:
        return selected
    name = service.spec.name
    if sources is not None:
        problem = "no matching volume with a backup" + (
            "" if selection.at is None else " from before that time"
        )
        raise NotFound(
            f"{selection.source} has {problem}. Volumes match if the same service mounts them at the same "
            f"path. List the backups with `{Suggestion('volume backups')}`",
            code="no_backup",
            service=name,
        )
    if not volumes:
        raise NotFound(
            f"service {name} has no data in local volumes, so there is nothing to restore",
            code="no_backup",
            service=name,
        )
    raise NotFound(
        f"service {name} has no backups{'' if selection.at is None else ' from before that time'}. List them "
        f"with `{Suggestion('volume backups --all', volumes[0].id)}`. To use those of another swarm, pass "
        "its ID to --swarm",
        code="no_backup",
        service=name,
    )


def _select_backups(
    snapshot: Snapshot,
    service: Service,
    available: Sequence[RepositoryBackup],
    selection: RestoreSelection,
    sources: _Sources = None,
) -> dict[str, BackupSelection]:
    allowed = [entry for entry in available if selection.allows(entry.backup.id, entry.backup.at)]
    # The volumes' records say nothing about the backups of an unrelated cluster.
    related = ("", snapshot.cluster_id, *(snapshot.cluster.predecessors if snapshot.cluster else ()))
    use_latest = selection.latest or selection.swarm not in related
    return {
        unit.id: select_backup(
            snapshot,
            origin.id,
            list_volume_history(snapshot, origin.id, allowed, selection.swarm),
            use_latest=use_latest,
            expects_last=not selection.swarm
            and origin.backup is not None
            and selection.allows(origin.backup.id, origin.backup.at),
        )
        for unit in list_service_units(snapshot, service)
        if (origin := unit if sources is None else sources.get(unit.id)) is not None
    }


def _list_previous_files(
    snapshot: Snapshot, service: Service, selection: RestoreSelection
) -> list[tuple[str, PreviousFiles]]:
    return [
        (volume.id, files)
        for volume in list_service_units(snapshot, service)
        for files in volume.previous_files
        if files.service_name == service.spec.name
        and (
            files.node_id == volume.primary_node
            or (files.node_id in snapshot.nodes and has_moved_since(volume, files))
        )
        and selection.allows(files.backup_id, files.at)
    ]


def select_previous_files(
    snapshot: Snapshot, service: Service, selection: RestoreSelection
) -> ServiceBackups:
    """Select the files that the service's last restore replaced. Pure. Raises NotFound."""
    retained = _list_previous_files(snapshot, service, selection)
    last = max((files for _, files in retained), key=lambda files: files.at, default=None)
    for name, files in retained:
        # Undoing only the other volumes would leave this one with newer data, or empty it.
        volume = snapshot.volumes.get(name)
        if volume and last is not None and files.at == last.at and has_moved_since(volume, files):
            raise build_moved_error(snapshot, volume, files)
    own = {
        name: VolumeBackup(id=files.backup_id, at=files.at)
        for name, files in retained
        if last is not None and (files.at == last.at or files.id == last.id)
    }
    if backups := assign_backups(snapshot, service, own).backups:
        return ServiceBackups(backups)
    raise NotFound(
        f"service {service.spec.name} has no restore to undo. The replaced data is retained for one day, on "
        "the nodes that had the volumes at the time",
        code="no_previous_data",
        service=service.spec.name,
    )
