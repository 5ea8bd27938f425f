"""The recorded owners of a volume, which decide who may access it. No I/O.

Engine labels are lost when a volume is moved or restored, so they are copied to its record. Owners are only
added: a volume that two stacks have used holds the data of both. See also `cluster.api.volume_stacks`.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.api.features import VOLUME_STACKS
from cluster.api.objects import Volume
from cluster.api.project_data import is_tree_volume
from cluster.api.volume_stacks import get_implied_stack
from manager.store.snapshot import Snapshot


def get_volume_stacks(snapshot: Snapshot, name: str) -> tuple[str, ...]:
    """Return the volume's stacks, sorted, apart from one that its name implies."""
    stacks = {node.description.volume_stacks.get(name, "") for node in snapshot.nodes.values()}
    if (volume := snapshot.volumes.get(name)) is not None:
        stacks.update(volume.stacks)
        # An upload fills the volume before any task mounts it.
        if is_tree_volume(name, project := volume.project_path.partition(":")[0]):
            stacks.add(project)
    return tuple(sorted(stacks - {"", get_implied_stack(name)}))


def record_volume_stacks(snapshot: Snapshot, volume: Volume, more: Iterable[str] = ()) -> Volume:
    """Return the volume with all of its known stacks, and `more`, in its record."""
    if snapshot.feature_level < VOLUME_STACKS.level:
        return volume
    stacks = {*get_volume_stacks(snapshot, volume.id), *more} - {get_implied_stack(volume.id)}
    return replace(volume, stacks=tuple(sorted(stacks)))
