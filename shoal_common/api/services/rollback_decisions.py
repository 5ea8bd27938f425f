"""What the leader has decided about the automatic rollback of a service's release."""

import enum

from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class RollbackOutcome(enum.StrEnum):
    TRYING = "trying"
    """A task of the previous version runs beside the release."""
    CONFIRMED = "confirmed"
    """That task works while the release keeps failing. It serves until the stack is rolled back."""
    RECOVERED = "recovered"
    PREVIOUS_FAILS = "previous_fails"
    INCONCLUSIVE = "inconclusive"
    """The task could not run, so the release is judged as that of a stop-first service."""
    KEPT = "kept"
    """The release stays, because its migration has completed and it serves most requests."""
    FOLLOWED = "followed"
    """The service was rolled back with another one of the same build."""


class RollbackDecision(Value, frozen=True, kw_only=True):
    version: int
    """The `Service.state_version` of the release."""
    outcome: RollbackOutcome
    at: int = 0
    code: str = ""
    message: str = ""
    """How the release failed."""
    trials: int = 0
    task_id: Id = ""
    """The task of the latest trial."""
    period: int = 0
    """How long that task must stay ready to outlast the failure, in ns."""
    error: str = ""
    """How that task failed."""
