"""Outcomes of revisions: which one is live, where it serves, and what may still undo it. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any

from manager.controlapi.stacks.revisions import (
    find_last_successful,
    find_live_revision,
)
from manager.deployments.auto_rollback import choose_rollback
from manager.deployments.outcome import is_web_release
from manager.diagnostics.checks.stacks.rollbacks import list_ways_out
from manager.orchestrator.policies import is_updating
from manager.orchestrator.releases.probation import CONFIRMATION_PERIOD
from manager.orchestrator.releases.requests import (
    find_downtime,
    find_restored,
    get_latest_outcome,
    get_ready_time,
    list_sites,
)
from manager.orchestrator.releases.rollback import can_roll_back, predict_hold
from manager.orchestrator.releases.scope import is_rollback_requested
from manager.orchestrator.versions.working_version import PROBATION_PERIOD
from manager.store.snapshot import Snapshot
from manager.web.traffic import REPORT_DELAY, SAMPLE_SECONDS, TrafficHistory
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import (
    REQUESTS_FAILING,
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
_STEADY_VISITS, _QUIET_REPORTS = 3, 5
"""A site that had requests in three recent reports has lost its visitors only after five without any."""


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
    """Return False if all of the service's failed requests predate the success of its stack's revision."""
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if (
        revision is None
        or (deployment := snapshot.deployments[revision.id]).state is not DeploymentState.SUCCESSFUL
    ):
        return True
    counts = traffic.count(service.id, deployment.finished_at / SECOND)
    return bool(counts.errors or counts.abandoned)


def describe_health(
    snapshot: Snapshot, revision: Revision, rows: Sequence[dict[str, Any]], traffic: TrafficHistory, at: int
) -> dict[str, str] | None:
    """Return what is most wrong with the services of a finished deployment. `rows` has their progress."""
    deployment = snapshot.deployments.get(revision.id)
    if not rows or deployment is None or deployment.state is DeploymentState.RUNNING:
        return None
    findings = [
        (*verdict, service.spec.name)
        for service in list_sites(snapshot, revision.stack)
        if (verdict := assess_site(snapshot, deployment, service, traffic, at / SECOND))
    ]
    findings += [
        (RevisionHealth.DEGRADED, row["Message"], row["Name"])
        for row in rows
        if row["State"] is ProgressState.DEGRADED or (row["IsDown"] and row["State"] is ProgressState.FAILED)
    ]
    if not findings:
        return None
    state, message, name = min(findings, key=lambda finding: [*RevisionHealth].index(finding[0]))
    return {"State": state, "Service": name, "Message": message}


def is_verdict_pending(snapshot: Snapshot, revision: Revision, traffic: TrafficHistory, at: int) -> bool:
    """Return True while a release's responses are errors, or its first ones have yet to be reported.

    Only a report ends this while a client waits, because time also passes during an outage of the managers.
    """
    deployment = snapshot.deployments.get(revision.id)
    if deployment is None or deployment.state is not DeploymentState.SUCCESSFUL or not deployment.services:
        return False
    changed = filter(None, map(snapshot.services.get, deployment.services.values()))
    is_awaited = revision.options.rollback_on_failure or any(
        is_web_release(item, revision) for item in changed
    )
    if revision.options.rollback_to or not is_awaited:
        return False
    if not deployment.probation and abs(at - deployment.finished_at) > _MAX_VERDICT_DELAY * SECOND:
        return False
    ready_at = get_ready_time(snapshot, deployment)
    return any(
        _is_unproven(site, traffic, deployment.created_at / SECOND, ready_at)
        for site in list_sites(snapshot, revision.stack)
        if site.created_at < deployment.created_at
    )


def _is_unproven(site: Service, traffic: TrafficHistory, released_at: float, ready_at: float) -> bool:
    if reports := [*traffic.iter_counts(site.id, ready_at)]:
        return get_latest_outcome(reports) is False
    since = released_at - REPORT_DELAY - SAMPLE_SECONDS
    visits = sum(1 for _ in traffic.iter_counts(site.id, since))
    is_history_lost = traffic.began_at > max(since, site.created_at / SECOND)
    # A report without requests proves little, because the visitors' node may be restarting.
    needed = _QUIET_REPORTS if is_history_lost or visits >= _STEADY_VISITS else min(visits, 1)
    return traffic.count_samples(ready_at) < needed


def assess_site(
    snapshot: Snapshot, deployment: Deployment, service: Service, traffic: TrafficHistory, now: float
) -> tuple[RevisionHealth, str] | None:
    """Return whether a site is down after the stack's latest change, whatever the cause, and the evidence."""
    reports = [*traffic.iter_counts(service.id, 0.0)]
    if not reports or now - reports[-1][0].end > _MAX_EVIDENCE_AGE:
        return None
    downtime, finished_at = find_downtime(reports), _get_last_change(snapshot, deployment, now)
    if downtime is None or now - downtime.reported_at > _MAX_EVIDENCE_AGE:
        restored = find_restored(snapshot, deployment)
        if restored and restored.code == REQUESTS_FAILING and abs(now - finished_at) < REPORT_DELAY:
            return RevisionHealth.CHECKING, f"nearly all requests failed in revision {restored.number}"
        return None
    current = find_downtime(reports, finished_at)
    if current is not None and current.is_confirmed:
        return RevisionHealth.DOWN, current.message
    # The deployment may have ended the downtime.
    is_visited = now - max(finished_at, downtime.reported_at) < REPORT_DELAY
    if is_visited and abs(now - finished_at) < CONFIRMATION_PERIOD + REPORT_DELAY:
        return RevisionHealth.CHECKING, downtime.message
    return None if current is None else (RevisionHealth.DEGRADED, current.message)


def _get_last_change(snapshot: Snapshot, deployment: Deployment, now: float) -> float:
    """Return when the deployment or a later restart, which creates no revision, took effect."""
    is_failed = deployment.state is DeploymentState.FAILED  # its end is then the time of the verdict
    times = [(deployment.created_at if is_failed else deployment.finished_at) / SECOND]
    version = snapshot.revisions[deployment.id].version
    for service in snapshot.services_of_stack(deployment.stack).values():
        if (status := service.update_status) and service.state_version > version:
            times.append(status.completed_at / SECOND)
            if is_updating(service):
                times.append(min(now, status.started_at / SECOND + _MAX_EVIDENCE_AGE))
    return max(times)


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
