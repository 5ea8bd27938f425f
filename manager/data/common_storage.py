"""Compares the mounts of two stacks' services. Pure."""

from collections.abc import Iterable, Iterator

from manager.data.mounts import DataMount, describe_service_data
from manager.data.omissions import Omission, explain_unsaved_mount, list_distinct_slots
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.storage.sticky_paths import PathIndex, is_host_path
from shoal_common.api.storage.volume_options import get_device


def get_mount_place(data: DataMount) -> tuple[str, str]:
    """Return the path in the container, and the part of the volume or recorded directory that is there."""
    mount = data.mount
    subpath = mount.volume_options.subpath if mount.volume_options else ""
    part = data.source.removeprefix(data.name) if is_host_path(data.source) else subpath
    return mount.target.rstrip("/"), part.strip("/")


def find_shared_storage(
    snapshot: Snapshot, writers: Iterable[Service], others: Iterable[Service]
) -> dict[str, str]:
    """Return the volumes and paths that `writers` write to and `others` mount, each with a writer's name.

    Equal names count on different nodes too, because either service may move.
    """
    theirs = PathIndex((key, data) for _, data in _iter_mounts(snapshot, others) for key in _list_keys(data))
    return {
        data.name: service.spec.name
        for service, data in _iter_mounts(snapshot, writers)
        if data.is_claimed and any(map(theirs.find_overlapping, _list_keys(data)))
    }


def _iter_mounts(snapshot: Snapshot, services: Iterable[Service]) -> Iterator[tuple[Service, DataMount]]:
    for service in services:
        template = snapshot.templates[service.id, service.template_version]
        for slot in list_distinct_slots(snapshot, service, template):
            for data in describe_service_data(snapshot, service, slot):
                if (
                    data.name
                    and explain_unsaved_mount(service, data, is_scheduled=True) is not Omission.SYSTEM_PATH
                ):
                    yield service, data


def _list_keys(data: DataMount) -> set[str]:
    """Two volumes with different names can have the same export of a server."""
    return {data.name, get_device(data.mount).rstrip("/")} - {""}
