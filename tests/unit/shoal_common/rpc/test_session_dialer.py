"""A node's session is the same by a lane and by gRPC: what is said, what is refused, and what is noticed."""

import asyncio
import gc
import socket
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import ExitStack, aclosing, asynccontextmanager

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import FromNode, Hello, NodeHeartbeat, StatusesAck, ToNode, Welcome
from shoal_common.api.contracts import Caller, CommandBatch, ControlAPI, Dispatcher
from shoal_common.api.errors import InvalidArgument, NodeRemoved, NoLeader, ShoalError
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import Role
from shoal_common.rpc.bootstrap import get_bootstrap_address, get_bootstrap_socket
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.client import RpcClient, RpcError
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import MANAGER_NAME
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.server import RpcServer
from shoal_common.rpc.session_dialer import MAX_CONSECUTIVE_RESETS, SessionDialer
from testkit.assertions import mentions, raises_code
from testkit.ports import free_manager_address
from testkit.waits import WAIT_TIMEOUT
from tests.unit.shoal_common.rpc import test_framed_transport
from tests.unit.shoal_common.rpc.test_framed_transport import identity, root

Requests = AsyncIterator[FromNode]
Play = Callable[[Requests], AsyncIterator[ToNode]]

BOTH = pytest.mark.parametrize("way", ["lane", "gRPC"])
HELLO = Hello(description=NodeDescription(hostname="w1"))
WELCOME = Welcome(session="s", heartbeat_ms=1000, managers=(), role=Role.WORKER)
MIB = 2**20

allow_slow_handshake = test_framed_transport.allow_slow_handshake  # tests of the timeout itself undo it


async def count(requests: Requests) -> AsyncIterator[ToNode]:
    """Welcome the node, and tell it with each message how many there were."""
    number = 0
    async for _ in requests:
        yield StatusesAck(sequence=number) if number else WELCOME
        number += 1


class Leader:
    """Serves sessions. What it says in them can be replaced."""

    def __init__(self, *, way: str = "lane", local_address: str = "") -> None:
        self._local_address = local_address
        self.authority = root()
        self.address = free_manager_address()
        self.play: Play = count
        self.callers: list[Caller] = []
        self._way = way

    @property
    def ways(self) -> set[str]:
        return {"gRPC" if caller.peer.startswith(("ipv4", "unix")) else "lane" for caller in self.callers}

    async def session(self, caller: Caller, requests: Requests) -> AsyncIterator[ToNode]:
        self.callers.append(caller)
        async for message in self.play(requests):
            yield message

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        async with self.serving_grpc():
            bootstrap = await self.listening()
            try:
                async with background(bootstrap.run):
                    yield
            finally:
                await bootstrap.stop()

    @asynccontextmanager
    async def serving_grpc(self) -> AsyncIterator[None]:
        me = identity(self.authority)
        server = RpcServer(identity=lambda: me, cluster_id="c", authorize=lambda _: None)
        server.register(Dispatcher, self)
        await server.start(self.address, local_address=self._local_address)
        try:
            yield
        finally:
            await server.stop(0)

    async def listening(self) -> BootstrapServer:
        """Return the server for lanes, which answers once it runs."""
        me, lanes = identity(self.authority), FramedServer(cluster_id="c")
        if self._way == "lane":
            lanes.register(Dispatcher.session, self.session, authorize=lambda _: None)
        bootstrap = BootstrapServer(
            identity=lambda: me, join=_nobody, renew=_nobody, clock=SystemClock(), framed_server=lanes
        )
        await bootstrap.start(*get_bootstrap_address(self.address))
        if self._local_address:
            bootstrap.listen_locally(get_bootstrap_socket(self._local_address))
        return bootstrap

    def remote(self) -> RpcClient:
        return RpcClient(self._local_address or self.address, identity(self.authority, "w1", Role.WORKER))


async def _nobody(_: object) -> None:
    raise NotImplementedError


