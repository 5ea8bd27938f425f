"""The leader finds the nodes that have not received its changes, before it would mark them as silent."""

import asyncio

import pytest

from manager.dispatcher.dispatcher import PING_TIMEOUT
from shoal_common.api.assignment import Assignments, NodeHeartbeat, Ping
from shoal_common.api.errors import NoLeader
from shoal_common.api.ingress.traffic import NodeTraffic
from tests.unit.manager.dispatcher.sessions import Swarm, task


async def start_ping(swarm: Swarm) -> asyncio.Task[tuple[str, ...]]:
    await swarm.clock.advance(0.1)
    asking = asyncio.create_task(swarm.dispatcher.ping_nodes())
    await swarm.clock.advance(0)
    return asking


async def test_only_ingress_nodes_are_asked_for_their_requests(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as lines:
        lines[0].say(NodeHeartbeat(traffic=NodeTraffic(5000)))
        await swarm.clock.advance(0.1)
        swarm.dispatcher.request_traffic()
        await swarm.clock.advance(0.1)
        assert [[ping.wants_traffic for ping in line.pop_usage(Ping)] for line in lines] == [[True], []]


async def test_ping_follows_the_changes_and_ends_with_the_last_answer(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as lines:
        await swarm.clock.advance(0.1)
        lines[0].heard.clear()
        await swarm.put(task("t1"))
        asking = asyncio.create_task(swarm.dispatcher.ping_nodes())
        await swarm.clock.advance(0)
        kinds = [type(message) for message in lines[0].heard]
        assert kinds.index(Assignments) < kinds.index(Ping)
        for line in lines:
            line.say(*line.pop_usage(Ping))
        await swarm.clock.advance(0.02)
        assert asking.result() == ()


async def test_neither_heartbeats_nor_an_earlier_answer_prove_that_a_node_receives(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [first, deaf]:
        earlier = await start_ping(swarm)
        late_answer = deaf.pop_usage(Ping)
        asking = await start_ping(swarm)
        first.say(*first.pop_usage(Ping))
        deaf.say(*late_answer)
        await swarm.pass_time(PING_TIMEOUT + 0.5, first, deaf)
        assert (earlier.result(), asking.result()) == ((), ("n2",))


async def test_node_that_is_known_to_be_away_causes_no_wait(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [first, _]:
        await swarm.pass_time(6, first)
        asking = await start_ping(swarm)
        first.say(*first.pop_usage(Ping))
        await swarm.clock.advance(0.02)
        assert asking.result() == ()


async def test_former_leader_blames_no_node(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2"):
        asking = await start_ping(swarm)
    await swarm.clock.advance(PING_TIMEOUT + 0.5)
    with pytest.raises(NoLeader):
        asking.result()
