"""The order in which scaling down removes a stateless service's replicas. Pure.

Replicas that serve least go first. Among equals, the next one comes from the largest group of each placement
preference in turn, and then from the node with the most replicas, which reverses the scheduler's spread.
Ties go to the highest slot number. The first replica that stays with its data goes last.

If the replicas that remain stay with their data and can't serve yet, one that serves is kept until they do.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from manager.data.needs import has_numbered_data
from manager.data.pins import find_pinned_slot
from manager.data.replicas import get_project_id, keeps_anonymous_volumes
from manager.orchestrator.stops.primary_order import find_primary_slots
from manager.queries.availability.disruption import get_main_service
from manager.queries.availability.reserves import find_reserve, has_serving_task
from manager.queries.availability.serving import Serving, get_serving
from manager.queries.lifecycle.drift import is_node_schedulable
from manager.queries.lifecycle.waiting_replicas import find_data_node, waits_for_node
from manager.scheduler.requirements import get_spread_labels
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import get_node_attribute
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import Placement


class _Replica(NamedTuple):
    priority: tuple[int, ...]
    """Lower values are removed first, whatever the spread."""
    location: tuple[str, ...]
    """The groups that the replica belongs to, largest first."""
    slot: Slot


def get_replica_serving(snapshot: Snapshot, tasks: Iterable[Task]) -> Serving:
    """Return how far a slot serves. A sidecar counts as its main task, so that both lose the same slot."""
    mains = (snapshot.tasks.get(task.main_task_id or task.id) for task in tasks if task.is_desired)
    return max((get_serving(snapshot, main) for main in mains if main), default=Serving.NONE)


def sort_for_removal(
    snapshot: Snapshot, service: Service, slots: Mapping[Slot, tuple[Serving, Id]], canaries: Set[Slot]
) -> list[Slot]:
    """Return the slots in the order of removal, given how far each serves and on which node it runs."""
    main = get_main_service(snapshot, service)
    template = snapshot.templates[main.id, main.template_version]
    is_project = bool(get_project_id(snapshot, template))
    keeps_volumes = keeps_anonymous_volumes(snapshot, template, main.id)
    if keeps_volumes and has_numbered_data(snapshot, template, [(main.id, *slot[1:]) for slot in slots]):
        # `start` fills the lowest slots, so it would leave a higher replica's data behind.
        return sorted(slots, key=lambda slot: (slot in canaries, -slot[1]))
    labels = get_spread_labels(template.spec.placement or Placement())

    def locate(node_id: Id) -> tuple[str, ...]:
        node = snapshot.nodes.get(node_id)
        groups = tuple((node and get_node_attribute(label, node)) or "" for label in labels)
        # As in Compose, a project's replicas keep consecutive numbers where nothing else matters.
        return groups if is_project else (*groups, node_id)

    locations = {node_id: locate(node_id) for node_id in {node_id for _, node_id in slots.values()}}
    primaries = find_primary_slots(snapshot, service)
    reserve = find_reserve(snapshot, service.id)
    # The reserve ends with its slot.
    kept = {slot_of(reserve)} if reserve and not has_serving_task(snapshot, service) else primaries
    pinned = find_pinned_slot(snapshot, main)
    replicas = [
        _Replica(
            (slot[1] == pinned, slot in kept, serving, slot in canaries, bool(node_id)),
            locations[node_id],
            slot,
        )
        for slot, (serving, node_id) in slots.items()
    ]
    return [replica.slot for replica in _interleave(replicas, 0)]


def find_last_serving(
    snapshot: Snapshot, service: Service, slots: Mapping[Slot, tuple[Serving, Id]], surplus: Sequence[Slot]
) -> Slot | None:
    """Return the surplus slot that must keep serving, because the remaining replicas wait for their data.

    `surplus` is in the order of removal.
    """
    remaining = slots.keys() - set(surplus)
    if any(slots[slot][0] >= Serving.PARTIAL for slot in remaining):
        return None
    running = (slot for slot in reversed(surplus) if slots[slot][1] and slots[slot][0] > Serving.NONE)
    if (last := max(running, key=lambda slot: slots[slot][0], default=None)) is None:
        return None
    is_needed = any(_waits_regardless(snapshot, service, slot[1], slots[last][1]) for slot in remaining)
    return last if is_needed else None


def _waits_regardless(snapshot: Snapshot, service: Service, slot: int, node_id: Id) -> bool:
    """Return True if the replica stays with its data, and stopping another on this node wouldn't help it.

    On the data's node, the other replica may have the room, port or lock that this one needs.
    """
    if waits_for_node(snapshot, service, slot):
        return True
    data_node = find_data_node(snapshot, service, slot)
    return bool(data_node) and (data_node != node_id or not is_node_schedulable(snapshot.nodes[node_id]))


def _interleave(replicas: list[_Replica], level: int) -> list[_Replica]:
    """Order each group of this level, and merge them so that the group with the most left goes next."""
    if len(replicas) < 2 or level == len(replicas[0].location):
        return sorted(replicas, key=lambda replica: (replica.priority, -replica.slot[1]))
    groups: dict[str, list[_Replica]] = {}
    for replica in replicas:
        groups.setdefault(replica.location[level], []).append(replica)
    turns = sorted(
        (replica.priority, removed - len(group), -replica.slot[1], replica)
        for group in groups.values()
        for removed, replica in enumerate(_interleave(group, level + 1))
    )
    return [turn[-1] for turn in turns]
