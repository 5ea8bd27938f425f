"""Reads `Service.rollback_decision`, which lapses with any change to the service's spec or options. Pure."""

from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome


def get_decision(service: Service) -> RollbackDecision | None:
    """Return the decision about the service's current release."""
    decision = service.rollback_decision
    return decision if decision is not None and decision.version == service.state_version else None


def get_outcome(service: Service) -> RollbackOutcome | None:
    return None if (decision := get_decision(service)) is None else decision.outcome


def is_trying_previous(service: Service) -> bool:
    """Return True while a task of the previous version runs beside the release."""
    return get_outcome(service) in (RollbackOutcome.TRYING, RollbackOutcome.CONFIRMED)


def get_trial_task_id(service: Service) -> Id:
    return "" if (decision := get_decision(service)) is None else decision.task_id


def exclude_trial_task(service: Service, tasks: tuple[Task, ...]) -> tuple[Task, ...]:
    """Return a slot's own tasks. A trial must neither replace them nor hold up their restarts."""
    trial_id = get_trial_task_id(service)
    return tuple(task for task in tasks if task.id != trial_id) if trial_id else tasks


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
