"""Detects service changes that add concurrent writers to a volume or host path. Pure.

Two database servers that share a data directory lose committed data, and their lock files do not work across
containers. Other applications share volumes by design, so this is only a warning. Admission adds it to every
response, and `/shoal/stacks/check` reports it before the change is applied. `second_servers` rejects the
worst case, a database on the directory of an orphan.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.directories import list_served_directories
from manager.data.mounts import NEVER, get_sticky_label, resolve_volume_name
from manager.data.pins import allows_node, starts_together
from manager.data.replicas import has_replica_volumes
from manager.data.volumes import get_slot_pinned_volumes
from manager.queries.services.stopped import as_started
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL, Mode, Mount, replica_count, service_mode
from shoal_common.api.storage.databases import Protection, is_exempt, recognize_database
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path, sticky_path_error
from shoal_common.api.storage.volume_options import is_local_volume, local_volume_names
from shoal_common.api.storage.volumes import STICKY_LABEL

_PER_TASK_TEMPLATE = re.compile(r"\{\{(?:(?!\{\{)[^}])*\.Task\.")
_JOB_MODES = (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB)


class SharedVolumeWarning(NamedTuple):
    """A warning about concurrent writers to a volume or host path."""

    message: str
    ends_exclusive_use: bool
    """True if the only writer before the change was a single task of this service."""


def find_shared_volumes(
    snapshot: Snapshot, service: Service, before: Service | None
) -> Iterator[SharedVolumeWarning]:
    """Yield a warning for each volume that gains writers and ends up with more than one."""
    previous_writers = {} if before is None else _count_writers(snapshot, before)
    for name, own_writers in _count_writers(snapshot, service).items():
        if own_writers <= previous_writers.get(name, 0):
            continue
        other_writers = _count_other_writers(snapshot, service, name)
        if own_writers + other_writers > 1:
            is_exclusive = previous_writers.get(name) == 1 and not other_writers
            message = _format_warning(service, name, own_writers, other_writers)
            if own_writers > 1 and _has_copy_per_node(snapshot, service, name):
                message = _format_copies_warning(service, name, own_writers)
            yield SharedVolumeWarning(message, ends_exclusive_use=is_exclusive)


def predict_pins(snapshot: Snapshot, service: Service, slot: int) -> tuple[str, ...]:
    """Return the volumes that pin the slot once this version of the service is stored."""
    if service.id not in snapshot.services:
        service = replace(service, created_at=NEVER)
    stored = replace(snapshot, services=snapshot.services.set(service.id, service))
    return get_slot_pinned_volumes(
        stored, build_task_template(service.spec, service.extensions), service.id, slot
    )


def _has_copy_per_node(snapshot: Snapshot, service: Service, name: str) -> bool:
    """Return True if the replicas may run on several nodes, each with its own volume of the name."""
    template = build_task_template(service.spec, service.extensions)
    return (
        len(snapshot.nodes) > 1
        and name in local_volume_names(template.spec.container.mounts)
        and any(name not in predict_pins(snapshot, service, slot) for slot in (1, 2))
    )


def warn_separate_copies(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Warn about each local volume that the service and another one may use on different nodes."""
    if len(snapshot.nodes) < 2 or not _has_one_place(service):
        return
    template = build_task_template(service.spec, service.extensions)
    pinned = predict_pins(snapshot, service, 1)
    for mount in filter(is_local_volume, template.spec.container.mounts):
        if mount.source in pinned or "{{" in mount.source or get_sticky_label(mount):
            continue
        others = (snapshot.services[other] for other in snapshot.indexes.mount_users.get(mount.source, ()))
        names = sorted(
            other.spec.name
            for other in others
            if other.id != service.id and _has_one_place(other)
            if not starts_together(snapshot, service, other, mount.source)
            if len(_list_allowed_nodes(snapshot, service) | _list_allowed_nodes(snapshot, other)) > 1
        )
        if names:
            yield (
                f"service {service.spec.name} may run on another node than {names[0]}, and then gets its own "
                f"copy of {describe_volume(mount.source)}. To share the files, label the volume "
                f"{STICKY_LABEL}=true and allow both on one node, or use a network volume such as NFS"
            )


def _has_one_place(service: Service) -> bool:
    """Return False for a service that is meant to use each node's copy, or that runs beside another."""
    is_replicated = service_mode(service.spec) is Mode.REPLICATED and not service.extensions.companion_of
    return is_replicated and not is_exempt(service.spec)


def _list_allowed_nodes(snapshot: Snapshot, service: Service) -> set[Id]:
    placement = service.spec.task_template.placement
    return {node_id for node_id in snapshot.nodes if allows_node(snapshot, placement, node_id)}


