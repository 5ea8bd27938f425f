"""Tasks that serve are stopped last. What serves is read from the backends that the nodes are sent."""

from collections import deque

from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.dispatcher.service_endpoints import task_to_backend
from manager.queries.availability.disruption import find_budget
from manager.queries.lifecycle.drift import make_up_to_date_predicate
from manager.queries.lifecycle.policies import is_updating
from manager.store.indexes import slot_of
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.specs import SECOND, START_FIRST
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability, Kind, TaskState
from tests.sim.invariants.violation import Violation

PLANNING_TIME = 2.0
"""A plan can't know of the entries that are committed just before its own."""


class ServingChecker:
    def __init__(self, world):
        self._world = world
        self._recent = deque()
        """The snapshots on which the current entry may have been planned, and when each was superseded."""

    def check_entry(self, entry):
        now = self._world.loop.now
        self._recent.append((now, entry.before))
        while len(self._recent) > 2 and self._recent[0][0] < now - PLANNING_TIME:
            self._recent.popleft()
        for old, new in entry.get_changed(Kind.TASK):
            service = new and entry.after.services.get(new.service_id)
            if not service or _has_own_order(entry.after, service):
                continue
            if old is None:
                self._check_update_order(entry, service, new)
            elif not new.is_desired and self._has_served(old):
                self._check_stop(entry, service, new)
                if self._is_in_timely_drain(entry, service, new):
                    self._check_drain_order(entry, service, new)

    def _has_served(self, task):
        return all(_is_routed(snapshot, task.id) for _, snapshot in self._recent)

    def _is_idle(self, tasks):
        return not any(_is_routed(snapshot, task.id) for _, snapshot in self._recent for task in tasks)

    def _check_stop(self, entry, service, task):
        slots = _group_desired(entry.after, service)
        if task.desired_state is TaskState.REMOVE and task.slot not in slots:
            self._world.counts["serving replicas removed"] += 1
            for number, tasks in slots.items():
                if self._is_idle(entry.before.tasks_of_slot(*slot_of(tasks[0])) or [task]):
                    raise Violation("serving-last", f"{task.id} was removed before idle replica {number}")
        # A successor that was started beside the task is meant to take over without a gap.
        started = [
            other
            for other in slots.get(task.slot, ())
            if other.desired_state is TaskState.RUNNING and other.state is TaskState.RUNNING
        ]
        configs = (service.spec.update_config, service.spec.rollback_config)
        config = configs[bool(service.update_status and service.update_status.state.startswith("rollback"))]
        is_move = any(other.replaces == task.id for other in started)
        is_update = config and config.order == START_FIRST and _is_on_active_node(entry.before, task)
        if started and (is_move or (is_update and not service.rollback_decision)):
            self._world.counts["serving tasks replaced"] += 1
            if self._is_idle(slots[task.slot]):
                raise Violation("serving-last", f"{task.id} was stopped for a task that does not serve")

    def _is_in_timely_drain(self, entry, service, task):
        """Return True if only a drain can have stopped the task, and its waits have not been ended."""
        node = entry.after.nodes[task.node_id]
        deadline = service.extensions.update_progress_deadline or DEFAULT_PROGRESS_DEADLINE
        return (
            node.drained_at
            and abs(task.updated_at - node.drained_at) < deadline - PLANNING_TIME * SECOND
            and task.desired_state is TaskState.SHUTDOWN
            and task.slot in _group_desired(entry.after, service)
            and all(
                not is_updating(snapshot.services[service.id])
                and snapshot.services[service.id].spec == service.spec
                and snapshot.nodes[node.id].spec.labels.get(DRAIN_FORCE) != "true"
                for _, snapshot in self._recent
            )
        )

    def _check_drain_order(self, entry, service, task):
        self._world.counts["serving tasks drained"] += 1
        stopped = [
            new
            for old, new in entry.get_changed(Kind.TASK)
            if old and new and new.id != task.id and not new.is_desired and self._has_served(old)
        ]
        is_down = not any(_is_routed(entry.after, other) for other in entry.after.tasks_of(service.id))
        # As documented, a move stops all tasks of its volume, and a main task moves with its sidecar.
        moving = _list_moving_volumes(entry.after, task)
        for other in stopped:
            is_sibling = other.service_id == service.id and other.slot != task.slot
            if is_sibling and is_down and not moving & _list_moving_volumes(entry.after, other):
                raise Violation("drain-order", f"{task.id} was stopped together with the last other replica")
            dependent = entry.after.services.get(other.service_id)
            needs = {each.service for each in dependent.extensions.depends_on} if dependent else ()
            if (
                service.spec.name in needs
                and other.node_id == task.node_id
                and not dependent.extensions.companion_of
            ):
                raise Violation(
                    "drain-order", f"{task.id} was stopped together with its dependent {other.id}"
                )

    def _check_update_order(self, entry, service, new):
        is_current, slots = make_up_to_date_predicate(entry.after), _group_desired(entry.after, service)
        before = _group_desired(entry.before, service)
        replaced = before.get(new.slot, ())
        if not is_updating(service) or not is_current(new) or len(replaced) != 1 or is_current(replaced[0]):
            return
        if not self._has_served(replaced[0]) or not _is_on_active_node(entry.before, replaced[0]):
            return
        self._world.counts["serving replicas updated"] += 1
        for number, tasks in slots.items():
            was_reached = any(
                is_current(task) or task.template_version == service.template_version
                for task in entry.after.tasks_of_slot(service.id, number)
            )
            if tasks == before.get(number) and not was_reached and self._is_idle(tasks):
                raise Violation(
                    "serving-last", f"replica {new.slot} was updated before idle replica {number}"
                )


def _has_own_order(snapshot, service):
    options = service.extensions
    return bool(
        service.spec.mode.replicated is None
        or service.job_status
        or service.canaries
        or service.spec.task_template.container.mounts
        or options.sticky_paths
        or options.stateful
        or options.primary
        or options.companion_of
        or find_budget(snapshot, service)
    )


def _list_moving_volumes(snapshot, task):
    names = get_pinned_volumes_with_sidecars(snapshot, task)
    return {name for name in names if name in snapshot.volumes and snapshot.volumes[name].move}


def _is_routed(snapshot, task_id):
    backend = task_id in snapshot.tasks and task_to_backend(snapshot, snapshot.tasks[task_id], "")
    return bool(backend and backend.ready)


def _is_on_active_node(snapshot, task):
    return snapshot.nodes[task.node_id].spec.availability is Availability.ACTIVE


def _group_desired(snapshot, service):
    slots = {}
    for _, task in sorted(snapshot.tasks_of(service.id).items()):
        if task.is_desired:
            slots.setdefault(task.slot, []).append(task)
    return slots
