"""Decides, when a user drains a node, which volumes the drain carries. Pure.

The decision is stored with the drain (`Node.carried`), so no task leaves before it is made. Reboots don't
pass through here, and neither did the drains of earlier releases, so they carry nothing.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.data.carrying import (
    explain_exclusion,
    list_awaited_volumes,
    list_proxy_volumes,
    list_stopped_data,
    plan_adoption,
)
from manager.data.claims import can_store_claims
from manager.data.mounts import has_replicas
from manager.data.pins import is_draining_volumes
from manager.data.volumes import abort_move
from manager.queries.lifecycle.deadlines import is_job
from manager.queries.lifecycle.drift import is_node_down, is_node_schedulable
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.objects import Node, Task
from shoal_common.api.specs import START_FIRST, NodeSpec
from shoal_common.api.states import Availability
from shoal_common.api.storage.carry_limit import parse_carry_limit
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, KEEP_VOLUMES


def plan_drain(snapshot: Snapshot, before: Node, spec: NodeSpec) -> tuple[Node, list[Put]]:
    """Return the node with its new spec, and the records that its drain needs."""
    node, records = replace(before, spec=spec), list[Put]()
    if spec.availability is not Availability.DRAIN or is_node_down(node) or not can_store_claims(snapshot):
        return node, records
    if is_draining_volumes(node):
        tasks = _iter_replicas(snapshot, node)
        names = {name for task in tasks for name in list_proxy_volumes(snapshot, task, node.id)}
        for name in sorted(names.union(data.name for data in list_stopped_data(snapshot, node.id))):
            records += plan_adoption(snapshot, name, node) or ()
        return replace(node, carried={}), records
    if before.spec.availability is Availability.DRAIN or not _may_carry(snapshot, spec):
        return node, records
    has_target = any(is_node_schedulable(other) for other in snapshot.nodes.values() if other.id != node.id)
    carried = {}
    for name in sorted({*_iter_carried_volumes(snapshot, node)}):
        if not has_target:
            carried[name] = "no other node is ready"
        elif (adoption := plan_adoption(snapshot, name, node)) is None:
            carried[name] = "this copy is being restored, or another node has the volume's primary copy"
        else:
            carried[name] = ""
            records += adoption
    return replace(node, carried=carried), records


def _may_carry(snapshot: Snapshot, spec: NodeSpec) -> bool:
    is_declined = spec.labels.get(DRAIN_VOLUMES) == KEEP_VOLUMES or spec.labels.get(DRAIN_FORCE) == "true"
    return not is_declined and len(snapshot.nodes) > 1 and parse_carry_limit(snapshot.settings) > 0


def _iter_carried_volumes(snapshot: Snapshot, node: Node) -> Iterator[str]:
    # With this order, a replica that stays with its data keeps running.
    stops_replicas = node.spec.labels.get(DRAIN_ORDER) != START_FIRST
    for task in _iter_replicas(snapshot, node):
        if not explain_exclusion(snapshot, task):
            yield from list_proxy_volumes(snapshot, task, node.id)
            yield from list_awaited_volumes(snapshot, task, node.id) if stops_replicas else ()


def _iter_replicas(snapshot: Snapshot, node: Node) -> Iterator[Task]:
    """Yield the current tasks of the replicas that have run on the node, except jobs and sidecars."""
    slots = {(task.service_id, task.slot) for task in snapshot.tasks_on(node.id).values()}
    for service_id, slot in sorted(slots):
        service = snapshot.services.get(service_id)
        if service is None or not has_replicas(service) or service.extensions.companion_of:
            continue
        if not is_job(snapshot, service):
            tasks = snapshot.tasks_of_slot(service_id, slot)
            yield from (task for task in tasks if task.is_desired and not task.state.is_terminal)


def give_up_carrying(snapshot: Snapshot, node: Node, reasons: Mapping[str, str], *, at: int) -> Sequence[Put]:
    """Leave volumes on their drained node, which lets the drain stop their tasks."""
    if not (reasons := {name: reason for name, reason in reasons.items() if node.carried.get(name) == ""}):
        return ()
    moves = ((snapshot.volumes[name].move, reason) for name, reason in reasons.items())
    failed = {move.id: reason for move, reason in moves if move is not None and move.is_drain}
    aborted = [
        Put(object=abort_move(volume, failed[volume.move.id], at=at), base=volume.version)
        for volume in (snapshot.volumes.values() if failed else ())
        if volume.move is not None and volume.move.id in failed
    ]
    return [Put(object=replace(node, carried={**node.carried, **reasons}), base=node.version), *aborted]
