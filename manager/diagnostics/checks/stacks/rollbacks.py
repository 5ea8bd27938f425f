"""Adds to a release's problem what became of its automatic rollback. No I/O.

A held release has two ways out: forward and back. A rollback may have left services on the release, and it
never undoes a migration. Each release gets one problem that says so.
"""

from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from manager.deployments.assessment import assess_replicas
from manager.deployments.auto_rollback import choose_rollback
from manager.diagnostics.admission import is_admitted
from manager.diagnostics.checks.services.services import suggest_rollback
from manager.diagnostics.checks.stacks.deployments import suggest_stack_rollback, suggest_why
from manager.diagnostics.problem import DEPLOYMENT_QUALIFIER, Problem, Remediation, format_name_list
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.downgrades import explain_conversion, explain_downgrade, find_downgrades
from manager.queries.lifecycle.working_version import describe_exit, takes_traffic
from manager.queries.services.rollback_decisions import get_hold, has_followed
from manager.queries.services.secret_versions import describe_old_secrets
from manager.queries.stacks.revisions import find_rollback_cause, find_service_revision, has_failed, is_blamed
from manager.releases.scope import list_jobs
from manager.store.snapshot import Snapshot
from shoal_common.api.commands import RollbackStack
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.api.services.rollback_decisions import RollbackDecision
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import DeploymentState, Revision, revision_id
from shoal_common.api.stacks.origins import describe_commit
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.text.suggestion import Suggestion

_ROLLED_BACK = "update_rolled_back"
_WITHHELD = f"rollback-withheld {DEPLOYMENT_QUALIFIER}"
_REDEPLOY = "deploy the earlier file again, but keep the new image of any database"


def explain_rollbacks(
    snapshot: Snapshot, services: Sequence[Service], findings: Sequence[Problem], symptoms: Collection[str]
) -> list[Problem]:
    """Return the findings with those explanations. `symptoms` are the problem types of a broken service."""
    problems = _Problems(findings, symptoms)
    for service in services:
        if held := get_hold(service):
            _explain_hold(snapshot, service, held, problems)
    for problem in findings:
        if problem not in problems.items or problem.is_note:
            continue
        if problem.code == _ROLLED_BACK:
            _explain_service_rollback(snapshot, problem, problems)
        elif "revision" in problem.details and "stack" in problem.details:
            _explain_stack_rollback(snapshot, problem, problems)
    broken = problems.list_symptoms(snapshot.services)
    return [
        _explain_conversion(snapshot, item) if item in broken or item.type_key == _WITHHELD else item
        for item in problems.items
    ]


def _explain_conversion(snapshot: Snapshot, problem: Problem) -> Problem:
    """Replace the advice for a restored database that fails too. No retry or rollback can help it."""
    service = snapshot.services.get(problem.ids[0])
    if service is None or not (conversion := explain_conversion(snapshot, service)):
        return problem
    logs = Remediation(
        code="view_logs",
        text="See why the restored image fails",
        command=Suggestion("service logs --tail 20", service.spec.name),
        details={"service": service.spec.name},
    )
    return replace(problem, context=conversion, remediation=logs)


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
def _explain_hold(snapshot: Snapshot, service: Service, held: RollbackDecision, problems: _Problems) -> None:
    name, symptoms = service.spec.name, problems.list_symptoms((service.id,))
    task = snapshot.tasks.get(service.update_status.task_id if service.update_status else "")
    back = _suggest_way_back(snapshot, service)
    blocked = next((item.blocked_note for item in symptoms if item.blocked_note), "")
    problem = Problem(
        type_key=_WITHHELD,
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=f"The release of {name} failed, and is held",
        reason=(task and format_task_error(describe_exit(task))) or held.message,
        context=f"not rolled back, because {held.error}; {_describe_traffic(snapshot, service)}; "
        f"to go forward, {_describe_way_forward([service])}" + ("" if back else f"; to go back, {_REDEPLOY}"),
        blocked_note=blocked,
        remediation=back or suggest_why(name),
        details={**(symptoms[0].details if symptoms else {}), "service": name, "outcome": held.outcome.value},
    )
    problems.items = [problem, *(item for item in problems.items if item not in symptoms)]


