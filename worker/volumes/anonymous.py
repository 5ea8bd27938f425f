"""Named volumes for the paths that an image declares with VOLUME. No I/O.

The engine would create a new volume for each container and remove it with the container. In a Compose
project, a stateful service or a database, the volume belongs to the replica, so it is named before the
container is created. See `manager.data.replicas`.
"""

import posixpath
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.services.replicas import anonymous_volume_name
from shoal_common.api.specs import STACK_LABEL, Mount, VolumeOptions
from shoal_common.api.storage.database_products import is_auxiliary_volume
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL
from worker.interfaces import ContainerPlan


def with_image_volumes(
    plan: ContainerPlan, task: AssignedTask, image_volumes: Iterable[str]
) -> tuple[ContainerPlan, Mapping[str, str]]:
    """Add a volume mount for each image VOLUME path that the plan does not mount, and name unnamed volumes.

    Returns the new plan and the container's anonymous volume names, keyed by mount target.
    """
    inherited, replica = task.anonymous_volumes, str(task.slot or task.node_id)
    unnamed = {
        mount.target: anonymous_volume_name(task.service_name, replica, _normalize_target(mount.target))
        for mount in plan.spec.mounts
        if not mount.source and is_local_volume(replace(mount, source=mount.target))
    }
    own = [replace(mount, source=unnamed.get(mount.target, mount.source)) for mount in plan.spec.mounts]
    targets = [mount.target for mount in own]
    targets += (target for _, target, _ in plan.files)
    mounted = set(map(_normalize_target, targets))
    added = {
        target: inherited.get(target) or anonymous_volume_name(task.service_name, replica, target)
        for target in sorted(_collect_targets(task, image_volumes) - mounted)
    }
    stack = task.service_labels.get(STACK_LABEL)
    options = VolumeOptions(labels={**({STACK_LABEL: stack} if stack else {}), STICKY_LABEL: "true"})
    mounts = [
        Mount(type="volume", source=name, target=target, volume_options=options)
        for target, name in added.items()
    ]
    declared = {target: name for target, name in inherited.items() if target in mounted}
    declared |= {_normalize_target(target): name for target, name in unnamed.items()}
    return replace(plan, spec=replace(plan.spec, mounts=(*own, *mounts))), declared | added


def find_dropped_volumes(task: AssignedTask, image_volumes: Iterable[str]) -> Mapping[str, str]:
    """Return a database's inherited volumes by target if its container would mount none of them."""
    mounted = {_normalize_target(mount.target) for mount in task.spec.container.mounts}
    if not (mounted | _collect_targets(task, image_volumes)).isdisjoint(task.guarded_targets):
        return {}
    return {target: task.anonymous_volumes[target] for target in task.guarded_targets}


def _collect_targets(task: AssignedTask, image_volumes: Iterable[str]) -> set[str]:
    """Return the image's paths. A database whose image declares none for its data gets its product's."""
    targets = set(map(_normalize_target, image_volumes))
    if not (path := task.data_path) or not all(is_auxiliary_volume(target, path) for target in targets):
        return targets
    is_mounted = any(
        is_subpath(path, _normalize_target(mount.target)) for mount in task.spec.container.mounts
    )
    return targets if is_mounted else targets | {path}


def _normalize_target(path: str) -> str:
    """Normalize a mount target as engines do, since images may declare `/data/` or `data`."""
    return posixpath.normpath("/" + path.lstrip("/"))
