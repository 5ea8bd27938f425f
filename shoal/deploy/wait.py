"""Waits for services or for a stack's deployment. Every command that waits for a rollout polls here.

The leader drives the rollout, so waiting is optional. It can start on any machine, be interrupted, and
continue across a leader change or a daemon restart.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from urllib.parse import quote

from shoal.client.connection.client import Json, get_or_none
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, ConvergenceError
from shoal.client.waiting import RolloutWaiter, Waiter
from shoal.deploy.progress import (
    PROGRESS_DEADLINE_EXCEEDED,
    Progress,
    Result,
    Target,
    Tracker,
    WaitOptions,
    stall,
)
from shoal_common.api.services.exit_reasons import WAITING_FOR_SERVICE
from shoal_common.api.services.progress import MAX_SERVICES_PER_REQUEST, ProgressCode, ProgressState
from shoal_common.api.stacks.deployments import VISIT_FAILED
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion

_MAX_LISTED_SERVICES = 5


class ServicesFailed(ConvergenceError):
    """Services failed or, with `timed_out`, were still pending at the deadline."""

    def __init__(self, services: Mapping[str, Progress], *, timed_out: bool = False) -> None:
        super().__init__(
            "\n".join(escape_control_chars(f"{name}: {row.message}") for name, row in services.items())
        )
        self.services, self.timed_out = services, timed_out


def describe_ongoing(stack: str, service_ids: Collection[str] = ()) -> str:
    """Return what to say when the client stops waiting for a stack or, in Docker's words, for services."""
    if stack:
        return (
            "The deployment continues in the background. To follow it, run "
            f"`{Suggestion('stack status --wait', stack)}`"
        )
    command = Suggestion("service ps", *service_ids)
    return f"Operation continuing in background.\nUse `{command}` to check progress."


@contextmanager
def _explain_removal(stack: str, waiter: Waiter) -> Iterator[None]:
    try:
        yield
    except ApiError as error:
        if waiter.has_reached_manager and error.has_code("not_found", kind="stack"):
            raise CliError(f"stack {stack} was removed before its deployment finished") from error
        raise


