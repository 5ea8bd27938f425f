"""Reduces the findings of all checks to one problem with one remedy for each cause. No I/O.

A broken release shows in several checks: its tasks fail, its update pauses, its requests get errors and its
revision fails. The most specific finding represents them all.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache

from msgspec.structs import replace

from manager.diagnostics.checks.services.slot_scan import SlotScan
from manager.diagnostics.checks.stacks.deployments import (
    add_origin,
    check_deployments,
    suggest_stack_rollback,
    suggest_why,
)
from manager.diagnostics.checks.stacks.rollbacks import explain_rollbacks
from manager.diagnostics.problem import DEPLOYMENT_QUALIFIER, Problem, Remediation
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.peer_discovery import explain_discovery_deadlock
from manager.queries.lifecycle.policies import is_paused
from manager.queries.stacks.revisions import find_project
from manager.releases.scope import was_modified
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import DeploymentState, Revision
from shoal_common.api.states import Kind

_SYMPTOMS = (
    "image-gone",
    "update-paused",
    "failing",
    "failed",
    "port-closed",
    "not-ready",
    "check-failed",
    "http-hangs",
    "http-errors",
)
"""The types of problems that describe one broken service. An earlier one explains the later ones."""
_ROLLED_BACK, _REJECTED_COMMIT = "update-failed", "repository"
_CONSEQUENCES = (*_SYMPTOMS, _ROLLED_BACK, "slow", "no-mount", "waiting", "unmet", "no-node", "waits-for")
"""The types of service problems that explain a failed revision."""
_LEFTOVERS = (_ROLLED_BACK, "http-hangs", "http-errors")
"""Those that can outlast the revision's successful rollback, because they describe the recent past."""
_INSPECTIONS = ("view_logs", "restart_service")
"""Remedies that are less use than a rollback once a revision has failed."""


def merge_findings(
    snapshot: Snapshot, scan: SlotScan, findings: Sequence[Problem], now: int
) -> list[Problem]:
    """Return the findings without those that another one explains, and with the failed revisions."""
    problems = _drop_symptoms(snapshot, findings)
    by_service: dict[Id, int] = {}
    for index, problem in enumerate(problems):
        if _get_type(problem) in _CONSEQUENCES and not problem.is_note:
            by_service |= {id_: index for id_ in problem.ids if id_ not in by_service}
    suggest_rollback = cache(lambda stack: suggest_stack_rollback(snapshot, stack))
    crashing = {id_ for problem in findings if problem.code == "crash_loop" for id_ in problem.ids}
    failed: dict[int, Problem] = {}
    labels = {service.spec.labels.get(STACK_LABEL, "") for service in scan.examined}
    stacks = [name for name in labels if name in snapshot.stacks] if scan.is_partial else snapshot.stacks
    for failure, service_ids in check_deployments(snapshot, stacks, crashing, now):
        indexes = {by_service[service_id] for service_id in service_ids if service_id in by_service}
        if failure.is_note:  # it is over, so it explains no new problem
            indexes = {index for index in indexes if _get_type(problems[index]) == _ROLLED_BACK}
        elif _has_recovered(snapshot, failure.ids[0]):
            indexes = {index for index in indexes if _get_type(problems[index]) in _LEFTOVERS}
        failed |= dict.fromkeys(indexes, failure)
        if not indexes:
            problems.append(failure)
    for index in set(by_service.values()):
        problem, revision = problems[index], failed.get(index)
        if stack := _find_stack_to_roll_back(snapshot, problem, has_failed=revision is not None):
            service = snapshot.services[problem.ids[0]]
            # A restart would only run the failed migration again.
            fallback = suggest_why(service.spec.name) if service.job_status else problem.remediation
            problem = replace(problem, remediation=suggest_rollback(stack) or fallback)
        if revision is not None:
            problem = _add_revision(_mark_as_deployment_problem(problem), revision)
        elif (release := _find_release(snapshot, problem)) is not None:
            problem = add_origin(_mark_as_deployment_problem(problem), release)
        problems[index] = _add_discovery_deadlock(snapshot, problem)
    problems = [_replace_service_rollback(snapshot, problem, suggest_rollback) for problem in problems]
    return explain_rollbacks(snapshot, scan.examined, problems, _SYMPTOMS)


def _has_recovered(snapshot: Snapshot, stack: str) -> bool:
    revision = snapshot.current_revision(stack)
    return revision is not None and snapshot.deployments[revision.id].state is DeploymentState.SUCCESSFUL


def _replace_service_rollback(
    snapshot: Snapshot, problem: Problem, suggest_rollback: Callable[[str], Remediation | None]
) -> Problem:
    """A project is only rolled back as a whole, which helps if its latest change was to this service."""
    if problem.remediation is None or problem.remediation.code != "roll_back_service":
        return problem
    service = snapshot.services[problem.remediation.target]
    if not (project := find_project(snapshot, service)):
        return problem
    revision = snapshot.revisions_of(project)[-1]
    is_released = service.spec.name in revision.summary.updated and not revision.options.rollback_to
    rollback = suggest_rollback(project) if is_released or was_modified(service, revision) else None
    return replace(problem, remediation=rollback or suggest_why(service.spec.name))


