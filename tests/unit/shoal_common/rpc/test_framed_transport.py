"""A lane gives the same answers and refusals as gRPC, to the same callers, and is only used where there is
one.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from unittest.mock import MagicMock

import pytest

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import OpenStreamRequest, StreamChunk
from shoal_common.api.commands import Outcome
from shoal_common.api.contracts import (
    Ack,
    Caller,
    CommandBatch,
    CommandResult,
    Console,
    ControlAPI,
    Conversations,
    Frame,
    JoinedNode,
    NodePair,
    RaftPeer,
)
from shoal_common.api.errors import Fenced, NoLeader, NotFound, ShoalError, Unavailable
from shoal_common.api.states import Role
from shoal_common.http.connection import AsyncConnection
from shoal_common.rpc import client, framed_client
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.call_stats import CallStats
from shoal_common.rpc.client import RpcClient, RpcError
from shoal_common.rpc.framed_client import keep_for_reuse
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.server import RpcServer
from testkit.assertions import raises_code
from testkit.ports import free_manager_address
from testkit.waits import WAIT_TIMEOUT

FENCED = "fenced"
LARGE = 3_000_000


def root(cluster_id: str = "c") -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=cluster_id, now=time.time(), serial=1)


def identity(
    authority: CAKeyPair,
    node_id: str = "m1",
    role: Role = Role.MANAGER,
    *,
    cluster_id: str = "c",
    trust: CAKeyPair | None = None,
) -> Identity:
    key = generate_private_key()
    certificate = issue_node_certificate(
        authority,
        create_csr(key),
        node_id=node_id,
        role=role,
        cluster_id=cluster_id,
        now=time.time(),
        lifetime=60,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=(trust or authority).certificate)


class Manager:
    """Implements what has lanes, behind both kinds of server, and notes by which one it was asked."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, str]] = []
        self.frames: list[bytes] = []
        self.has_frame = asyncio.Event()
        self.leads = True
        self.was_left = asyncio.Event()
        self.authority = root()
        self.address = ""
        self.lanes = Lanes(cluster_id="c")

    async def execute(self, caller: Caller, request: CommandBatch) -> tuple[CommandResult, ...]:
        self.asked.append((_way(caller), caller.node_id))
        if not self.leads:
            elsewhere = NoLeader("this manager does not lead")
            elsewhere.leader_addr = "m2:2377"
            raise elsewhere
        if request.encoded == (b"never",):
            await asyncio.Event().wait()
        return tuple(CommandResult(outcome=Outcome(id=str(len(one)), version=1)) for one in request.encoded)

    async def usage(self, caller: Caller, request: object) -> None:
        """Nobody asks."""

    ping_nodes = usage

    async def exchange(self, caller: Caller, requests: AsyncIterator[Frame]) -> Ack:
        self.asked.append((_way(caller), caller.node_id))
        async for frame in requests:
            self.frames.append(frame.body)
            self.has_frame.set()
            if frame.body == b"enough":
                break
        return Ack()

    async def reach(self, caller: Caller, request: OpenStreamRequest) -> Ack:
        """Nobody asks."""
        return Ack()

    async def between(self, caller: Caller, requests: AsyncIterator[NodePair]) -> AsyncIterator[Ack]:
        """Nobody asks."""
        yield Ack()

    async def converse(
        self, caller: Caller, requests: AsyncIterator[StreamChunk]
    ) -> AsyncIterator[StreamChunk]:
        """Repeat everything until a piece with an end."""
        self.asked.append((_way(caller), caller.node_id))
        try:
            async for piece in requests:
                if piece.error:
                    raise NotFound(piece.error)
                yield piece
                if piece.end:
                    break
        except Unavailable:
            self.was_left.set()

    visit = converse

    def authorize(self, caller: Caller) -> None:
        if caller.node_id == FENCED:
            raise Fenced(FENCED)


class Lanes(FramedServer):
    """Counts the lanes that were opened."""

    opened = 0

    def admit(
        self, path: str, certificate: bytes | None, peer: str
    ) -> Callable[[AsyncConnection], Awaitable[None]] | None:
        self.opened += 1
        return super().admit(path, certificate, peer)


def _way(caller: Caller) -> str:
    return "gRPC" if caller.peer.startswith("ipv4") else "lane"


async def _nobody(_: object) -> JoinedNode:
    raise NotImplementedError


@asynccontextmanager
async def manager(*, has_lanes: bool = True, unix_address: str = "") -> AsyncIterator[Manager]:
    """It listens on two ports that differ by `BOOTSTRAP_PORT_OFFSET`, as every manager does."""
    here = Manager()
    me = identity(here.authority)
    server = RpcServer(identity=lambda: me, cluster_id="c", authorize=here.authorize)
    server.register(ControlAPI, here)
    server.register(RaftPeer, here)
    server.register(Conversations, here)
    server.register(Console, here)
    here.lanes = lanes = Lanes(cluster_id="c")
    lanes.register(ControlAPI.execute, here.execute, authorize=here.authorize)
    lanes.register(RaftPeer.exchange, here.exchange, authorize=here.authorize)
    lanes.register(Conversations.converse, here.converse, authorize=here.authorize)
    lanes.register(Console.visit, here.visit, authorize=here.authorize)
    bootstrap = BootstrapServer(
        identity=lambda: me,
        join=_nobody,
        renew=_nobody,
        clock=SystemClock(),
        framed_server=lanes if has_lanes else None,
    )
    here.address = free_manager_address()
    host, port = here.address.split(":")
    await bootstrap.start(host, int(port) + BOOTSTRAP_PORT_OFFSET)
    await server.start(here.address, local_address=unix_address)
    try:
        async with background(bootstrap.run):
            yield here
    finally:
        await bootstrap.stop()
        await server.stop(0)


