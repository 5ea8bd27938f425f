"""The origin of a revision: the commit that it was deployed from, and the user who deployed it.

Clients report the origin, so it is only a label. It is separate from `DeploymentOptions.commit`, which is the
state of a Git sync, and from `Revision.author`, which is authenticated.
"""

import re

from shoal_common.api.values import Value
from shoal_common.text.escape import escape_control_chars

MAX_SUBJECT_LENGTH = 200
MAX_USER_LENGTH = 64


class Origin(Value, frozen=True, kw_only=True):
    commit: str = ""
    subject: str = ""
    is_dirty: bool | None = None
    """True if the checkout had uncommitted changes, or None if that is unknown."""
    user: str = ""
    """The user's name on their own computer."""


def clean_origin(origin: Origin) -> Origin:
    """Return the origin as short, printable text. A label is never a reason to reject a deploy."""
    user = _clean(origin.user, MAX_USER_LENGTH)
    if not re.fullmatch("[0-9a-f]{7,64}", origin.commit):
        return Origin(user=user)
    subject = _clean(origin.subject, MAX_SUBJECT_LENGTH)
    return Origin(commit=origin.commit, subject=subject, is_dirty=origin.is_dirty, user=user)


def _clean(text: str, limit: int) -> str:
    text = escape_control_chars(text.strip()[: limit + 1])
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def describe_commit(origin: Origin) -> str:
    """Return text such as "4f2a91c Add search, with uncommitted changes", or "" without a commit."""
    text = f"{origin.commit[:7]} {origin.subject}".strip()
    return f"{text}, with uncommitted changes" if text and origin.is_dirty else text
