"""What the store knows about whether a stale copy may be removed. Pure.

`manager.volumes.separation` asks the nodes, and `manager.volumes.monitor` records the result.
"""

from manager.data.copies import is_copy_on
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Volume
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volumes import Separation


def get_separation(snapshot: Snapshot, volume: Volume, node: Node) -> Separation:
    """Return whether the node's stale copy is known to be separate from the live data."""
    if not volume.primary_node:
        return Separation.SEPARATE
    for copy in volume.stale_copies:
        if is_copy_on(snapshot, copy, node) and copy.compared_with == volume.primary_node:
            return copy.separation
    # Only volumes of the local driver are pinned, and each engine has its own directory for those.
    return Separation.UNKNOWN if is_host_path(volume.id) else Separation.SEPARATE
