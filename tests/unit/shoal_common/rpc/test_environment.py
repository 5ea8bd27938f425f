"""Calls between nodes go to the node itself, even if the environment names a proxy: that one is for the
engine, which pulls images.
"""

import asyncio
import os

import pytest

from manager.ca.authority import create_root_ca, issue_node_certificate
from shoal_common.api.states import Role
from shoal_common.rpc.client import RpcClient
from shoal_common.rpc.environment import configure_grpc_environment
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from testkit.waits import WAIT_TIMEOUT


def identity() -> Identity:
    authority, key = (
        create_root_ca(generate_private_key(), cluster_id="c", now=0, serial=1),
        generate_private_key(),
    )
    certificate = issue_node_certificate(
        authority,
        create_csr(key),
        node_id="n",
        role=Role.MANAGER,
        cluster_id="c",
        now=0,
        lifetime=3600,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=authority.certificate)


@pytest.mark.parametrize("variable", ["grpc_proxy", "https_proxy", "http_proxy", "GRPC_ADDRESS_HTTP_PROXY"])
async def test_a_manager_is_called_directly(variable: str, monkeypatch: pytest.MonkeyPatch) -> None:
    called: asyncio.Queue[str] = asyncio.Queue()

    async def listen(name: str) -> tuple[asyncio.Server, str]:
        def connected(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            called.put_nowait(name)
            writer.close()

        server = await asyncio.start_server(connected, "127.0.0.1", 0)
        return server, f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    manager, address = await listen("manager")
    proxy, elsewhere = await listen("proxy")
    monkeypatch.setenv(variable, elsewhere if variable.startswith("GRPC") else f"http://{elsewhere}")
    monkeypatch.setenv("GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES", "127.0.0.0/8")
    monkeypatch.delenv("no_proxy", raising=False)
    kept = {name: os.environ[name] for name in ("GRPC_VERBOSITY", "GRPC_TRACE")}
    configure_grpc_environment(verbosity=kept["GRPC_VERBOSITY"], trace=kept["GRPC_TRACE"])
    async with manager, proxy, RpcClient(address, identity()) as remote:
        calling = asyncio.create_task(remote.wait_connected(timeout=WAIT_TIMEOUT))
        assert await asyncio.wait_for(called.get(), WAIT_TIMEOUT) == "manager"
        calling.cancel()
        await asyncio.gather(calling, return_exceptions=True)
