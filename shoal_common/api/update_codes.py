"""Stable codes for a service's update status.

Only failure codes are stored. The others are derived from the service's state.
"""

import enum
import re
from typing import NamedTuple

from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, UpdateStatus
from shoal_common.api.states import UpdateState


class UpdateCode(enum.StrEnum):
    """The values of `UpdateStatus.Code`, in addition to those of `UpdateState`.

    The manual's table of update codes is generated from the members' docstrings.
    """

    TASK_FAILED = "task_failed"
    """A new task failed, so the update was paused or rolled back."""
    PRE_START_FAILED = "pre_start_failed"
    """A pre-start hook failed."""
    PRE_START_TIMEOUT = "pre_start_timeout"
    """The pre-start hook of an automatic image update timed out."""
    PROGRESS_DEADLINE_EXCEEDED = "progress_deadline_exceeded"
    """The update missed its progress deadline."""
    ERROR_RATE_EXCEEDED = "error_rate_exceeded"
    """The new tasks exceeded the maximum error rate."""
    CANARY_IN_PROGRESS = "canary_in_progress"
    """Canaries are starting or being monitored."""
    AWAITING_PROMOTION = "awaiting_promotion"
    """The canaries are ready, and wait for you to promote them."""
    DISRUPTION_BUDGET = "disruption_budget"
    """The update is waiting for unavailable replicas, which the message names."""


class UpdateFailure(NamedTuple):
    code: str = ""
    task_id: Id = ""


_LEGACY_MESSAGES = {
    UpdateCode.PRE_START_FAILED: re.compile(
        r"^(?>.*? because \S+ failed in step ).* of task (\w+)", re.DOTALL
    ),
    UpdateCode.TASK_FAILED: re.compile(r" due to failure(?: or early termination of task (\w+))?"),
}
"""Failure messages written by Docker, and by builds before 1.0, which stored no code."""


def get_update_failure(status: UpdateStatus) -> UpdateFailure:
    """Return the failure that paused or rolled back the update. Its code is empty if there is none."""
    if status.code:
        return UpdateFailure(status.code, status.task_id)
    for code, pattern in _LEGACY_MESSAGES.items():
        if match := pattern.search(status.message):
            return UpdateFailure(code, match[1] or "")
    return UpdateFailure()


def get_update_code(service: Service) -> str:
    """Return the most specific code for the service's update status, or an empty string if it has none."""
    status = service.update_status
    if status is None:
        return ""
    if code := get_update_failure(status).code:
        return code
    if service.canaries is not None and service.canaries.awaiting_promotion:
        return UpdateCode.AWAITING_PROMOTION
    if service.canaries is not None and status.state is UpdateState.UPDATING:
        return UpdateCode.CANARY_IN_PROGRESS
    return status.state.value
