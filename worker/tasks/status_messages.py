"""Task error messages for status reports and the node's log. No I/O.

Docker's messages are used verbatim where they exist, because scripts and users search for them.
"""

import re

from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import (
    OUT_OF_MEMORY,
    PROCESS_EXITED,
    SIGKILL_EXIT_CODE,
    START_FAILED,
    UNHEALTHY,
)
from shoal_common.api.specs import Resources
from shoal_common.api.states import TaskState
from worker.interfaces import ContainerState

CONTAINER_REMOVED_ERROR = "task: container was removed outside of Shoal"
EXTERNAL_START_ERROR = "task: container was started outside of Shoal"
EXTERNAL_STOP_ERROR = "task: container was stopped outside of Shoal"
EXTERNAL_RESTART_ERROR = "task: container was restarted outside of Shoal"
ENGINE_LOST_CONTAINER_ERROR = "task: the engine lost control of the container during an engine restart"
ENGINE_STOPPED_ERROR = "task: the container engine was stopped or restarted"
EARLY_PROBE_EXIT_ERROR = "task: exited during an early health check, so it starts again without early checks"
RESULT_UNKNOWN_ERROR = (
    "task: exited with code 0, but may have been interrupted, because the container engine restarted while "
    "shoald was stopped"
)
PROCESS_EXITED_ERROR = PROCESS_EXITED
EXIT_CODE_UNKNOWN_ERROR = (
    f"{PROCESS_EXITED}; its exit code is unknown, because the engine of the node does not answer"
)

_MEBIBYTE = 1024 * 1024
_MAX_OUTPUT_LENGTH = 500

_TASK_FAULT_MARKERS = (
    'exec: "',
    "executable file",
    "unable to find user",
    "unable to find group",
    "chdir to cwd",
    "sethostname",
)
"""Error substrings that point to the task's command, user, working directory or hostname.

Such a task would fail on every node.
"""
_IDS_AND_NUMBERS = re.compile(r"\b[0-9a-z]{25}\b|\b[0-9a-f]{12,64}\b|\d{3,}")
"""Matches IDs, PIDs and other numbers, which are ignored when deduplicating errors."""
_FAILURE_VERBS = {TaskState.FAILED: "failed", TaskState.REJECTED: "was rejected"}


def ended_out_of_memory(container: ContainerState, status: TaskStatus) -> bool:
    """Return True if a kill for memory explains the container's exit.

    The engine's flag also stays set after the kill of a child process, which a running task has reported.
    """
    return container.oom_killed and (not status.oom_kills or container.exit_code == SIGKILL_EXIT_CODE)


def format_exit_error(container: ContainerState, status: TaskStatus, resources: Resources | None) -> str:
    """Return `task: non-zero exit (CODE)`, followed by the cause if the engine reports one."""
    text = f"task: non-zero exit ({container.exit_code})"
    if ended_out_of_memory(container, status):
        return f"{text}: {OUT_OF_MEMORY}{_format_memory_limit(resources)}"
    earlier = "one of its processes was killed earlier for lack of memory" if status.oom_kills else ""
    return f"{text}: {cause}" if (cause := container.error or earlier) else text


def format_late_exit(container: ContainerState, status: TaskStatus, resources: Resources | None) -> str:
    """Return the message for an exit code that the engine reported only after the task was replaced."""
    if container.exit_code or container.error:
        return format_exit_error(container, status, resources)
    return "task: exited with code 0 while the node's engine was unresponsive"


def add_memory_kills(err: str, task: AssignedTask) -> str:
    """Extend an unready task's error. It omits the number of kills, because each new text is a Raft write."""
    limit = _format_memory_limit(task.spec.resources)
    option = "mem_limit" if task.in_project else "--limit-memory"
    fix = f"raise {option}" if limit else "add memory to the node"
    text = (
        f"{OUT_OF_MEMORY}{limit}: the kernel has killed processes of the task. Reduce their memory use, "
        f"or {fix}"
    )
    if err.endswith(text):
        return err
    return f"{err}; {text}" if err else text


def _format_memory_limit(resources: Resources | None) -> str:
    """Return a message suffix with the task's memory limit, or an empty string if it has none."""
    if resources is None or resources.limits is None or not resources.limits.memory_bytes:
        return ""
    return f" (limit {resources.limits.memory_bytes / _MEBIBYTE:g}MiB)"


def format_missing_files_error(missing: tuple[str, ...]) -> str:
    """Return the error for secrets and configs that were deleted while a service still used them."""
    return (
        f"{', '.join(missing)} not found in the swarm. Recreate it, or update the service to use a "
        "different one"
    )


def format_unhealthy_error(container: ContainerState) -> str:
    """Return Docker's unhealthy container error, with the output of the last health check."""
    output = " ".join(container.health_log.split())
    if not output:
        return UNHEALTHY
    return f"{UNHEALTHY}: {output[:_MAX_OUTPUT_LENGTH]}"


def format_image_error(reason: str, hostname: str) -> str:
    """Return an image pull error that names the node, since other nodes may have the image."""
    return f"{reason} (on node {hostname})"


def format_start_error(reason: str) -> str:
    """Return Docker's error for a container that failed to start."""
    return f"{START_FAILED}{reason}"


def is_node_specific_error(reason: str) -> bool:
    """Return True if a start error is specific to this node.

    Examples are a port in use and a missing device, mount or runtime.
    """
    lowered = reason.lower()
    return not any(marker in lowered for marker in _TASK_FAULT_MARKERS)


class TaskFailureLog:
    """Rate-limits log messages about failed tasks.

    A slot's first failure is logged immediately. Repeats are logged periodically with a count.
    """

    def __init__(self) -> None:
        self._rate_limiter = LogThrottle()

    def format_if_due(self, task: AssignedTask, status: TaskStatus, *, now: float) -> str:
        """Return the log line for a status, or an empty string if none is due. `now` is monotonic time."""
        verb = _FAILURE_VERBS.get(status.state)
        if verb is None:
            return ""
        failure_key = (task.service_id, task.slot, status.state, _IDS_AND_NUMBERS.sub("", status.err))
        count = self._rate_limiter.record(failure_key, now)
        if not count:
            return ""
        slot = f"{task.service_name}.{task.slot}" if task.slot else task.service_name
        return (
            f"task {slot} ({task.id}) {verb}: {status.err or 'unknown reason'}{format_repeat_suffix(count)}"
        )