class Node:
    """The node's end of a session, which begins with its greeting."""

    def __init__(self, remote: RpcClient, *, patience: float = 60) -> None:
        self._waiting: asyncio.Queue[FromNode] = asyncio.Queue()
        self.say(HELLO)
        self._answers: AsyncGenerator[ToNode] = remote.exchange(  # type: ignore[assignment]
            Dispatcher.session, self._said(), keepalive_timeout=lambda: patience
        )

    async def _said(self) -> AsyncIterator[FromNode]:
        while True:
            yield await self._waiting.get()

    def say(self, message: FromNode) -> None:
        self._waiting.put_nowait(message)

    async def hear(self) -> ToNode:
        async with asyncio.timeout(WAIT_TIMEOUT):
            return await anext(self._answers)

    async def leave(self) -> None:
        await self._answers.aclose()


async def greeted(remote: RpcClient, *, patience: float = 60) -> Node:
    """Begin a session, with as many attempts as a busy machine needs."""
    while True:
        node = Node(remote, patience=patience)
        try:
            assert await node.hear() == WELCOME
        except RpcError:
            continue
        return node


@BOTH
async def test_both_sides_speak_as_they_like(way: str) -> None:
    leader = Leader(way=way)
    async with leader.serving(), leader.remote() as remote:
        node = await greeted(remote)
        for number in (1, 2, 3):
            node.say(NodeHeartbeat())
            assert await node.hear() == StatusesAck(sequence=number)
        await node.leave()
    assert leader.ways == {way}


@BOTH
async def test_a_refusal_arrives_as_it_was_raised(way: str) -> None:
    """Also in the middle of a session, as when the node is removed or another manager leads."""
    elsewhere = NoLeader("this manager does not lead any more")
    elsewhere.leader_addr = "m2:2377"
    errors = [NodeRemoved("w1", recovery=7), elsewhere]

    async def refuse(requests: Requests) -> AsyncIterator[ToNode]:
        await anext(aiter(requests))
        yield WELCOME
        await anext(aiter(requests))
        raise errors.pop()

    leader = Leader(way=way)
    leader.play = refuse
    async with leader.serving(), leader.remote() as remote:
        node = await greeted(remote)
        node.say(NodeHeartbeat())
        with pytest.raises(NoLeader, match="this manager does not lead any more") as refused:
            await node.hear()
        assert refused.value.leader_addr == "m2:2377"
        node = await greeted(remote)
        node.say(NodeHeartbeat())
        with pytest.raises(NodeRemoved) as removed:
            await node.hear()
        assert removed.value.recovery == 7
        leader.play = count
        node = await greeted(remote)
        await node.leave()
    assert leader.ways == {way}


@BOTH
async def test_a_slow_node_holds_its_leader_back_and_is_still_heard(way: str) -> None:
    sent, heard = 0, asyncio.Event()

    async def listen(requests: Requests) -> None:
        async for _ in requests:
            heard.set()

    async def flood(requests: Requests) -> AsyncIterator[ToNode]:
        nonlocal sent
        await anext(aiter(requests))
        yield WELCOME
        async with background(lambda: listen(requests)):
            while True:
                sent += 1
                yield replace(WELCOME, hostname="x" * MIB)

    leader = Leader(way=way)
    leader.play = flood
    async with leader.serving(), leader.remote() as remote:
        node = await greeted(remote)
        node.say(NodeHeartbeat())
        async with asyncio.timeout(WAIT_TIMEOUT):
            await heard.wait()
        await asyncio.sleep(0.2)
        assert sent < 50
        await node.leave()


@BOTH
async def test_a_message_beyond_the_limit_ends_only_its_session(way: str) -> None:
    large = replace(HELLO.description, hostname="x" * 5 * MIB)

    async def exceed(requests: Requests) -> AsyncIterator[ToNode]:
        await anext(aiter(requests))
        yield WELCOME
        yield replace(WELCOME, hostname="x" * 5 * MIB)

    leader = Leader(way=way)
    async with leader.serving(), leader.remote() as remote:
        other = await greeted(remote)
        node = await greeted(remote)
        node.say(replace(HELLO, description=large))
        with pytest.raises(ShoalError):
            await node.hear()
        leader.play = exceed
        node = await greeted(remote)
        with pytest.raises(ShoalError):
            await node.hear()
        other.say(NodeHeartbeat())
        assert await other.hear() == StatusesAck(sequence=1)
        await other.leave()


