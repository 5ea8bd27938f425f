"""Data model for cluster problems and their remediations. No I/O."""

import enum
from collections.abc import Sequence

from msgspec import Struct

from manager.diagnostics.codes import PROBLEM_CODES
from shoal_common.api.errors import Details
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

MAX_LISTED_NAMES = 3
"""Number of names shown before a list is truncated."""
DEPLOYMENT_QUALIFIER = "(deployment)"
"""Ends the type key of a service's problem that has failed its stack's revision, or may do so."""


class RemediationAction(enum.StrEnum):
    """A reversible fix that API clients can apply on the user's behalf."""

    ROLL_BACK = "rollback"
    """Roll the service back to its previous spec."""
    CONTINUE_UPDATE = "continue"
    """Resume the service's paused update."""
    REMOVE_CONSTRAINTS = "anywhere"
    """Remove the service's placement constraints."""
    PROMOTE_NODE = "promote"
    """Promote the node to manager."""
    PROMOTE_CANARIES = "follow"
    """Promote the service's canaries and update the remaining tasks."""
    RESTART = "restart"
    """Force an update that replaces the service's tasks."""


class Remediation(Struct, frozen=True, kw_only=True, gc=False):
    code: str
    """Stable identifier of the remediation, such as `restore_volume`."""
    text: str
    """Instruction for the user, or a description of the action."""
    command: Suggestion | str = ""
    """CLI command that applies the fix or shows more information. Text is a command for another host."""
    action: RemediationAction | None = None
    target: Id = ""
    """ID of the object that `action` applies to."""
    details: Details = {}
    """Arguments of the remediation. Visible to team members, so they must reveal no more than `text` and
    `command`.
    """


class Problem(Struct, frozen=True, kw_only=True, gc=False):
    type_key: str
    """Problem type, optionally followed by a space and a qualifier that distinguishes problems of the same
    objects.

    Stable while names and counts change, so together with `ids` it identifies the problem.
    """
    kind: Kind
    ids: tuple[Id, ...]
    """IDs of the affected objects."""
    title: str
    """One-sentence summary that names the object and the problem."""
    reason: str
    context: str = ""
    """Mitigations already in effect, or the next automatic step."""
    blocked_note: str = ""
    """Names the waiting services, which have no problem of their own. The status appends it to `context`."""
    remediation: Remediation | None = None
    is_note: bool = False
    """True for informational entries, which are displayed but not counted as problems."""
    expected_at: int = 0
    """For forecasts, when the problem is expected, in Unix nanoseconds. 0 if unknown."""
    expected_at_text: str = ""
    """The part of `title` that renders `expected_at`. Clients replace it with the user's local time."""
    details: Details = {}
    """Names and counts for API clients. Must not contain secrets."""

    @property
    def code(self) -> str:
        """Stable API identifier of the problem type, such as `crash_loop`."""
        return PROBLEM_CODES.get(self.type_key.partition(" ")[0], "unknown")


def format_name_list(names: Sequence[str], *, overflow_label: str = "more") -> str:
    """Join names as `a, b and c`, or as `a, b, c and 9 more` for a long list.

    Never produces "1 more", because the name itself takes no more space.
    """
    if len(names) == 1:
        return names[0]
    if len(names) > MAX_LISTED_NAMES + 1:
        names = [*names[:MAX_LISTED_NAMES], f"{len(names) - MAX_LISTED_NAMES} {overflow_label}"]
    return f"{', '.join(names[:-1])} and {names[-1]}"
