"""Reports each reserve: as a problem while it answers, and otherwise as a note. No I/O."""

from collections.abc import Sequence

from msgspec.structs import replace

from manager.diagnostics.checks.stacks.deployments import suggest_why
from manager.diagnostics.explain_task import describe_task_exit
from manager.diagnostics.problem import Problem
from manager.queries.availability.reserves import NEVER_RESTARTED, find_reserve, has_exited, is_answering
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind, TaskState

_ANSWERING = "the previous version's reserve task is answering"


def add_reserves(
    snapshot: Snapshot, services: Sequence[Service], findings: Sequence[Problem]
) -> list[Problem]:
    """Return the findings with the reserves. A problem that the service already has remains its only one."""
    result = [*findings]
    reserves = filter(None, (find_reserve(snapshot, service.id) for service in services))
    for reserve in (task for task in reserves if task.state is TaskState.RUNNING or has_exited(task)):
        name = snapshot.services[reserve.service_id].spec.name
        note = Problem(
            type_key="reserve",
            kind=Kind.SERVICE,
            ids=(reserve.service_id,),
            title=f"{name} keeps an old task in reserve on {snapshot.hostname_of(reserve.node_id)}",
            reason="it answers only if no new task can, and stops once the release has worked for a minute",
            is_note=True,
            details={"service": name},
        )
        known = next((item for item in result if reserve.service_id in item.ids and not item.is_note), None)
        if has_exited(reserve):
            title, reason = f"The reserve of {name} has exited", describe_task_exit(snapshot, reserve)
            result.append(replace(note, title=title, reason=reason, context=NEVER_RESTARTED))
        elif known is not None and known.code == "rollback_withheld":
            continue  # a hold says when the reserve answers
        elif not is_answering(snapshot, reserve):
            result.append(note)
        elif known is not None:
            result[result.index(known)] = replace(
                known, context="; ".join(filter(None, (known.context, _ANSWERING)))
            )
        else:
            title, remedy = f"{name} has no ready task of its new version", suggest_why(name)
            result.append(
                replace(
                    note,
                    type_key="reserve-answering",
                    title=title,
                    reason=_ANSWERING,
                    remediation=remedy,
                    is_note=False,
                )
            )
    return result
