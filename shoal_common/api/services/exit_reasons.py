"""The codes and task error strings from which managers determine why a task exited.

These strings are part of the cross-version protocol and must not change.
"""

ENDED_BY_ENGINE = "engine"
"""`TaskStatus.end_cause` of a task that its engine stopped while shutting down or restarting."""
ENDED_BY_OPERATOR = "operator"
"""`TaskStatus.end_cause` of a task whose container was stopped, killed or restarted outside of Shoal."""

HOST_SHUTDOWN = "task: its host was shut down"
NODE_DISCONNECTED = (
    "task: its node lost the connection to the managers, and its service has --on-disconnect stop"
)
MAIN_TASK_EXITED = "task: the task beside which it ran has ended"
NODE_INITIATED_EXITS = frozenset((HOST_SHUTDOWN, NODE_DISCONNECTED, MAIN_TASK_EXITED))
"""Exits caused by the node rather than the process.

They do not count as crashes: the task is replaced immediately, regardless of the restart policy.
"""

UNHEALTHY = "unhealthy container"
"""Docker's error prefix for failed health checks. In a Compose project, the task may keep running."""

OUT_OF_MEMORY = "out of memory"
"""Appears in the error of a task that the OOM killer ended."""

START_FAILED = "starting container failed: "
"""Docker's error prefix for a container that failed to start."""

# Task statuses have no error code, so clients of all versions match on these strings. Do not reword them.
PROCESS_EXITED = "task: its process has ended"
"""Error prefix of a task that is still reported as running while its node fetches the exit code."""
WAITING_FOR_SERVICE = "waiting for service "
"""Status prefix of a task that waits for a dependency. The name of the dependency follows."""
IMAGE_COPY_HINT = "; to copy it from another node, run: "
"""Separator between a missing-image error and the suggested command."""
PROMOTION_COUNTDOWN = ", promoted in "
"""Separator between the status of a canary update and the time left until promotion."""


def format_task_error(text: str) -> str:
    """Reword the protocol strings in `text` for display. Never store the result as a task's error."""
    text = text.replace(PROCESS_EXITED, "task: process exited")
    return text.replace(MAIN_TASK_EXITED, "task: the main task of this sidecar exited")
