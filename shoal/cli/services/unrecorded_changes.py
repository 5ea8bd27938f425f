"""The part of `stack status --wait` for changes that have no revision, or none yet.

`docker stack deploy` gets its revision only after it has ended, and gets none through a proxy that opens a
connection for each request.
"""

from datetime import datetime

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import ApiError, ConvergenceError
from shoal.client.waiting import RolloutWaiter
from shoal.deploy.progress import Target
from shoal.deploy.wait import describe_ongoing, fetch_deployment
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import STACK_LABEL


def wait_for_unrecorded_changes(session: Session, stack: str, *, is_json: bool) -> bool:
    """Return True if the stack has a revision, whose outcome is left to the caller.

    Raises ConvergenceError if a change outside a revision fails.
    """
    status = _wait_for_run(session, stack)
    if status is not None and (status["State"] != "successful" or status["RollbackCause"]):
        return True
    listed = session.client.get("/services", encode_filters({"label": [f"{STACK_LABEL}={stack}"]}))
    services = {item["Spec"]["Name"]: item for item in listed if RUN_OF not in item["Spec"]["Labels"]}
    if status is not None:
        # A revision's own updates go on for their monitor period, after they have been judged.
        later = {name: item for name, item in services.items() if _is_updating_since(item, status)}
        if later:
            wait_for_convergence(session, _build_targets(later), quiet=is_json, headings=True)
        return True
    result = {"Stack": stack, "Revision": 0, "State": "successful", "Message": ""}
    try:
        wait_for_convergence(session, _build_targets(services), quiet=is_json, headings=True)
    except ConvergenceError as error:
        if is_json:
            session.print_text(format_compact_json(result | {"State": "failed", "Message": error.message}))
        raise
    if is_json:
        session.print_text(format_compact_json(result))
    return False


def _wait_for_run(session: Session, stack: str) -> Json:
    """Return the current revision's status once no `docker stack deploy` is in progress, or None."""
    with RolloutWaiter(session, describe_ongoing(stack)) as waiter:
        while True:
            try:
                return waiter.poll(lambda: fetch_deployment(session, stack, rejectRun="true"))
            except ApiError as error:
                if error.error_code == "no_revisions":
                    return None
                if error.error_code != "deploy_in_progress":
                    raise
            waiter.pause()


def _is_updating_since(service: Json, status: Json) -> bool:
    """A finished rollback doesn't count, because the revision's version runs again."""
    update = service.get("UpdateStatus") or {}
    if update.get("State") not in ("updating", "paused", "rollback_started", "rollback_paused"):
        return False
    return datetime.fromisoformat(update["StartedAt"]) > datetime.fromisoformat(status["FinishedAt"])


def _build_targets(services: Json) -> dict[str, Target]:
    """An automatic rollback, which leaves no previous spec, is a failure even if it has finished."""
    return {
        name: Target(service["ID"], None if service.get("PreviousSpec") else 0)
        for name, service in sorted(services.items())
    }
