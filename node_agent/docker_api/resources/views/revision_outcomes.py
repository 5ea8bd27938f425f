"""Outcomes of revisions: which one is live, where it serves, and what may still undo it. Pure."""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Any, NamedTuple

from manager.controlapi.stacks.revisions import find_last_successful, find_live_revision
from manager.deployments.auto_rollback import choose_rollback
from manager.diagnostics.checks.stacks.rollbacks import list_ways_out
from manager.orchestrator.releases.rollback import can_roll_back
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from manager.releases.facts import (
    CONFIRMATION_PERIOD,
    Fact,
    Finding,
    assess_site,
    find_downtime,
    get_ready_time,
    has_downtime_ended,
    has_earlier_maintenance,
    list_sites,
)
from manager.releases.obstacles import predict_hold
from manager.releases.scope import is_rollback_requested
from manager.store.snapshot import Snapshot
from manager.web.traffic import PROPAGATION_DELAY, TrafficHistory
from shoal_common.api.ingress.traffic import RequestCounts
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import (
    DOWNTIME_CODES,
    Deployment,
    DeploymentState,
    Revision,
    RevisionHealth,
    RevisionOutcome,
)
from shoal_common.api.states import UpdateState

_MAX_EVIDENCE_AGE = 60.0
_MAX_VERDICT_DELAY = 2 * PROBATION_PERIOD
"""Seconds after a deployment by which every client has given up, unless an outage prolonged the probation."""


def get_outcome(snapshot: Snapshot, revision: Revision) -> RevisionOutcome:
    """Return what became of a revision, which may be unsaved drift."""
    stack, state = revision.stack, snapshot.deployments[revision.id].state
    revisions = snapshot.revisions_of(stack)
    if revision.id not in snapshot.revisions:
        return RevisionOutcome.FAILED if state is DeploymentState.FAILED else RevisionOutcome.DRIFT
    if state is DeploymentState.RUNNING:
        return RevisionOutcome.DEPLOYING
    is_abandoned = any(other.rollback_from == revision.number for other in revisions)
    if is_abandoned and state is not DeploymentState.SUCCESSFUL:
        return RevisionOutcome.ROLLED_BACK
    if state is DeploymentState.FAILED:
        is_undone = snapshot.deployments[revision.id].was_undone or (
            revision is revisions[-1] and find_live_revision(snapshot, stack)
        )
        return RevisionOutcome.ROLLED_BACK if is_undone else RevisionOutcome.FAILED
    if revision is not find_last_successful(snapshot, stack):
        return RevisionOutcome.REPLACED
    if snapshot.deployments[revisions[-1].id].state is DeploymentState.RUNNING:
        return RevisionOutcome.OUTGOING
    return RevisionOutcome.LIVE if find_live_revision(snapshot, stack) else RevisionOutcome.REPLACED


def describe_probation(snapshot: Snapshot, revision: Revision) -> dict[str, Any]:
    """Return the fields that say which services are rolled back or held if they fail their probation.

    `RollbackTo` is 0 if each of them returns to its own previous version.
    """
    deployment = snapshot.deployments[revision.id]
    if deployment.state is not DeploymentState.SUCCESSFUL or not deployment.probation:
        return {"Probation": None}
    services = [snapshot.services[key] for key in deployment.probation if key in snapshot.services]
    services = [item for item in services if not _has_untried_files(snapshot, item, revision)]
    choice, held = choose_rollback(snapshot, deployment), {}
    if not choice.to:
        # A service's own rollback undoes its last update, but not a change to its files.
        changed = {*revision.summary.updated} - {*revision.summary.files}
        services = [
            item for item in services if item.spec.name in changed and _will_roll_back(item, revision)
        ]
        held = {item.spec.name: reason for item in services if (reason := predict_hold(snapshot, item))}
        services = [item for item in services if item.spec.name not in held]
    details = {
        "Kept": choice.kept,
        "NeedsEvidence": not all(is_rollback_requested(snapshot, item) for item in services),
    }
    probation = {
        "Services": sorted(item.spec.name for item in services),
        "RollbackTo": choice.to,
        "Sites": [item.spec.name for item in list_sites(snapshot, revision.stack)],
        **{key: value for key, value in details.items() if value},
    }
    return {"Probation": probation if services else None, **({"HeldOnFailure": held} if held else {})}


def describe_hold(snapshot: Snapshot, revision: Revision) -> dict[str, list[str]]:
    return {"WaysOut": ways} if (ways := list_ways_out(snapshot, revision.stack)) else {}


def has_current_errors(snapshot: Snapshot, service: Service, traffic: TrafficHistory) -> bool:
    """Return True if requests have failed since the success of the service's stack revision.

    A maintenance mode that began before the revision doesn't count, and neither does a downtime that ended.
    """
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if (
        revision is None
        or (deployment := snapshot.deployments[revision.id]).state is not DeploymentState.SUCCESSFUL
    ):
        return True
    reports = [*traffic.iter_counts(service.id, deployment.finished_at / SECOND)]
    latest = next((counts for _, counts in reversed(reports) if counts.known_paths), RequestCounts())
    if has_earlier_maintenance(latest, deployment.created_at / SECOND) or has_downtime_ended(reports):
        return False
    return any(counts.errors or counts.abandoned for _, counts in reports)


