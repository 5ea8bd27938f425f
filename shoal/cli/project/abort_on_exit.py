"""`up --exit-code-from` and `--abort-on-container-*`: run a project until a container exits, then stop it.

The exit code is 0 only if a container of this run started and exited with 0. A task of an earlier run, a task
that doesn't exist yet and a task that ended without running are therefore never a result. `Run` decides from
successive polls, and `run_until_exit` does the I/O.
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from shoal.cli.project.follow_logs import AttachedLogs, ExitCondition, ExitPolicy, describe_exit
from shoal.cli.project.logs import LogOptions
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, ConvergenceError
from shoal.client.tasks import NameCache
from shoal.client.waiting import Pace, Poller
from shoal.deploy.deployed import (
    TERMINAL_STATES,
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_deployed_project,
    format_slot,
)
from shoal.deploy.progress import Result, Target, Tracker, WaitOptions
from shoal.deploy.project import lifecycle
from shoal.deploy.service_order import get_dependencies, with_dependencies
from shoal.deploy.wait import fetch_progress
from shoal_common.api.services.progress import ProgressCode, ProgressState
from shoal_common.text.escape import escape_control_chars
from stack_specs.names import NAMESPACE_LABEL

_PACE = Pace(0.1, 1.0)
_EXITED_STATES = ("complete", "failed", "rejected")
"""The states of a task that ended without being told to."""
_HEALTHY, _COMPLETED = "service_healthy", "service_completed_successfully"


class Run:
    """The tasks of one `up`, and the outcome that they imply. `names` are the services that can end it."""

    def __init__(
        self, project: DeployedProject, names: Collection[str], policy: ExitPolicy, earlier: Sequence[Json]
    ) -> None:
        self._project, self._names, self._policy = project, names, policy
        self._ended_earlier = {task["ID"] for task in earlier if task["Status"]["State"] in TERMINAL_STATES}
        self._earlier_versions = {_get_version(task) for task in earlier}
        self._tasks: dict[str, ProjectTask] = {}
        self._started: set[str] = set()
        self._active: set[str] = set()

    def observe(self, tasks: Iterable[ProjectTask], up_to_date: Collection[str]) -> None:
        """Record a poll. `up_to_date` has the IDs of the tasks that match their service's current spec."""
        self._active = set()
        for task in tasks:
            task_id = task.task["ID"]
            # A task of a new version is no longer up to date once its failure has caused a rollback.
            is_new = _get_version(task.task) not in self._earlier_versions and task.state in _EXITED_STATES
            if task_id in self._ended_earlier or not (
                task_id in up_to_date or task_id in self._tasks or is_new
            ):
                continue
            self._tasks[task_id] = task
            if task.state in TERMINAL_STATES:
                continue
            self._active.add(task.service)
            if task.state == "running" or (task.task["Status"].get("ContainerStatus") or {}).get("PID"):
                self._started.add(task_id)

    def list_exits(self) -> list[ProjectTask]:
        """Return the containers that ended by themselves, in that order."""
        exits = [t for t in self._tasks.values() if t.service in self._names and t.state in _EXITED_STATES]
        return sorted(exits, key=lambda task: task.task["Version"]["Index"])

    def is_over(self, results: Mapping[str, Result]) -> bool:
        """Return True once the services should stop. Raises ConvergenceError if the run cannot go on.

        `results` must not be newer than the tasks, or a service could seem to have ended without an exit.
        """
        exits = self.list_exits()
        if any(task.exit_code != 0 for task in exits):
            return True
        for name in self._names:
            if obstacle := self._find_obstacle(name, results):
                raise ConvergenceError(escape_control_chars(obstacle))
        idle = {name for name in self._names if self._is_idle(name, results[name])}
        if len(idle) == len(self._names):
            return True
        if (source := self._policy.exit_code_from) in idle and not any(t.service == source for t in exits):
            return True
        is_any_exit = self._policy.condition is ExitCondition.FIRST_EXITED
        if not any(
            t.service == source or (is_any_exit and not self._is_preparation(t.service)) for t in exits
        ):
            return False
        # As in Compose, all services get to start, so that a quick success cannot hide one that fails to.
        return all(name in idle or self._has_started(name) for name in self._names)

    def list_deciding_tasks(self) -> list[ProjectTask]:
        """Return the tasks whose exit codes count. Call this before the services are stopped."""
        exits = self.list_exits()
        if failed_starts := [task for task in exits if task.exit_code is None]:
            return failed_starts
        started = [task for task_id, task in self._tasks.items() if task_id in self._started]
        if source := self._policy.exit_code_from:
            running = [t for t in started if t.service == source and t.state not in TERMINAL_STATES]
            return [task for task in exits if task.service == source] or running
        if self._policy.condition is ExitCondition.FIRST_EXITED:
            # Nodes report in batches, so a failure counts even if it seems to follow a success.
            return [task for task in exits if task.exit_code or not self._is_preparation(task.service)]
        # A container that another client stopped did not get to report a failure.
        interrupted = {t.service for t in started if t.service in self._names} - {t.service for t in exits}
        return [task for task in exits if task.exit_code or not interrupted]

    def get_exit_code(self, deciding: Sequence[ProjectTask]) -> int:
        """Return the first nonzero exit code of the tasks, or 0. Raises ConvergenceError if there is none."""
        if not deciding:
            names = self._policy.exit_code_from or ", ".join(self._names)
            raise ConvergenceError(f"no exit code: no container of {names} ran to its end in this run")
        for task in (self._tasks[task.task["ID"]] for task in deciding):
            if task.exit_code is None:
                raise ConvergenceError(describe_exit(task))
            if task.exit_code:
                return task.exit_code
        # Many programs exit with 0 on SIGTERM, which says nothing about the work that they had left.
        stopped = [task for task in deciding if task.state not in TERMINAL_STATES]
        if stopped and (failures := [task for task in self.list_exits() if task.exit_code]):
            raise ConvergenceError(
                f"{stopped[0].service} was stopped before its end, because {describe_exit(failures[0])}"
            )
        return 0

    def _has_started(self, name: str) -> bool:
        return any(
            task.service == name and (task_id in self._started or task.state == "complete" or task.exit_code)
            for task_id, task in self._tasks.items()
        )

    def _is_idle(self, name: str, result: Result) -> bool:
        """Return True if the service has no container, and is not about to get one."""
        is_restarting = any(
            task.service == name and task.state in _EXITED_STATES and not task.is_finished
            for task in self._tasks.values()
        )
        is_settled = result.progress.state in (ProgressState.HEALTHY, ProgressState.FAILED)
        return is_settled and name not in self._active and (result.progress.is_job or not is_restarting)

    def _is_preparation(self, name: str) -> bool:
        """Return True for a service, such as a migration, whose successful exit lets another one start."""
        return any(get_dependencies(self._project, other).get(name) == _COMPLETED for other in self._names)

    def _find_obstacle(self, name: str, results: Mapping[str, Result]) -> str:
        """Return why the service will not run as it was deployed, or an empty string."""
        row, has_started = results[name].progress, self._has_started(name)
        is_withdrawn = row.is_rolled_back or row.code == ProgressCode.SERVICE_REMOVED
        if is_withdrawn or (results[name].is_failed and not has_started):
            return f"{name}: {row.message}"
        if has_started or row.state != ProgressState.WAITING:
            return ""
        for other, condition in get_dependencies(self._project, name).items():
            if other not in results:
                return f"{name}: {row.message}"
            result = results[other]
            has_ended = condition == _HEALTHY and result.progress.desired and self._is_idle(other, result)
            if has_ended or (result.is_failed and condition in (_HEALTHY, _COMPLETED)):
                return f"{name} cannot start, because it depends on {other}: {result.progress.message}"
            if obstacle := self._find_obstacle(other, results):
                return obstacle
        return ""


