"""Make bind-mounted project directories available on the nodes.

A read-only directory is packed into an image, which nodes copy from each other. Ownership, modes and links
are preserved. The tag is a content hash, so an unchanged directory causes no upload and no task restart.
Hashing is separate from uploading, so a preview writes nothing.

A directory is not uploaded if it is too large or a service writes to any part of it.
"""

from __future__ import annotations

import os
import re
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import IO, TYPE_CHECKING

from msgspec.structs import replace

from client import inputs
from client.connection.client import Json, get_or_none, iter_json_stream
from client.context import ClientContext
from client.errors import ApiError, CliError
from client.images.pull_push import push_to_nodes
from client.util.humanize import parse_rfc3339
from cluster.api.images import DIRECTORY_IMAGE_LABEL, DIRECTORY_IMAGE_PREFIX, DIRECTORY_IMAGE_SUBPATH
from cluster.api.sticky_paths import is_subpath
from cluster.text.humanize import format_count
from compose_specs.model import ImageOptions, Model, Mount, Volume, VolumeOptions
from compose_specs.project import Project
from deploy.data import DIRECTORY_LABEL
from stack_specs.plan_note import PlanNote

if TYPE_CHECKING:
    import tarfile

MAX_UPLOAD_BYTES = 100 * 1024 * 1024
"""Maximum size of an uploaded directory."""
MAX_SCANNED_FILES = 5_000
"""Maximum number of files per directory to check for modifications."""
_VOLUME_INFIX = "_folder-"
"""Separates the project name from the path in a directory volume's name."""
_CHUNK_SIZE = 1 << 16
_INVALID_NAME_CHARS = re.compile(r"[^a-z0-9]+")


class DirectoryArchive:
    """A directory packed into a temporary file, so that the upload matches the hash that was planned."""

    def __init__(self, owner: str, path: str) -> None:
        """`owner` is the project or volume that the image is named after. Raises CliError."""
        import tempfile  # noqa: PLC0415 - lazy import

        self.owner, self.path = owner, path
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - closed with this object
        weakref.finalize(self, self._file.close)
        # Volume names allow characters that image names do not.
        repository = DIRECTORY_IMAGE_PREFIX + _INVALID_NAME_CHARS.sub("-", owner).strip("-")
        self.image = f"{repository}:{archive_directory(path, self._file)}"

    def iter_chunks(self) -> Iterator[bytes]:
        self._file.seek(0)
        return iter(lambda: self._file.read(_CHUNK_SIZE), b"")


def hash_directories(project: Project) -> tuple[Project, list[DirectoryArchive], list[PlanNote]]:
    """Pack the read-only directories without uploading them.

    Returns the project with image mounts, the archives for `upload_directory`, and plan notes.
    """
    archives, notes = [], []
    for path in find_uploaded_directories(project):
        archives.append(DirectoryArchive(project.model.name, path))
        text = f"{path} is uploaded with the project; run `shoal up` again to apply local changes"
        notes.append(PlanNote(path=("volumes",), text=text))
    images = {archive.path: archive.image for archive in archives}
    services = {}
    for name, service in project.model.services.items():
        mounts = tuple(_to_image_mount(mount, images) for mount in service.volumes)
        services[name] = replace(service, volumes=mounts)
    return replace(project, model=replace(project.model, services=services)), archives, notes


def find_uploaded_directories(project: Project) -> Iterator[str]:
    """Yield the directories that become images."""
    for path in find_read_only_directories(project.model, project.directory):
        inputs.track(inputs.TREE, path)
        # Large directories stay in place, and their services are pinned to that node.
        if _measure_directory(path) <= MAX_UPLOAD_BYTES:
            yield path


def _to_image_mount(mount: Mount, images: dict[str, str]) -> Mount:
    if mount.type != "bind" or mount.source not in images:
        return mount
    options = ImageOptions(subpath=DIRECTORY_IMAGE_SUBPATH)
    return Mount(
        type="image", source=images[mount.source], target=mount.target, read_only=True, image=options
    )


def find_read_only_directories(model: Model, directory: str) -> Iterator[str]:
    """Yield the project directories that no service writes to, even through an overlapping path."""
    read_only, writable = dict[str, None](), list[str]()
    for service in model.services.values():
        for mount in service.volumes:
            if mount.type == "bind" and mount.read_only:
                read_only[mount.source] = None
            elif mount.type == "bind":
                writable.append(mount.source)
    for path in (*read_only, *writable):
        inputs.track(inputs.KIND, path)
    for path in read_only:
        if _is_in_directory(path, directory) and os.path.isdir(path) and not _overlaps(path, writable):
            yield path


def _overlaps(path: str, others: Iterable[str]) -> bool:
    """Return True if any of `others` equals, contains or is inside `path`."""
    real = os.path.realpath(path)
    for other in map(os.path.realpath, others):
        if os.path.commonpath((real, other)) in (real, other):
            return True
    return False