# -- services ------------------------------------------------------------------------------------------------
def wait_for_services(
    context: ClientContext,
    targets: Mapping[str, Target],
    options: WaitOptions,
    show: Callable[[Mapping[str, Result]], None],
    *,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> None:
    """Wait until all services are healthy and their deployment has succeeded. `targets` has display names.

    Raises ServicesFailed at the first failure, or ConvergenceError if only the deployment says why it failed.
    """
    ongoing = describe_ongoing(options.stack, [target.id for target in targets.values()])
    source, tracker = _ProgressSource(context, targets, options), Tracker(options, clock())
    with (
        RolloutWaiter(context, ongoing, clock=clock, sleep=sleep) as waiter,
        _explain_removal(options.stack, waiter),
    ):
        while True:
            asked_at = clock()
            status, rows = waiter.poll(source.fetch)
            if status and (status["RolledBackBy"] or status["State"] == "superseded"):
                # The rows now describe another revision.
                wait_for_outcome(context, options._replace(revision=status["Revision"]))
            is_running = bool(status) and status["State"] == "running"
            results = tracker.observe(rows, clock(), has_leader_deadline=is_running, asked_at=asked_at)
            if status and status["State"] == "failed":
                results |= _blame(status, results)
            show(results)
            _warn_about_visits(context, status)
            if failed := {name: result.progress for name, result in results.items() if result.is_failed}:
                raise ServicesFailed(failed)
            if status and not is_running and not any(map(_is_undoing_itself, rows.values())):
                _check_state(status)
            pending = {name: result for name, result in results.items() if not result.is_done}
            if not pending and (not is_running or is_awaiting_promotion(status)):
                return
            if waiter.is_expired and pending:
                raise ServicesFailed(
                    {name: result.progress for name, result in pending.items()}, timed_out=True
                )
            if waiter.is_expired:
                raise _timeout(status)
            remaining = [result.remaining for result in pending.values()]
            waiter.pause(max(remaining, default=0.0) if all(remaining) else 0.0)


def fetch_progress(context: ClientContext, targets: Mapping[str, Target]) -> dict[str, Progress]:
    """Return the services' progress at this moment."""
    return Waiter(context).poll(_ProgressSource(context, targets, WaitOptions()).fetch)[1]


class _ProgressSource:
    """Fetches the services' progress, and the status of the deployment that their outcome depends on."""

    def __init__(self, context: ClientContext, targets: Mapping[str, Target], options: WaitOptions) -> None:
        self._context, self._targets, self._options = context, targets, options
        self._revision = options.revision or (None if options.stack else 0)
        """None until it is known whether an earlier deployment is still running."""
        self._index = 0

    def fetch(self) -> tuple[Json, dict[str, Progress]]:
        status = self._fetch_deployment()
        targets, rows = [*self._targets.values()], []
        for start in range(0, len(targets), MAX_SERVICES_PER_REQUEST):
            rows += self._fetch_rows(targets[start : start + MAX_SERVICES_PER_REQUEST])
        by_id = {row.id: row for row in rows}
        restarts = {item["Service"]: item["After"] for item in status["PendingRestarts"]} if status else {}
        unfinished = {
            row.name for row in rows if row.state in (ProgressState.PROGRESSING, ProgressState.WAITING)
        }
        for row in rows:
            # The tasks of such a service are about to be replaced, so their state does not matter yet.
            if blockers := restarts.get(row.name) or unfinished & {row.main_service}:
                message = f"{WAITING_FOR_SERVICE}{min(blockers)}"
                by_id[row.id] = row._replace(state=ProgressState.WAITING, code="", message=message)
        if status and _is_held_up_by_others(status, {row.name for row in rows}):
            status = None
        return status, {name: by_id[target.id] for name, target in self._targets.items()}

    def _fetch_deployment(self) -> Json:
        stack = self._options.stack
        if self._revision is None:
            status = get_or_none(self._context.client, f"{stack_path(stack)}/deployments/current")
            is_running = status and status["State"] == "running" and not status["RollbackCause"]
            self._revision = status["Revision"] if is_running else 0
        if not self._revision:
            return None
        status = fetch_deployment(self._context, stack, self._revision)
        self._index = status.get("Index", 0)
        return status

    def _get_since(self, target: Target) -> int | None:
        return (self._index or None) if self._revision or target.since is None else target.since

    def _fetch_rows(self, targets: list[Target]) -> list[Progress]:
        indexes = {target.id: self._get_since(target) for target in targets}
        query = {
            "services": ",".join(
                key if since is None else f"{key}:{since}" for key, since in indexes.items()
            ),
            "rollback": int(self._options.is_rollback),
            "run": int(self._options.follow_run),
            **({"restart": 1} if self._options.is_restart else {}),
            **({"replica": self._options.replica} if self._options.replica else {}),
        }
        response = self._context.client.get("/shoal/progress", query)
        self._index = self._index or response["Index"]
        return [Progress.from_json(row) for row in response["Services"]]


def _is_held_up_by_others(status: Json, selected: Collection[str]) -> bool:
    """Return True if a deployment is held up by services that the command did not select.

    The tasks of a degraded service are up. What remains is the verdict on the whole revision's traffic.
    """
    return not status["RollbackOnFailure"] and any(
        row["IsChanged"]
        and row["State"] not in (ProgressState.HEALTHY, ProgressState.DEGRADED)
        and row["Name"] not in selected
        and row.get("MainService") not in selected
        for row in status["Services"]
    )


def _blame(status: Json, results: Mapping[str, Result]) -> dict[str, Result]:
    """Return the results that a failed deployment knows more about than the services' progress does."""
    if status["Code"] != PROGRESS_DEADLINE_EXCEEDED:
        # With a short task history, the task that caused a rollback may be gone.
        return {
            name: result._replace(progress=result.progress._replace(message=status["Message"]))
            for name, result in results.items()
            if result.progress.code == ProgressCode.ROLLED_BACK and not result.progress.task_id
        }
    return {
        name: stall(result.progress)
        for name, result in results.items()
        if result.progress.state == ProgressState.PROGRESSING and not result.progress.rolls_back
    }


def _is_undoing_itself(row: Progress) -> bool:
    """Return True during a service's rollback, or if its own progress deadline is going to start one."""
    return row.is_rolled_back or (row.rolls_back and row.state == ProgressState.PROGRESSING)


# -- deployments ---------------------------------------------------------------------------------------------
def stack_path(stack: str) -> str:
    return f"/shoal/stacks/{quote(stack, safe='')}"


def fetch_deployment(context: ClientContext, stack: str, revision: int = 0, **query: str) -> Json:
    """Return the status of a revision's deployment, by default the current one."""
    return context.client.get(f"{stack_path(stack)}/deployments/{revision or 'current'}", query)


def wait_for_deployment(
    context: ClientContext,
    stack: str,
    revision: int = 0,
    *,
    until_promotion: bool = False,
    on_status: Callable[[Json], None] = lambda _: None,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Json:
    """Wait until a deployment has succeeded, and return its status. `on_status` receives every polled status.

    Raises ConvergenceError if it fails, is superseded or exceeds the wait limit. An automatic
    rollback is awaited before the failure is raised. Without `revision`, follows the current revision.
    With `until_promotion`, also returns once only canaries that await promotion remain.
    """
    waiter = RolloutWaiter(context, describe_ongoing(stack), clock=clock, sleep=sleep)
    waiter.has_reached_manager = bool(revision)

    def fetch() -> Json:
        nonlocal revision
        status = fetch_deployment(context, stack, revision)
        if revision and status["State"] == "failed" and status["RolledBackBy"]:
            successor = fetch_deployment(context, stack, status["RolledBackBy"])
            if successor["RollbackCause"]:
                revision, status = successor["Revision"], successor
        return status

    with waiter, _explain_removal(stack, waiter):
        while True:
            status = waiter.poll(fetch)
            on_status(status)
            _warn_about_visits(context, status)
            if status["State"] != "running" or (until_promotion and is_awaiting_promotion(status)):
                check_outcome(status)
                return status
            if waiter.is_expired:
                raise _timeout(status)
            waiter.pause()


def _warn_about_visits(context: ClientContext, status: Json) -> None:
    """Explain a wait that can take minutes, although all services are healthy."""
    if status and status["State"] == "running" and status.get("Code") == VISIT_FAILED:
        context.warn_once(f"{status['Message']}. Checking whether it recovers.")


def wait_for_outcome(context: ClientContext, options: WaitOptions) -> None:
    """Wait for the leader to finish or roll back the command's revision."""
    wait_for_deployment(context, options.stack, options.revision, until_promotion=True)


def check_outcome(status: Json) -> None:
    """Raise ConvergenceError if the deployment did not succeed, or a service has failed or is down."""
    _check_state(status)
    broken = [f"{row['Name']}: {row['Message']}" for row in status["Services"] if _is_broken(row, status)]
    if broken:
        raise _failure(
            f"stack {status['Stack']} is not healthy: {'; '.join(broken[:_MAX_LISTED_SERVICES])}",
            *status.get("WaysOut", ()),
        )


def _is_broken(row: Json, status: Json) -> bool:
    if row.get("IsDown") and status["State"] != "running":
        return True
    # A rollback does not depend on the jobs that it reruns, which may only work forward.
    is_required = row["IsChanged"] or not status["RolledBackTo"]
    return (
        is_required and row["State"] == ProgressState.FAILED and row["Code"] != ProgressCode.SERVICE_REMOVED
    )


def _check_state(status: Json) -> None:
    """Raise ConvergenceError if the deployment failed, was superseded, or is the rollback of a failed one."""
    subject = f"revision {status['Revision']} of stack {status['Stack']}"
    if cause := status["RollbackCause"]:
        outcomes = {
            "running": "is in progress",
            "successful": "succeeded",
            "failed": f"also failed: {status['Message']}",
        }
        raise _failure(
            f"revision {cause['Revision']} of stack {status['Stack']} failed: {cause['Message']}. The "
            f"rollback to revision {status['RolledBackTo']} {outcomes.get(status['State'], 'was superseded')}"
        )
    if status["State"] == "failed":
        raise _failure(f"{subject} failed: {status['Message']}", *status.get("WaysOut", ()))
    if status["State"] == "superseded":
        raise _failure(f"{subject} was superseded by a newer revision before it finished")


def is_awaiting_promotion(status: Json) -> bool:
    states = {service["State"] for service in status["Services"] if service["IsChanged"]}
    return "awaiting_promotion" in states and states <= {"awaiting_promotion", "healthy", "degraded"}


def _timeout(status: Json) -> ConvergenceError:
    return _failure(
        f"timed out waiting for revision {status['Revision']} of stack {status['Stack']}, which continues in "
        f"the background: {_describe_pending(status)}"
    )


def _failure(message: str, *advice: str) -> ConvergenceError:
    lines = [message, *(line for line in advice if line.lower() not in message.lower())]
    return ConvergenceError("\n".join(map(escape_control_chars, lines)))  # may quote a task's error


def _describe_pending(status: Json) -> str:
    reasons = [
        f"{service['Name']}: {service['Message'] or service['State']}"
        for service in status["Services"]
        if service["IsChanged"] and service["State"] != "healthy"
    ]
    reasons += [f"{restart['Service']}: restart pending" for restart in status["PendingRestarts"]]
    if len(reasons) > _MAX_LISTED_SERVICES:
        reasons[_MAX_LISTED_SERVICES:] = [f"and {len(reasons) - _MAX_LISTED_SERVICES} more"]
    return "; ".join(reasons) or status["Message"] or "verifying that the services are stable"
