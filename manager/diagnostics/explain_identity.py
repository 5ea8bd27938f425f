"""Explanations of why a stateful replica does not start. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from manager.controlapi.storage.rebuild import can_rebuild
from manager.data.volumes import format_node_name
from manager.orchestrator import dry_run
from manager.queries.availability.identity import find_lost_holders, is_on_down_node
from manager.queries.lifecycle.replica_starts import count_ordered_replicas, count_startable_replicas
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.specs import replica_count
from shoal_common.api.states import TaskState
from shoal_common.text.suggestion import Suggestion


class LostReplica(NamedTuple):
    """A replica whose task may still be running on a down node."""

    slot: int
    node: str
    reason: str
    can_rebuild: bool


def find_lost_replicas(snapshot: Snapshot, service: Service) -> Iterator[LostReplica]:
    holders = {task.slot: task for task in find_lost_holders(snapshot, service)}
    for slot, task in holders.items():
        if slot > replica_count(service.spec):
            continue
        node = format_node_name(snapshot, task.node_id)
        reason = f"its task may still be running on {node}, which is down, and a replica has at most one task"
        yield LostReplica(slot, node, reason, can_rebuild(snapshot, service.id, slot))


def format_rebuild_delay(node: str) -> str:
    return (
        f"Bring {node} back if you can. The replica can be rebuilt once another replica is ready and no "
        "other operation uses its volumes"
    )


def explain_waiting_replicas(snapshot: Snapshot, service: Service) -> Iterator[tuple[str, int, str]]:
    """Yield (code, replica, message) for each replica that is held back."""
    if not service.extensions.stateful:
        return
    name = service.spec.name
    for slot, node, reason, is_rebuildable in find_lost_replicas(snapshot, service):
        fix = (
            f"If {node} is permanently lost, run `{Suggestion('service rebuild', name, slot)}` to start it "
            "without its data"
        )
        yield "replica_node_down", slot, f"{reason}. {fix if is_rebuildable else format_rebuild_delay(node)}"
    tasks = snapshot.tasks_of(service.id).values()
    prepared = {slot_of(task) for task in tasks if task.desired_state is TaskState.READY}
    for wait in dry_run.find_waits(snapshot, prepared).values():
        if (holder := wait.blocker) and not holder.is_desired and not is_on_down_node(snapshot, holder):
            node = format_node_name(snapshot, holder.node_id)
            yield "replica_stopping", wait.task.slot, f"waiting for its previous task to stop on {node}"
    highest = count_startable_replicas(snapshot, service)
    if highest < count_ordered_replicas(snapshot, service):
        yield "replica_not_started", highest + 1, "waiting for a joining node, to avoid sharing a node"
    elif highest < replica_count(service.spec):
        yield (
            "replica_not_started",
            highest + 1,
            f"waiting for replica {highest} to be ready (--ordered-start)",
        )
