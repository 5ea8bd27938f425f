"""Keeps an exited task's resources for its slot until the replacement has been scheduled. Pure.

The exit, the creation of the replacement and its allocation are separate commits. Without a claim, a task
that was already pending would take the resources in between.
"""

from manager.store.indexes import slot_of
from manager.store.sidecars import is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.states import TaskState


def has_claim(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task has exited, and a replacement may be on its way to the scheduler."""
    # A sidecar's claim would block its main task, which needs room for both.
    if not task.state.is_terminal or task.was_rejected or is_orphaned_sidecar(snapshot, task):
        return False
    if task.desired_state <= TaskState.RUNNING:
        return True  # the orchestrator has yet to apply the restart policy
    return any(
        other.is_desired and other.state < TaskState.ASSIGNED and not other.status.err
        for other in snapshot.tasks_of_slot(*slot_of(task))
    )


def find_last_exit(snapshot: Snapshot, task: Task) -> int:
    """Return the time at which a container last exited in the task's slot, or 0."""
    earlier = snapshot.tasks_of_slot(*slot_of(task))
    return max(
        (other.updated_at for other in earlier if other.state.is_terminal and other.status.container),
        default=0,
    )
