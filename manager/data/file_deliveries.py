"""Lookups for the volumes that hold a project's writable files.

See `shoal_common.api.storage.file_deliveries`. Pure.
"""

from collections.abc import Iterator, Mapping

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Volume
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.stacks.project_data import is_tree_volume
from shoal_common.api.storage.file_deliveries import DeliveryRequest, FileDelivery


def get_tree_versions(snapshot: Snapshot, revision: Revision | None) -> Mapping[str, str]:
    """Return the version of the files that a revision has in each volume."""
    if revision is None:
        return {}
    deployment = snapshot.deployments.get(revision.id)
    return {**(deployment.observed_trees if deployment else {}), **revision.trees}


def iter_tree_mounts(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield the volume and subpath of each mount of project files."""
    for mount in spec.task_template.container.mounts:
        if mount.type == "volume" and is_tree_volume(mount.source):
            yield mount.source, mount.volume_options.subpath if mount.volume_options else ""


def is_awaiting_files(volume: Volume | None) -> bool:
    return volume is not None and volume.delivery is not None and not volume.delivery.failed_at


def find_failed_delivery(snapshot: Snapshot, revision: Revision) -> str:
    """Return the error of a delivery that has failed since the revision was committed, or ""."""
    for name in revision.trees:
        delivery = snapshot.volumes[name].delivery if name in snapshot.volumes else None
        if delivery is not None and delivery.failed_at >= revision.version:
            return f"cannot update the files in volume {name}: {delivery.error}"
    return ""


def build_delivery_request(snapshot: Snapshot, volume: str, delivery: FileDelivery) -> DeliveryRequest:
    services = snapshot.services_of_stack(delivery.stack).values()
    mounts = {mount for service in services for mount in iter_tree_mounts(service.spec)}
    revisions = reversed(snapshot.revisions_of(delivery.stack))
    versions = (get_tree_versions(snapshot, revision).get(volume, "") for revision in revisions)
    return DeliveryRequest(
        version=delivery.version,
        upload=delivery.upload,
        mount_points=tuple(sorted(subpath for name, subpath in mounts if name == volume)),
        retained=tuple(dict.fromkeys(filter(None, versions))),
    )
