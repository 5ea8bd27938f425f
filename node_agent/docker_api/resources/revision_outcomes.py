"""Outcomes of revisions: which one is live, where it serves, and what may still undo it. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any

from manager.controlapi.revisions import capture_stack, list_changed_services, list_stack_services
from manager.deployments.auto_rollback import choose_rollback
from manager.orchestrator.late_rollback import can_roll_back
from manager.store.revisions import unpack_content
from manager.store.snapshot import Snapshot
from manager.web.certificates.plan import get_acme_settings
from manager.web.certificates.selection import iter_host_certificates
from manager.web.routes import get_allocated_site
from shoal_common.api.objects import Service
from shoal_common.api.stacks.deployments import DeploymentState, Revision, RevisionOutcome
from shoal_common.api.states import UpdateState


def find_live_revision(snapshot: Snapshot, stack: str) -> int:
    """Return the number of the successful revision that the stack runs, or 0 if there is none.

    That is an earlier one if the current one failed and all its changes were undone by the services' own
    rollbacks, which create no revision.
    """
    current, good = snapshot.current_revision(stack), _find_last_successful(snapshot, stack)
    if current is None or good is None:
        return 0
    if good.number == current.number:
        return good.number
    if snapshot.deployments[current.id].state is not DeploymentState.FAILED or good.trees != current.trees:
        return 0
    services = list_stack_services(snapshot, stack)
    states = {service.update_status.state for service in services if service.update_status is not None}
    if states - {UpdateState.COMPLETED} != {UpdateState.ROLLBACK_COMPLETED}:
        return 0
    recorded, running = unpack_content(good).services, capture_stack(snapshot, stack).services
    return 0 if list_changed_services(snapshot, stack, recorded, running) else good.number


def _find_last_successful(snapshot: Snapshot, stack: str) -> Revision | None:
    for revision in reversed(snapshot.revisions_of(stack)):
        if snapshot.deployments[revision.id].state is DeploymentState.SUCCESSFUL:
            return revision
    return None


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
        is_undone = revision is revisions[-1] and find_live_revision(snapshot, stack)
        return RevisionOutcome.ROLLED_BACK if is_undone else RevisionOutcome.FAILED
    if revision is not _find_last_successful(snapshot, stack):
        return RevisionOutcome.REPLACED
    if snapshot.deployments[revisions[-1].id].state is DeploymentState.RUNNING:
        return RevisionOutcome.OUTGOING
    return RevisionOutcome.LIVE if find_live_revision(snapshot, stack) else RevisionOutcome.REPLACED


def describe_probation(snapshot: Snapshot, revision: Revision) -> dict[str, Any] | None:
    """Return the services that are rolled back if they fail their probation, or None if there are none.

    `RollbackTo` is 0 if each of them returns to its own previous version.
    """
    deployment = snapshot.deployments[revision.id]
    if deployment.state is not DeploymentState.SUCCESSFUL or not deployment.probation:
        return None
    services = [snapshot.services[key] for key in deployment.probation if key in snapshot.services]
    if not (to := choose_rollback(snapshot, deployment).to):
        # A service's own rollback undoes its last update, but not a change to its files.
        changed = {*revision.summary.updated} - {*revision.summary.files}
        services = [
            item for item in services if item.spec.name in changed and _will_roll_back(item, revision)
        ]
    return {"Services": sorted(item.spec.name for item in services), "RollbackTo": to} if services else None


def _will_roll_back(service: Service, revision: Revision) -> bool:
    status = service.update_status
    is_updated = status is not None and status.state in (UpdateState.UPDATING, UpdateState.COMPLETED)
    return is_updated and not revision.options.rollback_to and can_roll_back(service)


def iter_urls(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[str]:
    """Yield the addresses that the services answer at, without those that only redirect.

    A hostname that neither has a certificate nor is going to get one is served only over HTTP.
    """
    has_acme = get_acme_settings(snapshot) is not None
    for service in services:
        if (site := get_allocated_site(service)) is None:
            continue
        secured = {certificate.host for certificate in iter_host_certificates(snapshot, service)}
        for route in site.routes:
            is_https = not site.plain and (has_acme or route.host in secured)
            if route.port and not route.to:
                yield f"{'https' if is_https else 'http'}://{route.address}"


def iter_published_ports(services: Sequence[Service]) -> Iterator[str]:
    """Yield ports such as "8080/tcp", or "127.0.0.1:8080/tcp" for one that is published on one address."""
    for service in services:
        for port in () if service.endpoint is None else service.endpoint.ports:
            if port.published_port:
                host = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip
                yield f"{host}{':' if host else ''}{port.published_port}/{port.protocol}"
