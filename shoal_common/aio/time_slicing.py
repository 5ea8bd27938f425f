"""Long computations that share the event loop.

A scan of 100,000 tasks can outlast Raft's election timeout. Written as a generator that yields the number of
objects it has just visited, the scan stays pure, and its caller decides whether to pause. A thread would not
help, because the event loop would wait for the GIL after every system call.
"""

import asyncio
from collections.abc import Generator, Iterable, Iterator
from itertools import islice
from typing import cast

type Steps[T] = Generator[int, None, T]
"""A computation whose inputs must not change while it is paused."""

BATCH_SIZE = 1_000
"""Objects to visit between pauses."""


def iter_batches[T](items: Iterable[T]) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, BATCH_SIZE)):
        yield batch


def run_at_once[T](steps: Steps[T]) -> T:
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        return cast("T", stop.value)


async def run_with_pauses[T](steps: Steps[T]) -> T:
    """Let other tasks run after each batch of objects. A smaller computation never pauses."""
    visited = 0
    try:
        while True:
            visited += next(steps)
            if visited >= BATCH_SIZE:
                visited = 0
                await asyncio.sleep(0)
    except StopIteration as stop:
        return cast("T", stop.value)
