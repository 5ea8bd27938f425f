"""A join that timed out continues until a manager responds, the user ends it, or its time is up."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from node_agent.listeners import swarm_backend
from node_agent.membership.pending_join import PENDING_TIMEOUT, RETRY_DELAY
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.errors import Unavailable
from shoal_common.api.operations.membership import InitRequest, JoinRequest, LocalState
from testkit.assertions import raises_code

REQUEST = JoinRequest(remote_addrs=("manager",))


class Host:
    def __init__(self, monkeypatch, reason="timeout"):
        error = Unavailable("no response", code="manager_unreachable", reason=reason)
        self.join, self.probe = AsyncMock(side_effect=error), AsyncMock(side_effect=error)
        monkeypatch.setattr(swarm_backend, "join_cluster", self.join)
        monkeypatch.setattr(swarm_backend, "check_managers_respond", self.probe)
        state = SimpleNamespace(root=Path("/nonexistent"), keys=SimpleNamespace(is_locked=False))
        self.clock = ManualClock()
        self.swarm = swarm_backend.SwarmBackend(
            SimpleNamespace(state=state, enrollment=None, status_error=""), clock=self.clock
        )
        self.swarm.requests = AsyncMock()

    async def wait(self, seconds):
        await self.clock.advance(0)
        await self.clock.advance(seconds)


@pytest.mark.parametrize(("event", "joins"), [("none", 1), ("leave", 0), ("init", 0), ("deadline", 0)])
async def test_pending_join_completes_unless_it_has_ended(monkeypatch, event, joins):
    host = Host(monkeypatch)
    async with background(host.swarm.pending_join.run):
        with raises_code(Unavailable, "join_timeout"):
            await host.swarm.join(REQUEST, keep_trying=True)
        await host.wait(RETRY_DELAY)
        assert (host.swarm.state, host.swarm.error) == (LocalState.PENDING, "no response")
        if event == "leave":
            await host.swarm.leave(force=False)
        elif event == "init":
            await host.swarm.init(InitRequest())
        elif event == "deadline":
            await host.wait(PENDING_TIMEOUT)
        host.join.reset_mock(side_effect=True)
        host.probe.reset_mock(side_effect=True)
        await host.wait(RETRY_DELAY)
        assert host.join.await_count == joins
        assert not host.swarm.pending_join.is_active


@pytest.mark.parametrize(("reason", "keep_trying"), [("connection_failed", True), ("timeout", False)])
async def test_other_failed_joins_leave_the_node_inactive(monkeypatch, reason, keep_trying):
    host = Host(monkeypatch, reason)
    with raises_code(Unavailable, "manager_unreachable"):
        await host.swarm.join(REQUEST, keep_trying=keep_trying)
    assert host.swarm.state is LocalState.INACTIVE
