"""Holds: temporary tags that identify a build and protect it until it is deployed. Pure.

Every command builds under a tag of its own, such as `shop-web:hold-1767225600-9f3c2a1b`, and removes the tag
when it is done. The tag contains its creation time, so that others can collect it if the command was killed.
"""

import re

HOLD_DURATION = 24 * 3600
"""Seconds after which a hold is abandoned. Allows for long builds, and for a client with a wrong clock."""
_HOLD = re.compile(r".+:hold-(\d{1,12})-[0-9a-f]{8}")


def format_hold(repository: str, now: float, token: str) -> str:
    """`now` is a Unix time in seconds, and `token` has eight random hexadecimal digits."""
    return f"{repository}:hold-{int(now)}-{token}"


def is_expired_hold(reference: str, now: float, duration: float = HOLD_DURATION) -> bool:
    match = _HOLD.fullmatch(reference)
    return match is not None and now - int(match[1]) >= duration
