"""A wait lasts while a transfer moves, and ends after a stall or at the overall limit."""

import asyncio

import pytest

from shoal_common.rpc.transfers import MAX_TRANSFER_SECONDS, Transfers
from tests.sim.virtual_time import run


@pytest.mark.parametrize(("moving", "waited"), [(0, 10), (100, 110), (10**6, MAX_TRANSFER_SECONDS)])
def test_timeout_counts_from_the_last_progress(moving, waited):
    async def main():
        loop, transfers = asyncio.get_running_loop(), Transfers()
        start = loop.time()

        class Stream:
            def is_active(self):
                return loop.time() < start + moving

        stream = Stream()
        transfers.streams.add(stream)
        with pytest.raises(TimeoutError):
            async with transfers.stall_timeout(10):
                await asyncio.Event().wait()
        assert loop.time() - start == pytest.approx(waited, abs=1)

    run(main(), at_most=2 * MAX_TRANSFER_SECONDS)
