"""Drift detection: whether a task still matches its service's spec. Pure.

There are two kinds of drift:

- Node drift: the node is down, drained, or no longer satisfies the constraints. The task is evicted and
  replaced, without a restart delay and without counting as a failure.
- Template drift: the service has a newer template. Most updates change the container and replace every task.
  Changes to service labels, explicit defaults or list order do not: such templates are *equivalent*, and
  their tasks keep running.
"""

import enum
from collections.abc import Callable, Iterable
from functools import lru_cache, partial

from msgspec.structs import replace

from manager.data.needs import writes_lasting_data
from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.queries.services.secret_versions import with_data_versions
from manager.queries.services.template_equivalence import are_equivalent_templates, normalize_template
from manager.store.indexes import TemplateKey
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import (
    Constraint,
    InvalidConstraint,
    matches_constraints,
    matches_platform,
    parse_constraints,
)
from shoal_common.api.objects import Node, Service, Task, Template
from shoal_common.api.specs import Placement
from shoal_common.api.states import Availability, NodeState, TaskState


# -- nodes ---------------------------------------------------------------------------------------------------
class EvictionReason(enum.Enum):
    NODE_LOST = "node is down, removed, or unable to start the task"
    NODE_INELIGIBLE = "node is drained or isolated, or no longer satisfies the constraints"


def get_eviction_reason(
    snapshot: Snapshot, task: Task, constraints: Iterable[Constraint]
) -> EvictionReason | None:
    """Return the reason to evict a task from its node, or None if it can stay or is unassigned."""
    if not task.node_id:
        return None
    node = snapshot.nodes.get(task.node_id)
    if node is None or is_node_down(node):
        return EvictionReason.NODE_LOST
    if node.spec.availability is Availability.DRAIN or violates_constraints(snapshot, constraints, node):
        return EvictionReason.NODE_INELIGIBLE
    return None


def violates_constraints(snapshot: Snapshot, constraints: Iterable[Constraint], node: Node) -> bool:
    """Return True if the node is known not to satisfy the constraints."""
    return not (snapshot.is_filtered or matches_constraints(constraints, node))


def is_node_down(node: Node) -> bool:
    return node.status.state is NodeState.DOWN


