"""Remembers a result that is derived from a snapshot, for callers that ask again for each of many objects."""

import operator
from collections.abc import Callable
from functools import wraps


def cache_latest[*Args, R](function: Callable[[*Args], R]) -> Callable[[*Args], R]:
    """Keep the result for the latest arguments, which must be immutable. Callers must not modify it.

    Arguments are compared by identity, because `lru_cache` would hash every object in a table.
    """
    latest: tuple[tuple[*Args], R] | None = None

    @wraps(function)
    def call(*arguments: *Args) -> R:
        nonlocal latest
        entry = latest  # another thread may replace it
        if entry is None or not all(map(operator.is_, entry[0], arguments, strict=True)):
            entry = latest = arguments, function(*arguments)
        return entry[1]

    return call
