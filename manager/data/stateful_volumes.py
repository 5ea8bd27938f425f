"""Queries about the per-replica volumes of stateful services. Pure.

Turning `stateful` on or off changes which volume each slot mounts. `find_data_conflicts` decides whether that
would hide data or take over an unrelated volume. Admission and automatic rollback both obey it.
"""

from collections.abc import Collection, Iterator, Mapping
from posixpath import normpath
from typing import NamedTuple

from manager.data.claims import get_stateful_owner, iter_owned_volumes
from manager.data.mount_index import MountIndex
from manager.data.mounts import get_sticky_label, resolve_volume_name
from manager.data.replicas import get_project_id, has_replica_volumes, is_anonymous_database
from manager.data.volumes import VolumeUsers, format_node_name, get_slot_pinned_volumes, has_fixed_primary
from manager.store.indexes import fold_name
from manager.store.memo import cache_latest
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template, Volume
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.services.stateful import replica_volume_name
from shoal_common.api.services.stateful_mounts import is_numbered_per_replica
from shoal_common.api.specs import Mode, replica_count, service_mode
from shoal_common.api.states import TaskState
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion


class DataConflict(NamedTuple):
    """A reason why a service change would hide or overwrite data."""

    volume: str
    reason: str
    remedy: str
    code: str


def get_replica_volumes(snapshot: Snapshot, service: Service, slot: int) -> tuple[str, ...]:
    """Return the volumes that pin a service's replica, including those of its sidecars."""
    names = (
        name
        for service_id, template in _get_templates(snapshot, service).items()
        for name in get_slot_pinned_volumes(snapshot, template, service_id, slot)
    )
    return tuple(dict.fromkeys(names))


def map_replica_volumes(snapshot: Snapshot, service_id: Id) -> Mapping[str, int]:
    """Return the slot of each of a service's volumes. Empty unless the service is stateful."""
    service = snapshot.services.get(service_id)
    if service is None or not service.extensions.stateful:
        return {}
    slots = range(1, replica_count(service.spec) + 1)
    return {name: slot for slot in slots for name in get_replica_volumes(snapshot, service, slot)}


def find_sibling_nodes(snapshot: Snapshot, name: str, node_ids: Collection[Id]) -> set[Id]:
    """Return those of the nodes that hold, or are receiving, the volumes of the volume's sibling replicas."""
    others, known = {*node_ids}, _get_known_replica_volumes(MountIndex.of(snapshot))
    for service_id in {task.service_id for task in VolumeUsers(snapshot).find_tasks(name)}:
        if service_id not in known:
            known[service_id] = map_replica_volumes(snapshot, service_id)
        slots = known[service_id]
        for other, slot in slots.items():
            if not others:
                break  # a service can have far more replicas than nodes
            if slot != slots.get(name) and (volume := snapshot.volumes.get(other)) is not None:
                others.discard(volume.primary_node if volume.move is None else volume.move.target)
    return {*node_ids} - others


@cache_latest
def _get_known_replica_volumes(_: MountIndex) -> dict[Id, Mapping[str, int]]:
    """A drain asks for each replica, and the moves that it starts in between don't change the names."""
    return {}


def list_numbered_volumes(snapshot: Snapshot, service: Service) -> list[str]:
    """Return replica 1's names of the volumes that are numbered per replica if the service is stateful."""
    names = (
        resolve_volume_name(mount, template, service_id, 1)
        for service_id, template in _get_templates(snapshot, service).items()
        for mount in template.spec.container.mounts
        if is_numbered_per_replica(mount) and get_sticky_label(mount) != "false"
    )
    return [*dict.fromkeys(filter(None, names))]


def find_volume_mounters(snapshot: Snapshot, name: str) -> list[Service]:
    """Return the services whose specs name the volume."""
    return [
        snapshot.services[service_id] for service_id in sorted(snapshot.indexes.mount_users.get(name, ()))
    ]


def _get_templates(snapshot: Snapshot, service: Service) -> dict[Id, Template]:
    """Return the templates of the service, which need not be stored yet, and of its sidecars."""
    templates = {service.id: build_task_template(service.spec, service.extensions)}
    for other in (snapshot.services[other_id] for other_id in snapshot.dependents_of(service.spec.name)):
        main = other.extensions.companion_of
        if main and fold_name(parse_main_service(main).name) == fold_name(service.spec.name):
            templates[other.id] = build_task_template(other.spec, other.extensions)
    return templates