def find_hold_reason(snapshot: Snapshot, stack: str) -> str:
    """Return why the stack's failed revision, or one of its services, is not rolled back, or ""."""
    revision = snapshot.current_revision(stack)
    if revision is None or snapshot.deployments[revision.id].state is not DeploymentState.FAILED:
        return ""
    services = sorted(snapshot.services_of_stack(stack).items())
    if held := next(filter(None, (get_hold(service) for _, service in services)), None):
        return held.error
    choice = choose_rollback(snapshot, snapshot.deployments[revision.id])
    return choice.obstacle if choice.is_held else ""


def list_ways_out(snapshot: Snapshot, stack: str) -> list[str]:
    """Return what to tell the user if the stack's release is held or a restored database fails."""
    services = [service for _, service in sorted(snapshot.services_of_stack(stack).items())]
    if conversions := [text for service in services if (text := explain_conversion(snapshot, service))]:
        return conversions
    if held := [*filter(get_hold, services)]:
        return describe_held_services(snapshot, held)
    if not (reason := find_hold_reason(snapshot, stack)):
        return []
    return _describe_hold(
        snapshot, reason, _list_blamed(snapshot, stack), suggest_stack_rollback(snapshot, stack)
    )


def describe_held_services(snapshot: Snapshot, held: Sequence[Service]) -> list[str]:
    """Return the sentences about the first service's hold, or nothing if it has none."""
    decision = get_hold(held[0])
    return (
        _describe_hold(snapshot, decision.error, held, _suggest_way_back(snapshot, held[0]))
        if decision
        else []
    )


def _describe_hold(
    snapshot: Snapshot, reason: str, failed: Sequence[Service], back: Remediation | None
) -> list[str]:
    sentences = [
        f"held, because {reason}",
        *(_describe_traffic(snapshot, service) for service in failed),
        f"to go forward, {_describe_way_forward([*filter(get_hold, failed)])}",
        f"to go back, run `{back.command}`" if back else f"to go back, {_REDEPLOY}",
    ]
    return [text[0].upper() + text[1:] for text in sentences]


def _list_blamed(snapshot: Snapshot, stack: str) -> list[Service]:
    deployment = snapshot.deployments[snapshot.revisions_of(stack)[-1].id]
    services = snapshot.services_of_stack(stack).values()
    return [item for item in services if item.job_status is None and is_blamed(deployment, item.spec.name)]


def _describe_traffic(snapshot: Snapshot, service: Service) -> str:
    """Say which version answers. The one that does so at this moment comes first."""
    replicas = assess_replicas(snapshot, service).replicas
    is_ready = any(task.is_desired and task.is_ready for replica in replicas for task in replica.current)
    others = [task for replica in replicas for task in replica.others if task.is_ready]
    new = _name_version(snapshot, service, service.template_version) or "the new version"
    subject = f"{'visitors' if takes_traffic(service) else 'clients'} of {service.spec.name} get"
    if not (
        others := [task for task in others if task.is_desired] or [task for task in others if task.is_reserve]
    ):
        return f"{subject} {new} whenever it is ready, and no earlier version answers"
    old = _name_version(snapshot, service, others[0].template_version) or "the previous version"
    if others[0].is_desired:
        return f"{subject} {old} or {new}" if is_ready else f"{subject} {old}"
    if is_ready:
        return f"{subject} {new} while it is ready, and otherwise {old} from the reserve"
    return f"{subject} {old} from the reserve while {new} is not ready"


def _name_version(snapshot: Snapshot, service: Service, version: int) -> str:
    """Return text such as "revision 3 (4f2a91c Add search)", or "" if no revision has the version."""
    if (revision := find_service_revision(snapshot, service, version)) is None:
        return ""
    commit = describe_commit(revision.origin)
    return f"revision {revision.number}{commit and f' ({commit})'}"


def _describe_way_forward(held: Sequence[Service]) -> str:
    commands = [f"`{Suggestion('service update --continue', service.spec.name)}`" for service in held]
    accept = f", or give up the previous version with {' and '.join(commands)}"
    return f"deploy a fix{accept if held else ''}"


