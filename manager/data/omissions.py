"""The mounts whose data backups leave out, each with the reason. Pure."""

import enum
from collections.abc import Collection, Iterable, Iterator

from manager.data.external_volumes import get_volume_kind
from manager.data.mounts import (
    DataMount,
    Reason,
    Storage,
    describe_data,
    get_sticky_label,
    resolve_host_path,
    resolve_volume_name,
)
from manager.data.pins import list_slots
from manager.data.replicas import get_replica_mounts, keeps_anonymous_volumes
from manager.data.volumes import get_slot_paths
from manager.store.snapshot import Snapshot
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.objects import Service, Template
from shoal_common.api.reports import VolumeKind
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import Mode, Mount, service_mode
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.scratch_mounts import is_scratch
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath, is_system_path
from shoal_common.api.storage.system_paths import is_node_setting
from shoal_common.api.storage.system_paths import is_system_path as exists_on_every_node
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volume_options import get_host_path


class Omission(enum.StrEnum):
    """Why cluster backups leave something out. Users see the values, and the store has some of them."""

    NEEDS_UPGRADE = "not pinned, which needs Shoal 3.0 on all nodes"
    NO_BACKUP = "no backup of this copy"
    NOT_LOCATED = "its node is unknown, because no task uses it"
    UNCONFIRMED = "a node that may have it did not answer"
    ANONYMOUS = "anonymous volume"
    HOST_PATH = "host path"
    UNSCHEDULED_PATH = "host path without a backup schedule"
    SINGLE_FILE = "single file on a host"
    NOT_CREATED = "no node has it yet"
    NOT_RESTORED = "not restored"
    NODE_REMOVED = "its primary node was removed, and no replica waits for it"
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
    """Yield the mounts that the spec alone leaves out. A user may yet choose a host path."""
    slot = min(list_distinct_slots(snapshot, service, template))
    mounts = get_replica_mounts(snapshot, template, (service.id, slot, ""))
    described = {data.mount.target: data for data in describe_data(snapshot, template, service.id, slot)}
    for mount in mounts:
        if slot and _has_pinned_path(snapshot, service, template, mount):
            continue
        if (reason := _explain_mount(service, mount, described.get(mount.target))) is not None:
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


def _explain_mount(service: Service, mount: Mount, data: DataMount | None) -> Omission | None:
    if data is None:  # the other types keep nothing on a disk, or are images
        return Omission.REMOTE if mount.type == "cluster" else None
    # Uploaded directories are saved as images.
    if is_node_setting(mount.source) or directory_image_tag(mount.source):
        return None
    if reason := explain_unsaved_mount(service, data, is_scheduled=data.volume is not None):
        return reason
    if data.storage is Storage.REMOTE:
        return Omission.REMOTE
    if data.storage is Storage.VOLUME:
        return None
    return None if data.storage is Storage.HOST_PATH and is_saved_unasked(data) else Omission.HOST_PATH


def explain_unsaved_mount(service: Service, data: DataMount, *, is_scheduled: bool) -> Omission | None:
    """Return why the mount holds no data to back up. A schedule shows that temporary files matter."""
    mount, name = data.mount, data.name
    is_system = is_host_path(name) and (is_system_path(name) or exists_on_every_node(name))
    is_temporary = not (data.stays or data.is_database or is_scheduled)
    reasons = {
        Omission.SYSTEM_PATH: (is_system and not data.is_database)
        or (mount.type == "bind" and name.endswith(".sock")),
        Omission.READ_ONLY: mount.read_only,
        Omission.CACHE: get_sticky_label(mount) == "false",
        Omission.ANONYMOUS: data.reason is Reason.TASK_NAME,
        Omission.TEMPORARY: is_temporary and is_scratch(mount, service.spec.task_template.container),
    }
    return next((reason for reason, applies in reasons.items() if applies), None)


def is_saved_unasked(data: DataMount) -> bool:
    """Return True for a host path that holds a database, or that a named volume binds."""
    return data.is_database or data.mount.type == "volume"


def is_on_share(snapshot: Snapshot, copy: VolumeCopy, claims: Iterable[Claim]) -> bool:
    """Return True if the node reaches the copy through a driver or a shared filesystem."""
    kind = get_volume_kind(snapshot, copy.name, copy.primary_node)
    return kind not in (None, VolumeKind.PLAIN) or any(claim.share for claim in claims)