class Assessment(NamedTuple):
    health: dict[str, str] | None = None
    """What is most wrong with the services of the current revision."""
    fact: Fact = Fact.WORKING
    """The fact about its sites, for as long as a command may be waiting for it."""


def assess_revision(
    snapshot: Snapshot, revision: Revision, rows: Sequence[dict[str, Any]], traffic: TrafficHistory, at: int
) -> Assessment:
    """Assess a finished deployment. `rows` has the progress of its services if it is the current one."""
    deployment, now = snapshot.deployments.get(revision.id), at / SECOND
    if deployment is None or deployment.state is DeploymentState.RUNNING:
        return Assessment()
    problems, facts = [], set[Fact]()
    if sites := list_sites(snapshot, revision.stack):
        released_at, ready_at = _get_last_change(snapshot, deployment)
        # Only a report ends a wait, because time also passes during an outage of the managers.
        is_awaited = bool(deployment.probation) or abs(now - ready_at) < _MAX_VERDICT_DELAY
        is_awaited &= (
            deployment.state is DeploymentState.SUCCESSFUL or released_at > revision.created_at / SECOND
        )
        for site in sites:
            finding = assess_site(snapshot, site, traffic, released_at, ready_at)
            facts.add(finding.fact if is_awaited else Fact.WORKING)
            if problem := _describe_site(site, finding, traffic, now, is_awaited=is_awaited):
                problems.append((*problem, site.spec.name))
        # The judge's record outlasts the reports.
        if deployment.state is DeploymentState.SUCCESSFUL and deployment.code in DOWNTIME_CODES:
            name, _, message = deployment.message.partition(": ")
            problems.append((RevisionHealth.DEGRADED, message, name))
            facts.add(Fact.FAILING if is_awaited else Fact.WORKING)
    problems += [
        (RevisionHealth.DEGRADED, row["Message"], row["Name"])
        for row in rows
        if row["State"] is ProgressState.DEGRADED or (row["IsDown"] and row["State"] is ProgressState.FAILED)
    ]
    fact = next((fact for fact in (Fact.UNKNOWN, Fact.FAILING) if fact in facts), Fact.WORKING)
    if not (problems and rows):
        return Assessment(None, fact)
    state, message, name = min(problems, key=lambda problem: [*RevisionHealth].index(problem[0]))
    return Assessment({"State": state, "Service": name, "Message": message}, fact)


def _describe_site(
    site: Service, finding: Finding, traffic: TrafficHistory, now: float, *, is_awaited: bool
) -> tuple[RevisionHealth, str] | None:
    if finding.fact is Fact.WORKING:
        return None
    # If the fact is unknown, the latest change may have ended an earlier downtime.
    downtime = finding.downtime or find_downtime([*traffic.iter_counts(site.id, 0.0)])
    if downtime is None or now - downtime.reported_at > _MAX_EVIDENCE_AGE:
        return None
    if finding.downtime and downtime.is_confirmed:
        return RevisionHealth.DOWN, downtime.message
    if is_awaited and not (finding.downtime and downtime.seconds >= CONFIRMATION_PERIOD):
        return RevisionHealth.CHECKING, downtime.message
    return finding.downtime and (RevisionHealth.DEGRADED, downtime.message)


def _get_last_change(snapshot: Snapshot, deployment: Deployment) -> tuple[float, float]:
    """Return when the deployment or a later update, which creates no revision, began and took effect."""
    released_at = ready_at = deployment.created_at / SECOND
    if deployment.state is not DeploymentState.FAILED:  # its end is then the time of the verdict
        ready_at = get_ready_time(snapshot, deployment)
    version = snapshot.revisions[deployment.id].version
    for service in snapshot.services_of_stack(deployment.stack).values():
        status = service.update_status
        if status and service.state_version > version and status.started_at > deployment.created_at:
            tasks = snapshot.select_tasks(service.id, lambda task: task.is_desired and task.is_ready)
            times = [task.state_since for task in tasks if task.state_since <= (status.completed_at or inf)]
            released_at = max(released_at, status.started_at / SECOND)
            ready_at = max(ready_at, max((status.started_at, *times)) / SECOND + PROPAGATION_DELAY)
    return released_at, ready_at


def _has_untried_files(snapshot: Snapshot, service: Service, revision: Revision) -> bool:
    """Return True if the service's files changed under processes that were neither restarted nor notified."""
    is_silent, is_delivered = (
        service.extensions.files_in_place == ("NONE",),
        service.spec.name in revision.summary.files,
    )
    if not (is_silent or is_delivered):
        return False
    tasks = snapshot.select_tasks(service.id, lambda task: task.is_desired)
    return all(
        task.created_at < revision.created_at and (is_delivered or task.files_version) for task in tasks
    )


def _will_roll_back(service: Service, revision: Revision) -> bool:
    status = service.update_status
    is_updated = status is not None and status.state in (UpdateState.UPDATING, UpdateState.COMPLETED)
    return is_updated and not revision.options.rollback_to and can_roll_back(service)


def iter_published_ports(services: Sequence[Service]) -> Iterator[str]:
    """Yield ports such as "8080/tcp", or "127.0.0.1:8080/tcp" for one that is published on one address."""
    for service in services:
        for port in () if service.endpoint is None else service.endpoint.ports:
            if port.published_port:
                host = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip
                yield f"{host}{':' if host else ''}{port.published_port}/{port.protocol}"
