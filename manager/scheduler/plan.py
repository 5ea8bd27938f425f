"""The scheduling pass: assigns pending tasks to nodes, or records why they are unschedulable. No I/O.

Tasks with the same template are scheduled together in one pass over the nodes, and a single task does not
require visiting every node. Global service tasks, and tasks pinned to a volume's primary node, already have a
node and only go through the filters. See docs/design/controllers.md#scheduling.
"""

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from operator import attrgetter

from msgspec import UNSET, Struct
from msgspec.structs import replace

from manager.data.directories import DataDirectories
from manager.data.needs import has_writable_mounts
from manager.data.pins import (
    find_own_copies,
    find_own_copy,
    find_owner,
    find_partner_node,
    find_partnerless_nodes,
    find_source_node,
    is_leaving,
    list_kept_data,
    suggest_opt_out,
)
from manager.data.volumes import (
    get_pinned_volumes_with_sidecars,
    has_local_volumes,
    is_awaiting_volume_move,
    may_be_fenced,
    may_be_pinned,
)
from manager.data.writers import awaits_removed_server
from manager.queries.availability.unconfirmed_tasks import (
    find_unconfirmed_nodes,
    format_unconfirmed_reason,
    may_have_unconfirmed_task,
)
from manager.queries.availability.update_order import is_rolling_back, should_start_first
from manager.scheduler.explain import find_data_node_id
from manager.scheduler.feasibility_cache import FeasibilityCache, is_schedulable
from manager.scheduler.filters import Filter, check_node_filters, format_scheduling_error
from manager.scheduler.host_affinity import HostAffinityResolver
from manager.scheduler.node_set import NodeSet
from manager.scheduler.requirements import (
    NO_REQUIREMENTS,
    Requirements,
    build_requirements,
    build_task_requirements,
    subtract_requirements,
)
from manager.scheduler.restart_claims import find_last_exit
from manager.scheduler.spread import SpreadGroup
from manager.scheduler.volume_affinity import (
    NO_AFFINITY,
    VolumeAffinity,
    VolumeAffinityResolver,
    describe_node_unavailability,
    format_primary_node,
    must_wait_for,
)
from manager.store.indexes import TemplateKey, slot_of
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.store.usage import counts_as_replica, holds_resources
from shoal_common.api.changes import Change, Expect, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Template
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.sidecars import get_debugged_task_id
from shoal_common.api.specs import NamedResource
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.cluster_backups import LOST_NODE, PENDING_RESTORE_NODE
from shoal_common.api.storage.sticky_paths import describe_volume

MAX_CHANGES_PER_PASS = 500
"""Maximum number of changes in one proposal. Remaining tasks are deferred to the next pass."""
MAX_VISITS_PER_PASS = 40_000
"""Maximum number of nodes evaluated in one pass (about 20 ms). A pass blocks the leader's other controllers.
"""
MAX_COUNTED_NODES = 32
"""With more feasible nodes than this, a task's choices are counted without regard to free capacity."""

ASSIGNED = TaskStatus(state=TaskState.ASSIGNED, message="scheduler assigned task to node")
"""The status messages match Docker's, as shown by `docker service ps` and `docker inspect`."""
CONFIRMED = TaskStatus(
    state=TaskState.ASSIGNED, message="scheduler confirmed task can run on preassigned node"
)
PENDING_MESSAGE = "pending task scheduling"

FailureCounts = Mapping[TemplateKey, Mapping[Id, int]]
"""Recent task failure counts, by template and then node."""

NO_FAILURES: FailureCounts = {}
NO_NODE_FAILURES: Mapping[Id, int] = {}


class SchedulingResult(Struct, frozen=True, kw_only=True, gc=False):
    """The outcome of one scheduling pass."""

    changes: list[Change]
    unschedulable: list[Id]
    """Tasks with no feasible node, to be retried when a node changes or a task terminates."""
    deferred: list[Id]
    """Tasks not processed because the pass reached its limits."""


