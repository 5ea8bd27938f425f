"""Automatic updates to new versions of images: the option of a service, and what the service remembers.

Times are ns since 1970. An image is a text such as `nginx:1.27@sha256:...`.
"""

from typing import NamedTuple

from cluster.api.values import Value

AUTO_UPDATE_AT = "io.shoal.auto-update-at"
"""A label of the cluster: when services with this option are updated, as the expression of a schedule."""
DAILY_AT_FOUR = "0 4 * * *"
"""The times without that label."""

DIGEST = "digest"
KEPT_NUMBERS = {"major": 0, "minor": 1, "patch": 2}
"""How many numbers of a version stay the same with each policy, counted from the left."""
_TELL = "tell"
_OFF = ("", "off", "none", "false")


class Policy(NamedTuple):
    """The value of the option, such as `minor,tell`."""

    follows: str
    """`patch`, `minor` or `major` for versions of that kind, or `digest` for the same tag, pushed again."""
    only_tells: bool = False
    """True if a person decides about each update."""


def policy_of(option: str) -> Policy | None:
    """Read `Extensions.auto_update`.

    Return None if it is off, or if only another version of Shoal knows the value.
    """
    try:
        return parsed_policy(option)
    except ValueError:
        return None


def parsed_policy(option: str) -> Policy | None:
    """Read a value that a user has written, or return None if it is off. Raises ValueError."""
    first, *others = (word.strip().lower() for word in option.split(","))
    if first in _OFF and not others:
        return None
    if first not in (*KEPT_NUMBERS, DIGEST) or others not in ([], [_TELL]):
        raise ValueError(
            f"unrecognized auto-update {option[:40]!r}; use patch, minor, major or digest, "
            f"with `,{_TELL}` to be notified instead, or off"
        )
    return Policy(first, only_tells=bool(others))


class ImageUpdates(Value, frozen=True, kw_only=True):
    """What a service with this option remembers."""

    looked_at: int = 0
    """When the registry was last asked; 0 to ask as soon as possible."""
    asked: str = ""
    """The image that a user chose last, while the service has a newer one."""
    newer: str = ""
    """The version that the last look found, and that the service does not have yet."""
    open_until: int = 0
    """The update to `newer` may begin until this time; 0 if its time has not come."""
    failed: str = ""
    """The version that was last rolled back. Neither this one nor older ones are tried again."""
    fault: str = ""
    """Why the last look failed."""
    failing_since: int = 0
    """The time of the first of these looks in a row."""
    skipped: str = ""
    """Why the last check skipped a version that the policy allows, such as for a missing platform."""
    outside_policy: str = ""
    """A newer image that the policy does not allow, without its digest."""

    @property
    def has_hints(self) -> bool:
        return bool(self.skipped or self.outside_policy)
