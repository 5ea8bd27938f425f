"""The mounts whose data no backup of a primary copy includes, each with the reason. Pure."""

import enum
from collections.abc import Collection, Iterator

from manager.data.claims import is_automatic
from manager.data.mounts import (
    Reason,
    describe_data,
    get_sticky_label,
    resolve_host_path,
    resolve_volume_name,
)
from manager.data.pins import list_slots
from manager.data.replicas import get_replica_mounts, keeps_anonymous_volumes
from manager.data.volumes import get_slot_paths
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.objects import Service, Template, Volume
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import Mode, Mount, service_mode
from shoal_common.api.states import TaskState
from shoal_common.api.storage.databases import list_data_mounts
from shoal_common.api.storage.sticky_paths import is_subpath, is_system_path
from shoal_common.api.storage.system_paths import is_node_setting
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume


class Omission(enum.StrEnum):
    """Why cluster backups leave something out. Users see the values, and the store has some of them."""

    NOT_STICKY = "not sticky"
    SEVERAL_NODES = "separate copies on several nodes"
    NOT_LOCATED = "its node is unknown, because no task uses it"
    UNCONFIRMED = "a node that may have another copy did not answer"
    PER_NODE = "separate volume on each node"
    ANONYMOUS = "anonymous volume"
    HOST_PATH = "host path"
    UNSCHEDULED_PATH = "host path without a backup schedule"
    SINGLE_FILE = "single file on a host"
    NOT_CREATED = "no node has it yet"
    NOT_RESTORED = "not restored"
    TURNED_OFF = "backups are turned off"
    CACHE = "labeled as not sticky"
    TEMPORARY = "temporary files or a cache"
    READ_ONLY = "mounted read-only"
    SYSTEM_PATH = "system path"
    REMOTE = "stored by a volume driver or on a server"


def iter_writing_services(snapshot: Snapshot) -> Iterator[tuple[Service, Template]]:
    """Skip hooks and one-off containers, which use the volumes of their service."""
    for service in snapshot.services.values():
        if service.hook_run is None and RUN_OF not in service.spec.labels:
            yield service, snapshot.templates[service.id, service.template_version]


def list_distinct_slots(snapshot: Snapshot, service: Service, template: Template) -> Collection[int]:
    """Return the slots whose mounts can differ. Slot 0 stands for the tasks of a global service."""
    if service_mode(service.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB):
        return (0,)
    is_templated = any("{{" in mount.source for mount in template.spec.container.mounts)
    if is_templated or keeps_anonymous_volumes(snapshot, template, service.id):
        return {1, *(task.slot for task in snapshot.tasks_of(service.id).values())}
    return (1,)


def iter_uncovered_mounts(
    snapshot: Snapshot, service: Service, template: Template
) -> Iterator[tuple[str, Omission]]:
    """Yield the mounts that can never be pinned, and so never be backed up."""
    slot = min(list_distinct_slots(snapshot, service, template))
    mounts = get_replica_mounts(snapshot, template, (service.id, slot, ""))
    scratch = {
        data.mount.target
        for data in describe_data(snapshot, template, service.id, slot)
        if data.reason is Reason.SCRATCH and data.volume is None
    }
    for mount in mounts:
        if slot and _has_pinned_path(snapshot, service, template, mount):
            continue
        reason = _explain_mount(service, template, mount, slot)
        if (reason := reason or (Omission.TEMPORARY if mount.target in scratch else None)) is not None:
            name = resolve_volume_name(mount, template, service.id, slot) if slot else ""
            yield name or mount.source or f"{service.spec.name}:{mount.target}", reason
    # Only the nodes know which volumes an image declares.
    is_kept = slot and keeps_anonymous_volumes(snapshot, template, service.id)
    targets = {
        target
        for task in (() if is_kept else snapshot.tasks_of(service.id).values())
        for target in (*task.status.anonymous_targets, *task.status.anonymous_volumes)
    }
    for target in targets.difference(mount.target for mount in mounts):
        yield f"{service.spec.name}:{target}", Omission.ANONYMOUS


def _has_pinned_path(snapshot: Snapshot, service: Service, template: Template, mount: Mount) -> bool:
    """Return True if every replica finds the mount's host path in a primary copy, whose record tells more."""
    return bool(get_host_path(mount)) and all(
        any(
            is_subpath(resolve_host_path(mount, template, service.id, slot), path)
            for path in get_slot_paths(snapshot, template, service.id, slot)
        )
        for slot in list_slots(snapshot, service.id) or (1,)
    )


def _explain_mount(service: Service, template: Template, mount: Mount, slot: int) -> Omission | None:
    if mount.type == "bind":
        if is_node_setting(mount.source):
            return None
        if is_system_path(mount.source):
            return Omission.SYSTEM_PATH
        return Omission.READ_ONLY if mount.read_only else Omission.HOST_PATH
    # Other types keep nothing on a disk, or are images. Uploaded directories are saved as images.
    if mount.type not in ("volume", "cluster") or directory_image_tag(mount.source):
        return None
    is_varying = not slot or not resolve_volume_name(mount, template, service.id, slot)
    reasons = {
        Omission.REMOTE: bool(mount.source) and not is_local_volume(mount),
        Omission.READ_ONLY: mount.read_only,
        Omission.CACHE: get_sticky_label(mount) == "false",
        Omission.ANONYMOUS: not mount.source,
        Omission.PER_NODE: is_varying,
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def find_other_copies(snapshot: Snapshot, volume: Volume) -> Iterator[Id]:
    """Yield the nodes on which tasks write to copies of their own. Backups have the primary copy."""
    for service_id in snapshot.indexes.mount_users.get(volume.id, ()) if is_automatic(volume) else ():
        mounts = list_data_mounts(snapshot.services[service_id].spec.task_template.container)
        if any(mount.source == volume.id and get_sticky_label(mount) != "false" for mount in mounts):
            running = (
                task for task in snapshot.tasks_of(service_id).values() if task.state is TaskState.RUNNING
            )
            yield from {task.node_id for task in running} - {volume.primary_node}