# -- changes of `stateful` -----------------------------------------------------------------------------------
def find_data_conflicts(snapshot: Snapshot, before: Service | None, after: Service) -> Iterator[DataConflict]:
    """Yield the reasons why the service cannot be created or changed without hiding or overwriting data."""
    template = build_task_template(after.spec, after.extensions)
    was_stateful = before is not None and has_replica_volumes(
        snapshot, build_task_template(before.spec, before.extensions)
    )
    if has_replica_volumes(snapshot, template):
        if before is not None and not was_stateful:
            yield from _find_unadoptable_volumes(snapshot, after)
            yield from _find_unlocated_volumes(snapshot, before, after)
        yield from _find_claimed_volumes(snapshot, before if was_stateful else None, after)
        yield from _find_unrelated_volumes(snapshot, after, find_main_service(snapshot, template) or after)
    elif was_stateful or (before is None and _is_standalone(snapshot, after, template)):
        yield from _find_hidden_named_volumes(snapshot, before, after)
        yield from _find_hidden_anonymous_volumes(snapshot, after, template)


def _is_standalone(snapshot: Snapshot, service: Service, template: Template) -> bool:
    """Return False for a sidecar whose main service is yet to be created, and for a job."""
    awaits_main = bool(template.companion_of) and find_main_service(snapshot, template) is None
    return not awaits_main and service_mode(service.spec) in (Mode.REPLICATED, Mode.GLOBAL)


def _find_unadoptable_volumes(snapshot: Snapshot, service: Service) -> Iterator[DataConflict]:
    """Yield the volumes that several replicas write to. Only one of them could keep the data."""
    users = VolumeUsers(snapshot)
    for name in list_numbered_volumes(snapshot, service):
        for service_id in _get_templates(snapshot, service):
            writers = [
                task
                for task in users.find_tasks(name)
                if task.service_id == service_id and _is_writing(snapshot, task, name)
            ]
            if len({task.slot for task in writers}) < 2:
                continue
            nodes = sorted({format_node_name(snapshot, task.node_id) for task in writers})
            scale = f"`{Suggestion('service scale', f'{service.spec.name}=1')}`"
            if len(nodes) == 1:
                reason = f"its replicas share volume {name} on {nodes[0]}"
                remedy = f"Run {scale} first. Replica 1 then keeps the data, and new replicas start empty"
            else:
                reason = (
                    f"its replicas have written to separate copies of volume {name} on {join_names(nodes)}"
                )
                remedy = (
                    f"Stop them with `{Suggestion('service scale', f'{service.spec.name}=0')}`, then choose "
                    f"replica 1's copy with `{Suggestion('volume set-primary', name, 'NODE')}`"
                )
            yield DataConflict(name, reason, remedy, code="volume_has_multiple_writers")


def _find_unlocated_volumes(snapshot: Snapshot, before: Service, after: Service) -> Iterator[DataConflict]:
    """Yield the volumes of a stopped service that neither a record nor a task locates."""
    # A service that was never updated has never been scaled to 0.
    if replica_count(before.spec) or before.previous_spec is None:
        return
    users, used = VolumeUsers(snapshot), list_numbered_volumes(snapshot, before)
    for name in list_numbered_volumes(snapshot, after):
        if name in used and name not in snapshot.volumes and not users.find_data_nodes(name):
            yield DataConflict(
                name,
                f"it is not known which node has the data of volume {name}, so replica 1 could start empty",
                f"Name the node with `{Suggestion('volume set-primary', name, 'NODE')}`. If there is no "
                "data, remove the service and create it again",
                code="replica_data_hidden",
            )


def _is_writing(snapshot: Snapshot, task: Task, name: str) -> bool:
    if not task.is_desired or not TaskState.ASSIGNED <= task.state <= TaskState.RUNNING:
        return False
    template = snapshot.template_of(task)
    return any(
        not mount.read_only and resolve_volume_name(mount, template, task.service_id, task.slot) == name
        for mount in template.spec.container.mounts
    )


def _find_claimed_volumes(
    snapshot: Snapshot, before: Service | None, after: Service
) -> Iterator[DataConflict]:
    """Yield the volumes that the service starts to write to, although another stateful service does."""
    existing = set() if before is None else _list_written_volumes(before)
    for name in sorted(_list_written_volumes(after) - existing):
        for other in find_volume_mounters(snapshot, name):
            if other.id != after.id and name in _list_written_volumes(other):
                yield DataConflict(
                    name,
                    f"the replicas of stateful service {other.spec.name} already write to volume {name}",
                    f"Use another volume, or remove {other.spec.name}. To rename a service, deploy with "
                    "--remove-orphans (a project) or --prune (a stack)",
                    code="volume_has_multiple_writers",
                )


