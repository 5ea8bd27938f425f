"""Structured concurrency helpers. Each background task is scoped to a block, and nesting sets the shutdown
order.

`async with background(raft.run), background(api.run):` stops api first and raft last. If a background loop
fails, its error aborts the block. A loop that returns is a bug and also counts as a failure.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager
from typing import Any


class LoopReturned(RuntimeError):
    """A background loop returned instead of running until canceled."""

    def __init__(self, name: str) -> None:
        super().__init__(f"background loop {name} returned unexpectedly; it must run until canceled")
        self.name = name


@asynccontextmanager
async def background(*loops: Callable[[], Coroutine[Any, Any, None]]) -> AsyncIterator[None]:
    """Run the loops concurrently with the block. On exit, cancel and await them in reverse order."""
    if not loops:
        yield
        return
    first, *others = loops
    try:
        async with asyncio.TaskGroup() as group:
            loop_task = group.create_task(_run_forever(first), name=_loop_name(first))
            try:
                # Use one TaskGroup per loop, because a group cancels its tasks in arbitrary order.
                async with background(*others):
                    yield
            finally:
                loop_task.cancel()
    except BaseExceptionGroup as error_group:
        # A cancellation supersedes the errors, as in `run_shielded`.
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise asyncio.CancelledError from error_group
        raise


async def _run_forever(loop: Callable[[], Coroutine[Any, Any, None]]) -> None:
    await loop()
    raise LoopReturned(_loop_name(loop))


def _loop_name(loop: object) -> str:
    return getattr(loop, "__qualname__", repr(loop))


# -- Multiple coroutines -------------------------------------------------------------------------------------
async def wait_first(*waits: Callable[[], Awaitable[object]]) -> int:
    """Wait for the first call to finish, cancel the rest, and return its index.

    Propagates the exception if that call failed.
    """

    async def run(wait: Callable[[], Awaitable[object]]) -> None:
        await wait()

    tasks = [asyncio.ensure_future(run(wait)) for wait in waits]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*tasks)
    # If several finished in the same loop iteration, argument order breaks the tie.
    winner = next(task for task in tasks if task in done)
    winner.result()
    return tasks.index(winner)


async def wait_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently. On the first failure, cancel the rest and re-raise it unwrapped."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    if not tasks:
        return
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        errors = await cancel_and_wait(*tasks)
    for error in errors:
        if error is not None:
            raise error


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> list[BaseException | None]:
    """Cancel the tasks, wait for them, and return their exceptions, which asyncio then does not log.

    If the caller is canceled meanwhile, the tasks are canceled again, and still end before the caller does.
    """
    cancellation: asyncio.CancelledError | None = None
    while running := [task for task in tasks if not task.done()]:
        for task in running:
            task.cancel()
        try:
            await asyncio.wait(running)
        except asyncio.CancelledError as error:
            cancellation = error
    errors = [task.exception() for task in tasks if not task.cancelled()]
    if cancellation is not None:
        raise cancellation
    return errors


# -- Single coroutines ---------------------------------------------------------------------------------------
@asynccontextmanager
async def scoped_task[T](coroutine: Coroutine[Any, Any, T]) -> AsyncIterator[Awaitable[T]]:
    """Run a coroutine concurrently with the block, and yield its task.

    On exit, the task is canceled if still running. Awaiting it raises its exception without an
    ExceptionGroup.
    """
    task = asyncio.ensure_future(coroutine)
    try:
        yield task
    finally:
        task.cancel()
        await run_shielded(asyncio.wait([task]))
        if not task.cancelled():
            # The block has already seen this exception. Retrieve it so that asyncio does not log it.
            task.exception()


async def run_shielded[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion, deferring any cancellation until it finishes."""
    task = asyncio.ensure_future(coroutine)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is None:
        return task.result()
    if not task.cancelled():
        # The cancellation supersedes this exception. Retrieve it so that asyncio does not log it.
        task.exception()
    raise cancellation