def schedule_tasks(
    snapshot: Snapshot,
    tasks: Iterable[Id] | None = None,
    *,
    feasibility_cache: FeasibilityCache | None = None,
    failures: FailureCounts = NO_FAILURES,
    claims: Collection[Task] = (),
    limit: int = MAX_CHANGES_PER_PASS,
    max_visits: int = MAX_VISITS_PER_PASS,
) -> SchedulingResult:
    """Assign the tasks (default: all pending tasks) to nodes, or record why they are unschedulable.

    Restarts, replacements and tasks that return to their node go first, then new tasks, and then those that
    were already unschedulable. Within each class, the tasks with the fewest choices go first.

    `claims` are exited tasks whose resources are kept for their slots. See `restart_claims`.
    """
    if tasks is None:
        tasks = sorted(snapshot.tasks_by_state(TaskState.PENDING))
    pending = []
    for task_id in tasks:
        task = snapshot.tasks.get(task_id)
        if task is None or task.service_id not in snapshot.services:
            continue  # a removed service's task could start alongside its successor on the same volume
        if task.state is TaskState.PENDING and (task.is_desired or task.is_reserve):
            pending.append(task)

    # Schedule replacement tasks first, so that they get their predecessors' capacity.
    predecessors_by_task = {
        task.id: predecessors for task in pending if (predecessors := _find_predecessors(snapshot, task))
    }
    restarting = {*map(slot_of, claims)}.intersection(map(slot_of, pending)) if claims else set()

    def rank(task: Task) -> tuple[bool, bool, int, bool]:
        # When a node returns, the tasks that it was running go ahead of those that were already pending.
        has_waited = bool(task.status.err)
        last_exit = find_last_exit(snapshot, task) if has_waited else 0
        return slot_of(task) not in restarting, task.id not in predecessors_by_task, -last_exit, has_waited

    groups: dict[tuple[TemplateKey, bool], list[Task]] = {}
    for task in sorted(pending, key=rank):
        template = (task.service_id, task.template_version)
        groups.setdefault((template, slot_of(task) in restarting), []).append(task)

    outgoing = [predecessor for predecessors in predecessors_by_task.values() for predecessor in predecessors]
    node_set = NodeSet(
        snapshot,
        FeasibilityCache.for_snapshot(snapshot, feasibility_cache),
        outgoing=outgoing,
        claims=[task for task in claims if slot_of(task) not in restarting],
        overlapping=_find_overlapping(
            snapshot, [task for task in pending if task.id not in predecessors_by_task]
        ),
    )
    scheduling_pass = _SchedulingPass(
        snapshot, node_set, predecessors_by_task, failures=failures, limit=limit, max_visits=max_visits
    )
    ordered = [make_group(snapshot, group_tasks) for group_tasks in groups.values()]
    if len(ordered) > 1 and any(group.is_restricted for group in ordered):
        # Task IDs are random, so a preview could not tell which service they give the last room to.
        ordered.sort(key=lambda group: group.tasks[0].service_id)
        ordered.sort(key=lambda group: (rank(group.tasks[0]), scheduling_pass.count_choices(group)))
    for group in ordered:
        scheduling_pass.schedule_group(group)
    return SchedulingResult(
        changes=[*scheduling_pass.changes, *scheduling_pass.volume_affinities.iter_changes()],
        unschedulable=scheduling_pass.unschedulable,
        deferred=scheduling_pass.deferred,
    )


class _Group(Struct, frozen=True, gc=False):
    """Pending tasks that share a template."""

    tasks: list[Task]
    templates: tuple[Template, ...]
    """The tasks' template, followed by those of their sidecars."""
    requirements: Requirements
    has_sticky_volumes: bool

    @property
    def is_restricted(self) -> bool:
        return self.has_sticky_volumes or self.requirements is not NO_REQUIREMENTS


def make_group(snapshot: Snapshot, tasks: list[Task]) -> _Group:
    service_id, template = tasks[0].service_id, snapshot.template_of(tasks[0])
    sidecars = find_sidecars(snapshot, service_id)
    colocated = ((service_id, template), *sidecars.items())
    return _Group(
        tasks,
        (template, *sidecars.values()),
        build_task_requirements(snapshot, template, sidecars.values()),
        any(
            may_be_pinned(snapshot, each, owner) or may_be_fenced(snapshot, each) for owner, each in colocated
        ),
    )


def _find_predecessors(snapshot: Snapshot, task: Task) -> list[Task]:
    """Return the running tasks in the same slot that will stop before this task starts.

    A rolling update stops them only after the new task is prepared. A canary or a start-first replacement
    may also be prepared, while it waits for a hook or a dependency, but will run beside the old task.
    """
    if task.desired_state is not TaskState.READY:
        return []
    service = snapshot.services.get(task.service_id)
    if service is None or task.replaces or should_start_first(snapshot, service, task.slot, task.node_id):
        return []
    canary_of = None if service.canaries is None else service.canaries.base_version
    predecessors = []
    for other in snapshot.tasks_of_slot(task.service_id, task.slot, task.node_id):
        if (task.canary_of == canary_of) != (other.canary_of == canary_of):
            continue
        if holds_resources(other) and TaskState.READY < other.desired_state <= TaskState.COMPLETE:
            predecessors.append(other)
    return predecessors


