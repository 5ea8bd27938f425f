"""Errors of tasks by which managers know how they ended."""

HOST_STOPS = "task: its host was shut down"
CUT_OFF = "task: its node lost the connection to the managers, and its service has --on-disconnect stop"
MAIN_ENDED = "task: the task beside which it ran has ended"
BY_NODE = frozenset((HOST_STOPS, CUT_OFF, MAIN_ENDED))
"""Ends that the node brought about, not the program.

They do not count as crashes: a successor follows at once, with any restart policy.
"""

UNHEALTHY = "unhealthy container"
"""Docker's beginning of the error after failed health checks. In a project, such a task may keep running."""

START_FAILED = "starting container failed: "
"""Docker's beginning of the error of a task whose container did not start."""
