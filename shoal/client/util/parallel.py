"""Parallel requests."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import copy_context
lazy from concurrent.futures import ThreadPoolExecutor

MAX_CONCURRENT_REQUESTS = 50
"""Keeps a command with a thousand names from starving other clients of the daemon."""


@contextmanager
def start_parallel[T](names: Sequence[str], action: Callable[[str], T]) -> Iterator[Callable[[str], T]]:
    """Start an action for all names in parallel.

    Yields a function that waits for one name's result, or raises its error.
    """
    # Importing the thread pool would take longer than a single request.
    if len(names) <= 1:
        yield action
        return
    with ThreadPoolExecutor(min(len(names), MAX_CONCURRENT_REQUESTS)) as pool:
        futures = {name: pool.submit(copy_context().run, action, name) for name in names}
        yield lambda name: futures[name].result()