def _find_overlapping(snapshot: Snapshot, pending: Iterable[Task]) -> list[Task]:
    """Return the tasks that start-first and canary updates are replacing, in the pending tasks' services.

    This includes tasks whose replacements were scheduled in an earlier pass.
    """
    updating = {
        task.service_id
        for task in pending
        if not task.node_id
        and any(_is_superseded(other, task) for other in snapshot.tasks_of_slot(*slot_of(task)))
    }
    overlapping: list[Task] = []
    for service_id in updating:
        slots = snapshot.indexes.shared_slots.get(service_id) or ()
        tasks = [task for slot in slots for task in snapshot.tasks_of_slot(*slot) if task.is_desired]
        newest = {task.slot: task for task in sorted(tasks, key=attrgetter("created_at", "template_version"))}
        overlapping += (task for task in tasks if _is_superseded(task, newest[task.slot]))
    return overlapping


def _find_restored_image(snapshot: Snapshot, task: Task) -> Id:
    """For a rollback's first task in a slot, return the node on which the slot last ran its image, or ""."""
    service = snapshot.services[task.service_id]
    if task.restarts or task.replaces or not is_rolling_back(service):
        return ""
    image = snapshot.template_of(task).spec.container.image
    earlier = (
        other
        for other in snapshot.tasks_of_slot(*slot_of(task))
        if other.status.container is not None and snapshot.template_of(other).spec.container.image == image
    )
    return max(earlier, key=attrgetter("created_at", "id"), default=task).node_id


def find_rejecting_nodes(snapshot: Snapshot, task: Task) -> frozenset[Id]:
    """Return the nodes that have rejected the task's version in its slot, as for a missing image."""
    return frozenset(
        other.node_id
        for other in snapshot.tasks_of_slot(*slot_of(task))
        if other.was_rejected and other.template_version == task.template_version
    )


def _is_superseded(task: Task, newer: Task) -> bool:
    return (
        task.template_version != newer.template_version and holds_resources(task) and counts_as_replica(task)
    )


