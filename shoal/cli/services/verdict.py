"""Ends a deployment, rollback or restart with the managers' verdict on the stack's requests."""

import time
from collections.abc import Collection

from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, ConvergenceError
from shoal.client.waiting import RolloutWaiter
from shoal.deploy.wait import describe_ongoing, fetch_deployment, wait_for_deployment
from shoal_common.api.services.progress import ProgressCode, ProgressState
from shoal_common.api.stacks.deployments import REQUESTS_FAILING, SITE_DOWN, VISIT_FAILED, RevisionHealth
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion

_LOST_TRAFFIC = (ProgressCode.UNREACHABLE, VISIT_FAILED)
_VERDICT_TIMEOUT = 60.0
"""Seconds to wait for a verdict. They start again after an outage, as the leader's probation does."""


def wait_for_verdict(
    session: Session, stack: str, revision: int = 0, services: Collection[str] | None = None
) -> Json:
    """Return the status once the stack's sites are known to work, and otherwise raise ConvergenceError.

    `revision` is the one that the command created, if any. Without one, only `services` count.
    """
    deadlines: dict[int, float] = {}
    with RolloutWaiter(session, describe_ongoing(stack)) as waiter:
        while status := waiter.poll(lambda: _fetch_status(session, stack, revision)):
            if revision and _has_failed(status, has_waited=bool(deadlines)):
                wait_for_deployment(session, stack, revision)  # raises, after any automatic rollback
            health = status.get("Health") or {}
            if not revision and health and services is not None and health["Service"] not in services:
                break
            # The tasks were healthy when this wait began, but can break before the report arrives.
            is_pending = status.get("IsVerdictPending") or (revision and deadlines and _has_relapsed(status))
            if health.get("State") == RevisionHealth.DOWN and not (revision and is_pending):
                raise _describe_downtime(health)
            if not is_pending:
                break
            deadline = deadlines.setdefault(waiter.outages, time.monotonic() + _VERDICT_TIMEOUT)
            if waiter.is_expired or time.monotonic() >= deadline:
                raise _describe_missing_verdict(stack, status, health)
            if health.get("State") == RevisionHealth.CHECKING:
                name = health["Service"]
                session.warn_once(f"Requests to {name} were failing. Checking whether they succeed now.")
            waiter.pause()
    # A rollback or a restart doesn't check for other faults, but is no success if the traffic is lost.
    for row in status["Services"] if status else ():
        is_own = row.get("Code") in _LOST_TRAFFIC and (row["IsChanged"] or not revision)
        if is_own and (services is None or row["Name"] in services):
            check_not_degraded(status, [row["Name"]])
    return status


def _has_failed(status: Json, *, has_waited: bool) -> bool:
    """Return False if the revision had failed only in services that the command did not select."""
    is_by_requests = status["Code"] in (REQUESTS_FAILING, VISIT_FAILED)
    is_relevant = has_waited or is_by_requests or status.get("RollbackOnFailure")
    return status["State"] in ("failed", "superseded") and bool(is_relevant)


def _has_relapsed(status: Json) -> bool:
    states = (ProgressState.PROGRESSING, ProgressState.FAILED)
    return any(row["IsChanged"] and row["State"] in states for row in status["Services"])


def check_not_degraded(status: Json, services: Collection[str] | None = None) -> None:
    """Raise ConvergenceError if one of the services, by default any, is degraded."""
    health = status.get("Health") or {}
    for row in status["Services"]:
        is_degraded, name = row["State"] == ProgressState.DEGRADED, row["Name"]
        if (is_degraded or name == health.get("Service")) and (services is None or name in services):
            reason = row["Message"] if is_degraded else health["Message"]
            why = Suggestion("service why", name)
            message = f"stack {status['Stack']} is not healthy: {name}: {reason}. For details, run `{why}`"
            raise ConvergenceError(escape_control_chars(message))


def _describe_downtime(health: Json, advice: str = "") -> ConvergenceError:
    name = health["Service"]
    why = Suggestion("service why", name)
    message = f"{name} is running, but {health['Message']}. For details, run `{why}`{advice}"
    return ConvergenceError(escape_control_chars(message))


def _describe_missing_verdict(stack: str, status: Json, health: Json) -> ConvergenceError:
    outlook = ". The release may still be rolled back" if status.get("RollbackOnFailure") else ""
    advice = f"{outlook}. To check, run `{Suggestion('stack status', stack)}`"
    if status["Code"] == SITE_DOWN:
        name, _, reason = status["Message"].partition(": ")
        return _describe_downtime({"Service": name, "Message": reason})
    if health.get("State") == RevisionHealth.DOWN:
        return _describe_downtime(health, advice)
    reason = health.get("Message") or status.get("Message") or "no request is known to have succeeded"
    message = f"cannot tell whether revision {status['Revision']} of stack {stack} works: {reason}{advice}"
    return ConvergenceError(escape_control_chars(message))


def _fetch_status(session: Session, stack: str, revision: int) -> Json:
    """Return None for a stack without revisions."""
    try:
        return fetch_deployment(session, stack, revision)
    except ApiError as error:
        if revision or error.status != 404:
            raise
    return None