def _count_writers(snapshot: Snapshot, service: Service) -> dict[str, int]:
    """Return the service's maximum number of concurrent writers per volume or host path."""
    mounts = [mount for mount in service.spec.task_template.container.mounts if _is_shareable(mount)]
    if not mounts:
        return {}
    template = build_task_template(service.spec, service.extensions)
    pinned_volumes = predict_pins(snapshot, service, 1)
    placement = service.spec.task_template.placement
    max_per_node = 0 if placement is None else placement.max_replicas
    writers = {}
    for mount in mounts:
        name = resolve_volume_name(mount, template, service.id, 1) or mount.source
        task_count = _max_concurrent_tasks(service)
        # Only replica 1 uses the plain name. `warn_replica_storage` reports what the replicas do share.
        if has_replica_volumes(snapshot, template):
            task_count = min(task_count, 1)
        # Unless tasks are pinned to the volume, each node has a separate volume with this name.
        if max_per_node and name not in pinned_volumes and (mount.type == "bind" or is_local_volume(mount)):
            task_count = min(task_count, max_per_node)
        writers[name] = task_count
    return writers


def _is_shareable(mount: Mount) -> bool:
    """Return True for a writable mount whose source is the same for all tasks.

    System paths, such as sockets, are excluded.
    """
    if mount.read_only or not mount.source or _PER_TASK_TEMPLATE.search(mount.source):
        return False
    if mount.type == "bind":
        return not sticky_path_error(mount.source.rstrip("/"))
    return mount.type == "volume"


def _max_concurrent_tasks(service: Service) -> int:
    """Return the maximum number of concurrent tasks (per node for a global service)."""
    spec, autoscale = service.spec, service.extensions.autoscale
    if (job := spec.mode.replicated_job) is not None:
        return min(job.max_concurrent or 1, job.total_completions or job.max_concurrent or 1)
    if service_mode(spec) is not Mode.REPLICATED:
        return 1
    # Use the replica count saved at stop, so that starting the service does not count as adding writers.
    replicas = replica_count(as_started(spec))
    return max(replicas, autoscale.max) if replicas and autoscale is not None else replicas


def _count_other_writers(snapshot: Snapshot, service: Service, name: str) -> int:
    """Count the writers in other services. Jobs, such as backups and migrations, are exempt."""
    if service_mode(service.spec) in _JOB_MODES:
        return 0
    others = (snapshot.services[other] for other in snapshot.indexes.mount_users.get(name, ()))
    return sum(
        _count_writers(snapshot, other).get(name, 0)
        for other in others
        if other.id != service.id
        and service_mode(other.spec) not in _JOB_MODES
        and not _is_shared_by_design(service, other, name)
    )


def _is_shared_by_design(service: Service, other: Service, name: str) -> bool:
    """Return True if one file gives both services the volume, unless both keep a database in it."""
    stack = service.spec.labels.get(STACK_LABEL)
    if not stack or stack != other.spec.labels.get(STACK_LABEL):
        return False
    first, second = (item.spec.task_template.container for item in (service, other))
    images = {item.short_image.partition(":")[0] for item in (first, second)}
    are_servers = all(recognize_database(item).gets(Protection.WARN_IN_ONE_FILE) for item in (first, second))
    if len(images) > 1 and not are_servers:
        return True  # a backup tool or a data container
    own = [item for item in list_served_directories(service.spec) if item.source == name]
    return not any(item.overlaps(one) for item in list_served_directories(other.spec) for one in own)


def _format_warning(service: Service, name: str, own_writers: int, other_writers: int) -> str:
    others_note = f" ({other_writers} from other services)" if other_writers else ""
    if own_writers == 1:
        hint = "Use a read-only mount in services that do not need write access"
    elif is_host_path(name):
        hint = "Run a single task, or use a read-only mount"
    else:
        hint = (
            "Run a single task, use a read-only mount, or give each task a new, empty volume by adding "
            "{{.Task.Slot}} to the volume name (`name:` in a Compose or stack file)"
        )
    return (
        f"service {service.spec.name}: {own_writers + other_writers} tasks{others_note} can write to "
        f"{describe_volume(name)} concurrently, which can corrupt a database. {hint}"
    )


def _format_copies_warning(service: Service, name: str, writers: int) -> str:
    return (
        f"service {service.spec.name}: {writers} tasks can write to {describe_volume(name)}, but each node "
        "has its own copy. Tasks on different nodes don't see each other's files, and those on one node "
        "write concurrently, which can corrupt a database. To share files, use a network volume such as NFS. "
        "To give each task its own data, use --stateful"
    )