def _list_written_volumes(service: Service) -> set[str]:
    if not service.extensions.stateful or not replica_count(service.spec):
        return set()
    mounts = service.spec.task_template.container.mounts
    return {
        mount.source
        for mount in mounts
        if is_local_volume(mount)
        and not mount.read_only
        and ".Service." not in mount.source
        and get_sticky_label(mount) != "false"
    }


def _find_unrelated_volumes(snapshot: Snapshot, service: Service, main: Service) -> Iterator[DataConflict]:
    """Yield existing volumes that merely have the name of a replica's volume."""
    for base in list_numbered_volumes(snapshot, service):
        for slot in range(2, replica_count(main.spec) + 1):
            name = replica_volume_name(base, slot)
            volume = snapshot.volumes.get(name)
            if get_stateful_owner(snapshot, name) is not None:
                continue
            others = [other for other in find_volume_mounters(snapshot, name) if other.id != service.id]
            if others:
                yield DataConflict(
                    name,
                    f"replica {slot} would use volume {name}, which service {others[0].spec.name} mounts",
                    f"Use another name than {base}",
                    code="volume_name_taken",
                )
            elif volume is not None and volume.has_data and not was_selected_by_user(volume):
                yield describe_unrelated_volume(base, slot, _get_location(snapshot, volume))


def was_selected_by_user(volume: Volume) -> bool:
    """Return True if a user has set the volume's primary node or restored it."""
    return bool(volume.primary_set_at) or volume.restore_result is not None


def describe_unrelated_volume(base: str, slot: int, node: str) -> DataConflict:
    name = replica_volume_name(base, slot)
    return DataConflict(
        name,
        f"replica {slot} would use volume {name}, which already has other data on {node}",
        f"Use another name than {base}, or give the replica that data with "
        f"`{Suggestion('volume set-primary', name, node)}`",
        code="volume_name_taken",
    )


def _find_hidden_named_volumes(
    snapshot: Snapshot, before: Service | None, service: Service
) -> Iterator[DataConflict]:
    """Yield a conflict if the service would stop mounting volumes that hold other replicas' data."""
    bases = list_numbered_volumes(snapshot, service)
    if not bases:
        return
    owners = {template.service_name for template in _get_templates(snapshot, service).values()}
    hidden = sorted(
        volume.id
        for volume in snapshot.volumes.values()
        if (claim := get_stateful_owner(snapshot, volume.id)) is not None
        and claim.slot > 1
        and (before is not None or claim.service_name in owners)
        and any(volume.id == replica_volume_name(base, claim.slot) for base in bases)
        and has_fixed_primary(snapshot, volume)
    )
    if not hidden:
        return
    forget = join_names([f"`{Suggestion('volume forget', name)}`" for name in hidden])
    is_scaled_up = before is not None and replica_count(before.spec) > 1
    scale = f"run `{Suggestion('service scale', f'{service.spec.name}=1')}` and then " if is_scaled_up else ""
    yield DataConflict(
        hidden[0],
        f"without `stateful`, no task would mount the other replicas' data in {join_names(hidden)}",
        f"Set `stateful`, or {scale}give up that data with {forget}. The data stays on disk",
        code="replica_data_hidden",
    )


def _find_hidden_anonymous_volumes(
    snapshot: Snapshot, service: Service, template: Template
) -> Iterator[DataConflict]:
    """Yield the replicas' anonymous volumes, which only projects, stateful services and databases keep."""
    if get_project_id(snapshot, template) or is_anonymous_database(service, template):
        return
    mounts = {normpath(mount.target): mount.source for mount in template.spec.container.mounts}
    for owner in iter_owned_volumes(snapshot, service.spec.name):
        volume = snapshot.volumes[owner.name]
        if not owner.target or owner.project:
            continue
        # Mounting something else at the path is an explicit choice.
        if (owner.slot == 1 and mounts.get(owner.target)) or not has_fixed_primary(snapshot, volume):
            continue
        by_name = "mount that volume by name, " if owner.slot == 1 else ""
        yield DataConflict(
            volume.id,
            f"without `stateful`, no task would mount replica {owner.slot}'s data at {owner.target}, which "
            f"is in volume {volume.id}",
            f"Set `stateful`, {by_name}or stop the replica and give up the data with "
            f"`{Suggestion('volume forget', volume.id)}`",
            code="replica_data_hidden",
        )


def _get_location(snapshot: Snapshot, volume: Volume) -> str:
    is_known = volume.primary_node in snapshot.nodes
    return format_node_name(snapshot, volume.primary_node) if is_known else volume.hostname
