"""Every number and every year in a request for logs is answered, or refused at the edge: none reaches a
node's session.

And the answer: what nodes say, and where something is missing.
"""

from collections.abc import AsyncIterator
from typing import Any, cast

import msgspec
import pytest

from manager.store.snapshot import Snapshot
from manager.streams.logs.selection import LogRequest, ServiceSelector
from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from node_agent.docker_api.resources.services.service_logs import LogHandlers, parse_log_request
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import LogChunk, LogFormat, LogStreamRequest
from shoal_common.api.errors import InvalidArgument, NotFound
from shoal_common.api.objects import Node
from shoal_common.formats.docker_logs import encode_log_frame, format_log_context
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from testkit.snapshots import snapshot_with
from worker.engines.docker.versions import MAX_API_VERSION

NOW = 1_700_000_000 * 10**9


def read(text: str) -> LogRequest:
    return parse_log_request(Query(f"stdout=1&{text}"), ServiceSelector("s"), now=NOW)


@pytest.mark.parametrize(
    ("text", "since"),
    [
        ("", 0),
        ("0001-01-01", 0),
        ("-62135596800.0", 0),
        ("-3", 0),
        ("1.5", 1_500_000_000),
        ("2999-01-01", (1 << 63) - 1),
    ],
)
def test_since_is_any_year(text: str, since: int) -> None:
    assert read(f"since={text}").since == since


@pytest.mark.parametrize(
    ("text", "until"),
    [
        ("", 0),
        ("0", 0),
        ("0001-01-01T00:00:00Z", 0),
        ("-62135596800.000000000", 0),
        ("-3", 1),
        ("9999-12-31", (1 << 63) - 1),
    ],
)
def test_until_is_any_year_and_go_s_zero_time_is_no_end(text: str, until: int) -> None:
    assert read(f"until={text}").until == until


@pytest.mark.parametrize(
    ("text", "tail"),
    [("", -1), ("all", -1), ("0", 0), ("%2B7", 7), ("-1", -1), ("99999999999", -1), (str((1 << 63) - 1), -1)],
)
def test_a_tail_is_any_whole_number(text: str, tail: int) -> None:
    assert read(f"tail={text}").tail == tail


@pytest.mark.parametrize(
    "text",
    ["tail=some", "tail=1.5", "tail=9223372036854775808", "tail=1_000", "tail=%D9%A3", "since=x", "until=x"],
)
def test_what_is_no_number_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument):
        read(text)


@pytest.mark.parametrize(
    "text",
    [
        "since=" + "9" * 40,
        "since=9999-12-31T23:59:59.999999999Z",
        "until=" + "9" * 30 + "h",
        "tail=" + "9" * 18,
    ],
)
def test_whatever_is_let_pass_fits_into_an_order(text: str) -> None:
    request = read(text)
    order = LogStreamRequest(
        stream="x",
        addr="a",
        tasks=(),
        tail=request.tail,
        since=request.since,
        until=request.until,
        format=LogFormat(),
    )
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(order), type=LogStreamRequest) == order


class Swarm:
    """Its logs are these chunks."""

    def __init__(self, *chunks: LogChunk) -> None:
        self.asked: list[LogRequest] = []
        self._chunks = chunks

    def local_snapshot(self) -> Snapshot:
        return snapshot_with(Node(id="n2"))

    async def read(self) -> Snapshot:
        return snapshot_with(Node(id="n2"))

    async def logs(self, request: LogRequest) -> AsyncIterator[LogChunk]:
        self.asked.append(request)
        for chunk in self._chunks:
            yield chunk


async def answered(swarm: Swarm, form: LogFormat | None = None) -> list[bytes]:
    logs = LogHandlers(cast("Any", swarm), ManualClock())
    asked = LogRequest(selector=ServiceSelector("s"), format=form or LogFormat())
    return [piece async for piece in logs.encode_chunks(asked, swarm.logs(asked))]


MANY = LogChunk(stream="x", task_id="t", content=b"what the node made", formatted=True)
LOST = LogChunk(stream="x", task_id="t", source=2, error="n1 broke off")
NO_LOG = LogChunk(stream="x", task_id="t", error="No such container: c", end=True)


async def test_what_a_node_made_ready_is_passed_on_as_it_is() -> None:
    assert await answered(Swarm(MANY)) == [b"what the node made"]


async def test_what_is_missing_is_said_there_and_ends_clients_with_an_error() -> None:
    said = [
        encode_log_frame(2, b"n1 broke off\n"),
        b"what the node made",
        encode_log_frame(3, b"logs are incomplete: n1 broke off\n"),
    ]
    assert await answered(Swarm(LOST, MANY, LOST)) == [*said[:2], said[0], said[2]]
    assert await answered(Swarm(LOST), LogFormat(framed=False)) == [b"n1 broke off\n"]


async def test_a_task_without_a_log_is_no_error() -> None:
    """Its container may have been removed, as usual clean-ups do."""
    assert await answered(Swarm(NO_LOG)) == [encode_log_frame(2, b"No such container: c\n")]


async def of_removed(*chunks: LogChunk) -> bytes:
    """Ask for the log of a service that does not exist, as `shoal` does."""
    request = ApiRequest(
        method="GET",
        path="/services/web/logs",
        query=Query("stdout=1&kept=1&details=1"),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=None,  # type: ignore[arg-type]
        params={"id": "web"},
    )
    answer = await LogHandlers(cast("Any", Swarm(*chunks)), ManualClock()).service_logs(request)
    return b"".join([piece async for piece in answer.chunks])


async def test_what_a_lost_node_may_have_of_a_removed_service_is_said() -> None:
    away = LogChunk(stream="x", task_id="n2", source=2, error="node w2 is down", end=True)
    with raises_code(NotFound, "not_found", kind="service", name="web", node_errors=["node w2 is down"]):
        await of_removed(away)
    said = await of_removed(away, MANY)
    about_node = format_log_context(node_id="n2", service_id="", task_id="")
    assert said == encode_log_frame(2, f"{about_node} node w2 is down\n".encode()) + MANY.content