def _suggest_way_back(snapshot: Snapshot, service: Service) -> Remediation | None:
    """Suggest the rollback that ends a hold, unless it would be rejected or would downgrade a database."""
    stack = service.spec.labels.get(STACK_LABEL, "")
    revision = snapshot.current_revision(stack)
    # The stack's rollback undoes its latest change, which may have come after the held one.
    is_latest = revision and (service.state_version >= revision.version or has_failed(snapshot, revision))
    rollback = (is_latest and suggest_stack_rollback(snapshot, stack)) or suggest_rollback(snapshot, service)
    secrets = describe_old_secrets(snapshot, filter(None, [service.previous_spec]))
    return rollback and replace(rollback, text=f"Go back to the previous version{secrets}")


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
    notes += _note_kept_databases(snapshot, service.spec.labels.get(STACK_LABEL, ""))
    if release is not None and (stayed := [*_iter_remaining(snapshot, release, members)]):
        reasons = (explain_downgrade(snapshot, other, other.previous_spec, [service]) for other in stayed)
        notes += [f"{_list_names(stayed)} stayed on revision {release.number}", *filter(None, reasons)]
    _add_migrations(
        snapshot,
        problem,
        problems,
        notes,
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
    # A held service has a problem of its own.
    is_reported = current is None or any(map(get_hold, snapshot.services_of_stack(current.stack).values()))
    if current is not None and not is_reported and (reason := find_hold_reason(snapshot, current.stack)):
        traffic = "".join(
            f"; {_describe_traffic(snapshot, item)}" for item in _list_blamed(snapshot, current.stack)
        )
        back = suggest_stack_rollback(snapshot, current.stack)
        problems.items[problems.items.index(problem)] = replace(
            problem,
            type_key=_WITHHELD,
            reason=snapshot.deployments[current.id].message,
            context=f"the release is held, because {reason}{traffic}; to go forward, deploy a fix"
            + ("" if back else f"; to go back, {_REDEPLOY}"),
            remediation=back or problem.remediation,
        )
    if current is None or (failed := find_rollback_cause(snapshot, current)) is None:
        return
    release = snapshot.revisions[failed.id]
    _add_migrations(
        snapshot,
        problem,
        problems,
        _note_kept_databases(snapshot, current.stack),
        release=release,
        service_ids={*failed.services.values()},
    )


def _note_kept_databases(snapshot: Snapshot, stack: str) -> list[str]:
    current = snapshot.current_revision(stack)
    target = current and snapshot.revisions.get(revision_id(stack, current.options.rollback_to))
    kept = find_downgrades(snapshot, target) if target else {}
    return [f"{name} was not rolled back, because {reason}" for name, reason in kept.items()]


def _add_migrations(
    snapshot: Snapshot,
    problem: Problem,
    problems: _Problems,
    notes: list[str],
    *,
    release: Revision | None,
    service_ids: Collection[Id],
) -> None:
    """Extend a rollback's problem. After a migration, it also stands for the restored version's errors."""
    remediation = None
    if release is not None and (jobs := list_jobs(snapshot, release)):
        notes.append(f"the release ran {format_name_list(jobs)}, which no rollback undoes")
        symptoms = problems.list_symptoms(service_ids)
        for symptom in symptoms:
            if symptom is not problem:
                problems.items.remove(symptom)
                notes.append(f"{symptom.title} ({symptom.reason})")
        if failed := [name for name in jobs if _has_job_failed(snapshot, release, name)]:
            remediation = _suggest_job_logs(snapshot, failed[0])
        elif symptoms:  # the release has failed, so it is a way out only if the restored version fails too
            remediation = _suggest_return(snapshot, release)
    problems.extend(problem, notes, remediation)


def _has_job_failed(snapshot: Snapshot, release: Revision, name: str) -> bool:
    """Return True if the job or hook didn't complete, so that a return to the release would fail again."""
    job = snapshot.get_by_name(Kind.SERVICE, name)
    tasks = sorted(snapshot.tasks_of(job.id).values(), key=creation_order) if job else []
    if tasks and tasks[-1].created_at >= release.created_at:
        return tasks[-1].state is not TaskState.COMPLETE
    return name in snapshot.deployments[release.id].message


def _suggest_job_logs(snapshot: Snapshot, name: str) -> Remediation | None:
    if snapshot.get_by_name(Kind.SERVICE, name) is None:
        return None
    return Remediation(
        code="view_logs",
        text=f"See why {name} failed, then deploy a fix",
        command=Suggestion("service logs --tail 20", name),
        details={"service": name},
    )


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


def _list_names(services: Sequence[Service]) -> str:
    return format_name_list(sorted(service.spec.name for service in services))
