"""Observable value. Watchers see the latest value and may skip intermediate ones."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any


def _always_true(_: object) -> bool:
    return True


class WatchedValue[T]:
    """Observable value with one writer and any number of watchers, all on the same event loop."""

    def __init__(self, value: T) -> None:
        self._value = value
        self._revision = 0
        self.waiters: list[tuple[asyncio.Future[None], Callable[[T], bool]]] = []
        """Future and predicate of each blocked watcher."""

    @property
    def value(self) -> T:
        return self._value

    @property
    def revision(self) -> int:
        """Counter incremented on every update."""
        return self._revision

    @property
    def has_waiters(self) -> bool:
        return bool(self.waiters)

    def set(self, value: T) -> None:
        self.set_silently(value)
        self.notify()

    def set_silently(self, value: T) -> None:
        """Set the value without waking watchers. Call `notify` to wake them."""
        self._value = value
        self._revision += 1

    def notify(self) -> None:
        """Wake the watchers whose predicate matches the current value."""
        waiters, self.waiters = self.waiters, []
        for future, predicate in waiters:
            # Already canceled, or woken by another WatchedValue.
            if future.done():
                continue
            if predicate(self._value):
                future.set_result(None)
            else:
                self.waiters.append((future, predicate))

    async def wait_change(self, seen_revision: int) -> int:
        """Wait for a revision newer than `seen_revision`, and return it."""
        while self._revision <= seen_revision:
            await _wait_for_notify(_always_true, self)
        return self._revision

    async def wait_until(self, predicate: Callable[[T], bool]) -> None:
        """Wait until the value satisfies `predicate`.

        The writer evaluates the predicate on each change to avoid spurious wakeups, so it must not raise.
        """
        while not predicate(self._value):
            await _wait_for_notify(predicate, self)

    async def wait_change_within(
        self, timeout: AbstractAsyncContextManager[object], seen_revision: int
    ) -> None:
        """Like `wait_change`, but return when `timeout`, a `Clock.timeout` context, expires."""
        try:
            async with timeout:
                await self.wait_change(seen_revision)
        except TimeoutError:
            pass

    async def values(self) -> AsyncIterator[T]:
        """Yield the current value, then the latest value after each change, indefinitely."""
        seen_revision = self._revision
        yield self._value
        while True:
            seen_revision = await self.wait_change(seen_revision)
            yield self._value


async def wait_any_change(*watches: tuple[WatchedValue[Any], int]) -> None:
    """Wait until any of the values is newer than the revision paired with it.

    Unlike `wait_first`, this does not create a task per value.
    """
    while all(watched.revision <= revision for watched, revision in watches):
        await _wait_for_notify(_always_true, *(watched for watched, _ in watches))


async def _wait_for_notify(predicate: Callable[[Any], bool], *values: WatchedValue[Any]) -> None:
    """Wait for a notification from any of the values that satisfies `predicate`."""
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    waiter = (future, predicate)
    for watched in values:
        watched.waiters.append(waiter)
    try:
        await future
    finally:
        for watched in values:
            # The notifying value has already removed the waiter from its own list.
            if waiter in watched.waiters:
                watched.waiters.remove(waiter)
