"""The volume mounts of one replica of a stateful service. Pure.

Each local named volume exists once per replica and is sticky. See `shoal_common.api.services.stateful` for
the names.
"""

import re

from msgspec.structs import replace

from shoal_common.api.services.stateful import replica_volume_name
from shoal_common.api.specs import Mount, VolumeOptions
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL

_VARYING_TEMPLATE = re.compile(r"\{\{(?:(?!\{\{)[^}])*\.(Task|Node)\b")


def has_varying_source(mount: Mount) -> bool:
    """Return True if a template gives the mount a different source for each slot, task or node."""
    return _VARYING_TEMPLATE.search(mount.source) is not None


def is_numbered_per_replica(mount: Mount) -> bool:
    """Return True if each replica of a stateful service appends its number to the mount's volume name."""
    return is_local_volume(mount) and not has_varying_source(mount)


def to_replica_mount(mount: Mount, slot: int) -> Mount:
    """Return the mount as the replica uses it. A volume that is labeled as not sticky stays so."""
    if not is_local_volume(mount):
        return mount
    options = mount.volume_options or VolumeOptions()
    return replace(
        mount,
        source=mount.source if has_varying_source(mount) else replica_volume_name(mount.source, slot),
        volume_options=replace(options, labels={STICKY_LABEL: "true", **options.labels}),
    )
