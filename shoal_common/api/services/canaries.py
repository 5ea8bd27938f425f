"""Canary updates: a few tasks run the new version alongside the tasks that they would replace."""

from math import ceil

import msgspec

from shoal_common.api.values import Value


class CanaryState(Value, frozen=True, kw_only=True):
    """State of a canary update, stored on the service until promotion or rollback."""

    base_version: int = msgspec.field(default=0, name="Began")
    """Service version before the update, which identifies the update's canaries."""
    stable_version: int = msgspec.field(default=0, name="Kept")
    """Template version of the non-canary tasks."""
    promote_at: int = msgspec.field(default=0, name="Due")
    """End of the observation period, in Unix nanoseconds. 0 until all canaries are ready."""
    awaiting_promotion: bool = msgspec.field(default=False, name="Tried")
    """True if the canaries have passed and await manual promotion."""


def count_canaries(amount: str, replicas: int) -> int:
    """Return the number of canaries for an amount such as `2` or `25%`.

    Percentages round up, so that there is at least one. Raises ValueError for invalid input.
    """
    number = amount.removesuffix("%")
    if (
        not (number.isascii() and number.isdigit())
        # `int` rejects strings with thousands of digits.
        or len(number) > 6
        or (number != amount and int(number) > 100)
    ):
        raise ValueError(f"invalid value {amount!r}: expected a task count or a percentage, such as 2 or 25%")
    return min(replicas, int(number) if number == amount else ceil(replicas * int(number) / 100))


def is_canary_enabled(amount: str) -> bool:
    return bool(amount) and count_canaries(amount, 1) > 0