class _SchedulingPass:
    """State of one scheduling pass. Each assignment reduces the capacity available to later ones."""

    def __init__(
        self,
        snapshot: Snapshot,
        node_set: NodeSet,
        predecessors: Mapping[Id, list[Task]],
        *,
        failures: FailureCounts,
        limit: int,
        max_visits: int,
    ) -> None:
        self.changes: list[Change] = []
        self.unschedulable: list[Id] = []
        self.deferred: list[Id] = []
        self.volume_affinities = VolumeAffinityResolver(snapshot)
        self._host_affinities = HostAffinityResolver(snapshot)
        self._directories = DataDirectories(snapshot, find_data_node_id)
        self._snapshot = snapshot
        self._node_set = node_set
        self._predecessors = predecessors
        """Tasks that will stop before each replacement task starts, keyed by the replacement's ID."""
        self._failures = failures
        self._limit = limit
        self._max_visits = max_visits
        self._replica_nodes: dict[tuple[Id, int], Id] = {}
        """The node that this pass has given to each replica with mounts, or to its hook."""
        self._choices: dict[Requirements, int] = {}
        self._isolated = node_set.feasibility_cache.isolated
        self._awaited_nodes = find_unconfirmed_nodes(snapshot)
        """Nodes that have not rejoined since a forced recovery."""

    # -- task groups -----------------------------------------------------------------------------------------
    def count_choices(self, group: _Group) -> int:
        """Count the nodes that could take the group's first task. Call this before any assignment."""
        task, requirements = group.tasks[0], group.requirements
        if task.node_id or task.main_task_id:
            return 1
        if group.has_sticky_volumes and self.volume_affinities.resolve(task).pinned_volume is not None:
            return 1
        if requirements not in self._choices:
            nodes = self._node_set.feasibility_cache.get_feasible(requirements.node_requirements).ids
            if requirements.consumes_capacity and len(nodes) <= MAX_COUNTED_NODES:
                capacities = map(self._node_set.get_capacity, nodes)
                self._choices[requirements] = sum(
                    each.check_fit(requirements, 0) is None for each in capacities
                )
            else:
                self._choices[requirements] = len(nodes)
        return self._choices[requirements]

    def schedule_group(self, group: _Group) -> None:
        """Schedule the group's tasks, in order."""
        group_tasks, template, requirements = group.tasks, group.templates[0], group.requirements
        restore = self._snapshot.cluster_restore
        if restore and restore.holds_tasks and group_tasks[0].service_id not in restore.released_services:
            # With an error, the services that depend on these tasks would give up their own.
            self._leave_pending(*group_tasks)
            return
        if awaits_removed_server(self._snapshot, template.spec.container):
            self._leave_pending(*group_tasks)
            return
        picker = _NodePicker(group_tasks[0], requirements, self._node_set, self._failures)
        suspect_nodes = self._find_suspect_nodes(template, requirements)
        needs_node_selection = not group_tasks[0].node_id and not group_tasks[0].main_task_id
        has_data = any(map(has_local_volumes, group.templates))
        if needs_node_selection and (has_data or self._host_affinities.should_stay(template, group_tasks[0])):
            preferred = requirements if has_data else requirements.exclude_nodes(self._isolated)
            # Try the tasks' previous nodes first, because `picker` makes only one pass over the nodes.
            group_tasks = [
                task
                for task in group_tasks
                if self._is_budget_exhausted
                or self._may_have_unknown_writer(task, suspect_nodes)
                or not self._try_previous_node(task, preferred)
            ]
        for task in group_tasks:
            if self._is_budget_exhausted:
                self.deferred.append(task.id)
                continue
            # The orchestrator preassigns global service tasks to nodes.
            if task.node_id:
                self._confirm_preassigned(task, requirements)
                continue
            # Volume affinity takes precedence over ranking, because only the primary node has the data.
            affinity = self.volume_affinities.resolve(task) if group.has_sticky_volumes else NO_AFFINITY
            if task.main_task_id:
                self._assign_sidecar(task, requirements, affinity)
            elif affinity.blocked_reason or affinity.pinned_volume is not None:
                self._assign_to_primary_node(task, requirements, affinity)
            elif self._may_have_unknown_writer(task, suspect_nodes):
                # After a recovery, a container unknown to the managers may still be writing to the same data.
                self._mark_unschedulable(
                    task, f"no suitable node ({format_unconfirmed_reason(suspect_nodes)})"
                )
            elif copy := self._find_own_copy(task, has_new_volumes=bool(affinity.volumes)):
                self._assign_to_own_copy(task, requirements, affinity, *copy)
            else:
                self._assign_to_best_node(task, requirements, affinity, picker)

    @property
    def _is_budget_exhausted(self) -> bool:
        return len(self.changes) >= self._limit or self._node_set.visits >= self._max_visits

    def _find_suspect_nodes(self, template: Template, requirements: Requirements) -> list[Node]:
        """Return the nodes that have not reconnected since a recovery and could still be running a stateful
        task of this template.
        """
        if not template.stateful and not has_writable_mounts(template):
            return []
        return [
            node
            for node in self._awaited_nodes
            if check_node_filters(requirements.node_requirements, node) is None
        ]

    def _may_have_unknown_writer(self, task: Task, suspect_nodes: list[Node]) -> bool:
        """Return True if a container unknown to the managers could be writing to the task's data."""
        return bool(suspect_nodes) and may_have_unconfirmed_task(self._snapshot, task)

    # -- individual tasks ------------------------------------------------------------------------------------
    def _assign_to_best_node(
        self, task: Task, requirements: Requirements, affinity: VolumeAffinity, picker: _NodePicker
    ) -> None:
        """Assign the task to the node of its new volumes or host group, or else the highest-ranked one.

        A rollback prefers the node that has run the restored image, because visitors may be waiting.
        """
        if avoided := {*self._directories.find_occupied(task), *find_partnerless_nodes(self._snapshot, task)}:
            affinity = replace(affinity, avoided=affinity.avoided | avoided)
        source_node, has_data = find_source_node(self._snapshot, task)
        if has_data and (failed := self._check_node(source_node, task, requirements)) is not None:
            where = f"the service's data is on {self._snapshot.get_node_name(source_node)}"
            self._mark_unschedulable(task, f"no suitable node ({where}; {failed.format_reason(1)})")
            return
        planned = source_node or affinity.planned_node or self._host_affinities.resolve(task)
        silent = self._node_set.feasibility_cache.silent
        if not planned and (node_id := _find_restored_image(self._snapshot, task)) not in affinity.avoided:
            planned = "" if node_id in silent or node_id in self._isolated else node_id
        if planned and self._check_node(planned, task, requirements.exclude_nodes(affinity.fenced)) is None:
            self._assign(
                task, affinity, planned, self._node_set.add_task(task.service_id, planned, requirements)
            )
            return
        if self._isolated:
            fenced = affinity.fenced | self._isolated | find_rejecting_nodes(self._snapshot, task)
            if self._try_ranked_nodes(task, requirements, replace(affinity, fenced=fenced), picker):
                return
        if not self._try_ranked_nodes(task, requirements, affinity, picker):
            self._mark_unschedulable(task, affinity.unschedulable_reason or picker.get_error(affinity.fenced))

    def _try_ranked_nodes(
        self, task: Task, requirements: Requirements, affinity: VolumeAffinity, picker: _NodePicker
    ) -> bool:
        """Assign the task to the highest-ranked node, or let it wait for one. Return False if none fits."""
        silent = self._node_set.feasibility_cache.silent
        # A replica waits for a silent node rather than share one, because its volume would keep it there.
        for excluded in (affinity.fenced | affinity.avoided, affinity.fenced):
            if selection := picker.assign_next(excluded | silent) or picker.assign_next(excluded):
                self._assign(task, affinity, *selection)
                return True
        # No node has spare capacity. Fall back to the capacity that the task's predecessor will release.
        return self._try_predecessor_node(task, requirements, affinity) or self._take_reserved_room(
            task, requirements.exclude_nodes(affinity.fenced)
        )

    def _try_previous_node(self, task: Task, requirements: Requirements) -> bool:
        """Try to assign the task to the node where its slot last ran. Return True on success.

        Only that node has the data in the task's volumes, or the address that its clients know. This is best
        effort: if the node has since rejected a task, another node is used. `_assign_to_primary_node` handles
        sticky volumes.
        """
        if len(self._snapshot.tasks_of_slot(*slot_of(task))) == 1:
            return False
        if get_pinned_volumes_with_sidecars(self._snapshot, task) or self._find_own_copy(task):
            return False
        affinity = self.volume_affinities.resolve(task)
        if affinity.planned_node:
            return False
        requirements = requirements.exclude_nodes(affinity.fenced)
        if self._predecessors.get(task.id):
            return self._try_predecessor_node(task, requirements, NO_AFFINITY)
        slot_tasks = [other for other in self._snapshot.tasks_of_slot(*slot_of(task)) if other.id != task.id]
        slot_tasks.sort(key=lambda other: (other.created_at, other.id))
        last_started = next(
            (other for other in reversed(slot_tasks) if other.status.container is not None), None
        )
        # Two concurrent tasks would corrupt the data.
        if last_started is None or holds_resources(last_started) or slot_tasks[-1].was_rejected:
            return False
        if last_started.node_id in self._directories.find_occupied(task):
            return False
        if self._check_node(last_started.node_id, task, requirements) is not None:
            return False
        self._assign(
            task,
            NO_AFFINITY,
            last_started.node_id,
            self._node_set.add_task(task.service_id, last_started.node_id, requirements),
        )
        return True

    def _try_predecessor_node(self, task: Task, requirements: Requirements, affinity: VolumeAffinity) -> bool:
        """Try to assign the task to its predecessor's node. Return True on success."""
        for predecessor in self._predecessors.get(task.id, ()):
            if (
                self._check_node(predecessor.node_id, task, requirements.exclude_nodes(affinity.fenced))
                is None
            ):
                named_resources = self._node_set.add_task(task.service_id, predecessor.node_id, requirements)
                self._assign(task, affinity, predecessor.node_id, named_resources)
                return True
        return False

    def _assign(
        self, task: Task, affinity: VolumeAffinity, node_id: Id, named_resources: tuple[NamedResource, ...]
    ) -> None:
        """Assign the task to a node, which also becomes the primary node of its new volumes."""
        if self._wait_if_silent(task, node_id) or self._wait_if_occupied(task, node_id):
            return
        self.volume_affinities.record_assignment(task, affinity, node_id)
        if (owner := find_owner(self._snapshot, task)) is not None:
            self._replica_nodes[owner[0].id, owner[1]] = node_id
        self.changes.append(
            TaskChange(id=task.id, node_id=node_id, status=ASSIGNED, resources=named_resources or UNSET)
        )

    def _wait_if_occupied(self, task: Task, node_id: Id) -> bool:
        """Leave the task pending if the node's copy is fenced or another server's, or else reserve it."""
        if (occupant := self._directories.find_occupied(task).get(node_id)) is not None:
            self._mark_unschedulable(task, occupant.reason)
            return True
        if reason := self.volume_affinities.find_fence(task, node_id):
            self._mark_unschedulable(task, f"no suitable node ({reason})")
            return True
        self._directories.assigned[task.id] = node_id
        return False

    def _assign_to_primary_node(
        self, task: Task, requirements: Requirements, affinity: VolumeAffinity
    ) -> None:
        """Assign the task to its volumes' primary node, or leave it pending."""
        if affinity.pinned_volume is None:
            reason = affinity.blocked_reason
            if affinity.is_split:
                self._wait_for_data(task, reason)
            else:
                self._mark_unschedulable(
                    task, reason if affinity.is_routine_wait else f"no suitable node ({reason})"
                )
            return
        volume, node_id = affinity.pinned_volume, affinity.pinned_volume.primary_node
        if node_id in (LOST_NODE, PENDING_RESTORE_NODE):
            state = "has no backup to restore" if node_id == LOST_NODE else "is not restored yet"
            self._mark_unschedulable(task, f"no suitable node ({describe_volume(volume.id)} {state})")
            return
        # A draining primary node still accepts the task until the data has moved.
        node = self._snapshot.nodes.get(node_id)
        is_primary = (
            volume.has_data
            and node is not None
            and any(is_leaving(node, name) for name in (volume.id, *affinity.volumes))
        )
        failed_filter = self._check_node(node_id, task, requirements, is_primary=is_primary)
        if failed_filter is not None and self._take_reserved_room(task, requirements, node_id):
            return
        if failed_filter is not None:
            reason = describe_node_unavailability(self._snapshot, node_id)
            blocked_reason = f", which {reason}" if reason else f": {failed_filter.format_reason(1)}"
            location = f"{format_primary_node(self._snapshot, volume)}{blocked_reason}"
            self._wait_for_data(task, f"{describe_volume(volume.id)} is on {location}")
            return
        blocking_task = self.volume_affinities.find_blocking_task(task, affinity)
        if blocking_task is not None:
            blocked_reason = f"{describe_volume(volume.id)} is in use until task {blocking_task.id} stops"
            self._mark_unschedulable(task, f"no suitable node ({blocked_reason})")
            return
        self._assign_to_data(task, requirements, affinity, node_id)

    def _assign_to_data(
        self, task: Task, requirements: Requirements, affinity: VolumeAffinity, node_id: Id
    ) -> None:
        if self._wait_if_silent(task, node_id):
            return
        if task.desired_state < TaskState.RUNNING:
            # It did not wait for its slot, which is safe only if it is not started in the meantime.
            self.changes.append(Expect(kind=Kind.TASK, id=task.id, base=task.version))
        self._assign(task, affinity, node_id, self._node_set.add_task(task.service_id, node_id, requirements))

    def _find_own_copy(self, task: Task, *, has_new_volumes: bool = False) -> tuple[Service, Id] | None:
        """Return the node on which the task's replica has or is about to have local data, and its service."""
        if (owner := find_owner(self._snapshot, task)) is None:
            return None if has_new_volumes else find_own_copy(self._snapshot, task)
        if has_new_volumes:  # only data that has been written decides where they go
            node_id = next(iter(find_own_copies(self._snapshot, task).values()), "")
        elif (copy := find_own_copy(self._snapshot, task)) is not None:
            return copy
        elif not (node_id := self._replica_nodes.get((owner[0].id, owner[1]), "")) or not list_kept_data(
            self._snapshot, *owner
        ):
            node_id = find_partner_node(self._snapshot, task, self._replica_nodes)
        return (owner[0], node_id) if node_id else None

    def _assign_to_own_copy(
        self, task: Task, requirements: Requirements, affinity: VolumeAffinity, owner: Service, node_id: Id
    ) -> None:
        """Assign a task to the node that has its replica's own copy of the data, or leave it pending."""
        if (failed_filter := self._check_node(node_id, task, requirements)) is not None:
            if not self._take_reserved_room(task, requirements, node_id):
                reason = describe_node_unavailability(self._snapshot, node_id)
                blocked_reason = f", which {reason}" if reason else f": {failed_filter.format_reason(1)}"
                location = f"{self._snapshot.nodes[node_id].called}{blocked_reason}"
                self._wait_for_data(task, f"{owner.spec.name} has its data on {location}")
            return
        for other in filter(holds_resources, self._snapshot.tasks_of_slot(*slot_of(task))):
            if other.node_id == node_id and must_wait_for(self._snapshot, task, other):
                self._mark_unschedulable(
                    task, f"no suitable node (its data is in use until task {other.id} stops)"
                )
                return
        self._assign_to_data(task, requirements, affinity, node_id)

    def _assign_sidecar(self, task: Task, requirements: Requirements, affinity: VolumeAffinity) -> None:
        """Assign a sidecar task to its main task's node, or leave it pending."""
        main_task = self._snapshot.tasks.get(task.main_task_id)
        if main_task is None:
            self._mark_unschedulable(task, "no suitable node (the sidecar's main task has exited)")
            return
        if affinity.pinned_volume is not None and affinity.pinned_volume.primary_node == main_task.node_id:
            self._assign_to_primary_node(task, requirements, affinity)
            return
        blocked_reason = affinity.blocked_reason
        if affinity.pinned_volume is not None:
            location = format_primary_node(self._snapshot, affinity.pinned_volume)
            blocked_reason = (
                f"{describe_volume(affinity.pinned_volume.id)} is on {location}, but the sidecar's main "
                "task is on another node"
            )
        elif main_task.node_id in affinity.fenced:
            blocked_reason = Filter.FENCED.format_reason(1)
        if blocked_reason:
            self._mark_unschedulable(task, f"no suitable node ({blocked_reason})")
            return
        is_primary = is_awaiting_volume_move(self._snapshot, main_task)
        failed_filter = self._check_node(main_task.node_id, task, requirements, is_primary=is_primary)
        # A task can also be debugged on a node that is paused or draining.
        is_debugging = get_debugged_task_id(self._snapshot.template_of(task).service_labels)
        if failed_filter is not None and not (is_debugging and failed_filter is Filter.READY):
            if not self._take_reserved_room(task, requirements, main_task.node_id):
                self._mark_unschedulable(task, format_scheduling_error({failed_filter: 1}))
            return
        self._assign(
            task,
            affinity,
            main_task.node_id,
            self._node_set.add_task(task.service_id, main_task.node_id, requirements),
        )

    def _confirm_preassigned(self, task: Task, requirements: Requirements) -> None:
        """Confirm that a global service task can run on its preassigned node, or leave it pending."""
        failed_filter = self._check_node(task.node_id, task, requirements)
        if failed_filter is not None:
            if not self._take_reserved_room(task, requirements, task.node_id):
                self._mark_unschedulable(task, format_scheduling_error({failed_filter: 1}))
            return
        if self._wait_if_silent(task, task.node_id) or self._wait_if_occupied(task, task.node_id):
            return
        self.volume_affinities.record_assignment(task, NO_AFFINITY, task.node_id)
        named_resources = self._node_set.add_task(task.service_id, task.node_id, requirements)
        self.changes.append(TaskChange(id=task.id, status=CONFIRMED, resources=named_resources or UNSET))

    def _check_node(
        self, node_id: Id, task: Task, requirements: Requirements, *, is_primary: bool = False
    ) -> Filter | None:
        """Return the first filter that rejects the node for this task, or None."""
        self._node_set.visits += 1
        node = self._node_set.feasibility_cache.nodes.get(node_id)
        if node is None or not is_schedulable(node, is_primary=is_primary):
            return Filter.READY
        failed_filter = check_node_filters(requirements.node_requirements, node)
        if failed_filter is not None or not requirements.consumes_capacity:
            return failed_filter
        replica_count = self._node_set.count_toward_limit(task.service_id, node_id)
        for predecessor in self._predecessors.get(task.id, ()):
            if predecessor.node_id == node_id:
                requirements = subtract_requirements(
                    requirements, build_requirements(self._snapshot.template_of(predecessor))
                )
        return self._node_set.get_capacity(node_id).check_fit(requirements, replica_count)

    @cached_property
    def _reserves(self) -> dict[Id, list[Task]]:
        """By node, the reserves that hold resources. Those that are already stopping come first."""
        by_node: dict[Id, list[Task]] = {}
        for service_id in sorted(self._snapshot.services):
            for task in self._snapshot.select_tasks(
                service_id, lambda task: task.is_reserve or task.was_reserve
            ):
                if holds_resources(task):
                    by_node.setdefault(task.node_id, []).append(task)
        return dict(sorted(by_node.items(), key=lambda item: all(task.is_reserve for task in item[1])))

    def _take_reserved_room(self, task: Task, requirements: Requirements, node_id: Id = "") -> bool:
        """End as many of a node's reserves as the task needs in order to fit. Return False if none help.

        The task waits for them without an error, which would make drains and rollouts give up on it.
        """
        if task.is_reserve or not requirements.consumes_capacity:
            return False
        for candidate in (node_id,) if node_id else self._reserves:
            missing, needed = requirements, []
            for reserve in sorted(self._reserves.get(candidate, ()), key=attrgetter("is_reserve", "id")):
                rest = subtract_requirements(missing, build_requirements(self._snapshot.template_of(reserve)))
                needed += [reserve] * (rest != missing)
                missing = rest
                if needed and self._check_node(candidate, task, missing) is None:
                    for each in needed:
                        self._reserves[candidate].remove(each)
                        if each.is_reserve:
                            self.changes.append(Expect(kind=Kind.TASK, id=each.id, base=each.version))
                            self.changes.append(TaskChange(id=each.id, desired_state=TaskState.SHUTDOWN))
                    self._leave_pending(task)
                    return True
        return False

    def _leave_pending(self, *tasks: Task) -> None:
        for task in tasks:
            self.unschedulable.append(task.id)
            for predecessor in self._predecessors.get(task.id, ()):
                self._node_set.keep_replica(predecessor)

    def _wait_if_silent(self, task: Task, node_id: Id) -> bool:
        """Leave the task pending until its node is back or down. Return False if the node is not silent.

        The task gets no error, because drains and rollouts give up on a task that has no suitable node.
        """
        if node_id not in self._node_set.feasibility_cache.silent:
            return False
        self._leave_pending(task)
        message = f"waiting for node {self._snapshot.nodes[node_id].called}, which is not responding"
        if task.status.message != message:
            status = replace(task.status, timestamp=0, message=message, err="")
            self.changes.append(TaskChange(id=task.id, status=status))
        return True

    def _wait_for_data(self, task: Task, reason: str) -> None:
        advice = suggest_opt_out(self._snapshot, task)
        self._mark_unschedulable(task, ". ".join(filter(None, (f"no suitable node ({reason})", advice))))

    def _mark_unschedulable(self, task: Task, reason: str) -> None:
        """Leave the task PENDING and record the user-visible reason, unless the reason is unchanged."""
        self._leave_pending(task)
        if task.status.err != reason:
            # A zero timestamp defaults to the log entry's timestamp, which saves log space.
            status = replace(task.status, timestamp=0, message=PENDING_MESSAGE, err=reason)
            self.changes.append(TaskChange(id=task.id, status=status))


