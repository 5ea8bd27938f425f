"""Reads `Service.rollback_decision`, which lapses with any change to the service's spec or options. Pure."""

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.states import UpdateState


def get_decision(service: Service) -> RollbackDecision | None:
    """Return the decision about the service's current release."""
    decision = service.rollback_decision
    return decision if decision is not None and decision.version == service.state_version else None


def get_hold(service: Service) -> RollbackDecision | None:
    """Return the decision that holds a failed release. Unlike the others, it outlasts scaling."""
    status, decision = service.update_status, service.rollback_decision
    if status is None or status.state is not UpdateState.PAUSED or decision is None:
        return None
    return decision if decision.outcome is RollbackOutcome.KEPT and decision.code == status.code else None


def is_retrying_hold(snapshot: Snapshot, service: Service) -> bool:
    """Return True while a deployment repeats a held release that has not changed or succeeded since."""
    held, name = service.rollback_decision, service.spec.name
    if held is None or held.outcome is not RollbackOutcome.KEPT:
        return False
    is_running = False
    for revision in snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, "")):
        if revision.version > held.version:
            deployment, summary = snapshot.deployments[revision.id], revision.summary
            if deployment.state is DeploymentState.SUCCESSFUL or name in (*summary.updated, *summary.files):
                return False
            is_running = deployment.state is DeploymentState.RUNNING and name in deployment.services
    return is_running


def get_undone_decision(service: Service) -> RollbackDecision | None:
    """Return the decision about the release that the service's last change rolled back automatically."""
    decision = service.rollback_decision
    if decision is None or service.previous_spec is not None or not service.history:
        return None
    return decision if service.history[0].version == decision.version else None


def has_followed(service: Service) -> bool:
    """Return True if the service's last change was a rollback because of another service's failure."""
    decision = get_undone_decision(service)
    return decision is not None and decision.outcome is RollbackOutcome.FOLLOWED
