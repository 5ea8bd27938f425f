"""CPU time, latency and memory of six RPC methods over the framed transport and over gRPC.

    make bench-transports
    python -m bench.consensus.transports [--rounds 5]

Each transport has its own client process and server process, connected by mutual TLS on loopback. They run
the daemon's RPC code with handlers that only respond. A server listens on one transport, so a fallback cannot
distort the result. Each round runs every workload on both transports, back to back, in alternating order.

Prints the table in docs/adr/0008-framed-transport.md and writes bench/results/transports.json.
"""

import argparse
import asyncio
import multiprocessing
import os
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple, NoReturn

import msgspec

from bench.report import Measurement, describe_machine, save_results, wait_for_idle_cpu
from manager.ca.authority import create_root_ca, issue_node_certificate
from node_agent.process.system import generate_id, tune_gc
from shoal_common.aio.byte_stream import BULK_FLOW, INTERACTIVE_FLOW, MAX_CHUNK_SIZE, FlowControl
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    FromNode,
    NodeHeartbeat,
    ReportedStatus,
    Statuses,
    StatusesAck,
    StreamChunk,
    ToNode,
)
from shoal_common.api.commands import CreateService, Outcome
from shoal_common.api.contracts import (
    Ack,
    Caller,
    CommandBatch,
    CommandResult,
    Console,
    ControlAPI,
    Conversations,
    Dispatcher,
    Frame,
    Images,
    RaftPeer,
)
from shoal_common.api.errors import Forbidden
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import ContainerSpec, ServiceSpec, TaskSpec
from shoal_common.api.states import Role, TaskState
from shoal_common.rpc import framed_client, loop
from shoal_common.rpc.bootstrap import get_bootstrap_address
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.client import RpcClient
from shoal_common.rpc.environment import configure_grpc_environment
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.server import RpcServer
from testkit.ports import free_manager_address
from worker.message_stream import MessageStream, make_stream_opener

KIB, MIB = 1 << 10, 1 << 20
CLUSTER = "bench"
TRANSPORTS = ("framed", "grpc")
METHODS: dict[type, Callable[..., object]] = {
    Dispatcher: Dispatcher.session,
    RaftPeer: RaftPeer.exchange,
    ControlAPI: ControlAPI.execute,
    Conversations: Conversations.converse,
    Images: Images.fetch,
    Console: Console.visit,
}
NODES = 50
HEARTBEATS = 3
"""Heartbeats per node in one sample, one second apart."""
PAUSE = 0.001
"""Seconds between operations, so that each one wakes an idle process, as it does in a cluster."""

PAYLOAD = os.urandom(MAX_CHUNK_SIZE)
TIMESTAMP = struct.Struct("d")
STATUS = ReportedStatus(
    task_id=generate_id(),
    status=TaskStatus(
        state=TaskState.RUNNING,
        timestamp=time.time_ns(),
        message="started",
        container=ContainerStatus(container_id="c" * 64, pid=4242),
    ),
)
CONTAINER = ContainerSpec(
    image=f"localhost/shop/web:1.4@sha256:{'0' * 64}",
    env=tuple(f"SETTING_{number}=some-value" for number in range(10)),
)
COMMAND = msgspec.msgpack.encode(
    CreateService(
        id=generate_id(), spec=ServiceSpec(name="shop_web", task_template=TaskSpec(container_spec=CONTAINER))
    )
)


class Usage(NamedTuple):
    """A process's total CPU seconds and resident bytes, and the latencies recorded since the last reading."""

    cpu: float
    memory: int
    latencies: list[float]


class Sample(NamedTuple):
    """One round of a workload on one transport. Times are in microseconds per operation."""

    client_cpu: float
    server_cpu: float
    latency: float | None

    @property
    def cpu(self) -> float:
        return self.client_cpu + self.server_cpu


class Peer:
    """Base of the client and the server: runs the methods that the parent process requests."""

    def __init__(self, transport: str, address: str, identity: Identity) -> None:
        self.transport, self.address, self.identity = transport, address, identity
        self.latencies: list[float] = []
        self.stack = AsyncExitStack()

    async def run(self, pipe: Connection) -> None:
        async with self.stack:
            while request := await asyncio.to_thread(pipe.recv):
                pipe.send(await getattr(self, request[0])(*request[1:]))

    async def read_usage(self) -> Usage:
        latencies, self.latencies = self.latencies, []
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        return Usage(time.process_time(), pages * os.sysconf("SC_PAGE_SIZE"), latencies)


