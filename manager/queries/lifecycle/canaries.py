"""How many of a service's canaries are ready. Pure."""

from manager.queries.lifecycle.drift import is_canary, is_task_unreachable, make_up_to_date_predicate
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service


def count_ready_canaries(snapshot: Snapshot, service: Service) -> tuple[int, int]:
    """Return (slots with a ready canary of the current template, slots with a canary).

    A slot counts once, although it has two canaries while one of them is replaced.
    """
    assert service.canaries is not None
    is_up_to_date = make_up_to_date_predicate(snapshot)
    canaries = [
        task
        for task in snapshot.tasks_of(service.id).values()
        if task.is_desired and is_canary(task, service)
        # A global service keeps its canary on a down node, although another canary has passed in its place.
        if not (service.canaries.awaiting_promotion and is_task_unreachable(snapshot, task))
    ]
    ready = {slot_of(task) for task in canaries if task.is_ready and is_up_to_date(task)}
    return len(ready), len({*map(slot_of, canaries)})


def format_canary_status(ready: int, total: int) -> str:
    return f"canary: {ready} of {total} ready"
