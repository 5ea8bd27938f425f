"""Strangers at the port for joining: silent ones do not keep others out."""

import asyncio
import time

import pytest

from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.rpc import pending_connections
from shoal_common.rpc.bootstrap_client import fetch_roots, request_join
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.tokens import JoinToken, ca_digest
from testkit.servers.https_rig import HOST, manager_address, manager_identity, serve_bootstrap

WITHIN = 60.0
"""Seconds; how soon is not what is promised here, and other tests use the processors too."""


async def join(port: int, identity: Identity) -> str:
    token = JoinToken(digest=ca_digest(identity.roots), secret="s")
    roots = await fetch_roots(manager_address(port), token, timeout=WITHIN)
    return (
        await request_join(
            manager_address(port), roots, NodeJoinRequest(node_id="n", secret="s", csr=""), timeout=WITHIN
        )
    ).node_id


@pytest.mark.slow
async def test_a_node_joins_past_hundreds_who_say_nothing_and_they_are_sent_away() -> None:
    identity = manager_identity()
    async with serve_bootstrap(identity) as port:
        silent = [
            await asyncio.open_connection(HOST, port)
            for _ in range(2 * pending_connections.MAX_PENDING_PER_ADDRESS)
        ]
        assert await join(port, identity) == "n"
        pending = [asyncio.ensure_future(reader.read()) for reader, _ in silent]
        before = time.monotonic()
        await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        assert sum(one.done() for one in pending) >= pending_connections.MAX_PENDING_PER_ADDRESS, (
            "room was made at once"
        )
        await asyncio.wait(pending)
        assert time.monotonic() - before < 2 * pending_connections.REQUEST_TIMEOUT
        for _, writer in silent:
            writer.close()


@pytest.mark.slow
async def test_many_nodes_join_at_once() -> None:
    identity = manager_identity()
    token = JoinToken(digest=ca_digest(identity.roots), secret="s")
    async with serve_bootstrap(identity, timeout=WITHIN) as port, asyncio.TaskGroup() as group:
        asked = [
            group.create_task(fetch_roots(manager_address(port), token, timeout=WITHIN))
            for _ in range(pending_connections.MAX_PENDING_PER_ADDRESS)
        ]
    assert {one.result() for one in asked} == {identity.roots}


async def test_a_port_that_is_taken_is_named_with_the_cure() -> None:
    identity = manager_identity()
    async with serve_bootstrap(identity) as port:
        with pytest.raises(OSError, match=rf"{HOST}:{port}.*Address already in use.*--listen-addr"):
            async with serve_bootstrap(identity, port):
                pass
