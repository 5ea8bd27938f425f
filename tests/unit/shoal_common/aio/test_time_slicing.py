"""A long computation lets other tasks run between its batches, and a short one does not pause."""

import asyncio

import pytest

from shoal_common.aio.time_slicing import BATCH_SIZE, Steps, iter_batches, run_at_once, run_with_pauses


@pytest.mark.parametrize(("count", "pauses"), [(0, 0), (BATCH_SIZE - 1, 0), (3 * BATCH_SIZE + 1, 3)])
async def test_pauses_follow_full_batches(count: int, pauses: int) -> None:
    callbacks: list[None] = []

    def add_up() -> Steps[int]:
        total = 0
        for batch in iter_batches(range(count)):
            total += sum(batch)
            asyncio.get_running_loop().call_soon(callbacks.append, None)
            yield len(batch)
        return total

    assert await run_with_pauses(add_up()) == run_at_once(add_up()) == sum(range(count))
    assert len(callbacks) == pauses