@pytest.fixture(autouse=True)
def allow_slow_handshake(monkeypatch):
    """A node retries a connection that takes over a second, but these tests make each call only once."""
    monkeypatch.setattr(client, "INITIAL_CONNECT_TIMEOUT", WAIT_TIMEOUT)


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the first handshake may take longer than callers wait before they take gRPC."""
    monkeypatch.setattr(framed_client, "OPEN_TIMEOUT", WAIT_TIMEOUT)


async def ask(remote: RpcClient, *encoded: bytes, timeout: float = WAIT_TIMEOUT) -> list[str]:
    answers = await remote.unary(ControlAPI.execute, CommandBatch(encoded), timeout=timeout)
    return [answer.outcome.id for answer in answers if answer.outcome is not None]


async def send(remote: RpcClient, *bodies: bytes) -> None:
    """And wait for the end."""

    async def frames() -> AsyncIterator[Frame]:
        for body in bodies:
            yield Frame(body)
        await asyncio.Event().wait()

    async with asyncio.timeout(WAIT_TIMEOUT):
        await remote.client_stream(RaftPeer.exchange, frames())


@pytest.mark.usefixtures("patient")
async def test_calls_and_streams_go_by_lanes() -> None:
    async with manager() as here, RpcClient(here.address, identity(here.authority, "m2")) as remote:
        assert await ask(remote, b"x" * LARGE, b"") == [str(LARGE), "0"]
        assert await asyncio.gather(ask(remote, b"1"), ask(remote, b"22"), ask(remote, b"333")) == [
            ["1"],
            ["2"],
            ["3"],
        ]
        with pytest.raises(RpcError):  # as when a member is removed: the next connection is told why
            await send(remote, b"a", b"y" * LARGE, b"", b"enough", b"lost")
    assert here.frames == [b"a", b"y" * LARGE, b"", b"enough"]
    assert set(here.asked) == {("lane", "m2")}


@pytest.mark.usefixtures("patient")
async def test_a_refusal_arrives_as_it_was_raised_and_the_lane_goes_on() -> None:
    async with manager() as here, RpcClient(here.address, identity(here.authority)) as remote:
        here.leads = False
        with pytest.raises(NoLeader, match="this manager does not lead") as refused:
            await ask(remote, b"x")
        assert refused.value.leader_addr == "m2:2377"
        here.leads = True
        assert await ask(remote, b"x") == ["1"]
        assert {way for way, _ in here.asked} == {"lane"}


async def test_who_gave_up_waiting_does_not_get_the_answer_to_something_else() -> None:
    async with manager() as here, RpcClient(here.address, identity(here.authority)) as remote:
        with pytest.raises(RpcError):
            await ask(remote, b"never", timeout=0.05)
        assert await ask(remote, b"22") == ["2"]


async def test_a_manager_without_lanes_is_asked_by_grpc() -> None:
    async with manager(has_lanes=False) as here, RpcClient(here.address, identity(here.authority)) as remote:
        assert await ask(remote, b"x") == ["1"]
        await send(remote, b"a", b"enough")
    assert here.frames == [b"a", b"enough"]
    assert {way for way, _ in here.asked} == {"gRPC"}


async def test_who_must_not_call_is_refused_by_grpc_with_the_reason() -> None:
    async with manager() as here:
        stranger = identity(root("theirs"), trust=here.authority)
        callers = (
            identity(here.authority, FENCED),
            identity(here.authority, "w1", Role.WORKER),
            identity(here.authority, "m2", cluster_id="theirs"),
            stranger,
        )
        for caller in callers:
            async with RpcClient(here.address, caller) as remote:
                for call in (ask(remote, b"x"), send(remote, b"x")):
                    with pytest.raises(ShoalError):
                        await call
        assert here.asked == []
        async with RpcClient(here.address, callers[0]) as remote:
            with pytest.raises(Fenced):
                await send(remote, b"x")


async def test_a_manager_that_is_gone_is_noticed_while_nobody_speaks() -> None:
    async with manager() as here, RpcClient(here.address, identity(here.authority, "m2")) as remote:
        sending = asyncio.ensure_future(send(remote, b"a"))
        await here.has_frame.wait()
    with raises_code(RpcError, "manager_unreachable", reason="connection_closed"):
        await sending


async def converse(
    remote: RpcClient, *pieces: StreamChunk, method=Conversations.converse
) -> list[StreamChunk]:
    async def requests() -> AsyncIterator[StreamChunk]:
        for piece in pieces:
            yield piece

    async with asyncio.timeout(WAIT_TIMEOUT):
        return [piece async for piece in remote.exchange(method, requests())]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("has_lanes", [True, False])
async def test_streams_both_ways_are_as_by_grpc_and_share_a_lane_one_after_another(has_lanes: bool) -> None:
    said = (StreamChunk(content=b"x" * LARGE), StreamChunk(credit=3), StreamChunk(end=True))
    async with (
        manager(has_lanes=has_lanes) as here,
        RpcClient(here.address, identity(here.authority, "w1", Role.WORKER)) as remote,
    ):
        assert await converse(remote, *said) == list(said)
        with pytest.raises(NotFound, match="no such order"):
            await converse(remote, StreamChunk(error="no such order"))
        assert await converse(remote, *said, StreamChunk(content=b"too late")) == list(said)
        assert await converse(remote, StreamChunk(credit=1)) == [StreamChunk(credit=1)]
    assert set(here.asked) == {("lane" if has_lanes else "gRPC", "w1")}
    assert here.lanes.opened == has_lanes


async def test_a_manager_hears_that_a_node_left_a_conversation() -> None:
    async with (
        manager() as here,
        RpcClient(here.address, identity(here.authority, "w1", Role.WORKER)) as remote,
    ):

        async def requests() -> AsyncIterator[StreamChunk]:
            yield StreamChunk(credit=1)
            await asyncio.Event().wait()

        async with aclosing(remote.exchange(Conversations.converse, requests())) as answers:  # type: ignore[type-var]
            assert await anext(answers) == StreamChunk(credit=1)
        async with asyncio.timeout(WAIT_TIMEOUT):
            await here.was_left.wait()
        assert await converse(remote, StreamChunk(credit=2)) == [StreamChunk(credit=2)]


async def test_a_node_hears_that_its_manager_left_a_conversation() -> None:
    async with (
        manager() as here,
        RpcClient(here.address, identity(here.authority, "w1", Role.WORKER)) as remote,
    ):

        async def requests() -> AsyncIterator[StreamChunk]:
            yield StreamChunk(credit=1)
            await asyncio.Event().wait()

        answers = remote.exchange(Conversations.converse, requests())
        assert await anext(answers) == StreamChunk(credit=1)
    with raises_code(RpcError, "manager_unreachable", reason="connection_closed"):
        await anext(answers)


@pytest.fixture
def stats(monkeypatch):
    stats = CallStats()
    monkeypatch.setattr(client, "CALL_STATS", stats)
    return stats


def fallback_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.name == client.log.name]


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("transport", ["framed", "grpc", "grpc_unix"])
async def test_calls_are_counted_by_transport_and_a_fallback_is_logged_once(
    transport, stats, caplog, tmp_path
):
    unix_address = f"unix:{tmp_path}/rpc"
    async with (
        manager(has_lanes=transport != "grpc", unix_address=unix_address) as here,
        RpcClient(
            unix_address if transport == "grpc_unix" else here.address, identity(here.authority)
        ) as remote,
    ):
        for _ in range(2):
            await ask(remote, b"x")
            await converse(remote, StreamChunk(end=True))
        sending = asyncio.ensure_future(send(remote, b"a"))
        await here.has_frame.wait()
        assert +stats.active == {("RaftPeer.exchange", transport): 1}
        sending.cancel()
        await asyncio.wait([sending])
    assert not +stats.active
    calls = {"ControlAPI.execute": 2, "Conversations.converse": 2, "RaftPeer.exchange": 1}
    assert stats.started == {(method, transport): count for method, count in calls.items()}
    expected = [f"falling back to gRPC for {method}" for method in calls] if transport == "grpc" else []
    assert [line.partition(":")[0] for line in fallback_warnings(caplog)] == expected


async def test_an_unreachable_manager_is_not_reported_as_a_fallback(stats, caplog):
    async with RpcClient(free_manager_address(), identity(root())) as remote:
        with raises_code(RpcError, "manager_unreachable", reason="connection_refused"):
            await ask(remote, b"x")
    assert not stats.started
    assert not fallback_warnings(caplog)


@pytest.mark.usefixtures("patient")
async def test_console_streams_use_grpc(stats, caplog):
    async with (
        manager() as here,
        RpcClient(here.address, identity(here.authority, "w1", Role.WORKER)) as remote,
    ):
        assert await converse(remote, StreamChunk(end=True), method=Console.visit) == [StreamChunk(end=True)]
    assert list(stats.started) == [("Console.visit", "grpc")]
    assert not fallback_warnings(caplog)


async def test_a_stream_that_is_used_again_gets_a_whole_idle_period():
    idle, stream = [], MagicMock(idle_timer=None)
    keep_for_reuse(idle, stream)
    first = idle.pop().idle_timer
    keep_for_reuse(idle, stream)
    assert (first.cancelled(), stream.idle_timer.cancelled(), idle) == (True, False, [stream])
    stream.idle_timer.cancel()
