"""Dedicated daemon threads for blocking calls that can hang forever, such as network filesystem I/O.

The event loop's default executor is unsuitable: its few threads are shared, and shutdown joins them.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress


def run_in_daemon_thread[T](func: Callable[[], T], *, name: str) -> asyncio.Future[T]:
    """Run `func` in a new daemon thread called `name`, and return a future for the result.

    Canceling the future does not stop the thread.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(result: T | None, failure: BaseException | None) -> None:
        if future.cancelled():
            return
        if failure is not None:
            future.set_exception(failure)
            future.exception()  # mark as retrieved, because the future may never be awaited
        else:
            future.set_result(result)  # type: ignore[arg-type]  # result is set if failure is None

    def run() -> None:
        result, failure = None, None
        try:
            result = func()
        except Exception as error:  # noqa: BLE001 - re-raised through the future
            failure = error
        with suppress(RuntimeError):  # the event loop is already closed
            loop.call_soon_threadsafe(resolve, result, failure)

    # Daemon threads do not block interpreter exit.
    threading.Thread(target=run, name=name, daemon=True).start()
    return future
