"""Which mounts of a service are pinned without a label. Pure.

A service's only replica stays with its writable local volumes. So does each replica of a database, which also
stays with its host paths. See `manager.data.pins` for the effect.
"""

import re

from shoal_common.api.specs import ContainerSpec, Mode, Mount, ServiceSpec, service_mode
from shoal_common.api.storage.databases import has_one_replica, is_exempt, list_database_mounts
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL

_PROXY = re.compile(r"traefik|caddy(-.*)?")
"""Their volumes hold certificates that they can obtain again, and every site would wait with them."""
_NOT_REUSED = re.compile(r"\{\{(?:(?!\{\{)[^}])*\.(Node\.|Task\.(ID|Name))")
"""A volume name that differs for each node or task."""


def declines_pins(spec: ServiceSpec) -> bool:
    """Return True if the service fails over without its unlabeled volumes."""
    return is_exempt(spec) or bool(_PROXY.fullmatch(get_image_name(spec.task_template.container)))


def get_image_name(container: ContainerSpec) -> str:
    return container.short_image.partition(":")[0]


def list_kept_mounts(spec: ServiceSpec, container: ContainerSpec | None = None) -> list[Mount]:
    """Return the mounts that the service's replicas stay with, unless they turn out to be shared storage.

    `container` is that of an earlier version of the service. The caller excludes scheduled jobs.
    """
    container = container or spec.task_template.container
    if not container.mounts or service_mode(spec) is not Mode.REPLICATED or declines_pins(spec):
        return []
    data = list_database_mounts(spec, container)
    if not data and not has_one_replica(spec):
        return []
    return [mount for mount in container.mounts if mount in data or _holds_local_data(mount)]


def _holds_local_data(mount: Mount) -> bool:
    is_writable = is_local_volume(mount) and not mount.read_only
    return is_writable and mount.labels.get(STICKY_LABEL) != "false" and not _NOT_REUSED.search(mount.source)