def _get_type(problem: Problem) -> str:
    return problem.type_key.partition(" ")[0]


def _get_remedy(problem: Problem) -> str:
    return "" if problem.remediation is None else problem.remediation.code


def _drop_symptoms(snapshot: Snapshot, findings: Sequence[Problem]) -> list[Problem]:
    ranks: dict[Id, int] = {}
    rejected_commits: set[str] = set()
    for problem in findings:
        if problem.is_note or _get_remedy(problem) == "continue_update":
            continue  # an update that can simply be resumed explains no outage
        if _get_type(problem) in _SYMPTOMS:
            rank = _SYMPTOMS.index(_get_type(problem))
            ranks |= {id_: min(rank, ranks.get(id_, rank)) for id_ in problem.ids}
        elif _get_type(problem) == _REJECTED_COMMIT:
            rejected_commits.update(problem.ids)
    failing_rollbacks = {
        service.spec.labels.get(STACK_LABEL, "")
        for service in map(snapshot.services.get, ranks)
        if service is not None and is_rolling_back(service) and not is_paused(service)
    }
    return [
        item
        for item in findings
        if not _is_explained(snapshot.services, item, ranks, rejected_commits, failing_rollbacks)
    ]


def _is_explained(
    services: Mapping[Id, Service],
    problem: Problem,
    ranks: Mapping[Id, int],
    rejected_commits: set[str],
    failing_rollbacks: set[str],
) -> bool:
    """Both sets hold the names of stacks."""
    if (type_ := _get_type(problem)) in _SYMPTOMS and problem.ids:
        rank = len(_SYMPTOMS) if problem.is_note else _SYMPTOMS.index(type_)
        return all(ranks.get(id_, rank) < rank for id_ in problem.ids)
    if type_ not in (_ROLLED_BACK, _REJECTED_COMMIT):
        return False
    # The failure that caused a rollback is still reported until its tasks have been replaced.
    if type_ == _REJECTED_COMMIT:
        return not failing_rollbacks.isdisjoint(problem.ids)
    service = services[problem.ids[0]]
    is_failing = is_rolling_back(service) and service.id in ranks
    return is_failing or service.spec.labels.get(STACK_LABEL) in rejected_commits


def _find_stack_to_roll_back(snapshot: Snapshot, problem: Problem, *, has_failed: bool) -> str:
    """Return the stack whose latest revision is the way to undo the problem, or "".

    Rolling back only the service would be recorded as a manual change, which the next deployment reverts.
    """
    service = snapshot.services.get(problem.ids[0]) if problem.kind is Kind.SERVICE else None
    if service is None or len(problem.ids) > 1 or (service.job_status is not None and not has_failed):
        return ""
    code = _get_remedy(problem)
    is_vague = has_failed and code in _INSPECTIONS and _get_type(problem) != "update-paused"
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if revision is None or revision.options.rollback_to or not (is_vague or code == "roll_back_service"):
        return ""
    is_released = has_failed or service.spec.name in revision.summary.updated
    return revision.stack if is_released and not was_modified(service, revision) else ""


def _add_discovery_deadlock(snapshot: Snapshot, problem: Problem) -> Problem:
    service = snapshot.services.get(problem.ids[0])
    deadlock = "" if service is None else explain_discovery_deadlock(snapshot, service)
    return replace(problem, context="; ".join(filter(None, (problem.context, deadlock))))


def _find_release(snapshot: Snapshot, problem: Problem) -> Revision | None:
    """Return the current revision of the service's stack, if the problem may yet fail it."""
    service = snapshot.services.get(problem.ids[0])
    stack = "" if service is None else service.spec.labels.get(STACK_LABEL, "")
    if service is None or (revision := snapshot.current_revision(stack)) is None:
        return None
    deployment = snapshot.deployments[revision.id]
    is_running = deployment.state is DeploymentState.RUNNING and service.spec.name in deployment.services
    return revision if is_running or service.id in deployment.probation else None


def _mark_as_deployment_problem(problem: Problem) -> Problem:
    """Send the problem to receivers of deployment alerts, which already get those of updates.

    The key identifies the alert, so it must not change when the revision fails.
    """
    is_sent = problem.type_key.startswith("update-")
    return problem if is_sent else replace(problem, type_key=f"{problem.type_key} {DEPLOYMENT_QUALIFIER}")


def _add_revision(problem: Problem, revision: Problem) -> Problem:
    stack, number = revision.details["stack"], revision.details["revision"]
    inherited = {key: value for key, value in revision.details.items() if key != "reason"}
    return replace(
        problem,
        context="; ".join(filter(None, (problem.context, f"revision {number} of stack {stack} failed"))),
        details={**problem.details, **inherited},
    )