class Server(Peer):
    """Minimal implementations of the six methods."""

    async def listen(self) -> None:
        if self.transport == "grpc":
            server = RpcServer(identity=lambda: self.identity, cluster_id=CLUSTER, authorize=lambda _: None)
            for contract in METHODS:
                server.register(contract, self)
            await server.start(self.address)
            self.stack.push_async_callback(server.stop, 0)
            return
        framed = FramedServer(cluster_id=CLUSTER)
        for method in METHODS.values():
            framed.register(method, getattr(self, method.__name__), authorize=lambda _: None)
        listener = BootstrapServer(
            identity=lambda: self.identity,
            join=self._reject,
            renew=self._reject,
            clock=SystemClock(),
            framed_server=framed,
        )
        await listener.start(*get_bootstrap_address(self.address))
        self.stack.push_async_callback(listener.stop)
        await self.stack.enter_async_context(background(listener.run))

    async def _reject(self, *_: object) -> NoReturn:
        raise Forbidden("not part of the benchmark")

    def __getattr__(self, _: str) -> Callable[..., Awaitable[NoReturn]]:
        """Reject the contracts' other methods, for which `RpcServer` also requires a handler."""
        return self._reject

    async def session(self, _: Caller, requests: AsyncIterator[FromNode]) -> AsyncIterator[ToNode]:
        async for message in requests:
            if isinstance(message, Statuses):
                yield StatusesAck(sequence=message.sequence)

    async def exchange(self, _: Caller, requests: AsyncIterator[Frame]) -> Ack:
        async for frame in requests:
            self.latencies.append(time.monotonic() - TIMESTAMP.unpack_from(frame.body)[0])
        return Ack()

    async def execute(self, _: Caller, request: CommandBatch) -> tuple[CommandResult, ...]:
        return tuple(CommandResult(outcome=Outcome(id=STATUS.task_id, version=1)) for _ in request.encoded)

    async def converse(
        self, _: Caller, requests: AsyncIterator[StreamChunk], pace: FlowControl = INTERACTIVE_FLOW
    ) -> AsyncIterator[StreamChunk]:
        """Send the number of bytes that each request names in `stream`, with the daemon's flow control."""
        window, remaining = pace.window, 0
        async for chunk in requests:
            window += chunk.credit
            if chunk.content:
                remaining = int(chunk.stream)
                yield StreamChunk(credit=len(chunk.content))
            while size := min(remaining, window, MAX_CHUNK_SIZE):
                window, remaining = window - size, remaining - size
                yield StreamChunk(content=PAYLOAD[:size])
            if chunk.end:
                return

    visit = converse

    def fetch(self, caller: Caller, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return self.converse(caller, requests, BULK_FLOW)


class Client(Peer):
    """The workloads. Each public method runs one sample of `count` operations."""

    def __init__(self, transport: str, address: str, identity: Identity) -> None:
        super().__init__(transport, address, identity)
        framed_client.STREAM_IDLE_TIMEOUT = 0  # close idle framed connections at once
        self._remote = self._connect(self.stack)
        self._nodes = AsyncExitStack()
        self._sessions: list[MessageStream[FromNode, ToNode]] = []

    def _connect(self, stack: AsyncExitStack) -> RpcClient:
        methods = tuple(METHODS.values()) if self.transport == "framed" else ()
        remote = RpcClient(self.address, self.identity, framed_methods=methods)
        stack.push_async_callback(remote.close)
        return remote

    def _open(
        self, method: Any, remote: RpcClient | None = None
    ) -> AbstractAsyncContextManager[MessageStream[Any, Any]]:
        return make_stream_opener(lambda _, requests: (remote or self._remote).exchange(method, requests))(
            self.address
        )

    async def _repeat(self, count: int, operation: Callable[[], Awaitable[object]]) -> None:
        for _ in range(count):
            start = time.monotonic()
            await operation()
            self.latencies.append(time.monotonic() - start)
            await asyncio.sleep(PAUSE)

    @staticmethod
    async def _report(session: MessageStream[FromNode, ToNode]) -> None:
        await session.send(Statuses(sequence=1, statuses=(STATUS,)))
        await anext(session.received())

    async def connect_nodes(self, count: int) -> None:
        for _ in range(count):
            session = await self._nodes.enter_async_context(
                self._open(Dispatcher.session, self._connect(self._nodes))
            )
            await self._report(session)
            self._sessions.append(session)

    async def disconnect_nodes(self) -> None:
        self._sessions.clear()
        await self._nodes.aclose()

    async def send_heartbeats(self, count: int) -> None:
        """Run in real time, so that each transport's keepalive traffic is included."""
        start = time.monotonic()
        for number in range(count):
            await self._sessions[number % NODES].send(NodeHeartbeat())
            await asyncio.sleep(start + (number + 1) / NODES - time.monotonic())

    async def report_statuses(self, count: int) -> None:
        async with self._open(Dispatcher.session) as session:
            await self._repeat(count, partial(self._report, session))

    async def append_entries(self, count: int) -> None:
        """Send one-way messages. The server records their latency."""
        sent = asyncio.Event()

        async def frames() -> AsyncIterator[Frame]:
            for _ in range(count):
                yield Frame(TIMESTAMP.pack(time.monotonic()) + COMMAND)
                await asyncio.sleep(PAUSE)
            sent.set()
            await asyncio.Event().wait()

        async def send() -> None:
            await self._remote.client_stream(RaftPeer.exchange, frames())

        async with background(send):
            await sent.wait()

    async def forward_writes(self, count: int) -> None:
        await self._repeat(
            count, partial(self._remote.unary, ControlAPI.execute, CommandBatch((COMMAND,)), timeout=30)
        )

    @asynccontextmanager
    async def _byte_stream(self, contract: type) -> AsyncIterator[Callable[[int, int], Awaitable[None]]]:
        """Open a stream, and yield a function that sends a request and reads the response, by their sizes."""
        async with self._open(METHODS[contract]) as stream:
            received = stream.received()

            async def transfer(request_size: int, response_size: int) -> None:
                await stream.send(StreamChunk(stream=str(response_size), content=PAYLOAD[:request_size]))
                while response_size:
                    if size := len((await anext(received)).content):
                        response_size -= size
                        await stream.send(StreamChunk(credit=size))

            yield transfer
            await stream.send(StreamChunk(end=True))
            async for _ in received:
                pass

    async def use_open_stream(
        self, count: int, contract: type, request_size: int, response_size: int
    ) -> None:
        async with self._byte_stream(contract) as transfer:
            await self._repeat(count, partial(transfer, request_size, response_size))

    async def use_new_streams(
        self, count: int, contract: type, streams: int, requests: int, response_size: int
    ) -> None:
        """Pay for a TLS handshake per framed stream. This is its worst case: gRPC keeps its channel open."""

        async def use_one() -> None:
            async with self._byte_stream(contract) as transfer:
                for _ in range(requests):
                    await transfer(400, response_size)

        await self._repeat(count, lambda: asyncio.gather(*(use_one() for _ in range(streams))))

    async def use_pooled_streams(self, count: int, *arguments: Any) -> None:
        """Like `use_new_streams`, but reuse idle framed connections, as calls in quick succession do."""
        framed_client.STREAM_IDLE_TIMEOUT = 0.1
        await self.use_new_streams(count, *arguments)
        framed_client.STREAM_IDLE_TIMEOUT = 0
        await asyncio.sleep(0.1)  # let the idle connections close


class Workload(NamedTuple):
    contract: type
    description: str
    action: str
    """The name of a `Client` method."""
    operations: int
    arguments: tuple[object, ...] = ()

    @property
    def method(self) -> str:
        return METHODS[self.contract].__qualname__


HEARTBEAT = Workload(Dispatcher, f"heartbeat, {NODES} nodes", "send_heartbeats", NODES * HEARTBEATS)
WORKLOADS = (
    HEARTBEAT,
    Workload(Dispatcher, "task status", "report_statuses", 200),
    Workload(RaftPeer, "log entry, one way", "append_entries", 200),
    Workload(ControlAPI, "forwarded write", "forward_writes", 200),
    Workload(Conversations, "short command, new stream", "use_new_streams", 15, (Conversations, 1, 3, KIB)),
    Workload(Conversations, "short command, pooled", "use_pooled_streams", 50, (Conversations, 1, 3, KIB)),
    Workload(Conversations, "keystroke and echo", "use_open_stream", 200, (Conversations, 1, 1)),
    Workload(Conversations, "32 MiB copy, new stream", "use_new_streams", 1, (Conversations, 1, 1, 32 * MIB)),
    Workload(Images, "64 MiB image, new stream", "use_new_streams", 1, (Images, 1, 1, 64 * MIB)),
    Workload(Console, "page load, 6 new streams", "use_new_streams", 4, (Console, 6, 3, 16 * KIB)),
    Workload(Console, "API request, open stream", "use_open_stream", 200, (Console, 400, 4 * KIB)),
)


def run_peer(kind: type[Peer], transport: str, address: str, identity: Identity, pipe: Connection) -> None:
    async def run() -> None:
        await kind(transport, address, identity).run(pipe)

    tune_gc()
    loop.run(run())


Call = Callable[..., Any]


@contextmanager
def spawn(kind: type[Peer], transport: str, address: str, identity: Identity) -> Iterator[Call]:
    """Start a peer process, and yield a function that calls one of its methods by name."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=run_peer, args=(kind, transport, address, identity, child_pipe))
    process.start()
    child_pipe.close()

    def call(*request: object) -> Any:
        pipe.send(request)
        if not pipe.poll(120):
            raise TimeoutError(f"the {transport} {kind.__name__.lower()} did not complete {request[0]}")
        return pipe.recv()

    try:
        yield call
        pipe.send(())
        process.join(10)
    finally:
        process.kill()
        process.join()


def measure(client: Call, server: Call, workload: Workload) -> Sample:
    if workload is HEARTBEAT:
        client("connect_nodes", NODES)
    before = (client("read_usage"), server("read_usage"))
    client(workload.action, workload.operations, *workload.arguments)
    after = (client("read_usage"), server("read_usage"))
    if workload is HEARTBEAT:
        client("disconnect_nodes")
        time.sleep(0.2)  # keep the server's cleanup out of the next sample
    client_cpu, server_cpu = (
        (end.cpu - start.cpu) * 1e6 / workload.operations for start, end in zip(before, after, strict=True)
    )
    latencies = after[0].latencies or after[1].latencies
    return Sample(client_cpu, server_cpu, median(latencies) * 1e6 if latencies else None)


def measure_memory(client: Call, server: Call) -> float:
    """Return the server's resident KiB per session. Requires a new process, which has no freed memory to reuse."""
    client("connect_nodes", 10)
    before: int = server("read_usage").memory
    client("connect_nodes", 2 * NODES)
    after: int = server("read_usage").memory
    client("disconnect_nodes")
    return (after - before) / (2 * NODES) / KIB


def format_row(workload: Workload, framed: Sequence[Sample], grpc: Sequence[Sample]) -> str:
    def format_pair(field: str) -> str:
        if getattr(framed[0], field) is None:
            return "n/a"
        return " / ".join(
            f"{median(getattr(sample, field) for sample in samples):,.0f}" for samples in (framed, grpc)
        )

    ratios = [
        grpc_sample.cpu / framed_sample.cpu for framed_sample, grpc_sample in zip(framed, grpc, strict=True)
    ]
    ratio = f"{median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
    cells = (f"`{workload.method}`", workload.description, *map(format_pair, Sample._fields), ratio)
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--rounds", type=int, default=5, help="paired samples per workload (default %(default)s)"
    )
    rounds = parser.parse_args().rounds
    configure_grpc_environment()  # inherited by the peer processes
    root, key = (
        create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=time.time(), serial=1),
        generate_private_key(),
    )
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=generate_id(),
        role=Role.MANAGER,
        cluster_id=CLUSTER,
        now=time.time(),
        lifetime=86_400,
        serial=2,
    )
    identity = Identity(key=key, certificate=certificate, roots=root.certificate)
    samples: dict[tuple[Workload, str], list[Sample]] = {
        (workload, transport): [] for workload in WORKLOADS for transport in TRANSPORTS
    }
    is_quiet = True
    with ExitStack() as stack:
        pairs, memory = {}, {}
        for transport in TRANSPORTS:
            address = free_manager_address()
            client, server = (
                stack.enter_context(spawn(kind, transport, address, identity)) for kind in (Client, Server)
            )
            server("listen")
            memory[transport] = measure_memory(client, server)
            client("forward_writes", 50)  # warm up, and connect the gRPC channel
            pairs[transport] = (client, server)
        for number in range(rounds):
            is_quiet &= wait_for_idle_cpu(timeout=2)
            for workload in WORKLOADS:
                for transport in reversed(TRANSPORTS) if number % 2 else TRANSPORTS:
                    samples[workload, transport].append(measure(*pairs[transport], workload))

    print(f"Medians of {rounds} rounds on {describe_machine()}{'' if is_quiet else ', under other load'}.\n")
    print("| Method | Operation | Client CPU, µs | Server CPU, µs | Latency, µs | CPU ratio (range) |")
    print("|---|---|--:|--:|--:|--:|")
    measurements = [Measurement("transports.session_memory", "KiB", [memory["framed"]], [memory["grpc"]])]
    for workload in WORKLOADS:
        framed, grpc = (samples[workload, transport] for transport in TRANSPORTS)
        print(format_row(workload, framed, grpc))
        name = f"transports.cpu {workload.method}: {workload.description}"
        measurements.append(
            Measurement(name, "µs", [sample.cpu for sample in framed], [sample.cpu for sample in grpc])
        )
    print(f"\nServer memory per session: {memory['framed']:.0f} / {memory['grpc']:.0f} KiB.")
    save_results("transports", measurements)


if __name__ == "__main__":
    main()