@pytest.mark.slow
async def test_a_frozen_manager_is_noticed_and_a_quiet_one_is_not_taken_for_it() -> None:
    """What a stopped process was sent, its kernel still takes."""

    async def freeze(requests: Requests) -> AsyncIterator[ToNode]:
        await anext(aiter(requests))
        yield WELCOME
        await asyncio.Event().wait()

    leader = Leader()
    async with leader.serving(), leader.remote() as remote:
        quiet = await greeted(remote, patience=1.5)
        leader.play = freeze
        frozen = await greeted(remote, patience=1.5)
        frozen.say(NodeHeartbeat())
        with raises_code(RpcError, "manager_unreachable", reason="unresponsive"):
            await frozen.hear()
        quiet.say(NodeHeartbeat())
        assert await quiet.hear() == StatusesAck(sequence=1)
        await quiet.leave()


async def test_a_node_returns_by_a_lane_after_its_manager_has_restarted() -> None:
    leader = Leader()
    async with leader.remote() as remote:
        for _ in range(2):
            async with leader.serving():
                node = await greeted(remote)
            with raises_code(RpcError, "manager_unreachable", reason="connection_closed"):
                await node.hear()
    assert leader.ways == {"lane"}


async def test_the_local_session_is_framed_and_reconnects_after_a_manager_restart(tmp_path):
    leader = Leader(local_address=f"unix:{tmp_path}/manager.sock")
    async with leader.remote() as remote:
        for _ in range(2):
            async with leader.serving():
                node = await greeted(remote)
                node.say(NodeHeartbeat())
                assert await node.hear() == StatusesAck(sequence=1)
            with raises_code(RpcError, "manager_unreachable", reason="connection_closed"):
                await node.hear()
    assert {caller.peer for caller in leader.callers} == {""}


async def test_the_manager_notices_when_the_local_session_ends(tmp_path):
    ended = asyncio.Event()

    async def count_until_ended(requests):
        try:
            async for message in count(requests):
                yield message
        finally:
            ended.set()

    leader = Leader(local_address=f"unix:{tmp_path}/manager.sock")
    leader.play = count_until_ended
    async with leader.serving(), leader.remote() as remote, asyncio.timeout(WAIT_TIMEOUT):
        await (await greeted(remote)).leave()
        await ended.wait()


async def test_the_local_session_uses_grpc_if_its_socket_was_deleted(tmp_path):
    address = f"unix:{tmp_path}/manager.sock"
    leader = Leader(local_address=address)
    async with leader.serving(), leader.remote() as remote:
        get_bootstrap_socket(address).unlink()
        await (await greeted(remote)).leave()
    assert leader.ways == {"gRPC"}


async def test_the_local_socket_requires_a_certificate_of_the_cluster(tmp_path):
    address = f"unix:{tmp_path}/manager.sock"
    leader = Leader(local_address=address)
    async with leader.serving(), RpcClient(address, identity(root(), trust=leader.authority)) as remote:
        with pytest.raises(RpcError):
            await Node(remote).hear()
    assert not leader.callers


async def test_a_renewed_certificate_counts_from_the_next_session_on() -> None:
    leader = Leader()
    present = [identity(leader.authority, "w1", Role.WORKER)]
    remotes = ConnectionPool(lambda: present[0])
    async with leader.serving():
        before = await greeted(remotes.get_client(leader.address))
        present[0] = identity(leader.authority, "w1", Role.MANAGER)
        after = await greeted(remotes.get_client(leader.address))
        before.say(NodeHeartbeat())
        assert await before.hear() == StatusesAck(sequence=1)
        await before.leave()
        await after.leave()
        await remotes.close()
    assert [caller.role for caller in leader.callers] == [Role.WORKER, Role.MANAGER]


