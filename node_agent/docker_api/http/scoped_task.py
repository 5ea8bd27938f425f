"""Background task scoped to an `async with` block.

Unlike TaskGroup, it does not wrap errors in an ExceptionGroup, and is safe in generators that get closed.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from typing import Any


@asynccontextmanager
async def scoped_task(coroutine: Coroutine[Any, Any, None]) -> AsyncGenerator[None]:
    """Run `coroutine` in the background and cancel it when the block exits.

    If the task has failed, its exception is raised on exit.
    """
    task = asyncio.create_task(coroutine)
    try:
        yield
    finally:
        task.cancel()
        # Wait for the task, which may still be writing to a connection that will be reused.
        await asyncio.wait([task])
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error
