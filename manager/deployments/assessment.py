"""The state of a service's replicas: how many it should have, and what each of them is doing. Pure.

Deployments, `status`, `service why`, the console and the metrics all read this assessment, so they agree on
whether a replica is missing. Only Docker's `ServiceStatus` counts tasks instead, as Swarm does.
"""

from msgspec import Struct

from manager.jobs.states import get_effective_mode
from manager.orchestrator.modes import get_job_size
from manager.queries.availability.retries import will_resume
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import (
    get_placement_constraints,
    is_node_down,
    is_task_unreachable,
    is_task_unschedulable,
    make_up_to_date_predicate,
)
from manager.queries.lifecycle.policies import allows_clean_exit, get_restart_policy
from manager.queries.lifecycle.sidecar_slots import get_sidecar_template
from manager.queries.lifecycle.working_version import has_left_port_unserved, has_quit, is_routine_exit
from manager.queries.nodes.messages import Message
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import find_main_service, is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import Mode, replica_count
from shoal_common.api.states import Availability, TaskState

FAILED_STATES = (TaskState.FAILED, TaskState.REJECTED)


class Replica(Struct, gc=False):
    """The tasks of one slot."""

    current: list[Task]
    """Tasks with the current spec, oldest first."""
    others: list[Task]
    is_desired: bool = False
    is_ready: bool = False
    """True if a task of any version is ready. A reserve doesn't count."""
    has_completed: bool = False
    """True if the replica exited successfully and will not be restarted."""
    is_polling: bool = False
    """True for a worker whose last run ended as usual, and whose next one is on its way."""

    @property
    def may_fit(self) -> bool:
        """False if a global service has never fit the node, for example because it lacks a GPU."""
        is_rejected = self.current and is_task_unschedulable(self.current[-1])
        return not is_rejected or any(map(_was_placed, self.others))


class Assessment(Struct, frozen=True, gc=False):
    desired: int
    """Number of replicas, or of completions for a job."""
    replicas: list[Replica]
    skipped: int = 0
    """Number of nodes that a global service does not fit."""

    @property
    def ready(self) -> int:
        return sum(replica.is_ready for replica in self.replicas)

    @property
    def completed(self) -> int:
        """Number of replicas that have done their work, including polling workers between two runs."""
        return sum(item.has_completed or (item.is_polling and not item.is_ready) for item in self.replicas)

    @property
    def expected(self) -> int:
        """Number of replicas that should be ready now."""
        return max(0, self.desired - self.completed)


def assess_replicas(snapshot: Snapshot, service: Service) -> Assessment:
    is_current = make_up_to_date_predicate(snapshot)
    by_slot: dict[Slot, Replica] = {}
    for task in sorted(snapshot.tasks_of(service.id).values(), key=creation_order):
        # The status of a task on a down node is stale, unless the task has already ended.
        is_lost = not task.state.is_terminal and is_task_unreachable(snapshot, task)
        # A task of an earlier run keeps its desired state after it has ended.
        is_of_earlier_run = task.state.is_terminal and task.job_iteration != service.job_iteration
        if task.desired_state is not TaskState.REMOVE and not is_lost and not is_of_earlier_run:
            replica = by_slot.setdefault(slot_of(task), Replica([], []))
            (replica.current if is_current(task) else replica.others).append(task)
            replica.is_desired |= task.is_desired
            replica.is_ready |= task.is_desired and task.is_ready
    mode = get_effective_mode(service)
    for replica in by_slot.values():
        replica.has_completed = _has_completed(snapshot, service, mode, replica)
        replica.is_polling = _is_polling(snapshot, replica)

    sidecar = get_sidecar_template(snapshot, service)
    main = None if sidecar is None else find_main_service(snapshot, sidecar)
    if mode in (Mode.GLOBAL, Mode.GLOBAL_JOB):
        return _assess_global(snapshot, service, main, by_slot)
    if mode is Mode.REPLICATED_JOB:
        desired = get_job_size(service)[1]
    else:
        desired = min(replica_count(service.spec), replica_count((main or service).spec))
    # A stopped service retains the tasks of its former replicas.
    return Assessment(desired, [item for _, item in sorted(by_slot.items()) if desired or item.is_desired])


def _assess_global(
    snapshot: Snapshot, service: Service, main: Service | None, by_slot: dict[Slot, Replica]
) -> Assessment:
    """Expect one replica on each active node that matches the constraints, and on any that still serves."""
    constraints = [
        constraint
        for constrained in (service, main or service)
        for constraint in get_placement_constraints(constrained.spec.task_template.placement)
    ]
    matching = [node for node in snapshot.nodes.values() if matches_constraints(constraints, node)]
    replicas = []
    for node in sorted(matching, key=lambda node: node.id):
        replica = by_slot.get((service.id, 0, node.id), Replica([], []))
        is_active = not is_node_down(node) and node.spec.availability is Availability.ACTIVE
        # An update skips a paused node, so it must not wait for an outdated task there.
        if is_active or any(task.is_desired and task.is_ready for task in replica.current):
            replicas.append(replica)
    suitable = [replica for replica in replicas if replica.may_fit]
    if not suitable:
        # Nothing has shown that the service works, unless no node is meant to run it.
        return Assessment(len(replicas) or min(1, len(matching)), replicas)
    return Assessment(len(suitable), suitable, len(replicas) - len(suitable))


def _was_placed(task: Task) -> bool:
    return task.status.container is not None or (
        task.state > TaskState.PENDING and not task.state.is_terminal
    )


def _is_polling(snapshot: Snapshot, replica: Replica) -> bool:
    ended = next((task for task in reversed(replica.current) if task.state.is_terminal), None)
    if ended is None or not is_routine_exit(snapshot, ended):
        return False
    last = replica.current[-1]
    return last.is_desired and (not last.status.err or bool(Message.PROCESS_EXITED.match(last.status.err)))


def _has_completed(snapshot: Snapshot, service: Service, mode: Mode, replica: Replica) -> bool:
    if mode in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB):
        return any(task.state is TaskState.COMPLETE for task in replica.current)
    if not replica.current or replica.is_desired:
        return False
    last = replica.current[-1]
    return (
        last.state is TaskState.COMPLETE
        and allows_clean_exit(get_restart_policy(service.spec.task_template, service))
        and not is_orphaned_sidecar(snapshot, last)
        and not has_quit(snapshot, last)
    )


def is_failure(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task ended in a way that is worth reporting, whatever the cause."""
    if (state := task.status.state) is not TaskState.COMPLETE:
        return state in FAILED_STATES
    return has_quit(snapshot, task) or has_left_port_unserved(snapshot, task)


def is_own_failure(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a failure that can fail a deployment. An interruption that is made up for can't."""
    return has_quit(snapshot, task) or (
        task.state in FAILED_STATES
        and not will_resume(snapshot, task)
        and not is_orphaned_sidecar(snapshot, task)
    )
