"""Removes the one-off jobs that their clients have left behind, as when a laptop is closed. Pure."""

from collections.abc import Sequence

from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Remove
from shoal_common.api.objects import Service
from shoal_common.api.services.replicas import DEBUG_OF
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind

REMOVAL_DELAY = 30 * SECOND
"""Time for a client that is still there to read why its command didn't start."""


def remove_finished_one_offs(snapshot: Snapshot, now: int) -> Sequence[Change]:
    return [
        Remove(kind=Kind.SERVICE, id=job.id, base=job.version)
        for job in snapshot.find_services(ServiceKey.AUTO_REMOVE)
        if _has_finished(snapshot, job, before=now - REMOVAL_DELAY)
    ]


def _has_finished(snapshot: Snapshot, job: Service, *, before: int) -> bool:
    if tasks := snapshot.tasks_of(job.id).values():
        return all(task.state.is_terminal and task.status.timestamp < before for task in tasks)
    # A debugging job gets no task if its target has stopped meanwhile.
    return DEBUG_OF in job.spec.labels and job.created_at < before
