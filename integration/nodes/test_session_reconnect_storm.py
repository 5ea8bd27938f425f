"""A hundred nodes whose sessions all break at one moment: they come back, each once, and none is taken for
lost meanwhile.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node_agent.process.system import generate_id
from shoal_common.api.contracts import (
    Caller,
    CertificateRequest,
    IssuedCertificate,
    JoinedNode,
    NodeCA,
    NodeJoinRequest,
)
from shoal_common.api.errors import Forbidden
from shoal_common.api.ids import Id
from shoal_common.api.states import NodeState, Role, TaskState
from shoal_common.rpc.client import RpcClient, RpcError
from shoal_common.rpc.server import RpcServer
from testkit.scale.scale_process import SessionStats
from testkit.scale.scale_rig import CLUSTER_ID, StandaloneLeader, WorkerPoolProcess, run_worker_pool
from testkit.virtual_nodes import propose_in_batches, ready_node_changes, service_changes
from testkit.waits import WAIT_TIMEOUT

NODES, SERVICES, TASKS = 100, 10, 20


async def wait_standing(workers: WorkerPoolProcess, count: int, *, welcomes: int = 0) -> SessionStats:
    """All of them, by as many welcomes or more: what broke a moment ago may seem to stand."""
    async with asyncio.timeout(WAIT_TIMEOUT):
        while (seen := await workers.seen()).connected < count or seen.welcomes < welcomes:
            await asyncio.sleep(0.1)
    return seen


async def wait_silence(workers: WorkerPoolProcess) -> SessionStats:
    """Until they have been told everything."""
    before = await workers.seen()
    while True:
        await asyncio.sleep(0.5)
        if (seen := await workers.seen()).updates == before.updates:
            return seen
        before = seen


@pytest.mark.soak
async def test_a_herd_of_nodes_comes_back_without_a_node_or_a_task_being_lost(tmp_path: Path) -> None:
    leader = StandaloneLeader(tmp_path)
    async with leader.leading():
        nodes = [generate_id() for _ in range(NODES)]
        await propose_in_batches(leader.proposer, ready_node_changes(nodes))
        async with run_worker_pool(leader, nodes, tmp_path) as workers:
            await wait_standing(workers, NODES)
            await propose_in_batches(leader.proposer, service_changes(SERVICES, tasks=TASKS))
            async with asyncio.timeout(WAIT_TIMEOUT):
                async for snapshot in leader.store.snapshots():
                    if len(snapshot.tasks_by_state(TaskState.RUNNING)) == SERVICES * TASKS:
                        break
            tasks, lost = frozenset(leader.store.snapshot.tasks), set[Id]()
            before = await wait_silence(workers)
            async with watching(leader, nodes, lost):
                await leader.drop_connections()
                await leader.listen()
                after = await wait_standing(workers, NODES, welcomes=before.welcomes + NODES)
            assert lost == set()
            assert frozenset(leader.store.snapshot.tasks) == tasks
            assert after.welcomes - before.welcomes <= 1.1 * NODES, after.failures
            assert after.assigned_tasks - before.assigned_tasks <= 0.1 * len(tasks), (
                "what a node has it is not told again"
            )


@asynccontextmanager
async def watching(leader: StandaloneLeader, nodes: list[Id], lost: set[Id]) -> AsyncIterator[None]:
    """Note which of the nodes are ever down meanwhile."""

    async def watch() -> None:
        async for snapshot in leader.store.snapshots():
            lost.update(one for one in nodes if snapshot.nodes[one].status.state is NodeState.DOWN)

    watcher = asyncio.create_task(watch())
    try:
        yield
    finally:
        watcher.cancel()


class Desk:
    """Answers at once. Implements NodeCA."""

    async def admit(self, caller: Caller, request: NodeJoinRequest) -> JoinedNode:
        raise Forbidden(f"{caller.node_id} is in")

    async def renew(self, caller: Caller, request: CertificateRequest) -> IssuedCertificate:
        return IssuedCertificate(certificate=caller.node_id + request.csr, roots="")

    async def report_tunnel(self, caller: Caller, request: object) -> None:
        raise Forbidden(f"{caller.node_id} has no tunnel")


async def test_a_connection_that_is_slow_in_coming_is_there_for_the_next_try(tmp_path: Path) -> None:
    """Behind a crowd a handshake takes long. If each try began a new one, none would ever be done."""
    leader = StandaloneLeader(tmp_path)
    server = RpcServer(
        identity=lambda: leader.identity("m", Role.MANAGER), cluster_id=CLUSTER_ID, authorize=lambda _: None
    )
    server.register(NodeCA, Desk())
    port, accepted = await server.start("127.0.0.1:0"), 0

    async def slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal accepted
        accepted += 1
        await asyncio.sleep(2.5)
        behind_reader, behind_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pipe(reader, behind_writer), pipe(behind_reader, writer))

    async with await asyncio.start_server(slowly, "127.0.0.1", 0) as slow:
        address = f"127.0.0.1:{slow.sockets[0].getsockname()[1]}"
        async with RpcClient(address, leader.identity("n", Role.WORKER)) as remote:
            # It does not wait for the connection, as another manager may be worth a try.
            with pytest.raises(RpcError, match=r"\b1 s\b"):
                await remote.unary(NodeCA.renew, CertificateRequest(csr="x"), timeout=60)
            answer = await remote.unary(NodeCA.renew, CertificateRequest(csr="x"), timeout=WAIT_TIMEOUT)
            assert (answer.certificate, accepted) == ("nx", 1)
        await server.stop(0)


async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()
