"""Describes a task's wait for its first health check. Pure.

Outside projects, the engine runs that check only after a full interval, as in Swarm.
"""

from manager.data.replicas import get_project_id
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.specs import SECOND, HealthConfig
from shoal_common.api.states import TaskState
from shoal_common.text.units import format_go_duration

_DEFAULT_INTERVAL = 30 * SECOND
_SHORT_INTERVAL = 5 * SECOND
"""Docker's default for `start_interval`."""


def describe_health_wait(snapshot: Snapshot, task: Task) -> str:
    """Return what a starting task waits for and how to shorten the wait, or "" if it is no health check."""
    if task.state is not TaskState.STARTING:
        return ""
    template, container = snapshot.template_of(task), task.status.container
    check = template.spec.container.healthcheck or HealthConfig()
    # Only the node knows an image's check, but nothing else except a hook holds a process in this state.
    has_image_check = container is not None and container.pid and not template.post_start
    if not (check.test[0] != "NONE" if check.test else has_image_check):
        return ""
    text = "waiting for the health check" if check.test else "waiting for the image's health check"
    interval = check.interval or (_DEFAULT_INTERVAL if check.test else 0)
    is_prompt = 0 < interval <= _SHORT_INTERVAL or (check.start_interval and check.start_period)
    if is_prompt or task.desired_state is TaskState.COMPLETE or get_project_id(snapshot, template):
        return text
    every = f", which runs every {format_go_duration(interval)}" if interval else ""
    return f"{text}{every}. To check sooner, set start_interval and start_period (Docker 25 or later)"
