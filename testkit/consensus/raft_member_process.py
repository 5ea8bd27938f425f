"""Runs a single Raft member as a subprocess.

Uses the production driver, LMDB with fsync, and gRPC or Unix socket streams.

    python -m testkit.consensus.raft_member_process MEMBER.json

Reads JSON commands from stdin, one per line, and writes a one-line response to each. `raft_rig` is the
client.
"""

import asyncio
import json
import struct
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import msgspec
import uvloop

from manager.raft.bootstrap import bootstrap
from manager.raft.config import RaftConfig
from manager.raft.core.configuration import Member, MemberId
from manager.raft.driver import Raft
from manager.raft.errors import NotLeader, ProposalLost, TooBusy
from manager.raft.open_storage import open_storage
from manager.raft.transport import Dial, PeerStreams
from node_agent.manager_client import make_raft_dialer
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.contracts import Ack, Caller, Frame, RaftPeer
from shoal_common.api.errors import Unavailable
from shoal_common.rpc.bootstrap import get_bootstrap_address
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.environment import configure_grpc_environment
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.server import RpcServer

Receive = Callable[[MemberId, bytes], None]
_LENGTH = struct.Struct(">I")


class MemberConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Startup configuration of a member process."""

    id: str
    address: str
    folder: str
    link: str
    founders: list[str]  # initial member addresses, in order m1, m2, ...; empty for a joining member
    key: str
    cluster: str = "lab"
    snapshot_entries: int = 10_000
    identity: Identity | None = None


class Table:
    """Key-value state machine.

    An entry is an 8-byte key followed by the value. The digest is a hash chain over all applied entries.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.count = 0
        self.digest = b""

    def apply(self, index: int, payload: bytes) -> object:
        self.values[payload[:8]] = payload[8:]
        self.count += 1
        self.digest = blake2b(self.digest + payload, digest_size=16).digest()
        return index

    def capture(self) -> TableCapture:
        return TableCapture(self)

    def begin_restore(self) -> TableRestoration:
        return TableRestoration(self)


