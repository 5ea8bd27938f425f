"""Scale test rig: a single manager, with many simulated workers in a subprocess.

The manager is real, with an on-disk Raft log, RPCs over mutual TLS and all controllers. The workers have real
sessions but no containers. Tests and benchmarks use the rig to measure the load that a thousand nodes put on
a leader.
"""

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import NoReturn

import msgspec

from manager.ca.authority import create_root_ca, issue_node_certificate
from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes, with_initial_settings
from manager.manager import Manager, ManagerDependencies
from manager.raft.bootstrap import bootstrap
from manager.raft.core.configuration import Member, MemberId
from manager.raft.driver import Raft
from manager.raft.open_storage import open_storage
from manager.raft.proposer import RaftProposer, StoreMachine
from manager.raft.transport import PeerStreams
from manager.store.store import Store
from node_agent.manager_client import make_raft_dialer
from node_agent.process.system import generate_id, generate_key, generate_serial
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import ChangeSet, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import Forbidden
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from shoal_common.rpc.bootstrap import get_bootstrap_address
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.pending_connections import MAX_PENDING_TOTAL
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.server import RpcServer
from testkit.ports import free_manager_address
from testkit.scale.scale_process import SessionStats, WorkerPoolConfig

ROOT = Path(__file__).resolve().parents[2]
CLUSTER_ID = "crowd"
clock = SystemClock()


class StandaloneLeader:
    """A manager without a node agent, wired as in `node_agent.membership.manager_component`."""

    def __init__(self, directory: Path) -> None:
        self.address = free_manager_address()
        self._root = create_root_ca(
            generate_private_key(), cluster_id=CLUSTER_ID, now=time.time(), serial=generate_serial()
        )
        self.node_id = generate_id()
        self._identity = self.identity(self.node_id, Role.MANAGER)
        self._storage = open_storage(directory / "raft", key=generate_key(), cluster=CLUSTER_ID)
        init_params = BootstrapConfig(
            cluster_id=CLUSTER_ID, node_id=self.node_id, ingress_id=generate_id(), root=self._root, worker_secret="w", manager_secret="m",
            addr=self.address, data_path_addr="127.0.0.1", spec=with_initial_settings(ClusterSpec()),
        )  # fmt: skip
        entry = ChangeSet(at=clock.wall(), changes=tuple(build_bootstrap_changes(init_params)))
        bootstrap(
            self._storage, [Member(id=MemberId(self.node_id), address=self.address)], [encode_entry(entry)]
        )
        self.store = Store()
        pool, rng = ConnectionPool(lambda: self._identity), Random(1)
        peers = PeerStreams(make_raft_dialer(pool), rng=rng)
        self.raft = Raft(
            MemberId(self.node_id),
            self.address,
            storage=self._storage,
            machine=StoreMachine(self.store),
            transport=peers,
            rng=rng,
        )
        self.proposer = RaftProposer(self.raft, self.store, clock)
        self.manager = Manager(
            ManagerDependencies(
                node_id=self.node_id, addr=self.address, raft=self.raft, peers=peers, store=self.store, pool=pool, clock=clock, rng=rng,
                generate_id=generate_id, generate_serial=generate_serial, generate_key=generate_key,
            )
        )  # fmt: skip
        self._server: RpcServer | None = None
        self._bootstrap_server: BootstrapServer | None = None
        self._serve_task: asyncio.Task[None] | None = None

    def identity(self, node_id: Id, role: Role) -> Identity:
        key = generate_private_key()
        certificate = issue_node_certificate(
            self._root, create_csr(key), node_id=node_id, role=role, cluster_id=CLUSTER_ID, now=time.time(), lifetime=86_400,
            serial=generate_serial(),
        )  # fmt: skip
        return Identity(key=key, certificate=certificate, roots=self._root.certificate)

    @asynccontextmanager
    async def leading(self) -> AsyncIterator[None]:
        try:
            async with background(self.manager.run):
                async for leadership in self.raft.leadership.values():
                    if leadership.is_established:
                        break
                await self.listen()
                yield
        finally:
            await self.drop_connections()
            self._storage.close()

    async def listen(self) -> None:
        """Start the framed transport and gRPC servers, as in `node_agent.membership.manager_component`."""
        stream_server = FramedServer(cluster_id=CLUSTER_ID)
        self.manager.register_framed_methods(stream_server)
        # All workers share one IP address, so raise the per-address connection limit.
        self._bootstrap_server = BootstrapServer(
            identity=lambda: self._identity, join=_deny, renew=_deny, clock=clock, framed_server=stream_server, max_pending_per_address=MAX_PENDING_TOTAL
        )  # fmt: skip
        await self._bootstrap_server.start(*get_bootstrap_address(self.address))
        self._serve_task = asyncio.ensure_future(self._bootstrap_server.run())
        self._server = RpcServer(
            identity=lambda: self._identity, cluster_id=CLUSTER_ID, authorize=self.manager.callers.authorize
        )
        self.manager.register_services(self._server)
        await self._server.start(self.address)

    async def drop_connections(self) -> None:
        """Close all connections simultaneously."""
        if self._bootstrap_server is not None and self._serve_task is not None:
            self._serve_task.cancel()
            await asyncio.wait([self._serve_task])
            await self._bootstrap_server.stop()
        if self._server is not None:
            await self._server.stop(0)


async def _deny(_: object) -> NoReturn:
    raise Forbidden("nobody joins here")


class WorkerPoolProcess:
    """Handle for the `scale_process` subprocess."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def tell(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")
        await self._process.stdin.drain()

    async def seen(self) -> SessionStats:
        await self.tell("seen")
        assert self._process.stdout is not None
        return msgspec.json.decode(await self._process.stdout.readline(), type=SessionStats)


@asynccontextmanager
async def run_worker_pool(
    leader: StandaloneLeader, node_ids: Sequence[Id], directory: Path
) -> AsyncIterator[WorkerPoolProcess]:
    """Run workers for `node_ids` for the duration of the block. The nodes must already be in the store."""
    config_path = directory / "crowd"
    config_path.write_bytes(
        msgspec.msgpack.encode(
            WorkerPoolConfig(
                address=leader.address,
                identities=[leader.identity(node_id, Role.WORKER) for node_id in node_ids],
            )
        )
    )
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "testkit.scale.scale_process", str(config_path), cwd=ROOT, stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stdin is not None
    try:
        yield WorkerPoolProcess(process)
    finally:
        process.stdin.close()
        await process.wait()