def _measure_directory(root: str) -> int:
    """Return the total file size in bytes, stopping early once it exceeds MAX_UPLOAD_BYTES."""
    size = 0
    for directory, _, names in os.walk(root):
        for name in names:
            size += os.lstat(os.path.join(directory, name)).st_size
        if size > MAX_UPLOAD_BYTES:
            break
    return size


# -- writable directories ------------------------------------------------------------------------------------
def resolve_writable_directories(
    session: ClientContext, project: Project, services: Mapping[str, Json], local_node_id: str
) -> Project:
    """Return the project with writable directories mapped to their locations in the swarm.

    When first deployed from a node, they stay in the project directory. From any other host they become
    volumes, because tasks cannot reach them. Later deploys reuse that location, wherever they run.
    `local_node_id` is empty if this host is not a node.
    """
    names = get_directory_volume_names(project)
    if not names:
        return project
    swarm_volumes = session.client.list("/shoal/volumes")
    remote_paths = find_remote_paths(project, names, swarm_volumes, local_node_id)
    names = select_directory_volumes(project, swarm_volumes, local_node_id)
    project = _with_bind_sources(project, remote_paths)
    model = project.model
    if not names:
        return project

    volumes, changed = dict(model.volumes), {}
    for key, service in model.services.items():
        deployed = services.get(f"{model.name}_{key}")
        changed[key] = replace(
            service, volumes=tuple(_to_volume_mount(mount, names, key, deployed) for mount in service.volumes)
        )
    for path, name in names.items():
        volumes[name] = Volume(name=name, labels={DIRECTORY_LABEL: os.path.relpath(path, project.directory)})
    return replace(project, model=replace(model, services=changed, volumes=volumes))


def select_directory_volumes(
    project: Project, volumes: Collection[Json], local_node_id: str
) -> dict[str, str]:
    """Map the project directories that are stored in volumes, unless they become images, to volume names."""
    names = get_directory_volume_names(project)
    remote_paths = find_remote_paths(project, names, volumes, local_node_id)
    with_data = {volume["Name"] for volume in volumes if volume.get("HasData")}
    return {
        path: name
        for path, name in names.items()
        # A single file is deployed as a config and needs no volume.
        if path not in remote_paths and (name in with_data or not local_node_id) and not _is_file(path)
    }


def find_unsynced_edits(
    project: Project, resolved: Project, services: Mapping[str, Json], seeded: Collection[str]
) -> Iterator[PlanNote]:
    """Yield notes about locally modified files whose live data is elsewhere in the swarm.

    The files are not copied: containers may have changed the same files, and a fresh clone makes every file
    look new. `resolved` is the result of `resolve_writable_directories`. `seeded` lists the volumes that this
    deploy seeds.
    """
    seen: set[str] = set()
    for name, service in project.model.services.items():
        deployed = services.get(f"{project.model.name}_{name}")
        since = 0.0
        if deployed is not None:
            since = parse_rfc3339(deployed["UpdatedAt"]).timestamp()
        for mount, resolved_mount in zip(service.volumes, resolved.model.services[name].volumes, strict=True):
            if mount.source == resolved_mount.source or resolved_mount.source in seeded:
                continue
            # Report a shared directory only once.
            if mount.source in seen:
                continue
            seen.add(mount.source)
            count = _count_modified_files(mount.source, since)
            if count and deployed is None:
                # With no deployed service, there is no timestamp to compare against.
                text = (
                    f"ignoring {format_count(count, 'file')} in {mount.source}: the live data is stored "
                    "elsewhere in the cluster. Upload newer files with `shoal project cp`"
                )
                yield PlanNote(path=("services", name, "volumes"), text=text)
            elif count:
                text = (
                    f"{format_count(count, 'file')} in {mount.source} changed locally, but the live data is "
                    "stored elsewhere in the cluster. Upload the changes with `shoal project cp` or `up "
                    "--watch`"
                )
                yield PlanNote(path=("services", name, "volumes"), text=text)


def _count_modified_files(root: str, since: float) -> int:
    """Count the files modified after `since`, checking at most MAX_SCANNED_FILES."""
    inputs.track(inputs.TREE, root)
    paths = (os.path.join(directory, name) for directory, _, names in os.walk(root) for name in names)
    count = 0
    for path in islice(paths, MAX_SCANNED_FILES):
        with suppress(OSError):  # the file may have been removed
            count += os.lstat(path).st_mtime > since
    if count:
        inputs.mark_untracked()  # `since` advances with any change to the service
    return count


def find_remote_paths(
    project: Project, paths: Iterable[str], volumes: Iterable[Json], local_node_id: str
) -> dict[str, str]:
    """Map local project paths to their existing locations on other nodes.

    The project directory can differ between hosts. On the node that holds the data, the local path is used,
    as in Compose.
    """
    by_project_path = {
        volume["Beside"]: volume for volume in volumes if volume.get("Beside") and volume.get("Home")
    }
    remote_paths = {}
    for path in paths:
        project_path = f"{project.model.name}/{os.path.relpath(path, project.directory)}"
        for parent, volume in by_project_path.items():
            if is_subpath(project_path, parent) and volume["Home"]["NodeID"] != local_node_id:
                remote_paths[path] = volume["Name"] + project_path.removeprefix(parent)
    return remote_paths


