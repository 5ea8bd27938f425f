"""Adds to a release's problem what became of its automatic rollback. No I/O.

A rollback can be on trial, abandoned or withheld. One that took place may have left services on the release,
and it never undoes a migration. Each release gets one problem that says so.
"""

from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from manager.diagnostics.admission import is_admitted
from manager.diagnostics.checks.deployments import suggest_stack_rollback, suggest_why
from manager.diagnostics.checks.services import ROLLBACK_REPORT_PERIOD
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.orchestrator.downgrades import find_downgrades
from manager.orchestrator.releases.scope import list_migrations, list_release_migrations
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.services.rollback_decisions import get_decision, has_followed, is_trying_previous
from manager.queries.stacks.revisions import find_rollback_cause, find_service_revision
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import RollbackStack
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.states import Kind, UpdateState
from shoal_common.text.suggestion import Suggestion

_ROLLED_BACK = "update_rolled_back"


def explain_rollbacks(
    snapshot: Snapshot, findings: Sequence[Problem], symptoms: Collection[str], now: int
) -> list[Problem]:
    """Return the findings with those explanations. `symptoms` are the problem types of a broken service."""
    problems = _Problems(findings, symptoms)
    for service in snapshot.services.values():
        if (decision := get_decision(service)) is not None and now - decision.at < ROLLBACK_REPORT_PERIOD:
            _explain_decision(snapshot, service, decision, problems)
    for problem in findings:
        if problem not in problems.items or problem.is_note:
            continue
        if problem.code == _ROLLED_BACK:
            _explain_service_rollback(snapshot, problem, problems)
        elif "revision" in problem.details and "stack" in problem.details:
            _explain_stack_rollback(snapshot, problem, problems)
    return problems.items


class _Problems:
    def __init__(self, items: Sequence[Problem], symptoms: Collection[str]) -> None:
        self.items, self._symptoms = [*items], symptoms

    def list_symptoms(self, service_ids: Collection[Id]) -> list[Problem]:
        return [
            item
            for item in self.items
            if item.type_key.partition(" ")[0] in self._symptoms
            and not item.is_note
            and item.ids
            and all(id_ in service_ids for id_ in item.ids)
        ]

    def extend(self, problem: Problem, notes: Sequence[str], remediation: Remediation | None = None) -> None:
        context = "; ".join(filter(None, (problem.context, *notes)))
        self.items[self.items.index(problem)] = replace(
            problem, context=context, remediation=remediation or problem.remediation
        )


# -- releases that stay --------------------------------------------------------------------------------------
def _explain_decision(
    snapshot: Snapshot, service: Service, decision: RollbackDecision, problems: _Problems
) -> None:
    name, remediation = service.spec.name, None
    if decision.outcome is RollbackOutcome.KEPT and (
        migrations := list_release_migrations(snapshot, service)
    ):
        note = f"the release stays, because it served most requests and {_describe_migrations(migrations)}"
        if rollback := suggest_stack_rollback(snapshot, service.spec.labels.get(STACK_LABEL, "")):
            remediation = replace(
                rollback,
                text="Deploy a fix or, if the previous version works with the migrated data, roll back",
            )
    elif not (note := _describe_trial(snapshot, decision)):
        return
    symptoms = problems.list_symptoms((service.id,))
    if symptoms and decision.outcome is not RollbackOutcome.RECOVERED:
        problems.extend(symptoms[0], [note], remediation)
        return
    is_trying = is_trying_previous(service)
    problems.items.append(
        Problem(
            type_key="rollback-withheld",
            kind=Kind.SERVICE,
            ids=(service.id,),
            title=f"{name} failed after its update, and {'may be' if is_trying else 'was not'} rolled back",
            reason=decision.message,
            context=note,
            remediation=remediation or suggest_why(name),
            is_note=not is_trying,
            details={"service": name, "outcome": decision.outcome.value},
        )
    )


def _describe_trial(snapshot: Snapshot, decision: RollbackDecision) -> str:
    match decision.outcome:
        case RollbackOutcome.TRYING | RollbackOutcome.CONFIRMED:
            task = snapshot.tasks.get(decision.task_id)
            if task is not None and task.status.err:
                return f"no rollback so far: the previous version is not ready either: {task.status.err}"
            return "the previous version runs beside the release, to show whether a rollback would help"
        case RollbackOutcome.PREVIOUS_FAILS:
            error = decision.error and f": {decision.error}"
            return f"a rollback was abandoned, because the previous version failed too{error}"
        case RollbackOutcome.RECOVERED:
            return "a rollback was abandoned, because the release recovered"
        case _:
            return ""


