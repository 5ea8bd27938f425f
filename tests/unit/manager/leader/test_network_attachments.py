"""A container that joins a network which was made a moment ago waits for its subnet, and not for ever."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.controlapi.control import Control
from manager.leader.network_attachments import SUBNET_ALLOCATION_TIMEOUT, AttachmentService
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put
from shoal_common.api.contracts import AttachRequest, Caller
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Network
from shoal_common.api.specs import NetworkSpec
from shoal_common.api.states import Role
from testkit.assertions import GoldenTable, mentions
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import snapshot_with

GOLDEN = GoldenTable("network_attachment_errors")
ME = Caller(node_id="n1", role=Role.WORKER)
ASKED = AttachRequest(id="g1", network="front", name="one")
FRESH = Network(id="front1", spec=NetworkSpec(name="front", attachable=True))


async def test_it_joins_as_soon_as_the_allocator_came_round() -> None:
    service, proposer, clock = on_leader()
    async with asyncio.TaskGroup() as group:
        joining = group.create_task(service.attach(ME, ASKED))
        await clock.advance(SUBNET_ALLOCATION_TIMEOUT / 2)
        assert not joining.done()
        await proposer.propose(
            [Put(object=replace(FRESH, subnet="10.0.1.0/24", gateway="10.0.1.1/24", vni=4097), base=1)]
        )
    assert (await joining).attachment.address == "10.0.1.254"


async def test_a_network_that_gets_no_subnet_is_refused_with_the_reason() -> None:
    service, proposer, clock = on_leader()
    async with asyncio.TaskGroup() as group:
        joining = group.create_task(refused(service))
        await clock.advance(SUBNET_ALLOCATION_TIMEOUT)
    GOLDEN.check("subnet not allocated yet", await joining)
    await proposer.propose([Put(object=replace(FRESH, pending_reason="the pool is empty"), base=1)])
    assert mentions(await refused(service), "front", "the pool is empty")


async def refused(service: AttachmentService) -> str:
    with pytest.raises(FailedPrecondition) as error:
        await service.attach(ME, ASKED)
    return str(error.value)


def on_leader() -> tuple[AttachmentService, MemoryProposer, ManualClock]:
    snapshot = snapshot_with(FRESH)
    store, clock = Store(snapshot), ManualClock()
    proposer = MemoryProposer(store, clock)
    return (
        AttachmentService(control=Control(store=store, proposer=proposer), store=store, clock=clock),
        proposer,
        clock,
    )
