"""Why a task ended: the codes of `TaskStatus.end_cause`, and the error strings of stored tasks.

Both are part of the cross-version protocol and must not change. Managers decide by the code.
"""

ENDED_BY_ITSELF = "itself"
"""The process exited, or the task failed its own health check or hook."""
ENDED_BY_OPERATOR = "operator"
"""The container was stopped, killed or removed outside of Shoal."""
ENDED_BY_RESTART = "restart"
"""An operator restarted the container, and so wants the task to keep running."""
ENDED_BY_SIGNAL = "signal"
"""The process died of SIGKILL or SIGTERM on a node that cannot tell who sends signals."""
ENDED_BY_ENGINE = "engine"
"""The engine stopped or lost the container while shutting down or restarting."""
ENDED_UNKNOWN = "unknown"
"""The process exited with 0, but the engine may have told it to. It is neither complete nor run again."""
ENDED_BY_NODE = "node"
"""The host shut down, the node was fenced, a sidecar's main task ended, or an early health check hit it."""
ENDED_OUT_OF_MEMORY = "out_of_memory"
ENDED_UNSTARTED = "never_started"

SIGKILL_EXIT_CODE = 137
SIGNAL_EXIT_CODES = (SIGKILL_EXIT_CODE, 143)

HOST_SHUTDOWN = "task: its host was shut down"
NODE_DISCONNECTED = (
    "task: its node lost the connection to the managers, and its service has --on-disconnect stop"
)
MAIN_TASK_EXITED = "task: the task beside which it ran has ended"

PRE_STOP_ENDED = "pre-stop hooks ended"
"""The status message of a task between its pre-stop hooks and its exit."""
PRE_STOP_FAILED = "pre-stop hook failed: "

UNHEALTHY = "unhealthy container"
"""Docker's error prefix for failed health checks. In a Compose project, the task may keep running."""

OUT_OF_MEMORY = "out of memory"
"""Appears in the error of a task that the OOM killer ended."""

START_FAILED = "starting container failed: "
"""Docker's error prefix for a container that failed to start."""

NO_SUCH_IMAGE, PULL_DENIED = "No such image: ", "Registry denied access: "
PULL_RATE_LIMITED = "Registry rate limit reached: "
"""Error prefixes of a task whose image could not be pulled."""

# Clients of all versions match on these strings. Do not reword them.
PROCESS_EXITED = "task: its process has ended"
"""Error prefix of a task that is still reported as running while its node fetches the exit code."""
WAITING_FOR_SERVICE = "waiting for service "
"""Status prefix of a task that waits for a dependency. The name of the dependency follows."""
PROMOTION_COUNTDOWN = ", promoted in "
"""Separator between the status of a canary update and the time left until promotion."""


def translate_legacy_error(err: str) -> str:
    """Return the cause of an exit that has no code, because a release before 1.3 recorded it."""
    if err in (HOST_SHUTDOWN, NODE_DISCONNECTED, MAIN_TASK_EXITED):
        return ENDED_BY_NODE
    if err.startswith(START_FAILED):
        return ENDED_UNSTARTED
    if err in (f"task: non-zero exit ({code})" for code in SIGNAL_EXIT_CODES):
        return ENDED_BY_SIGNAL
    if err.endswith(" outside of Shoal"):
        return ENDED_BY_OPERATOR
    return ENDED_OUT_OF_MEMORY if OUT_OF_MEMORY in err else ENDED_BY_ITSELF


def format_swarm_unhealthy_error(err: str, exit_code: int) -> str:
    """Return Swarm's wording for the error of a task that was stopped because it was unhealthy."""
    return f"task: non-zero exit ({exit_code}): dockerexec: {err}" if exit_code else f"dockerexec: {err}"


def format_task_error(text: str) -> str:
    """Reword the protocol strings in `text` for display. Never store the result as a task's error."""
    if f"dockerexec: {UNHEALTHY}" in text and text.startswith(("task: non-zero exit", "dockerexec")):
        text = text[text.index(UNHEALTHY) :]  # a truncated column must still show the cause
    text = text.replace(PROCESS_EXITED, "task: process exited")
    return text.replace(MAIN_TASK_EXITED, "task: the main task of this sidecar exited")
