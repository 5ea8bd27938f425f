"""Admission rules for the storage of stateful services. Pure.

`manager.data.stateful_volumes` decides whether a change would hide data. This module turns the
answer into errors and warnings, and records where the data of replica 1 is.
"""

from collections.abc import Iterator

from manager.data.claims import get_stateful_owner
from manager.data.mounts import resolve_volume_name
from manager.data.stateful_volumes import (
    find_data_conflicts,
    find_volume_mounters,
    list_numbered_volumes,
)
from manager.data.volumes import VolumeUsers
from manager.store.sidecars import find_main_service, find_sidecars
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.changes import Put
from shoal_common.api.errors import FailedPrecondition, InvalidArgument
from shoal_common.api.objects import Service
from shoal_common.api.services.stateful import replica_volume_name
from shoal_common.api.services.stateful_mounts import has_varying_source, is_numbered_per_replica
from shoal_common.api.specs import Mount, replica_count
from shoal_common.api.storage.sticky_paths import is_subpath, sticky_path_error
from shoal_common.api.storage.volume_options import is_local_volume


def admit_replica_volumes(snapshot: Snapshot, before: Service | None, after: Service) -> list[Put]:
    """Reject a change that would hide or corrupt data, or else return the volume records to store with it."""
    _check_sticky_paths(snapshot, before, after)
    _check_distinct_names(snapshot, after)
    for conflict in find_data_conflicts(snapshot, before, after):
        verb = "create" if before is None else "update"
        raise FailedPrecondition(
            f"cannot {verb} service {after.spec.name}: {conflict.reason}. {conflict.remedy}",
            code=conflict.code,
            service=after.spec.name,
            volume=conflict.volume,
        )
    if before is None or before.extensions.stateful or not after.extensions.stateful:
        return []
    return [*_adopt_volumes(snapshot, after)]


def _adopt_volumes(snapshot: Snapshot, service: Service) -> Iterator[Put]:
    """Pin replica 1 to volumes that were not sticky, while tasks still show their location."""
    users = VolumeUsers(snapshot)
    for name in list_numbered_volumes(snapshot, service):
        nodes = {} if name in snapshot.volumes else users.find_data_nodes(name)
        if len(nodes) > 1:
            # Tasks that are being scaled away have a copy too, but the remaining replica keeps its own.
            nodes = {
                node_id: task
                for node_id, task in nodes.items()
                if task.is_desired and task.service_id == service.id
            }
        if len(nodes) == 1:
            yield Put(object=users.build_record(name, *nodes.values()))


def _check_sticky_paths(snapshot: Snapshot, before: Service | None, after: Service) -> None:
    # A sidecar may already share a path, which must not block unrelated updates.
    existing = set() if before is None else set(_find_shared_paths(snapshot, before))
    for name, path in _find_shared_paths(snapshot, after):
        if (name, path) not in existing:
            raise InvalidArgument(
                f"stateful: all replicas of {name} would run on one node and write to {path}. Use a named "
                "volume, which exists once per replica, or mount the path read-only",
                code="replicas_share_path",
                service=name,
                path=path,
            )


def _find_shared_paths(snapshot: Snapshot, service: Service) -> Iterator[tuple[str, str]]:
    """Yield (service name, path) for each sticky path that stateful replicas or their sidecars share."""
    main = find_main_service(snapshot, build_task_template(service.spec, service.extensions)) or service
    if not main.extensions.stateful or replica_count(main.spec) < 2:
        return
    sidecars = map(snapshot.services.__getitem__, sorted(find_sidecars(snapshot, service.id)))
    for member in (service, *sidecars):
        mounts = member.spec.task_template.container.mounts if replica_count(member.spec) > 1 else ()
        for mount in filter(_is_shared_bind, mounts):
            if any(is_subpath(mount.source, path) for path in member.extensions.sticky_paths):
                yield member.spec.name, mount.source


def _check_distinct_names(snapshot: Snapshot, service: Service) -> None:
    """Reject mounts of both `data` and `data.2`: replicas 1 and 2 would write to the same volume."""
    names = list_numbered_volumes(snapshot, service) if service.extensions.stateful else []
    for name in names:
        base, _, number = name.rpartition(".")
        if base in names and number.isdecimal() and number not in ("0", "1") and not number.startswith("0"):
            raise InvalidArgument(
                f"stateful: volume {name} is also the name of volume {base} in replica {number}. Rename one "
                "of them",
                code="volume_name_taken",
                service=service.spec.name,
                volume=name,
            )


def _is_shared_bind(mount: Mount) -> bool:
    """Return True for a writable host directory that is the same for all replicas. Sockets are exempt."""
    if mount.type != "bind" or mount.read_only or has_varying_source(mount):
        return False
    return not sticky_path_error(mount.source.rstrip("/"))


def warn_replica_storage(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield warnings about storage that the replicas of a stateful service share, or unexpectedly do not."""
    if not service.extensions.stateful or replica_count(service.spec) < 2:
        return
    template, prefix = build_task_template(service.spec, service.extensions), f"service {service.spec.name}"
    for mount in template.spec.container.mounts:
        if _is_shared_bind(mount):
            yield (
                f"{prefix}: {mount.source} is not kept per replica: replicas on one node share it, and a "
                "replica that changes nodes leaves its files behind. Use a named volume for data"
            )
        elif mount.type != "volume" or not mount.source or has_varying_source(mount):
            continue
        elif not is_local_volume(mount) and not mount.read_only:
            yield (
                f"{prefix}: all replicas write to volume {mount.source}, because it has a driver or driver "
                "options. This can corrupt a database. Use a local volume, which exists once per replica"
            )
        elif is_numbered_per_replica(mount) and mount.read_only and not _has_sidecar_user(snapshot, mount):
            yield (
                f"{prefix}: only replica 1 mounts read-only volume {mount.source}. Replica 2 mounts "
                f"{replica_volume_name(mount.source, 2)}, and so on. To give all replicas the same files, "
                "use a config or a secret"
            )
    for path in service.extensions.sticky_paths:
        yield f"{prefix}: all replicas run on the node that has {path}. Use a config or a secret instead"
    for mount in filter(is_numbered_per_replica, template.spec.container.mounts):
        base = resolve_volume_name(mount, template, service.id, 1)
        for slot in range(2, replica_count(service.spec) + 1):
            volume = snapshot.volumes.get(replica_volume_name(base, slot))
            if volume is None or not volume.has_data:
                continue
            owner = get_stateful_owner(snapshot, volume.id)
            if owner is None or owner.service_name != service.spec.name:
                yield f"{prefix}: replica {slot} uses the existing data in volume {volume.id}"


def _has_sidecar_user(snapshot: Snapshot, mount: Mount) -> bool:
    return any(other.extensions.companion_of for other in find_volume_mounters(snapshot, mount.source))