def _get_version(task: Json) -> tuple[str, object]:
    return task["ServiceID"], (task.get("Shoal") or {}).get("SpecVersion")


def fetch_all_tasks(session: Session, project: str, filters: Mapping[str, list[str]] = {}) -> list[Json]:
    """Fetch a project's tasks, including those that were replaced."""
    return session.client.list("/tasks", {"label": [f"{NAMESPACE_LABEL}={project}"], **filters})


def run_until_exit(
    session: Session,
    project: DeployedProject,
    names: Sequence[str],
    options: LogOptions,
    policy: ExitPolicy,
    *,
    earlier: Sequence[Json],
) -> int:
    """Print the services' logs until the run is over, stop them, and return the exit code.

    `earlier` has the project's tasks from before the deployment. Raises ConvergenceError without a result.
    """
    if policy.exit_code_from in project.services.keys() - names:
        names = [*names, policy.exit_code_from]
    services = with_dependencies(project, {name: project.services[name] for name in names})
    keys = {service["ID"]: name for name, service in services.items()}
    targets = {name: Target(item["ID"], item["Version"]["Index"]) for name, item in services.items()}
    run, nodes = Run(project, names, policy, earlier), NameCache(session.client, resolve=True)
    poller, tracker = Poller(session, pace=_PACE), Tracker(WaitOptions(is_project=True), time.monotonic())
    reported: set[str] = set()

    def observe() -> None:
        up_to_date = {
            task["ID"] for task in fetch_all_tasks(session, project.name, {"_up-to-date": ["true"]})
        }
        tasks = [
            ProjectTask(name, format_slot(services[name], task) or nodes.get_task_node_name(task), task)
            for task in fetch_all_tasks(session, project.name)
            if (name := keys.get(task["ServiceID"]))
        ]
        run.observe(tasks, up_to_date)

    def report_exits() -> None:
        for task in run.list_exits():
            if task.exit_code is not None and task.task["ID"] not in reported:
                reported.add(task.task["ID"])
                session.print_line(describe_exit(task))
        session.out.flush()

    def stop() -> None:
        current = fetch_deployed_project(session, project.name)
        remaining = [name for name, item in current.services.items() if name in names and item["ID"] in keys]
        lifecycle.stop_services(session, current, remaining)
        logs.finish([ProjectTarget(name) for name, item in current.services.items() if item["ID"] in keys])
        poller.poll(observe)
        report_exits()

    logs = AttachedLogs(session, project, options)
    logs.follow([ProjectTarget(name) for name in services])
    try:
        while True:
            results = tracker.observe(fetch_progress(session, targets), time.monotonic())
            poller.poll(observe)
            if run.is_over(results):
                break
            report_exits()
            poller.pause()
    except ConvergenceError:
        with suppress(ApiError):  # another client may be removing the services
            stop()
        raise
    deciding = run.list_deciding_tasks()
    stop()
    return run.get_exit_code(deciding)
