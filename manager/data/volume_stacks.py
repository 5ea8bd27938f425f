"""The recorded owners of a volume, which decide who may access it. No I/O.

Engine labels are lost when a volume is moved or restored, so they are copied to its record. Owners are only
added: a volume that two stacks have used holds the data of both. See also
`shoal_common.api.stacks.volume_stacks`.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from manager.data.claims import get_stateful_owner
from manager.data.copy_records import list_copy_records
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Volume
from shoal_common.api.stacks.project_data import is_tree_volume
from shoal_common.api.stacks.volume_stacks import get_implied_stack, get_labeled_stack
from shoal_common.api.storage.volumes import STICKY_LABEL


def get_volume_stacks(snapshot: Snapshot, name: str) -> tuple[str, ...]:
    """Return the volume's stacks, sorted, apart from one that its name implies."""
    stacks = {node.description.volume_stacks.get(name, "") for node in snapshot.nodes.values()}
    stacks.update(stack for copy in list_copy_records(snapshot, name) for stack in copy.stacks)
    if (volume := snapshot.volumes.get(name)) is not None:
        stacks.update(volume.stacks)
        # An upload fills the volume before any task mounts it.
        if is_tree_volume(name, project := volume.project_path.partition(":")[0]):
            stacks.add(project)
    return tuple(sorted(stacks - {"", get_implied_stack(name)}))


def get_declared_labels(snapshot: Snapshot, name: str) -> Mapping[str, str]:
    """Return the labels that a service's mount gives the volume, unless they would add an owner."""
    owner = get_stateful_owner(snapshot, name)
    source = name if owner is None else name.removesuffix(f".{owner.slot}")
    owners = ("", *get_volume_stacks(snapshot, name))
    declared = (
        mount.labels
        for _, service in sorted(snapshot.services.items())
        for mount in service.spec.task_template.container.mounts
        if mount.source in (name, source) and mount.labels and get_labeled_stack(name, mount.labels) in owners
    )
    return next((labels for labels in declared if labels.get(STICKY_LABEL) != "false"), {})


def record_volume_stacks(snapshot: Snapshot, volume: Volume, more: Iterable[str] = ()) -> Volume:
    """Return the volume with all of its known stacks, and `more`, in its record."""
    stacks = {*get_volume_stacks(snapshot, volume.id), *more} - {get_implied_stack(volume.id)}
    return replace(volume, stacks=tuple(sorted(stacks)))
