"""What the leader has decided about the automatic rollback of a service's release."""

import enum

from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class RollbackOutcome(enum.StrEnum):
    KEPT = "kept"
    """The release is held or, if its update is no longer paused, the user has kept it."""
    RECOVERED = "recovered"
    """The release was held, and has stopped failing."""
    FOLLOWED = "followed"
    """The service was rolled back with another one of the same build."""
    # Only release 1.3 stored these.
    TRYING = "trying"
    CONFIRMED = "confirmed"
    PREVIOUS_FAILS = "previous_fails"
    INCONCLUSIVE = "inconclusive"


class RollbackDecision(Value, frozen=True, kw_only=True):
    version: int
    """The `Service.state_version` of the release."""
    outcome: RollbackOutcome
    at: int = 0
    """When the release first failed."""
    code: str = ""
    message: str = ""
    """How the release failed."""
    trials: int = 0
    task_id: Id = ""
    period: int = 0
    """These three describe a task of the previous version that release 1.3 started."""
    error: str = ""
    """Why the release was not rolled back."""
