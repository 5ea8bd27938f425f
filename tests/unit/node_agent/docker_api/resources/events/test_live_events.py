"""The swarm's events from a list on, and whether there is a leader: what is refused, what is said, when it
ends.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest

from manager.store.snapshot import Snapshot
from manager.store.store import Store
from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.events.live_events import LiveEvents
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.errors import Expired, InvalidArgument, Unavailable
from shoal_common.api.objects import Node, Secret
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.specs import SecretSpec
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from testkit.snapshots import new_cluster
from worker.engines.docker.versions import MAX_API_VERSION


class OneManager:
    """A swarm of a store, whose leader comes and goes as the test says."""

    def __init__(self) -> None:
        self.store, self.log, self.clock = Store(), EventLog(), ManualClock()
        self.no_leader_reason, self.is_manager = "", True
        self.events = LiveEvents(self.log, self, self.clock)

    def managers(self) -> Mapping[str, ManagerView]:
        return {"m1": ManagerView(addr="", leader=not self.no_leader_reason)}

    def local_snapshot(self) -> Snapshot | None:
        return self.store.snapshot if self.is_manager else None

    async def read(self) -> Snapshot:
        if not self.is_manager:
            raise Unavailable("This node is not a swarm manager.")
        return self.store.snapshot

    async def change(self, change: Put) -> None:
        index = self.store.snapshot.version + 1
        self.store.apply(index, encode_entry(ChangeSet(at=index, changes=(change,))))
        await self.clock.advance(0)

    async def ask(self, query: str) -> Heard:
        response = await self.events.stream(request(query))
        return Heard(response.chunks)


class Heard:
    """What a client has been sent by now."""

    def __init__(self, chunks: Any) -> None:
        self.lines: list[dict[str, Any]] = []
        self.listening = asyncio.ensure_future(self._listen(chunks))

    async def _listen(self, chunks: Any) -> None:
        async for chunk in chunks:
            self.lines += [json.loads(line) for line in chunk.splitlines()]

    def take(self) -> list[tuple[str, str, dict[str, str]]]:
        taken, self.lines = self.lines, []
        return [(line["Type"], line["Action"], line["Actor"]["Attributes"]) for line in taken]


def request(query: str) -> ApiRequest:
    body: Any = None
    return ApiRequest(
        method="GET",
        path="/events",
        query=Query(query),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=body,
    )


@asynccontextmanager
async def running() -> AsyncIterator[OneManager]:
    swarm = OneManager()
    following = asyncio.ensure_future(swarm.log.watch_store(swarm.store.watch_all()))
    await swarm.clock.advance(0)
    await swarm.change(Put(object=new_cluster(id="c1")))
    yield swarm
    following.cancel()


SECRET = Put(object=Secret(id="x", spec=SecretSpec(name="key")))


async def test_a_stream_goes_on_from_a_list() -> None:
    async with running() as swarm:
        await swarm.change(SECRET)
        heard = await swarm.ask("scope=swarm&after=1")
        await swarm.change(Put(object=Node(id="n1")))
        assert heard.take() == [
            ("secret", "create", {"name": "key", "index": "2"}),
            ("node", "create", {"name": "", "index": "3"}),
        ]
        heard.listening.cancel()


async def test_filters_hold_for_the_events_and_not_for_the_sign_of_life() -> None:
    async with running() as swarm:
        heard = await swarm.ask('scope=swarm&after=1&alive=1&filters={"type":["node"]}')
        await swarm.change(SECRET)
        await swarm.change(Put(object=Node(id="n1")))
        assert [kind for kind, _, _ in heard.take()] == ["swarm", "node"]
        heard.listening.cancel()


async def test_it_says_each_second_who_leads_and_how_far_everything_is_told() -> None:
    async with running() as swarm:
        heard = await swarm.ask("scope=swarm&alive=1")
        await swarm.change(SECRET)
        assert heard.take() == [
            ("swarm", "alive", {"index": "1", "leader": "m1"}),
            ("secret", "create", {"name": "key", "index": "2"}),
        ]
        await swarm.clock.advance(3)
        assert heard.take() == [("swarm", "alive", {"index": "2", "leader": "m1"})] * 3
        heard.listening.cancel()


async def test_a_lost_leader_is_told_at_once_and_so_is_the_next() -> None:
    async with running() as swarm:
        heard = await swarm.ask("scope=swarm&alive=1")
        await swarm.clock.advance(0.5)
        heard.take()
        swarm.no_leader_reason = "2 of 3 managers are needed"
        swarm.log.wake()
        await swarm.clock.advance(0)
        assert heard.take() == [
            ("swarm", "leaderless", {"index": "1", "reason": "2 of 3 managers are needed"})
        ]
        await swarm.clock.advance(1)
        assert [action for _, action, _ in heard.take()] == ["leaderless"]
        swarm.no_leader_reason = ""
        swarm.log.wake()
        await swarm.clock.advance(0)
        assert [action for _, action, _ in heard.take()] == ["alive"]
        heard.listening.cancel()


async def test_it_ends_where_there_is_a_gap_and_when_this_is_no_manager_any_more() -> None:
    async with running() as swarm:
        gap = await swarm.ask("scope=swarm&after=1")
        other = Store()
        other.apply(9, encode_entry(ChangeSet(at=9, changes=(SECRET,))))
        swarm.store.restore(other.capture())
        await swarm.clock.advance(0)
        assert gap.listening.done()
        with raises_code(Expired, "events_expired", oldest_index=9):
            await swarm.ask("scope=swarm&after=1")
        demoted = await swarm.ask("scope=swarm&after=9")
        await swarm.clock.advance(0)
        assert not demoted.listening.done()
        swarm.is_manager = False
        swarm.log.wake()
        await swarm.clock.advance(0)
        assert demoted.listening.done()
        with pytest.raises(Unavailable, match="not a swarm manager"):
            await swarm.ask("scope=swarm&after=9")


@pytest.mark.parametrize(
    ("query", "refused", "code"),
    [
        ("scope=swarm&after=x", InvalidArgument, "invalid_value"),
        ("scope=swarm&after=-1", InvalidArgument, "invalid_value"),
        ("scope=swarm&after=", InvalidArgument, "invalid_value"),
        ("after=1", InvalidArgument, "conflicting_fields"),
        ("scope=local&alive=1", InvalidArgument, "conflicting_fields"),
        ("scope=swarm&after=1&since=1", InvalidArgument, "conflicting_fields"),
        ("scope=swarm&after=2", Expired, "unknown_event_index"),
    ],
)
async def test_what_cannot_be_answered_is_refused(query: str, refused: type[Exception], code: str) -> None:
    async with running() as swarm:
        with raises_code(refused, code):
            await swarm.ask(query)
