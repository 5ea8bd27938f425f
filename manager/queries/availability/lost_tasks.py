"""Which tasks wait for a down node instead of being replaced. Pure.

Silence doesn't show that a task has stopped, so some tasks keep their slot, like stateful replicas
(`identity`): the writers of `manager.data.writers`, and an *unrepeatable* task, which does work that its user
doesn't want retried.

Every proof that a sole writer or an unrepeatable task has stopped is written as a terminal state: its node's
report, the end of its lease (`manager.volumes.shared_storage`), or the removal of its node.
"""

from manager.data.fencing import get_fence_timeout
from manager.data.pins import has_local_data
from manager.data.writers import blocks_successor, may_have_started
from manager.queries.availability.identity import is_on_down_node
from manager.queries.availability.retries import forbids_retry
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task


def is_held(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task may be running on a down node, and must not be replaced."""
    return (
        is_on_down_node(snapshot, task)
        and may_have_started(task)
        and (is_unrepeatable(snapshot, task) or blocks_successor(snapshot, task))
    )


def is_unrepeatable(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is still wanted, and its restart policy allows no further attempt."""
    return task.is_desired and forbids_retry(snapshot, task)


def awaits_lease(snapshot: Snapshot, task: Task) -> bool:
    """Return True if a held task is replaced after its lease, because other nodes may have its data."""
    template = snapshot.template_of(task)
    if template.stateful or not get_fence_timeout(snapshot, task) or is_unrepeatable(snapshot, task):
        return False
    return not has_local_data(snapshot, task)
