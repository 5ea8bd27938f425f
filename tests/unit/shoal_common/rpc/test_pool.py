"""A connection lives as long as it is used, and a manager's own node reaches it even without the network."""

import gc
import time
from pathlib import Path
from weakref import ref

import pytest

from manager.ca.authority import create_root_ca, issue_node_certificate
from shoal_common.api.contracts import Caller, CommandBatch, ControlAPI
from shoal_common.api.errors import Unauthorized
from shoal_common.api.states import Role
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.server import RpcServer
from testkit.waits import WAIT_TIMEOUT


def identity() -> Identity:
    now = time.time()
    authority, key = (
        create_root_ca(generate_private_key(), cluster_id="c", now=now, serial=1),
        generate_private_key(),
    )
    certificate = issue_node_certificate(
        authority,
        create_csr(key),
        node_id="n",
        role=Role.MANAGER,
        cluster_id="c",
        now=now,
        lifetime=3600,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=authority.certificate)


@pytest.mark.slow
async def test_a_connection_of_an_earlier_certificate_goes_with_its_last_user() -> None:
    current = [identity()]
    remotes = ConnectionPool(lambda: current[0])
    spoken_by = remotes.get_client("127.0.0.1:1")
    assert remotes.get_client("127.0.0.1:1") is spoken_by
    current[0] = identity()
    assert remotes.get_client("127.0.0.1:1") is not spoken_by
    replaced = ref(spoken_by)
    gc.collect()
    assert replaced() is not None
    del spoken_by
    gc.collect()
    assert replaced() is None
    await remotes.close()


class Control:
    """Implements as much of ControlAPI as it takes to see who calls."""

    def __init__(self) -> None:
        self.callers: list[str] = []

    async def execute(self, caller: Caller, _: CommandBatch) -> tuple[()]:
        self.callers.append(caller.node_id)
        return ()

    async def usage(self, caller: Caller, _: object) -> None:
        """Nobody asks."""

    ping_nodes = usage


async def test_a_managers_own_node_comes_by_a_socket_of_the_host_as_long_as_that_is_there(
    tmp_path: Path,
) -> None:
    """Port 1 of this host stands for an address that a firewall closes."""
    me, control, own = identity(), Control(), tmp_path / "manager.sock"
    server = RpcServer(identity=lambda: me, cluster_id="c", authorize=lambda _: None)
    server.register(ControlAPI, control)
    port = await server.start("127.0.0.1:0", local_address=f"unix:{own}")
    remotes, stranger = ConnectionPool(lambda: me), ConnectionPool(identity)
    try:
        remotes.register_local_socket("127.0.0.1:1", own)
        await remotes.get_client("127.0.0.1:1").unary(
            ControlAPI.execute, CommandBatch(encoded=()), timeout=WAIT_TIMEOUT
        )
        remotes.register_local_socket(f"127.0.0.1:{port}", tmp_path / "removed.sock")
        await remotes.get_client(f"127.0.0.1:{port}").unary(
            ControlAPI.execute, CommandBatch(encoded=()), timeout=WAIT_TIMEOUT
        )
        assert control.callers == ["n", "n"]
        stranger.register_local_socket("127.0.0.1:1", own)
        with pytest.raises((RpcError, Unauthorized)):
            await stranger.get_client("127.0.0.1:1").unary(
                ControlAPI.execute, CommandBatch(encoded=()), timeout=WAIT_TIMEOUT
            )
        assert len(control.callers) == 2, "the socket asks for a certificate like the port"
    finally:
        await remotes.close()
        await stranger.close()
        await server.stop(0)
