"""Emulates image mounts with volumes on engines that lack them or have a defect in them.

A placeholder container, which never starts, mounts a new volume over the image's directory, so the engine
populates the volume from the image. Tasks then mount that volume. The placeholder remains: it marks the
volume as complete and protects the volume and the image from pruning.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from shoal_common.api.images.images import DIRECTORY_IMAGE_SUBPATH, directory_image_tag
from shoal_common.api.specs import STACK_LABEL, Mount, VolumeOptions
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.create import get_prune_guard
from worker.engines.docker.responses import EngineApiError
from worker.engines.docker.versions import LIBPOD_PREFIX, EngineVersions
from worker.interfaces import RemovedExternally

IMAGE_MOUNT_API_VERSION = (1, 48)
"""First API version with native image mounts."""
_PREFIX = "shoal-folder-"


def _is_uploaded_directory(mount: Mount) -> bool:
    """Return True if the mount is a directory that the cluster distributed to this node as an image."""
    return (
        mount.type == "image" and mount.image_options is not None and bool(directory_image_tag(mount.source))
    )


def _get_file_name(mount: Mount) -> str:
    """Return the name of the file, if the mount is a single uploaded file."""
    return (
        mount.image_options.subpath.partition("/")[2]
        if mount.image_options and _is_uploaded_directory(mount)
        else ""
    )


def needs_emulation(versions: EngineVersions, mounts: Sequence[Mount]) -> bool:
    """Return True if the engine cannot mount these uploaded directories as images."""
    if not versions.supports(IMAGE_MOUNT_API_VERSION) or any(map(_get_file_name, mounts)):
        return True
    if versions.release_numbers < (29,):
        # A mount's layer is named after the container and the image, so a second mount collides with it.
        sources = [mount.source for mount in mounts if _is_uploaded_directory(mount)]
        return len(set(sources)) < len(sources)
    # The name also includes the target, in hexadecimal, and exceeds the maximum length of a file name.
    return versions.release_numbers < (29, 1, 4)


def _volume_name(mount: Mount) -> str:
    """Return the name shared by the volume and its placeholder container."""
    return f"{_PREFIX}{directory_image_tag(mount.source)}"


async def emulate_image_mounts(client: EngineClient, mounts: Sequence[Mount]) -> tuple[Mount, ...]:
    """Replace uploaded-directory mounts with volume mounts, populating any missing volumes."""
    result = []
    for mount in mounts:
        if not _is_uploaded_directory(mount):
            result.append(mount)
            continue
        if not await _container_exists(client, _volume_name(mount)):
            await _populate_volume(client, mount)
        if (await client.get_versions()).is_podman:
            await _copy_up_on_podman(client, _volume_name(mount))
        # If the directory is empty, the engine must not populate it from the task's image.
        options = VolumeOptions(no_copy=True)
        if name := _get_file_name(mount):
            options = replace(options, subpath=name, labels={DIRECTORY_LABEL: name})
        volume = replace(
            mount,
            read_only=True,
            type="volume",
            source=_volume_name(mount),
            image_options=None,
            volume_options=options,
        )
        result.append(volume)
    return tuple(result)


async def verify_emulated_mounts(client: EngineClient, mounts: Sequence[Mount]) -> None:
    """Raise RemovedExternally if a volume was pruned concurrently, so that the task would mount an empty
    volume.
    """
    for mount in mounts:
        if _is_uploaded_directory(mount) and not await _container_exists(client, _volume_name(mount)):
            raise RemovedExternally(
                f"directory {mount.target} was removed while the container was being created"
            )


async def _container_exists(client: EngineClient, name: str) -> bool:
    reply = await client.request("GET", f"/containers/{quote_path_segment(name)}/json")
    return reply.ok


async def _populate_volume(client: EngineClient, mount: Mount) -> None:
    """Create the volume and populate it from the image."""
    name = _volume_name(mount)
    # An interrupted attempt may have left a partial volume. A volume in use is complete and is not deleted.
    await client.request("DELETE", f"/volumes/{quote_path_segment(name)}")
    volume = {"Type": "volume", "Source": name, "Target": f"/{DIRECTORY_IMAGE_SUBPATH}"}
    body = {
        "Image": mount.source,
        # A command is required even though the container never starts.
        "Cmd": ["-"],
        "HostConfig": {"Mounts": [volume], "NetworkMode": "none"},
    }
    try:
        await client.request_checked("POST", "/containers/create", query={"name": name}, json=body)
    except EngineApiError as error:
        if error.status != 409:  # 409: another task on this node created it concurrently
            raise


async def _copy_up_on_podman(client: EngineClient, name: str) -> None:
    """Podman populates a volume only when it initializes a container. The placeholder then fails."""
    path = f"{LIBPOD_PREFIX}/volumes/{quote_path_segment(name)}/json"
    # Also waits for a copy that another task has begun.
    reply = await client.request("POST", f"{LIBPOD_PREFIX}/containers/{quote_path_segment(name)}/init")
    if "copy" in reply.message or (await client.request_checked("GET", path)).json().get("NeedsCopyUp"):
        await _remove_container(client, name)
        raise reply.error


async def remove_unused_mount_volumes(client: EngineClient) -> None:
    """Remove the emulation volumes that no container mounts.

    They are recreated from the image on demand. `verify_emulated_mounts` detects a race with container
    creation.
    """
    reply = await client.request("GET", "/containers/json", query="all=1")
    containers = reply.json() if reply.ok else ()
    placeholders, used = set[str](), set[str]()
    for container in containers:
        names = {name.removeprefix("/") for name in container.get("Names") or ()}
        if matching := {name for name in names if name.startswith(_PREFIX)}:
            placeholders |= matching
        else:
            used |= {mount.get("Name", "") for mount in container.get("Mounts") or ()}
    for name in sorted(placeholders - used):
        await _remove_container(client, name)
        await client.request("DELETE", f"/volumes/{quote_path_segment(name)}")


# -- volume seeding ------------------------------------------------------------------------------------------
async def seed_volume(client: EngineClient, name: str, image: str, stack: str) -> None:
    """Create a stack volume, populate it from an uploaded directory's image, then remove the image.

    A non-empty volume keeps its contents. A marker container exists while seeding is in progress, so that
    partial contents from an interrupted attempt are not mistaken for data.
    """
    marker, filler = f"shoal-filling-{name}", f"shoal-filler-{name}"
    body = {"Image": image, "Cmd": ["-"], "HostConfig": {"NetworkMode": "none"}}
    if await _container_exists(client, marker):
        await _remove_container(client, filler)
        await client.request_checked("DELETE", f"/volumes/{quote_path_segment(name)}")
    else:
        await client.request_checked("POST", "/containers/create", query={"name": marker}, json=body)
    options = get_prune_guard(await client.get_versions())
    volume = {"Name": name, "Labels": {STICKY_LABEL: "true", STACK_LABEL: stack}, "DriverOpts": options}
    await client.request_checked("POST", "/volumes/create", json=volume)
    mount = {"Type": "volume", "Source": name, "Target": f"/{DIRECTORY_IMAGE_SUBPATH}"}
    body = {**body, "HostConfig": {"Mounts": [mount], "NetworkMode": "none"}}
    await client.request_checked("POST", "/containers/create", query={"name": filler}, json=body)
    # Creating the container populated the volume.
    await _remove_container(client, filler)
    # Remove the marker before any task writes to the volume, or a retry would delete that data.
    await client.request_checked("DELETE", f"/containers/{marker}")
    await client.request("DELETE", f"/images/{image}")


async def _remove_container(client: EngineClient, container: str) -> None:
    await client.request("DELETE", f"/containers/{quote_path_segment(container)}", query="force=1")
