"""Converts a service's mounts to API format.

Named volumes are sticky: tasks run on the node that stores the volume. Compose preserves anonymous volumes
when it recreates a container, so they get a stable name derived from the service and mount target. That name
belongs to the first replica; the managers give each other replica its own volume
(`manager.data.replicas`).
"""

from collections.abc import Iterator, Mapping
from typing import Any

from shoal_common.api.storage.system_paths import is_system_path
from shoal_common.template.escaping import escape_template
from stack_specs.compose.model import Model, Mount, Service, Volume
from stack_specs.compose.swarm.host_paths import DOCKER_SOCKET, EMBEDDED_MOUNT
from stack_specs.compose.swarm.values import to_byte_count
from stack_specs.errors import FieldError, KeyPath
from stack_specs.mounts import build_tmpfs_body
from stack_specs.names import NAMESPACE_LABEL, anonymous_volume_name
from stack_specs.syntax.yaml_scalars import Json

STICKY_LABEL = "io.shoal.sticky"
"""Volume label that pins tasks to the node that stores the volume."""
SLOT_TEMPLATE = "{{.Task.Slot}}"
"""In a volume name, gives each replica its own volume. Valid Compose names never contain braces."""


def convert_mounts(model: Model, name: str, service: Service) -> Iterator[dict[str, Json]]:
    """Yield a service's mounts in API format, skipping files embedded as configs or secrets."""
    path: KeyPath = ("services", name)
    for index, mount in enumerate(service.volumes):
        if mount.type == EMBEDDED_MOUNT:
            continue
        yield convert_mount(model, name, mount, (*path, "volumes", index))
    for source in service.volumes_from:
        yield from _convert_volumes_from(model, source, (*path, "volumes_from"))
    for index, text in enumerate(service.tmpfs):
        try:
            yield dict(_as_mapping(build_tmpfs_body(text)))
        except ValueError as error:
            raise FieldError(
                (*path, "tmpfs", index), str(error), "use a format such as /run:size=64m,mode=1777"
            ) from error
    if service.use_api_socket:
        yield {"Type": "bind", "Source": DOCKER_SOCKET, "Target": DOCKER_SOCKET}


def iter_mounts(model: Model, name: str) -> Iterator[tuple[str, Mount]]:
    """Yield (declaring service, mount) for a service's mounts, following `volumes_from`."""
    service = model.services[name]
    for mount in service.volumes:
        yield name, mount
    for reference in service.volumes_from:
        other = reference.partition(":")[0]
        if other in model.services:
            yield from iter_mounts(model, other)


def _convert_volumes_from(model: Model, reference: str, path: KeyPath) -> Iterator[dict[str, Json]]:
    """Yield the mounts for a `volumes_from` entry such as `db` or `db:ro`."""
    name, _, access_mode = reference.partition(":")
    if name == "container":
        raise FieldError(path, f"{reference} is not part of this project", "mount its volume by name")
    for mount in convert_mounts(model, name, model.services[name]):
        yield {**mount, "ReadOnly": True} if access_mode == "ro" else mount


def convert_mount(model: Model, service: str, mount: Mount, path: KeyPath) -> dict[str, Json]:
    body: dict[str, Json] = {"Type": mount.type, "Target": escape_template(mount.target)}
    if mount.read_only:
        body["ReadOnly"] = True
    match mount.type:
        case "volume":
            body |= _volume_fields(model, service, mount, path)
        case "bind":
            body |= _bind_fields(mount)
        case "tmpfs":
            options = (
                {"SizeBytes": to_byte_count(mount.tmpfs.size), "Mode": mount.tmpfs.mode}
                if mount.tmpfs
                else {}
            )
            body["TmpfsOptions"] = {key: value for key, value in options.items() if value}
        case "image":
            body["Source"] = mount.source
            if mount.image is not None and mount.image.subpath:
                body["ImageOptions"] = {"Subpath": mount.image.subpath}
        case _:
            raise FieldError(
                (*path, "type"), f"mount type {mount.type} is not supported on a swarm", "use volume or bind"
            )
    return body


def _bind_fields(mount: Mount) -> dict[str, Json]:
    """Return the API fields of a bind mount.

    Only system paths are created on demand. If any other source is missing, its data is on another node or an
    unmounted disk, and the task must not start with an empty directory.
    """
    body: dict[str, Json] = {"Source": escape_template(mount.source)}
    options: dict[str, Json] = {}
    if is_system_path(mount.source) and (mount.bind is None or mount.bind.create_host_path):
        options["CreateMountpoint"] = True
    if mount.bind is not None and mount.bind.propagation:
        options["Propagation"] = mount.bind.propagation
    if mount.bind is not None and mount.bind.recursive == "disabled":
        options["NonRecursive"] = True
    return {**body, "BindOptions": options} if options else body


def _volume_fields(model: Model, service: str, mount: Mount, path: KeyPath) -> dict[str, Json]:
    """Return the API fields of a volume mount."""
    volume = model.volumes.get(mount.source, Volume())
    labels = {**volume.labels, **(mount.volume.labels if mount.volume else {})}
    if not volume.external:
        # `down -v` finds the project's volumes by this label.
        labels[NAMESPACE_LABEL] = model.name
    options: dict[str, Json] = {}
    # Such volumes may be reachable from every node, for example over NFS, so they are not sticky.
    if volume.driver_opts or volume.driver not in ("", "local"):
        options["DriverConfig"] = {"Name": volume.driver or "local", "Options": dict(volume.driver_opts)}
    else:
        labels.setdefault(STICKY_LABEL, "true")
    if mount.volume is not None and mount.volume.nocopy:
        options["NoCopy"] = True
    if mount.volume is not None and mount.volume.subpath:
        options["Subpath"] = mount.volume.subpath
    source = volume_name(model, service, mount)
    if "{{" in source.replace(SLOT_TEMPLATE, ""):
        raise FieldError(
            path, f"invalid volume name {source}", f"the only supported template is {SLOT_TEMPLATE}"
        )
    return {"Source": source, "VolumeOptions": {**options, "Labels": {**labels}}}


def volume_name(model: Model, service: str, mount: Mount) -> str:
    """Return the swarm-level name of a mounted volume."""
    volume = model.volumes.get(mount.source, Volume())
    return volume.name or anonymous_volume_name(model.name, service, mount.target)


def is_sticky(model: Model, mount: Mount) -> bool:
    """Return True if the mounted volume pins tasks to the node that stores it."""
    volume = model.volumes.get(mount.source, Volume())
    labels = {**volume.labels, **(mount.volume.labels if mount.volume else {})}
    return volume.driver in ("", "local") and not volume.driver_opts and labels.get(STICKY_LABEL) != "false"


def _as_mapping(value: Any) -> Mapping[str, Json]:
    assert isinstance(value, Mapping)
    return value