def is_task_unreachable(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task's node is down or removed, so its reported status may be stale."""
    node = snapshot.nodes.get(task.node_id)
    return bool(task.node_id) and (node is None or is_node_down(node))


def is_node_schedulable(node: Node) -> bool:
    """Return True if the node is ready and active."""
    return node.status.state is NodeState.READY and node.spec.availability is Availability.ACTIVE


def is_stranded(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task has not started and its node's container engine is unavailable."""
    node = snapshot.nodes.get(task.node_id)
    return node is not None and node.description.engine_unavailable and task.state < TaskState.STARTING


def may_be_running(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task may have a running or starting container on a reachable node."""
    if task.state.is_terminal or not task.node_id:
        return False
    node = snapshot.nodes.get(task.node_id)
    return node is not None and not is_node_down(node) and not is_stranded(snapshot, task)


def is_task_unschedulable(task: Task) -> bool:
    """Return True if the task is pending because no node fits or no IP address is available."""
    return task.state <= TaskState.PENDING and bool(task.status.err)


def get_placement_version(
    snapshot: Snapshot,
    task: Task,
    service: Service,
    is_equivalent: Callable[[Task, Service], bool] | None = None,
) -> int:
    """Return the template version whose constraints determine whether to evict the task.

    This is normally the task's version, so that new constraints take effect at the pace of the rolling
    update. The current version applies if the node was modified after the constraints were set. It also
    applies to global services, which have no update to perform on an excluded node. `is_equivalent` is a
    cached `has_equivalent_template`.
    """
    if not task.slot:
        return service.template_version
    node = snapshot.nodes.get(task.node_id)
    was_node_changed = node is not None and node.spec_version > service.template_version
    if was_node_changed and (is_equivalent or partial(has_equivalent_template, snapshot))(task, service):
        return service.template_version
    return task.template_version


def has_exclusive_storage(snapshot: Snapshot, service: Service, task: Task) -> bool:
    """Return True if the task and its replacement would be two concurrent writers to the same storage."""
    templates = (
        snapshot.template_of(task),
        snapshot.templates.get((service.id, service.template_version)),
        *find_sidecars(snapshot, service.id).values(),
    )
    return any(map(writes_lasting_data, filter(None, templates))) or bool(
        get_pinned_volumes_with_sidecars(snapshot, task)
    )


def get_placement_constraints(placement: Placement | None) -> tuple[Constraint, ...]:
    if placement is None or not placement.constraints:
        return ()
    return _parse_constraints(placement.constraints)


@lru_cache(maxsize=1024)
def _parse_constraints(constraints: tuple[str, ...]) -> tuple[Constraint, ...]:
    """Parse constraints, ignoring all of them if any is invalid.

    Admission rejects invalid constraints, but builds before 1.0 stored some.
    """
    try:
        return parse_constraints(constraints)
    except InvalidConstraint:
        return ()


# -- templates -----------------------------------------------------------------------------------------------
def is_canary(task: Task, service: Service) -> bool:
    return service.canaries is not None and task.canary_of == service.canaries.base_version


def make_up_to_date_predicate(snapshot: Snapshot) -> Callable[[Task], bool]:
    """Return a predicate that tests whether a task matches its service's current spec.

    A job's task only has to belong to the current run, because nothing but a new run replaces it.
    """
    equivalence_cache: dict[TemplateKey, bool] = {}

    def is_current(task: Task) -> bool:
        service = snapshot.services.get(task.service_id)
        if service is None:
            return False
        if task.job_iteration != service.job_iteration:
            return False
        if service.job_status is not None:
            return True
        key = (task.service_id, task.template_version)
        if key not in equivalence_cache:
            equivalence_cache[key] = has_equivalent_template(snapshot, task, service)
        return (
            equivalence_cache[key] and task.has_current_files and satisfies_placement(snapshot, task, service)
        )

    return is_current


def has_equivalent_template(snapshot: Snapshot, task: Task, service: Service) -> bool:
    """Return True if the task's template produces the same container as the service's current template.

    The result depends only on the task's template version, so it can be cached.
    """
    return _is_equivalent_version(snapshot, service, task.template_version)


def list_equivalent_versions(snapshot: Snapshot, service: Service) -> tuple[int, ...]:
    """Return the template versions that are equivalent to the current one, newest first."""
    versions = sorted(snapshot.template_versions.get(service.id) or (), reverse=True)
    return tuple(version for version in versions if _is_equivalent_version(snapshot, service, version))


def _is_equivalent_version(snapshot: Snapshot, service: Service, version: int) -> bool:
    if version == service.template_version:
        return True
    current = snapshot.templates.get((service.id, service.template_version))
    if current is None:
        return False
    return are_equivalent_templates(snapshot.templates[(service.id, version)], current)


def with_template(snapshot: Snapshot, service: Service, version: int) -> Service | None:
    """Return the service with an earlier template version, or None if that version is no longer stored."""
    template = snapshot.templates.get((service.id, version))
    if template is None:
        return None
    return replace(service, spec=replace(service.spec, task_template=template.spec), template_version=version)


def is_equivalent_ignoring_files(snapshot: Snapshot, task: Task, service: Service) -> bool:
    """Return True if the task's template is equivalent to the current one, ignoring secrets and configs."""
    current = snapshot.templates.get((service.id, service.template_version))
    return current is not None and _normalize_ignoring_files(
        snapshot.template_of(task)
    ) == _normalize_ignoring_files(current)


def is_same_version(snapshot: Snapshot, service: Service, version: int) -> bool:
    """Return True if a version matches the current one, ignoring secrets, configs and forced updates."""
    if version == service.template_version:
        return True
    current = snapshot.templates.get((service.id, service.template_version))
    other = snapshot.templates.get((service.id, version))
    if current is None or other is None:
        return False
    return is_same_release(current, other)


def is_same_release(first: Template, second: Template) -> bool:
    """Return True if the templates differ at most by secret and config versions, and by forced updates."""
    return _normalize_ignoring_files(_clear_force_update(first)) == _normalize_ignoring_files(
        _clear_force_update(second)
    )


def _clear_force_update(template: Template) -> Template:
    return replace(template, spec=replace(template.spec, force_update=0))


def _normalize_ignoring_files(template: Template) -> Template:
    """Normalize a template and strip its secret and config versions."""
    return normalize_template(replace(template, spec=with_data_versions(template.spec, {})))


def satisfies_placement(snapshot: Snapshot, task: Task, service: Service) -> bool:
    """Return True if the service's current placement rules allow the task's node.

    Placement is excluded from template equivalence, because a change only affects tasks on nodes that become
    ineligible.
    """
    if task.template_version == service.template_version:
        return True
    placement = service.spec.task_template.placement or Placement()
    if placement == (snapshot.template_of(task).spec.placement or Placement()):
        return True
    if not task.node_id:
        return False
    node = snapshot.nodes.get(task.node_id)
    if node is None:
        return True  # the task is replaced anyway because its node was removed
    if not _matches_platform(placement, node) or not matches_constraints(
        get_placement_constraints(placement), node
    ):
        return False
    return _is_within_max_replicas(snapshot, task, placement.max_replicas)


def _matches_platform(placement: Placement, node: Node) -> bool:
    platforms = placement.platforms
    return not platforms or any(
        matches_platform(platform, node.description.platform) for platform in platforms
    )


def _is_within_max_replicas(snapshot: Snapshot, task: Task, max_replicas: int) -> bool:
    """Return True if the task is among the service's `max_replicas` oldest tasks on its node."""
    if not max_replicas:
        return True
    older = 0
    for other in snapshot.tasks_on(task.node_id).values():
        if other.service_id == task.service_id and other.is_desired and not other.state.is_terminal:
            older += (other.created_at, other.id) < (task.created_at, task.id)
    return older < max_replicas