async def test_an_unreadable_greeting_is_refused_with_the_reason() -> None:
    async def greet(requests: Requests) -> AsyncIterator[ToNode]:
        await anext(aiter(requests))
        yield WELCOME

    leader = Leader()
    leader.play = greet
    async with leader.serving(), leader.remote() as remote:
        await (await greeted(remote)).leave()
        async with aclosing(remote.exchange(Dispatcher.session, _one({"t": 99}))) as answers:  # type: ignore[type-var,arg-type]
            with pytest.raises(InvalidArgument):
                await anext(answers)


async def _one(message: object) -> AsyncIterator[object]:
    yield message
    await asyncio.Event().wait()


async def test_a_busy_manager_is_waited_for_and_not_asked_twice(monkeypatch) -> None:
    """While a thousand nodes connect, gRPC would only cost it a second handshake."""
    monkeypatch.undo()
    leader = Leader()
    async with leader.serving_grpc(), leader.remote() as remote:
        bootstrap = await leader.listening()
        with raises_code(RpcError, "manager_unreachable", reason="timeout") as caught:
            await Node(remote).hear()
        assert mentions(str(caught.value), "1 s")
        async with background(bootstrap.run):
            await (await greeted(remote)).leave()
        await bootstrap.stop()
    assert leader.ways == {"lane"}


async def test_a_firewall_before_the_lanes_leaves_grpc(monkeypatch) -> None:
    monkeypatch.undo()
    leader = Leader()
    # A full queue of new connections drops packets, as a firewall does.
    with ExitStack() as open_sockets:
        full = open_sockets.enter_context(
            socket.create_server(get_bootstrap_address(leader.address), backlog=0)
        )
        for _ in range(2):
            filler = open_sockets.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        async with leader.serving_grpc(), leader.remote() as remote:
            await (await greeted(remote)).leave()
    assert leader.ways == {"gRPC"}


@pytest.mark.parametrize("is_polite", [False, True])
async def test_a_port_that_cuts_all_connections_leaves_grpc(is_polite: bool) -> None:
    leader, cuts = Leader(), list[None]()

    def cut(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        cuts.append(None)
        if is_polite:
            writer.close()
        else:
            writer.transport.abort()

    host, port = get_bootstrap_address(leader.address)
    async with await asyncio.start_server(cut, host, port), leader.serving_grpc(), leader.remote() as remote:
        await (await greeted(remote)).leave()
    assert leader.ways == {"gRPC"}
    # It may only have been busy, and a session on gRPC would cost it more for days.
    assert len(cuts) >= MAX_CONSECUTIVE_RESETS


async def test_server_does_not_keep_the_state_of_a_session_that_ended_with_an_error():
    """gRPC keeps its latest call. On a former leader, that may be the last one for a long time."""
    references = []

    async def step_down(requests):
        leader_state = asyncio.Event()
        references.append(weakref.ref(leader_state))
        await anext(aiter(requests))
        yield WELCOME
        await anext(aiter(requests))
        raise NoLeader("this manager is no longer the leader")

    leader = Leader(way="gRPC")
    leader.play = step_down
    async with leader.serving(), leader.remote() as remote:
        node = await greeted(remote)
        node.say(NodeHeartbeat())
        with pytest.raises(NoLeader):
            await node.hear()
        gc.collect()
        assert references[-1]() is None


async def test_dial_that_outlasted_its_timeout_does_not_send_a_later_session_to_grpc():
    leader = Leader()
    worker = identity(leader.authority, "w1", Role.WORKER)
    dialer = SessionDialer(leader.address, worker, server_name=MANAGER_NAME)
    async with leader.serving():
        before = asyncio.all_tasks()
        with pytest.raises(TimeoutError):
            await dialer.acquire(timeout=0)
        await asyncio.wait(asyncio.all_tasks() - before, return_when=asyncio.FIRST_COMPLETED)
        for _ in range(3):
            stream = await dialer.acquire(timeout=WAIT_TIMEOUT)
            assert stream is not None
            stream.cancel()
    dialer.close()


async def test_call_on_a_closed_client_fails_like_a_lost_connection():
    """A request may be in progress when its manager is demoted."""
    client = Leader().remote()
    await client.close()
    with pytest.raises(RpcError, match="closed the connection"):
        await client.unary(ControlAPI.execute, CommandBatch(encoded=()), timeout=WAIT_TIMEOUT)
