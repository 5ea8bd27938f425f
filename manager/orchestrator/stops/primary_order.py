"""Ordering of voluntary stops by role, so that an update causes only one switchover. Pure.

The primary can change at any time, so the order is derived from the current roles in every pass. Sidecars
follow the roles of their main service.
"""

from collections.abc import Iterable, Set

from manager.orchestrator.context import ReconcileContext
from manager.queries.availability.disruption import get_main_service, is_reported_ready
from manager.queries.availability.roles import list_primaries
from manager.queries.lifecycle.drift import is_canary
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service

ELECTION_TIMEOUT = 30.0
"""Seconds to wait for a service to have a primary. The limit lets a fix for a failed election roll out."""


def find_primary_slots(snapshot: Snapshot, service: Service) -> Set[Slot]:
    """Return the service's slots whose replica is serving and claims to be the primary."""
    main = get_main_service(snapshot, service)
    if main.extensions.primary is None:
        return frozenset()
    primaries = (task for task in list_primaries(snapshot, main.id) if is_reported_ready(snapshot, task))
    return {(service.id, *slot_of(task)[1:]) for task in primaries}


def sort_primary_last(snapshot: Snapshot, service: Service, slots: Iterable[Slot]) -> Iterable[Slot]:
    primaries = find_primary_slots(snapshot, service)
    return sorted(slots, key=primaries.__contains__) if primaries else slots


def observe_primary(service: Service, context: ReconcileContext) -> None:
    """Record whether the service has a primary, or since when it has had none."""
    if service.extensions.primary is None:
        return
    lost_at = context.volatile.primary_lost_at
    if list_primaries(context.snapshot, service.id):
        lost_at[service.id] = None
    elif lost_at.get(service.id, context.volatile.leader_since) is None:
        lost_at[service.id] = context.timestamp.monotonic


def is_electing(service: Service, context: ReconcileContext) -> bool:
    """Return True if the service recently lost its primary, so that any replica may be about to take over."""
    main = get_main_service(context.snapshot, service)
    if main.extensions.primary is None:
        return False
    observe_primary(main, context)
    lost_at = context.volatile.primary_lost_at.get(main.id, context.volatile.leader_since)
    if lost_at is None or lost_at + ELECTION_TIMEOUT <= context.timestamp.monotonic:
        return False
    context.requeue_at(lost_at + ELECTION_TIMEOUT, service.id)
    return True


def is_updated_too_early(slot: Slot, service: Service, context: ReconcileContext) -> bool:
    """Return True if the slot holds the primary, and the update has yet to reach another serving replica.

    Until its promotion, a canary update reaches only the canaries.
    """
    primaries = find_primary_slots(context.snapshot, service)
    if slot not in primaries:
        return False
    outdated, reached = set(), {*primaries, *context.volatile.get_update_progress(service).failed}
    for task in context.snapshot.tasks_of(service.id).values():
        if service.canaries is not None and not is_canary(task, service):
            continue
        if task.is_desired and context.is_up_to_date(task, service):
            reached.add(slot_of(task))
        elif is_reported_ready(context.snapshot, task):
            outdated.add(slot_of(task))
    return bool(outdated - reached)
