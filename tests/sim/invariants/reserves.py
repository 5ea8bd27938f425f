"""A service has at most one reserve, which is never a replica or a second writer, and never comes back.

Only a hold starts a reserve, and never in place of one that exited by itself. It may start beside the one
that it replaces.
"""

from manager.dispatcher.service_endpoints import task_to_backend
from manager.queries.lifecycle.drift import has_equivalent_template
from manager.queries.services.rollback_decisions import get_hold
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY
from shoal_common.api.states import Kind, TaskState
from tests.sim.invariants.violation import Violation


class ReserveChecker:
    def __init__(self, world):
        self._counts = world.counts

    def check_entry(self, entry):
        for old, new in entry.get_changed(Kind.TASK):
            if new and new.is_reserve:
                self._counts["reserves"] += not (old and old.is_reserve)
                _check_reserve(entry.after, new)
                self._counts["reserves that exited"] += _has_exited(new) and not (old and _has_exited(old))
                if old is None:
                    self._counts["reserves that were replaced"] += 1
                    _check_replacement(entry.before, new)
            elif new and old and old.is_reserve and new.is_desired:
                self._counts["reserves that became replicas"] += 1
                if not has_equivalent_template(entry.after, new, entry.after.services[new.service_id]):
                    raise Violation("reserve", f"{new.id} became a replica of another version")


def _has_exited(task):
    return task.end_cause in (ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY)


def _check_replacement(before, task):
    if not get_hold(before.services[task.service_id]):
        raise Violation("reserve", f"reserve {task.id} was started outside a hold")
    if any(other.is_reserve and _has_exited(other) for other in before.tasks_of(task.service_id).values()):
        raise Violation("reserve", f"reserve {task.id} replaces one that exited by itself")


def _check_reserve(snapshot, task):
    template, backend = snapshot.template_of(task), task_to_backend(snapshot, task, "")
    reserves = {key: other for key, other in snapshot.tasks_of(task.service_id).items() if other.is_reserve}
    faults = {
        "is not the only one": len(reserves) > 2
        or sum(one.replaces not in reserves for one in reserves.values()) > 1,
        "is a replica": task.desired_state is not TaskState.SHUTDOWN or (backend and backend.ready),
        "can write data": template.stateful
        or any(not mount.read_only for mount in template.spec.container.mounts),
        "was already told to stop": task.was_reserve,
    }
    for fault, applies in faults.items():
        if applies:
            raise Violation("reserve", f"reserve {task.id} {fault}")
