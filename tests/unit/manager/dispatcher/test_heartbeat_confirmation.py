"""The dispatcher vouches for a node's task statuses only after a recent heartbeat in a live session."""

import pytest

from manager.dispatcher.session import NodeSession
from shoal_common.api.assignment import Assignments, NodeHeartbeat, Statuses, StatusesAck
from tests.unit.manager.dispatcher.sessions import HELLO


async def test_node_is_confirmed_from_its_second_heartbeat_until_it_is_overdue_or_disconnects(swarm):
    async with swarm.dispatching("n1") as [line]:
        since = swarm.clock.monotonic()

        async def beat(*messages):
            await swarm.clock.advance(0.1)
            line.say(*messages, NodeHeartbeat())
            await swarm.clock.advance(0.3)
            return swarm.dispatcher.has_heartbeat("n1", since)

        assert not await beat()
        assert await beat(Statuses(sequence=1, statuses=()))
        assert not swarm.dispatcher.has_heartbeat("n1", swarm.clock.monotonic())
        assert not swarm.dispatcher.has_heartbeat("n2", since)
        await swarm.clock.advance(1.5)
        assert not swarm.dispatcher.has_heartbeat("n1", since)
        assert await beat()
        line.say(None)
        await swarm.clock.advance(0)
        assert not swarm.dispatcher.has_heartbeat("n1", since)


def test_heartbeat_counts_only_once_the_reports_before_it_are_committed():
    session = NodeSession("s", "n1", HELLO)
    session.record_heartbeat(1.0)
    session.record_reports(7)
    session.record_heartbeat(2.0)
    assert session.confirmed_at < 0
    session.acknowledge_reports(7)
    assert session.confirmed_at == 2.0


@pytest.mark.parametrize("complete", [False, True])
def test_acknowledgment_interrupts_only_an_incremental_update(complete):
    session = NodeSession("s", "n1", HELLO)
    first, last = (Assignments(version=2, complete=complete, more=more) for more in (True, False))
    session.acknowledge_reports(1)
    expected = [first, last] if complete else [first, StatusesAck(sequence=1), last]
    assert list(session.interleave_acknowledgments([first, last])) == expected
