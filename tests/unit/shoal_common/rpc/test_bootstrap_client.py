"""A node that joins reads the answers of every version, and says what is wrong with a manager that gives
none.
"""

import asyncio
import socket

import pytest

from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import Conflict, Forbidden, Unavailable
from shoal_common.http.protocol import encode_chunk
from shoal_common.rpc.bootstrap_client import (
    MAX_RESPONSE_BYTES,
    fetch_manager_time,
    fetch_roots,
    request_join,
)
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.tokens import JoinToken, ca_digest
from testkit.assertions import mentions, raises_code
from testkit.servers.https_rig import HOST, manager_address, manager_identity, serve_responses, server_context

WITHIN = 60.0
ASKED = NodeJoinRequest(node_id="n", secret="s", csr="")
OLDER_HEAD = (
    b"HTTP/1.1 200 OK\r\nContent-Type: application/x-pem-file; charset=utf-8\r\nContent-Length: %d\r\n"
    b"Date: Mon, 21 Dec 2026 05:56:39 GMT\r\nServer: Python/3.11 aiohttp/3.14.5\r\nConnection: close\r\n\r\n"
)
"""What managers of version 0.1.0 answer with, recorded."""


@pytest.fixture(scope="module")
def identity() -> Identity:
    return manager_identity()


@pytest.fixture
def token(identity: Identity) -> JoinToken:
    return JoinToken(digest=ca_digest(identity.roots), secret="s")


async def test_the_root_is_read_however_its_end_is_told(identity: Identity, token: JoinToken) -> None:
    root = identity.roots.encode()
    ways = (
        OLDER_HEAD % len(root) + root,
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
        + encode_chunk(root[:50])
        + encode_chunk(root[50:])
        + encode_chunk(b""),
        b"HTTP/1.1 200 OK\r\n\r\n" + root,
        b"HTTP/1.1 103 Early Hints\r\n\r\n" + OLDER_HEAD % len(root) + root,
    )
    async with serve_responses(server_context(identity), *ways) as manager:
        for _ in ways:
            assert await fetch_roots(manager_address(manager.port), token, timeout=WITHIN) == identity.roots
        assert (
            manager.requests[0]
            == f"GET /ca HTTP/1.1\r\nHost: 127.0.0.1:{manager.port}\r\nConnection: close\r\n\r\n".encode()
        )


async def test_the_root_is_asked_for_again_after_a_connection_that_ended_a_join_is_not(
    identity: Identity, token: JoinToken
) -> None:
    root = identity.roots.encode()
    async with serve_responses(server_context(identity), b"", OLDER_HEAD % len(root) + root, b"") as manager:
        assert await fetch_roots(manager_address(manager.port), token, timeout=WITHIN) == identity.roots
        with raises_code(Unavailable, "manager_unreachable", reason="timeout") as caught:
            await request_join(manager_address(manager.port), identity.roots, ASKED, timeout=WITHIN)
        assert mentions(str(caught.value), "60 s")
        assert len(manager.requests) == 3


@pytest.mark.parametrize(
    ("answer", "code", "details"),
    [
        (b"", "manager_unreachable", {"reason": "timeout"}),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{", "manager_unreachable", {"reason": "timeout"}),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "manager_unreachable", {"reason": "wrong_protocol"}),
        (
            b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * (MAX_RESPONSE_BYTES + 1),
            "manager_unreachable",
            {"reason": "wrong_protocol"},
        ),
        (b"HTTP/1.1 200 OK\r\n\r\nhello", "unexpected_response", {"status": 200}),
        (
            b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n",
            "unexpected_response",
            {"status": 502},
        ),
    ],
)
async def test_it_says_what_is_wrong_with_an_answer(identity: Identity, answer: bytes, code, details) -> None:
    async with serve_responses(server_context(identity), answer) as manager:
        with raises_code(Unavailable, code, **details):
            await request_join(manager_address(manager.port), identity.roots, ASKED, timeout=WITHIN)


async def test_a_refusal_is_the_managers(identity: Identity) -> None:
    refusals = (
        b'HTTP/1.1 409 Conflict\r\n\r\n{"message":"taken","code":"conflict","leader_addr":""}',
        (
            b"HTTP/1.1 503 Service "
            b'Unavailable\r\n\r\n{"message":"no","code":"unavailable","leader_addr":"10.0.0.1:2377"}'
        ),
    )
    async with serve_responses(server_context(identity), *refusals) as manager:
        with pytest.raises(Conflict, match="taken"):
            await request_join(manager_address(manager.port), identity.roots, ASKED, timeout=WITHIN)
        with pytest.raises(Unavailable) as elsewhere:
            await request_join(manager_address(manager.port), identity.roots, ASKED, timeout=WITHIN)
        assert elsewhere.value.leader_addr == "10.0.0.1:2377"


async def test_only_a_manager_of_the_tokens_swarm_gets_the_secret(identity: Identity) -> None:
    other = manager_identity()
    root = other.roots.encode()
    async with serve_responses(server_context(other), OLDER_HEAD % len(root) + root) as manager:
        with raises_code(Forbidden, "ca_fingerprint_mismatch") as caught:
            await fetch_roots(
                manager_address(manager.port),
                JoinToken(digest=ca_digest(identity.roots), secret="s"),
                timeout=WITHIN,
            )
        assert mentions(str(caught.value), "remote CA does not match fingerprint")
        with raises_code(Unavailable, "manager_unreachable", reason="wrong_protocol"):
            await request_join(manager_address(manager.port), identity.roots, ASKED, timeout=WITHIN)
        assert len(manager.requests) == 1


async def test_who_speaks_something_else_is_silent_or_does_not_listen_is_told_apart(token: JoinToken) -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail.example ESMTP\r\n")
        writer.close()

    async with await asyncio.start_server(greet, HOST, 0) as mail:
        with raises_code(Unavailable, "manager_unreachable", reason="wrong_protocol"):
            await fetch_roots(manager_address(mail.sockets[0].getsockname()[1]), token, timeout=WITHIN)
    with socket.create_server((HOST, 0)) as silent:
        address = manager_address(silent.getsockname()[1])
        with raises_code(Unavailable, "manager_unreachable", reason="timeout") as caught:
            await fetch_roots(address, token, timeout=0.05)
        assert mentions(str(caught.value), "0.05 s")
    with raises_code(Unavailable, "manager_unreachable", reason="connection_failed") as caught:
        await fetch_roots(address, token, timeout=WITHIN)
    assert mentions(str(caught.value), "Connection refused")


async def test_the_clock_of_a_manager_is_read_from_its_answer(identity: Identity) -> None:
    async with serve_responses(
        server_context(identity), OLDER_HEAD % 0, b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
    ) as manager:
        assert await fetch_manager_time(manager_address(manager.port), timeout=WITHIN) == 1_797_832_599
        assert await fetch_manager_time(manager_address(manager.port), timeout=WITHIN) is None
    assert await fetch_manager_time(manager_address(manager.port), timeout=WITHIN) is None
