"""Returns memory that a long-running daemon would otherwise keep forever.

- glibc keeps freed blocks, such as the buffers of a volume move, until the heap is trimmed. It also gives
  each thread a separate arena, whose free end is never trimmed, so every arena would stay at its peak size.
- Automatic full garbage collections are disabled (`system.tune_gc`). A reference cycle that is still in use
  during two younger collections would never be freed: a stream, a canceled task with the snapshot that it
  read, or the components that a role change discards.
"""

import asyncio
import ctypes
import gc
import sys
from collections.abc import Callable

from shoal_common.aio.clock import Clock

RELEASE_INTERVAL = 30.0
FIRST_TRIM_DELAY = 2.0
"""Seconds until startup has freed its buffers, most of which belong to libnftables."""
MAX_COLLECTED_BLOCKS = 1_000_000
"""Heap size, in Python's allocations, up to which a full collection is too short to cause an election.

A manager needs 800,000 for about 15,000 tasks, where a collection takes about 60 ms. Full histories of
events, audit records and request IDs take the rest. With them, a server with 50 projects has about 850,000.
"""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_LIBC = ctypes.CDLL(None)


def use_single_arena() -> None:
    """Call before starting threads. They rarely contend for the arena, because most hold Python's GIL."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_ARENA_MAX, 1)


def reuse_freed_buffers() -> None:
    """Leave it to `trim_heap` to release a stream's buffers, or each chunk would fault its pages in again."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_MMAP_THRESHOLD, 4 << 20)
        _LIBC.mallopt(_M_TRIM_THRESHOLD, 16 << 20)


def trim_heap() -> None:
    """Return the allocator's free pages to the kernel. Does nothing without glibc."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(ctypes.c_size_t(0))


def collect_if_cheap() -> None:
    if sys.getallocatedblocks() <= MAX_COLLECTED_BLOCKS:
        gc.collect()


async def release_periodically(clock: Clock) -> None:
    await clock.sleep(FIRST_TRIM_DELAY)
    while True:
        await asyncio.to_thread(trim_heap)
        await clock.sleep(RELEASE_INTERVAL)
        collect_if_cheap()


def collect_before_rebuilding[A, R](build: Callable[[A], R]) -> Callable[[A], R]:
    """Wrap a factory, so that discarded results do not accumulate on a heap too large for `collect_if_cheap`.

    A full collection is safe at that moment, because no manager is running. The latest result usually
    survives it, because its watchers have yet to wake up, and is left to the next collection.
    """
    is_first = True

    def collect_and_build(argument: A) -> R:
        nonlocal is_first
        if not is_first:
            gc.collect()
        is_first = False
        return build(argument)

    return collect_and_build
