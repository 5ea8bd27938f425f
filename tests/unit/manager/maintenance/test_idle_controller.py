"""An idle maintenance controller keeps no old version of the store in memory."""

import sys

from manager.maintenance.controller import PASS_INTERVAL, MaintenanceController
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.objects import Node
from testkit.fakes.memory_proposer import MemoryProposer


async def test_snapshot_from_the_start_of_the_term_is_released():
    clock, store = ManualClock(), Store()
    proposer = MemoryProposer(store, clock)
    await proposer.propose([Put(object=Node(id="n1"))])
    first = store.snapshot
    controller = MaintenanceController(
        store, proposer, clock, get_view=None, transfer_leadership=None, send_order=None
    )
    async with background(controller.run):
        await clock.advance(PASS_INTERVAL)
        await proposer.propose([Put(object=Node(id="n2"))])
        await clock.advance(PASS_INTERVAL)
        unshared = object()
        assert sys.getrefcount(first) == sys.getrefcount(unshared)