class _NodePicker:
    """Picks nodes for the tasks of one template.

    Maintains one `SpreadGroup` per set of fenced nodes (those with a stale volume copy). That set is almost
    always empty, so there is usually a single group.
    """

    def __init__(
        self, task: Task, requirements: Requirements, node_set: NodeSet, failures: FailureCounts
    ) -> None:
        self._service_id = task.service_id
        self._requirements = requirements
        self._node_set = node_set
        self._failures = failures.get((task.service_id, task.template_version), NO_NODE_FAILURES)
        self._groups: dict[frozenset[Id], SpreadGroup] = {}
        self._errors: dict[frozenset[Id], str] = {}
        """Scheduling errors of exhausted groups. Later tasks in the same group would fail identically."""

    def assign_next(self, fenced: frozenset[Id]) -> tuple[Id, tuple[NamedResource, ...]] | None:
        """Reserve the best node for the next task, and return (node ID, named resources) or None."""
        if fenced in self._errors:
            return None
        group = self._groups.get(fenced)
        if group is None:
            group = SpreadGroup(
                self._service_id, self._requirements.exclude_nodes(fenced), self._node_set, self._failures
            )
            self._groups[fenced] = group
        selection = group.assign_next()
        if selection is None:
            self._errors[fenced] = format_scheduling_error(group.rejections)
        return selection

    def get_error(self, fenced: frozenset[Id]) -> str:
        """Return the Docker-compatible error for a failed `assign_next`."""
        return self._errors[fenced]
