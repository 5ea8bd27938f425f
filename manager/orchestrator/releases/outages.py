"""Decides whether the outage of another service may explain why a new version fails. Pure.

This is a guess, for the failures that no trial of the previous version can decide (see `rollback_trial`).

Only what happened since the release began is an excuse, because the previous version ran with everything
before that. Few files declare every dependency, so the services of the same stack or network count too, if
the release is an unlikely cause of their outage. So does restored data, even the failing service's own,
and so does a move of their data, after which a database can be running long before it serves.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

from manager.orchestrator.dependencies import creation_order, find_all_dependencies
from manager.orchestrator.drift import is_task_unreachable, is_task_unschedulable
from manager.orchestrator.working_version import has_crashed
from manager.queries.availability.serving import is_serving
from manager.queries.availability.unconfirmed_tasks import has_writable_mounts
from manager.queries.nodes.silence import is_on_silent_node
from manager.queries.stacks.revisions import unpack_content
from manager.queries.storage.volumes import get_pinned_volumes, is_volume_blocked
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Volume
from shoal_common.api.specs import STACK_LABEL, replica_count
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.volumes import RestorePhase

_Group = tuple[Kind, str]
"""A stack or a network."""


class _Outage(NamedTuple):
    service: Service
    began_at: int
    """Wall-clock time, or 0 if the task history no longer shows it."""
    is_own_fault: bool
    """False if a user or a node took the service down."""


class Outages:
    """The outages in one snapshot. Each stack and network is scanned once."""

    def __init__(self, snapshot: Snapshot, removed_at: Mapping[str, int] | None = None) -> None:
        """`removed_at` has the wall-clock times of the removals that this leader saw, by service name."""
        self._removed_at = removed_at or {}
        self._snapshot = snapshot
        self._by_group: dict[_Group, list[_Outage]] = {}
        self._removed: dict[str, list[str]] = {}

    @cached_property
    def _replaced(self) -> Sequence[Volume]:
        return [
            item
            for item in self._snapshot.volumes.values()
            if item.restore or item.restore_result or item.last_move
        ]

    def find_excuse(self, service: Service, since: int, known: str = "") -> str:
        """Return the name of a service that `service` may need and that is down, removed or restored, or "".

        `since` is the wall-clock time of its release. `known` is an earlier result, which can stay valid
        after the task history has lost the beginning of the outage.
        """
        snapshot = self._snapshot
        other = snapshot.get_by_name(Kind.SERVICE, known) if known else None
        outage = _find_outage(snapshot, other) if isinstance(other, Service) else None
        if outage is not None and _may_explain(snapshot, outage, service):
            return known
        for name, dependency in find_all_dependencies(snapshot, service).items():
            if (outage := _find_outage(snapshot, dependency)) is None:
                continue
            # A dependency that changed with the release can go down just before this service's update starts.
            is_changed = dependency.state_version >= service.state_version
            is_meant_to_run = outage.is_own_fault or not _is_stopped(snapshot, dependency)
            if outage.began_at >= since or name == known or (is_changed and is_meant_to_run):
                return name
        for group in _iter_groups(service):
            if group not in self._by_group:
                self._by_group[group] = list(self._iter_outages(group))
            for outage in self._by_group[group]:
                if outage.began_at >= since and _may_explain(snapshot, outage, service):
                    return outage.service.spec.name
        return self._find_removed(service, since) or self._find_replaced_data(service, since)

    def _find_removed(self, service: Service, since: int) -> str:
        """Return a service of the same stack that a user has removed since the release began, or ""."""
        stack = service.spec.labels.get(STACK_LABEL, "")
        if (revision := self._snapshot.current_revision(stack)) is None:
            return ""
        if stack not in self._removed:
            names = {other.spec.name for other in self._snapshot.services_of_stack(stack).values()}
            self._removed[stack] = sorted(unpack_content(revision).services.keys() - names)
        # The store shows only that a removal came after the revision.
        is_of_revision = service.state_version <= revision.version
        for name in self._removed[stack]:
            if is_of_revision or max(self._removed_at.get(name, 0), revision.created_at) >= since:
                return name
        return ""

    def _find_replaced_data(self, service: Service, since: int) -> str:
        """Return the service or possible dependency whose data was replaced after `since`, or ""."""
        snapshot = self._snapshot
        restored = {item.id for item in self._replaced if _is_restored_since(item, since)}
        moved = {
            item.id
            for item in self._replaced
            if item.last_move and not item.last_move.error and item.last_move.at >= since
        }
        if not restored and not moved:
            return ""
        for other in (service, *self._list_related(service)):
            tasks = snapshot.tasks_of(other.id).values()
            volumes = restored if other.id == service.id else restored | moved
            is_affected = any(volumes.intersection(get_pinned_volumes(snapshot, task)) for task in tasks)
            if is_affected and service.spec.name not in find_all_dependencies(snapshot, other):
                return other.spec.name
        return ""

    def list_nodes(self, service: Service) -> set[Id]:
        """Return the nodes whose loss could turn out to be an excuse, but that are not silent or down."""
        snapshot = self._snapshot
        others = self._list_related(service)
        tasks = (task for other in others for task in snapshot.tasks_of(other.id).values())
        return {task.node_id for task in tasks if is_serving(snapshot, task)}

    def _list_related(self, service: Service) -> Sequence[Service]:
        members = (other for group in _iter_groups(service) for other in self._list_members(group))
        return (
            *find_all_dependencies(self._snapshot, service).values(),
            *(other for other in members if _is_related(self._snapshot, other, service)),
        )

    def _list_members(self, group: _Group) -> Collection[Service]:
        kind, key = group
        snapshot = self._snapshot
        return (snapshot.services_of_stack(key) if kind is Kind.STACK else snapshot.users_of(*group)).values()

    def _iter_outages(self, group: _Group) -> Iterator[_Outage]:
        for member in self._list_members(group):
            outage = _find_outage(self._snapshot, member)
            # This keeps the list short if a release breaks many services.
            if outage is not None and (not outage.is_own_fault or has_data(self._snapshot, member)):
                yield outage


def _iter_groups(service: Service) -> Iterator[_Group]:
    if stack := service.spec.labels.get(STACK_LABEL):
        yield Kind.STACK, stack
    for attachment in service.spec.task_template.networks:
        yield Kind.NETWORK, attachment.target


def _may_explain(snapshot: Snapshot, outage: _Outage, service: Service) -> bool:
    other = outage.service
    if other.id == service.id or service.spec.name in find_all_dependencies(snapshot, other):
        return False
    if outage.is_own_fault:
        # Otherwise it may have the same faulty code, or be failing because of the release.
        return other.state_version < service.state_version and has_data(snapshot, other)
    is_retired = other.state_version == service.state_version and _is_stopped(snapshot, other)
    return not is_retired and _is_related(snapshot, other, service)


def _is_stopped(snapshot: Snapshot, service: Service) -> bool:
    return not any(task.is_desired for task in snapshot.tasks_of(service.id).values())


def _is_related(snapshot: Snapshot, other: Service, service: Service) -> bool:
    """Return False for another application's stateless service, which may only share a proxy's network."""
    is_same_stack = other.spec.labels.get(STACK_LABEL) == service.spec.labels.get(STACK_LABEL)
    return is_same_stack or has_data(snapshot, other)


def _is_restored_since(volume: Volume, since: int) -> bool:
    result = volume.restore_result
    # While a backup is being downloaded, the tasks still run on their old data.
    is_replacing = volume.restore is not None and (
        volume.restore.phase is not RestorePhase.FILLING or is_volume_blocked(volume)
    )
    return is_replacing or (result is not None and not result.error and result.at >= since)


def has_data(snapshot: Snapshot, service: Service) -> bool:
    template = snapshot.templates.get((service.id, service.template_version))
    return template is not None and (template.stateful or has_writable_mounts(template))


def _is_cut_off(snapshot: Snapshot, task: Task) -> bool:
    return is_task_unreachable(snapshot, task) or is_on_silent_node(snapshot, task)


def _find_outage(snapshot: Snapshot, service: Service) -> _Outage | None:
    """Return the outage of a service that has no ready task, or of a stateful one that lacks a replica."""
    if service.job_status is not None:
        return None
    slots: dict[Slot, list[Task]] = {}
    for task in sorted(snapshot.tasks_of(service.id).values(), key=creation_order):
        slots.setdefault(slot_of(task), []).append(task)
    down = [tasks for tasks in slots.values() if not any(is_serving(snapshot, task) for task in tasks)]
    if len(down) < len(slots):
        down = [tasks for tasks in down if service.extensions.stateful and tasks[-1].is_desired]
    elif not down:
        # It has no replicas. That is an outage only if its last change removed them.
        was_scaled_down = bool(service.history) and replica_count(service.history[0].spec) > 0
        return _Outage(service, service.history[0].at if was_scaled_down else 0, is_own_fault=False)
    outages = (_explain_slot(snapshot, service, tasks) for tasks in down)
    return max(filter(None, outages), key=lambda outage: outage.began_at, default=None)


def _explain_slot(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> _Outage | None:
    """Return why a slot has no ready task, or None if its task has done its work. `tasks` is oldest first."""
    if tasks[-1].state is TaskState.COMPLETE and not tasks[-1].is_desired:
        return None
    started = [task for task in tasks if task.state >= TaskState.RUNNING]
    if not started:
        began_at = 0 if is_task_unschedulable(tasks[-1]) else tasks[0].created_at
        return _Outage(service, began_at, is_own_fault=False)
    last = started[-1]
    if _is_cut_off(snapshot, last):
        node = snapshot.nodes.get(last.node_id)
        return _Outage(service, (node or tasks[-1]).updated_at, is_own_fault=False)
    is_unready = last.state is TaskState.RUNNING and last.is_desired
    is_own_fault = is_unready or last.was_rejected or has_crashed(snapshot, last)
    # A crash loop began when the last task that was not part of it ended.
    stable = (task for task in started if task.has_recovered or not task.quick_failures)
    began_at = max((task.updated_at if task.is_ready else task.state_since for task in stable), default=0)
    return _Outage(service, began_at, is_own_fault)