def _with_bind_sources(project: Project, sources: Mapping[str, str]) -> Project:
    """Return the project with bind mount sources replaced according to `sources`."""
    services = {}
    for name, service in project.model.services.items():
        mounts = []
        for mount in service.volumes:
            if mount.type == "bind":
                source = sources.get(mount.source, mount.source)
            else:
                source = mount.source
            mounts.append(replace(mount, source=source))
        services[name] = replace(service, volumes=tuple(mounts))
    return replace(project, model=replace(project.model, services=services))


def get_directory_volume_names(project: Project) -> dict[str, str]:
    """Map each bind-mounted project path to the volume name used if nodes cannot reach the path."""
    names = {}
    for service in project.model.services.values():
        for mount in service.volumes:
            if mount.type == "bind" and _is_in_directory(mount.source, project.directory):
                relative_path = os.path.relpath(mount.source, project.directory)
                names[mount.source] = _format_volume_name(project.model.name, relative_path)
    return names


def _is_in_directory(path: str, directory: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


def _is_file(path: str) -> bool:
    inputs.track(inputs.KIND, path)
    return os.path.exists(path) and not os.path.isdir(path)


def _format_volume_name(project: str, path: str) -> str:
    """Return the volume name for a project directory, such as shop_folder-data."""
    return f"{project}{_VOLUME_INFIX}{re.sub(r'[^A-Za-z0-9_.]+', '-', path)}"


def _to_volume_mount(mount: Mount, names: Mapping[str, str], service: str, deployed: Json) -> Mount:
    """Convert a bind mount to a volume mount. Raises CliError if its data is at another path on a node."""
    if mount.type != "bind" or mount.source not in names:
        return mount
    container = {} if deployed is None else deployed["Spec"]["TaskTemplate"]["ContainerSpec"]
    for deployed_mount in container.get("Mounts") or ():
        if deployed_mount["Target"] != mount.target or deployed_mount["Type"] != "bind":
            continue
        if deployed_mount["Source"] == mount.source:
            return mount
        raise CliError(
            f"cannot mount local directory {mount.source}: service {service} stores its data in "
            f"{deployed_mount['Source']} on a node. Run the command on that node"
        )
    options = VolumeOptions(nocopy=True)  # like a bind mount, do not copy in the image's files
    name = names[mount.source]
    return Mount(type="volume", source=name, target=mount.target, read_only=mount.read_only, volume=options)


def seed_volume(session: ClientContext, name: str, path: str, node: str) -> None:
    """Create a volume on `node` from a local directory.

    If the directory is missing or empty, the first task creates the volume instead.
    """
    if not os.path.isdir(path) or not os.listdir(path):
        return
    archive = DirectoryArchive(name, path)
    upload_directory(session, archive)
    image = archive.image
    # The node's engine populates the volume from the image.
    push_to_nodes(session, image, [node], None)
    query = {"image": image, "stack": name.partition(_VOLUME_INFIX)[0]}
    session.client.post(f"/shoal/nodes/{node}/volumes/{name}/fill", None, query)
    with suppress(ApiError):  # already removed if the target is the connected node
        session.client.delete(f"/images/{image}")


# -- directory images ----------------------------------------------------------------------------------------
def upload_directory(session: ClientContext, archive: DirectoryArchive) -> None:
    """Import a directory as an image, unless the daemon already has it."""
    if get_or_none(session.client, f"/images/{archive.image}/json") is not None:
        return
    session.report_progress(f"Uploading {archive.path}")
    repository, _, tag = archive.image.rpartition(":")
    # The label lets deployments and `down` garbage-collect the image.
    label = f"LABEL {DIRECTORY_IMAGE_LABEL}={archive.owner}"
    query = {"fromSrc": "-", "repo": repository, "tag": tag, "changes": label}
    with session.client.stream(
        "/images/create", query, method="POST", body=archive.iter_chunks()
    ) as response:
        for message in iter_json_stream(response):
            if "error" in message:
                raise CliError(f"{archive.path}: {message['error']}")


def archive_directory(path: str, archive: IO[bytes]) -> str:
    """Write a directory to a tar archive and return the archive's hash.

    Entries are sorted by name. File mtimes are preserved, because web servers use them for cache validation.
    Sockets are skipped.
    """
    import hashlib  # noqa: PLC0415 - lazy import
    import tarfile  # noqa: PLC0415

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uname = entry.gname = ""
        # Zero directory mtimes, or any temporary file would change the hash.
        entry.mtime = 0 if entry.isdir() else int(entry.mtime)
        return entry

    with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
        try:
            tar.add(os.path.realpath(path), DIRECTORY_IMAGE_SUBPATH, filter=normalize)
        except OSError as error:
            raise CliError(f"cannot read {error.filename}: {error.strerror}") from error
    archive.seek(0)
    digest = hashlib.sha256()
    while chunk := archive.read(_CHUNK_SIZE):
        digest.update(chunk)
    return digest.hexdigest()[:24]