class TableRestoration:
    """Restores a table from snapshot chunks."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._restored = Table()

    def feed(self, chunk: bytes) -> None:
        count, digest, rows = msgspec.msgpack.decode(chunk, type=tuple[int, bytes, list[tuple[bytes, bytes]]])
        self._restored.count, self._restored.digest = count, digest
        self._restored.values.update(rows)

    def finish(self) -> None:
        restored = self._restored
        self._table.values, self._table.count, self._table.digest = (
            restored.values,
            restored.count,
            restored.digest,
        )


class TableCapture:
    """Copy of the table for a snapshot. The production state machine uses persistent maps instead of copying."""

    def __init__(self, table: Table) -> None:
        self._head = (table.count, table.digest)
        self._rows = list(table.values.items())

    def chunks(self) -> Iterator[bytes]:
        for start in range(0, max(len(self._rows), 1), 1000):
            yield msgspec.msgpack.encode((*self._head, self._rows[start : start + 1000]))


# Transports


@asynccontextmanager
async def unix_link(
    member_id: MemberId, address: str, receive: Receive, on_disconnect: Callable[[MemberId], None]
) -> AsyncIterator[None]:
    """Accept Raft streams on a Unix socket.

    Frames are length-prefixed. The first frame is the sender's member ID.
    """

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        sender = MemberId("")
        try:
            sender = MemberId((await _read_frame(reader)).decode())
            while True:
                receive(sender, await _read_frame(reader))
        except asyncio.IncompleteReadError, ConnectionError:
            on_disconnect(sender)
        finally:
            writer.close()

    Path(address).unlink(missing_ok=True)
    server = await asyncio.start_unix_server(serve, address)
    try:
        yield
    finally:
        server.close()


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    return await reader.readexactly(_LENGTH.unpack(await reader.readexactly(_LENGTH.size))[0])


def unix_dial(member_id: MemberId) -> Dial:
    @asynccontextmanager
    async def dial(address: str, _: Callable[[], None]) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        writer = (await asyncio.open_unix_connection(address))[1]

        async def send(frame: bytes) -> None:
            writer.write(_LENGTH.pack(len(frame)) + frame)
            await writer.drain()

        try:
            await send(member_id.encode())
            yield send
        finally:
            writer.close()

    return dial


class Exchange:
    """Handler for inbound Raft streams."""

    def __init__(self, receive: Receive, on_disconnect: Callable[[MemberId], None]) -> None:
        self._receive = receive
        self._lost = on_disconnect

    async def exchange(self, caller: Caller, requests: AsyncIterator[Frame]) -> Ack:
        sender = MemberId(caller.node_id)
        try:
            async for frame in requests:
                self._receive(sender, frame.body)
        finally:
            self._lost(sender)
        return Ack()


@asynccontextmanager
async def grpc_link(
    member_config: MemberConfig, receive: Receive, on_disconnect: Callable[[MemberId], None]
) -> AsyncIterator[None]:
    identity = member_config.identity
    assert identity is not None
    exchange = Exchange(receive, on_disconnect)
    server = RpcServer(identity=lambda: identity, cluster_id=member_config.cluster, authorize=lambda _: None)
    server.register(RaftPeer, exchange)
    lanes = FramedServer(cluster_id=member_config.cluster)
    lanes.register(RaftPeer.exchange, exchange.exchange, authorize=lambda _: None)
    bootstrap_server = BootstrapServer(
        identity=lambda: identity, join=_reject, renew=_reject, clock=SystemClock(), framed_server=lanes
    )
    await server.start(member_config.address)
    await bootstrap_server.start(*get_bootstrap_address(member_config.address))
    try:
        async with background(bootstrap_server.run):
            yield
    finally:
        await bootstrap_server.stop()
        await server.stop(0)


async def _reject(_: object) -> NoReturn:
    raise Unavailable("members are added by the test")


# Commands


class Commands:
    """Command handlers, dispatched by method name. A command's fields are passed as keyword arguments."""

    def __init__(self, raft: Raft, table: Table) -> None:
        self._raft = raft
        self._table = table

    async def status(self) -> Any:
        return msgspec.to_builtins(self._raft.status()) | {
            "established": self._raft.leadership.value.is_established,
            "count": self._table.count,
            "digest": self._table.digest.hex(),
        }

    async def propose(self, payload: str) -> Any:
        return await self._raft.propose(payload.encode())

    async def read(self) -> Any:
        await self._raft.read_barrier()
        return self._table.count

    async def get(self, key: str) -> Any:
        value = self._table.values.get(key.encode())
        return None if value is None else value.decode()

    async def missing(self, keys: list[str]) -> Any:
        return [key for key in keys if key.encode() not in self._table.values]

    async def add(self, member: str, address: str) -> Any:
        await self._raft.add_member(MemberId(member), address, learner=False)

    async def remove(self, member: str) -> Any:
        await self._raft.remove(MemberId(member))

    async def transfer(self) -> Any:
        return await self._raft.transfer_leadership()

    async def write_until_refused(self) -> Any:
        while True:
            await self._raft.propose(b"00000009stale")

    async def write(self, writers: int, seconds: float, prefix: str) -> Any:
        """Write unique keys concurrently and return the acknowledged keys."""
        acknowledged: list[str] = []
        deadline = time.monotonic() + seconds

        async def writer(number: int) -> None:
            count = 0
            while time.monotonic() < deadline:
                key = f"{prefix}{number:x}{count:0{7 - len(prefix)}d}"  # 8 characters, up to 16 writers
                count += 1
                try:
                    await self._raft.propose(f"{key}value".encode())
                except NotLeader, ProposalLost, TooBusy:
                    await asyncio.sleep(0.02)
                else:
                    acknowledged.append(key)

        await asyncio.gather(*(writer(number) for number in range(writers)))
        return acknowledged

    async def load(self, proposers: int, seconds: float, size: int) -> Any:
        """Propose entries at maximum rate. Returns the throughput and the p50 and p99 latency in ms."""
        started_at = time.perf_counter()
        latencies = sorted(await self.latencies(proposers, seconds, size))
        elapsed = time.perf_counter() - started_at
        p50, p99 = latencies[len(latencies) // 2], latencies[int(len(latencies) * 0.99)]
        return {"per_s": len(latencies) / elapsed, "p50_ms": p50, "p99_ms": p99, "count": len(latencies)}

    async def latencies(self, proposers: int, seconds: float, size: int) -> list[float]:
        """Propose entries at maximum rate. Returns each latency in ms, rounded to µs."""
        latencies: list[float] = []
        deadline = time.perf_counter() + seconds

        async def proposer(number: int) -> None:
            value, count = bytes(size - 8), 0
            while time.perf_counter() < deadline:
                started_at = time.perf_counter()
                await self._raft.propose(b"%02d%06d" % (number, count % 500) + value)
                latencies.append(round((time.perf_counter() - started_at) * 1000, 3))
                count += 1

        await asyncio.gather(*(proposer(number) for number in range(proposers)))
        return latencies


async def serve_commands(commands: Commands) -> None:
    """Execute commands from stdin until EOF."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=16 * 1024 * 1024)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with asyncio.TaskGroup() as group:
        while line := await reader.readline():
            request = json.loads(line)
            group.create_task(_run_command(commands, request.pop("id"), request.pop("do"), request))


async def _run_command(commands: Commands, request_id: int, verb: str, arguments: dict[str, Any]) -> None:
    try:
        response = {"id": request_id, "ok": await getattr(commands, verb)(**arguments)}
    except Exception as error:  # noqa: BLE001 - reported in the response
        response = {"id": request_id, "error": type(error).__name__, "text": str(error)}
    sys.stdout.write(json.dumps(response) + "\n")
    sys.stdout.flush()


async def main(member_config: MemberConfig) -> None:
    member_id = MemberId(member_config.id)
    storage = open_storage(
        Path(member_config.folder), key=bytes.fromhex(member_config.key), cluster=member_config.cluster
    )
    if member_config.founders and storage.load().is_empty:
        bootstrap(
            storage,
            [
                Member(id=MemberId(f"m{number}"), address=address)
                for number, address in enumerate(member_config.founders, 1)
            ],
        )
    table, rng = Table(), Random()
    identity = member_config.identity
    if member_config.link == "grpc":
        assert identity is not None
        dial = make_raft_dialer(ConnectionPool(lambda: identity))
    else:
        dial = unix_dial(member_id)
    streams = PeerStreams(dial, rng=rng)
    config = RaftConfig(snapshot_entries=member_config.snapshot_entries)
    raft = Raft(
        member_id,
        member_config.address,
        storage=storage,
        machine=table,
        transport=streams,
        rng=rng,
        config=config,
    )
    streams.set_drop_handler(raft.report_unreachable)
    link = (
        grpc_link(member_config, raft.receive, raft.report_disconnect)
        if member_config.link == "grpc"
        else unix_link(member_id, member_config.address, raft.receive, raft.report_disconnect)
    )
    async with link, background(raft.run, streams.run):
        await serve_commands(Commands(raft, table))


if __name__ == "__main__":
    configure_grpc_environment()
    uvloop.run(main(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=MemberConfig)))
