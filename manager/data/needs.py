"""What a version's mounts need from a node, and whether they rule out a second task. Pure.

These questions concern a template as a whole, and need no slot or record. They err on the side of data: any
volume or host path may be shared, or be the only copy.
"""

from collections.abc import Iterable
from posixpath import normpath

from msgspec.structs import replace

from manager.data.external_volumes import is_on_shared_storage
from manager.data.mounts import get_sticky_label, resolve_volume_name
from manager.data.replicas import get_anonymous_volumes
from manager.data.volumes import has_local_volumes
from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.objects import Service, Template
from shoal_common.api.services.stateful_mounts import to_replica_mount
from shoal_common.api.specs import ContainerSpec, Mount, ServiceSpec
from shoal_common.api.storage.volume_options import is_local_volume

_NETWORK_FS_TYPES = frozenset({"nfs", "nfs4", "cifs"})
"""Filesystem types that make a `local` volume a network mount."""


def has_mounts(container: ContainerSpec) -> bool:
    return bool(container.mounts)


def has_named_volumes(container: ContainerSpec) -> bool:
    return any(mount.type == "volume" and mount.source for mount in container.mounts)


def has_writable_mounts(template: Template) -> bool:
    """Return True if the template has a writable volume or bind mount."""
    mounts = template.spec.container.mounts
    return any(mount.type in ("volume", "bind") and not mount.read_only for mount in mounts)


def writes_lasting_data(template: Template) -> bool:
    return any(map(_may_hold_data, template.spec.container.mounts))


def keeps_data_on_node(template: Template) -> bool:
    binds = (mount for mount in template.spec.container.mounts if mount.type == "bind")
    return has_local_volumes(template) or any(map(_may_hold_data, binds))


def _may_hold_data(mount: Mount) -> bool:
    """Return True for a writable mount that outlives its task. Any volume or host path may be shared."""
    if mount.read_only or not mount.source or mount.type in ("tmpfs", "image"):
        return False
    is_cache = is_local_volume(mount) and get_sticky_label(mount) == "false"
    return not is_cache and not mount.source.endswith(".sock")


def has_numbered_data(snapshot: Snapshot, template: Template, slots: Iterable[Slot]) -> bool:
    """Return True if each replica has volumes that only its slot finds again."""
    return any(".Task.Slot" in mount.source for mount in template.spec.container.mounts) or any(
        get_anonymous_volumes(snapshot, template, slot) for slot in slots
    )


def has_node_local_data(spec: ServiceSpec) -> bool:
    """Return True if the service's tasks store data that is only available on their node."""
    return any(map(_is_node_local, spec.task_template.container.mounts))


def has_only_shared_data(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service's nodes have reported that its host paths and volumes are on shares."""
    tasks = snapshot.tasks_of(service.id).values()
    return all(
        any(is_on_shared_storage(snapshot, task, task.node_id, mount) for task in tasks)
        for mount in filter(_is_node_local, service.spec.task_template.container.mounts)
    )


def _is_node_local(mount: Mount) -> bool:
    """Return True if the mount is a named local volume or a writable bind mount.

    Bind-mounted sockets are excluded, because they exist on every host.
    """
    if mount.type == "bind":
        return not mount.read_only and not mount.source.endswith(".sock")
    if mount.type != "volume" or not mount.source:
        return False
    driver = mount.driver
    return driver is None or (
        driver.name in ("", "local") and driver.options.get("type", "") not in _NETWORK_FS_TYPES
    )


def find_bind_source(template: Template) -> str:
    """Return the source of the first bind mount, or "". Sockets are skipped because every host has them."""
    for mount in template.spec.container.mounts:
        if mount.type == "bind" and not mount.source.endswith(".sock"):
            return mount.source
    return ""


def list_mount_targets(container: ContainerSpec) -> list[str]:
    return [normpath(mount.target) for mount in container.mounts]


def list_volume_drivers(container: ContainerSpec) -> list[str]:
    """Return the volume plugins that a node must have."""
    drivers = (mount.driver for mount in container.mounts if mount.type == "volume")
    return [driver.name for driver in drivers if driver is not None and driver.name not in ("", "local")]


def list_mounted_images(container: ContainerSpec) -> list[str]:
    """Return the images that the container mounts, including those that hold an uploaded directory."""
    mounts = container.mounts
    return [mount.source for mount in mounts if mount.type == "image" or directory_image_tag(mount.source)]


def resolve_hook_mounts(service: Service) -> tuple[Mount, ...]:
    """Return the service's mounts with volume name templates expanded for slot 1.

    Otherwise a name such as `{{.Service.Name}}-data` would resolve to a different, empty volume in the job.
    The hooks of a stateful service use replica 1's volumes, and pin them if they are new.
    """
    template = build_task_template(service.spec, service.extensions)
    mounts = template.spec.container.mounts
    if template.stateful:
        mounts = tuple(to_replica_mount(mount, 1) for mount in mounts)
    return tuple(
        replace(mount, source=resolve_volume_name(mount, template, service.id, 1) or mount.source)
        for mount in mounts
    )
