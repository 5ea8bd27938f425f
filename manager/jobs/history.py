"""A job's runs, as users see them. Pure.

A job records its runs only once it has a schedule or is triggered. As in Swarm, it also runs whenever it is
created or updated, and only its tasks show those runs.
"""

from collections.abc import Sequence
from itertools import groupby

from msgspec.structs import replace

from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.schedules import NOT_RUN_STATES, JobRun, RunState
from shoal_common.api.states import TaskState


def list_runs(snapshot: Snapshot, service: Service) -> Sequence[JobRun]:
    """Return the recorded runs, and before them those whose tasks are retained. Newest first."""
    recorded = () if service.runs is None else service.runs.recent
    if service.job_status is None:
        return recorded
    numbers = (run.iteration for run in recorded if run.state not in NOT_RUN_STATES)
    first_recorded = min(numbers, default=service.job_iteration + 1)
    tasks = sorted(
        (
            task
            for task in snapshot.tasks_of(service.id).values()
            if task.job_iteration < first_recorded and task.desired_state < TaskState.REMOVE
            if task.node_id or not task.state.is_terminal  # a skipped run has a task that was never assigned
        ),
        key=lambda task: (-task.job_iteration, task.created_at),
    )
    groups = groupby(tasks, key=lambda task: task.job_iteration)
    return (*recorded, *(_describe_run(service, [*group]) for _, group in groups))


def _describe_run(service: Service, tasks: Sequence[Task]) -> JobRun:
    """`tasks` are those of one iteration, oldest first. A slot's last attempt decides its result."""
    results = [*{slot_of(task): task for task in tasks}.values()]
    failed = [task for task in results if task.state in (TaskState.FAILED, TaskState.REJECTED)]
    completed = [task for task in results if task.state is TaskState.COMPLETE]
    run = JobRun(
        iteration=tasks[0].job_iteration,
        started=tasks[0].created_at,
        completed=len(completed),
        failed=len(failed),
    )
    if len(completed) + len(failed) < len(results):
        return run if run.iteration == service.job_iteration else replace(run, state=RunState.REPLACED)
    containers = (task.status.container for task in results if not task.was_rejected)
    return replace(
        run,
        state=RunState.FAILED if failed else RunState.COMPLETE,
        ended=max(run.started, *(task.status.timestamp for task in results)),
        exit_codes=tuple(sorted({container.exit_code for container in containers if container is not None})),
        reason=failed[-1].status.err if failed else "",
    )