# -- rollbacks that took place -------------------------------------------------------------------------------
def _explain_service_rollback(snapshot: Snapshot, problem: Problem, problems: _Problems) -> None:
    service = snapshot.services[problem.ids[0]]
    if has_followed(service) or not service.history:
        return
    release = find_service_revision(snapshot, service, service.history[0].version)
    members = [*snapshot.services_of_stack(release.stack).values()] if release is not None else [service]
    followers = [
        other for other in members if other.state_version == service.state_version and has_followed(other)
    ]
    follower_ids = {other.id for other in followers}
    problems.items = [
        item for item in problems.items if item.code != _ROLLED_BACK or item.ids[0] not in follower_ids
    ]
    notes = [f"{_list_names(followers)} went back with it"] if followers else []
    if release is not None and (stayed := [*_iter_remaining(snapshot, release, members)]):
        notes.append(f"{_list_names(stayed)} stayed on revision {release.number}")
    since = service.history[1].at if len(service.history) > 1 else service.created_at
    migrations = list_migrations(snapshot, service, since)
    _add_migrations(
        snapshot,
        problem,
        problems,
        notes,
        migrations=migrations,
        release=release,
        service_ids={service.id, *follower_ids},
    )


def _iter_remaining(snapshot: Snapshot, release: Revision, services: Sequence[Service]) -> Iterator[Service]:
    """Yield the services that the revision changed, and that have not been rolled back."""
    if snapshot.revisions_of(release.stack)[-1].number != release.number:
        return
    changed = {*release.summary.created, *release.summary.updated}
    for service in services:
        status = service.update_status
        is_rolled_back = is_rolling_back(service) or (
            status is not None and status.state is UpdateState.ROLLBACK_COMPLETED
        )
        has_returned = is_rolled_back and service.state_version > release.version
        if service.spec.name in changed and service.job_status is None and not has_returned:
            yield service


def _explain_stack_rollback(snapshot: Snapshot, problem: Problem, problems: _Problems) -> None:
    current = snapshot.current_revision(str(problem.details["stack"]))
    if current is None or (failed := find_rollback_cause(snapshot, current)) is None:
        return
    release = snapshot.revisions[failed.id]
    services = filter(None, map(snapshot.services.get, failed.services.values()))
    migrations = {
        name for service in services for name in list_migrations(snapshot, service, release.created_at)
    }
    _add_migrations(
        snapshot,
        problem,
        problems,
        [],
        migrations=sorted(migrations),
        release=release,
        service_ids={*failed.services.values()},
    )


def _add_migrations(
    snapshot: Snapshot,
    problem: Problem,
    problems: _Problems,
    notes: list[str],
    *,
    migrations: Sequence[str],
    release: Revision | None,
    service_ids: Collection[Id],
) -> None:
    """Extend a rollback's problem. After a migration, it also stands for the restored version's errors."""
    remediation = None
    if migrations:
        notes.append(_describe_migrations(migrations))
        for symptom in problems.list_symptoms(service_ids):
            if symptom is not problem:
                problems.items.remove(symptom)
                notes.append(f"{symptom.title} ({symptom.reason})")
        remediation = _suggest_return(snapshot, release) if release is not None else None
    problems.extend(problem, notes, remediation)


def _suggest_return(snapshot: Snapshot, release: Revision) -> Remediation | None:
    stack, number = release.stack, release.number
    if find_downgrades(snapshot, release) or not is_admitted(
        snapshot, RollbackStack(request_id="", name=stack, to=number)
    ):
        return None
    command = Suggestion("stack rollback --to", number, stack)
    if snapshot.stacks[stack].spec.is_project:
        command = Suggestion("rollback --to", number, project=stack)
    return Remediation(
        code="return_to_release",
        text=f"Deploy a fix or, if the old version fails with the migrated data, return to revision {number}",
        command=command,
        details={"stack": stack, "revision": number},
    )


def _describe_migrations(names: Sequence[str]) -> str:
    return f"the migration by {format_name_list(names)} has completed, which no rollback undoes"


def _list_names(services: Sequence[Service]) -> str:
    return format_name_list(sorted(service.spec.name for service in services))
