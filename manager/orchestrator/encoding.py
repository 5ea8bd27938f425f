"""Turns a pass's decisions into its change set. No other module of the orchestrator builds a change. Pure."""

from collections.abc import Iterator, Sequence
from typing import assert_never

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import (
    Create,
    Decision,
    Keep,
    Reload,
    Require,
    Start,
    Stop,
    StopReason,
    StopVolumeUsers,
    Tidy,
    Wait,
    WriteService,
)
from manager.orchestrator.stop_reasons import describe_stop
from manager.orchestrator.updates.budget import list_preconditions
from manager.queries.availability.volume_stops import plan_stop_tasks
from shoal_common.api.changes import Change, Expect, Put, Remove, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import Kind, TaskState


def encode(decisions: Sequence[Decision], context: ReconcileContext) -> list[Change]:
    preconditions = sorted(list_preconditions(decisions, context).items())
    changes: list[Change] = [Expect(kind=kind, id=id_, base=base) for (kind, id_), base in preconditions]
    guarded: set[Id] = set()
    for decision in decisions:
        if isinstance(decision, (Create, Reload, Require, WriteService)):
            service = decision.service
            if service.id not in guarded and not isinstance(decision, WriteService):
                changes.append(Expect(kind=Kind.SERVICE, id=service.id, base=service.version))
            guarded.add(service.id)
        changes += _encode(decision, context)
    # A change set that modifies a task twice is rejected, and this mark can wait for the next pass.
    changed = {each.task.id for each in decisions if isinstance(each, (Start, Stop, Keep, Reload))}
    return changes + [
        Put(object=replace(each.task, has_recovered=True), base=each.task.version)
        for each in decisions
        if isinstance(each, Tidy)
        and each.action is Tidy.Action.MARK_RECOVERED
        and each.task.id not in changed
    ]


def _encode(decision: Decision, context: ReconcileContext) -> Iterator[Change]:
    def report(state: TaskState, message: str) -> TaskStatus:
        return TaskStatus(state=state, timestamp=context.timestamp.wall, message=message)

    match decision:
        case Create(task):
            yield Put(object=task)
        case Start(task, state=state):
            if decision.is_conditional:
                yield Expect(kind=Kind.TASK, id=task.id, base=task.version)
            yield TaskChange(id=task.id, desired_state=state)
        case Stop(task, StopReason.NEVER_STARTED, state):
            status = report(state, "node went down before the task was started")
            status = replace(status, container=task.status.container)
            yield TaskChange(
                id=task.id, desired_state=state, status=status, stop_reason=decision.reason.value
            )
        case Stop(task, reason, state):
            was_excluded = state is TaskState.SHUTDOWN and context.is_excluded(task)
            text = describe_stop(task, reason, context)
            yield TaskChange(id=task.id, desired_state=state, was_excluded=was_excluded, stop_reason=text)
        case Keep(task):
            text = describe_stop(task, StopReason.REPLACED, context)
            yield TaskChange(id=task.id, desired_state=TaskState.SHUTDOWN, is_reserve=True, stop_reason=text)
        case Reload(task, service):
            version = service.template_version
            yield Put(
                object=replace(task, template_version=version, files_version=version), base=task.version
            )
        case Tidy(task, Tidy.Action.DELETE):
            yield Remove(kind=Kind.TASK, id=task.id)
        case Tidy(task, Tidy.Action.TERMINATE) if task.state < TaskState.ASSIGNED:
            yield TaskChange(
                id=task.id, status=report(TaskState.SHUTDOWN, "shut down before being assigned to a node")
            )
        case Tidy(task, Tidy.Action.TERMINATE):
            yield TaskChange(
                id=task.id, status=report(TaskState.ORPHANED, "node was removed from the cluster")
            )
        case WriteService(service):
            # The history is maintained by apply, so omit it from the log entry.
            yield Put(object=replace(service, history=()), base=service.version)
        case StopVolumeUsers(request):
            yield from plan_stop_tasks(request.volumes)
        case Wait() | Require() | Tidy():
            pass  # `encode` writes preconditions and the marks of recovery
        case _:
            assert_never(decision)
