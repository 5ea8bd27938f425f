"""Waits for services with Docker's progress display, and explains a failure.

The managers perform the update independently of the client, so Ctrl+C only stops the display.
"""

from collections.abc import Collection, Iterator, Mapping

from shoal.cli.services.progress import LineDisplay, TerminalDisplay, build_view
from shoal.cli.services.wrapping import wrap_message
from shoal.cli.session import Session
from shoal.cli.views.explanations import (
    format_node_rejections,
    format_remediation,
    format_task_summary,
    group_tasks_by_reason,
)
from shoal.client.connection.client import Client, Json, Query, encode_filters
from shoal.client.errors import ApiError, CliError, ConvergenceError, DaemonUnavailable
from shoal.deploy.progress import PROGRESS_DEADLINE_EXCEEDED, Progress, Result, Target, WaitOptions
from shoal.deploy.wait import ServicesFailed, wait_for_services
from shoal_common.api.services.progress import ProgressCode
from shoal_common.text.escape import escape_control_chars
from stack_specs.names import NAMESPACE_LABEL

_DEFAULT_OPTIONS = WaitOptions()


def wait_for_convergence(
    session: Session,
    targets: Target | Mapping[str, Target],
    options: WaitOptions = _DEFAULT_OPTIONS,
    *,
    quiet: bool = False,
    headings: bool = False,
) -> None:
    """Display progress until the services have converged.

    Raises ConvergenceError if one fails. With `headings`, each service's lines follow its name.
    """
    named = {"": targets} if isinstance(targets, Target) else targets
    ids = [target.id for target in named.values()]
    display = _SequentialDisplay(session, () if quiet else named, options, headings=headings)
    try:
        wait_for_services(session, named, options, display.show)
    except ServicesFailed as error:
        explain = _explain_timeout if error.timed_out else explain_failure
        lines = [
            ": ".join(filter(None, (name, explain(session.client, row))))
            for name, row in error.services.items()
        ]
        lines += dict.fromkeys(line for row in error.services.values() for line in row.ways_out)
        is_removed = all(row.code == ProgressCode.SERVICE_REMOVED for row in error.services.values())
        message = "\n".join(escape_control_chars(" ".join(line.split())) for line in lines)
        raise (CliError if is_removed else ConvergenceError)(message) from error
    warn_about_problems(session, ids)


class _SequentialDisplay:
    """Shows one service at a time, as the Docker CLI does."""

    def __init__(
        self, session: Session, names: Collection[str], options: WaitOptions, *, headings: bool
    ) -> None:
        self._session, self._names, self._headings = session, [*names], headings
        self._is_rollback = options.is_rollback
        self._display: LineDisplay | TerminalDisplay | None = None

    def show(self, results: Mapping[str, Result]) -> None:
        session = self._session
        while self._names:
            if self._display is None:
                self._display = (TerminalDisplay if session.out.isatty() else LineDisplay)(session.out)
                if self._headings:
                    session.print_line(f"service {self._names[0]}:")
            result = results[self._names[0]]
            rejections = fetch_node_rejections(session.client, result.progress) if result.is_done else ""
            self._display.show(build_view(result, rejections, is_rollback=self._is_rollback))
            if not result.is_done:
                return
            self._names, self._display = self._names[1:], None


# -- explanations --------------------------------------------------------------------------------------------
def explain_failure(client: Client, row: Progress) -> str:
    if row.code == ProgressCode.SERVICE_REMOVED:
        return f"service {row.id} was removed before it converged"
    if row.code == ProgressCode.NO_TASKS:
        return f"no tasks were started: {fetch_node_rejections(client, row)}"
    message = row.update_message
    if row.message not in message:
        message += f" (task {row.task_id[:12]}: {row.message})" if row.task_id else f" ({row.message})"
    if row.update_state.endswith("paused"):
        return f"service {'update' if row.update_state == 'paused' else 'rollback'} paused: {message}"
    if row.is_rolled_back and row.update_state == "rollback_completed":
        return f"service {row.name or row.id} was rolled back: {message}"
    if row.code == PROGRESS_DEADLINE_EXCEEDED:
        return f"the rollout {row.message}. It continues in the background"
    return row.message


def _explain_timeout(client: Client, row: Progress) -> str:
    reasons = [f"{row.healthy} out of {row.desired} tasks"]
    if explanation := _fetch_optional(client, f"/shoal/services/{row.id}/why"):
        reasons = [format_task_summary(explanation), *explanation["Reasons"]]
        # Limit the number of reasons, because they must fit in a one-line message.
        for task, *_ in group_tasks_by_reason(explanation["Tasks"])[:3]:
            reasons += [f"{task['Name']}: {reason}" for reason in task["Reasons"][:2]]
    return f"timed out waiting for the service to converge: {'; '.join(dict.fromkeys(reasons))}"


def fetch_node_rejections(client: Client, row: Progress) -> str:
    """Return why nodes cannot run a global service's task, or "" if it skips none."""
    if not row.skipped and row.code != ProgressCode.NO_TASKS:
        return ""
    explanation = _fetch_optional(client, f"/shoal/services/{row.id}/why")
    nodes = explanation.get("Nodes") or [
        node for task in explanation.get("Tasks", ()) for node in task.get("Nodes") or ()
    ]
    return "; ".join(format_node_rejections(nodes, limit=3))


def warn_about_problems(session: Session, service_ids: Collection[str], *, stack: str = "") -> None:
    """Print the problems of these services, and those of the nodes that the tasks of `stack` are on."""
    selection = {"stack": stack} if stack else {"service": [*service_ids]}
    status = _fetch_optional(session.client, "/shoal/status", selection)
    problems = [*format_service_problems(service_ids, status)]
    of_nodes = [problem for problem in status.get("Troubles") or () if problem["Kind"] == "node"]
    if stack and of_nodes:
        query = {"brief": True, **encode_filters({"label": [f"{NAMESPACE_LABEL}={stack}"]})}
        tasks = _fetch_optional(session.client, "/tasks", query)
        # The latest task of a slot counts even if it has failed, because its node may be the cause.
        latest = {(task["ServiceID"], task.get("Slot") or task.get("NodeID")): task for task in tasks}
        used = {task.get("NodeID") for task in latest.values()}
        problems += [format_problem(problem) for problem in of_nodes if used.intersection(problem["IDs"])]
    for problem in problems:
        session.warn(wrap_message(session, f"! {problem}"))


def format_problem(problem: Json) -> str:
    return ". ".join(filter(None, (f"{problem['Title']}: {problem['Reason']}", format_remediation(problem))))


def format_service_problems(services: Collection[str], status: Json) -> Iterator[str]:
    """Yield the problems that affect running services, such as a port that is already in use.

    `services` holds service IDs. `status` is the response behind `shoal status`.
    """
    # A service that listens on none of its ports gets only a note at first, because it may be starting.
    codes = ("port_not_listening", "error_rate_not_evaluated")
    notes = [note for note in status.get("Notes") or () if note.get("Code") in codes]
    for problem in (*(status.get("Troubles") or ()), *notes):
        if problem["Kind"] == "service" and not set(problem["IDs"]).isdisjoint(services):
            yield format_problem(problem)


def _fetch_optional(client: Client, path: str, query: Query | None = None) -> Json:
    """Fetch details. The outcome is already known, so an error must not replace it."""
    try:
        return client.get(path, query)
    except ApiError, DaemonUnavailable:
        return {}
