"""The port for joining takes requests as every version and every client writes them, and survives all other
input.
"""

import asyncio
import json
from email.utils import parsedate_to_datetime
from typing import NoReturn

import pytest

from shoal_common.api.contracts import JoinedNode, NodeJoinRequest
from shoal_common.api.states import Role
from shoal_common.http.protocol import ResponseHead, consume_head, encode_chunk, parse_response
from shoal_common.rpc.bootstrap_server import MAX_BODY, MAX_HEAD
from shoal_common.rpc.identity import Identity
from testkit.assertions import mentions
from testkit.servers.https_rig import connect_tls, exchange_raw, manager_identity, serve_bootstrap

JOIN = b'{"node_id":"n","secret":"s","csr":""}'
JOIN_REQUEST = (
    b"POST /join HTTP/1.1\r\nHost: 127.0.0.1:38515\r\nAccept: */*\r\nAccept-Encoding: gzip, deflate\r\n"
    b"User-Agent: Python/3.11 aiohttp/3.14.5\r\nContent-Length: 37\r\nContent-Type: "
    b"application/octet-stream\r\n\r\n"
) + JOIN


@pytest.fixture(scope="module")
def identity() -> Identity:
    return manager_identity()


def read(answer: bytes) -> tuple[ResponseHead, bytes]:
    buffer = bytearray(answer)
    head = consume_head(buffer)
    assert head is not None, answer
    return parse_response(head), bytes(buffer)


def request(first_line: str, *fields: str, body: bytes = b"") -> bytes:
    return "\r\n".join([first_line, "Host: m", *fields, "", ""]).encode() + body


async def test_a_join_gets_one_complete_response(identity: Identity) -> None:
    async with serve_bootstrap(identity) as port:
        head, body = read(await exchange_raw(port, JOIN_REQUEST))
    assert (head.status, json.loads(body)["node_id"]) == (200, "n")
    assert head.headers.get("content-length") == str(len(body))
    assert head.headers.get("connection") == "close"


async def test_a_body_may_come_in_chunks_or_once_it_is_asked_for(identity: Identity) -> None:
    async with serve_bootstrap(identity) as port:
        chunked = encode_chunk(JOIN[:5]) + encode_chunk(JOIN[5:]) + encode_chunk(b"")
        head, _ = read(
            await exchange_raw(
                port, request("POST /join HTTP/1.1", "Transfer-Encoding: chunked", body=chunked)
            )
        )
        assert head.status == 200
        async with connect_tls(port) as (reader, writer):
            writer.write(
                request("POST /join HTTP/1.1", "Expect: 100-continue", f"Content-Length: {len(JOIN)}")
            )
            assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
            writer.write(JOIN)
            assert read(await reader.read())[0].status == 200


async def test_the_root_and_the_time_are_for_everybody(identity: Identity) -> None:
    async with serve_bootstrap(identity) as port:
        head, body = read(await exchange_raw(port, request("GET /ca?x=y HTTP/1.1")))
        assert (head.status, body.decode()) == (200, identity.roots)
        assert parsedate_to_datetime(head.headers.get("date")).tzinfo is not None
        bare, nothing = read(await exchange_raw(port, request("HEAD /ca HTTP/1.1")))
        assert (bare.status, bare.headers.get("content-length"), nothing) == (200, str(len(body)), b"")


@pytest.mark.parametrize(
    ("sent", "status", "code"),
    [
        (request("POST /join HTTP/1.1", "Content-Length: 1", body=b"{"), 400, "invalid"),
        (request("POST /renew HTTP/1.1", "Content-Length: 2", body=b"{}"), 400, "invalid"),
        (
            request("POST /join HTTP/1.1", "Content-Length: 1", "Transfer-Encoding: chunked", body=b"{"),
            400,
            "invalid",
        ),
        (b"GARBAGE\r\n\r\n", 400, "invalid"),
        (request("GET /ca HTTP/1.1", "X: " + "x" * MAX_HEAD), 431, "invalid"),
        (
            request("POST /join HTTP/1.1", f"Content-Length: {MAX_BODY + 1}", body=b"x" * 3 * MAX_BODY),
            413,
            "too_large",
        ),
        (
            request(
                "POST /join HTTP/1.1", "Transfer-Encoding: chunked", body=3 * encode_chunk(b"x" * MAX_BODY)
            ),
            413,
            "too_large",
        ),
        (request("GET /nix HTTP/1.1"), 404, ""),
        (request("GET /join HTTP/1.1"), 405, ""),
    ],
)
async def test_what_cannot_be_answered_is_refused_and_the_next_caller_is_not(
    identity: Identity, sent: bytes, status: int, code: str
) -> None:
    async with serve_bootstrap(identity) as port:
        head, body = read(await exchange_raw(port, sent))
        assert (head.status, json.loads(body)["code"] if code else "") == (status, code)
        assert read(await exchange_raw(port, JOIN_REQUEST))[0].status == 200


async def test_ten_joins_a_minute_are_tried_from_one_address(identity: Identity) -> None:
    async with serve_bootstrap(identity) as port:
        for _ in range(10):
            assert read(await exchange_raw(port, JOIN_REQUEST))[0].status == 200
        head, body = read(await exchange_raw(port, JOIN_REQUEST))
        assert head.status == 503
        error = json.loads(body)
        assert (error["error_code"], error["details"]) == ("too_many_join_attempts", {"address": "127.0.0.1"})
        assert read(await exchange_raw(port, request("GET /ca HTTP/1.1")))[0].status == 200


async def test_a_defect_of_ours_costs_one_answer(
    identity: Identity, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(_: NodeJoinRequest) -> NoReturn:
        raise RuntimeError("a defect")

    async with serve_bootstrap(identity, join=fail) as port:
        head, body = read(await exchange_raw(port, JOIN_REQUEST))
        assert (head.status, json.loads(body)["code"]) == (500, "internal")
        assert read(await exchange_raw(port, request("GET /ca HTTP/1.1")))[0].status == 200
    assert mentions(caplog.text, "POST /join")


async def test_who_asks_slowly_is_sent_away_and_who_has_asked_may_wait_for_longer(identity: Identity) -> None:
    heard, decided = asyncio.Event(), asyncio.Event()

    async def decide(asked: NodeJoinRequest) -> JoinedNode:
        heard.set()
        await decided.wait()
        return JoinedNode(node_id=asked.node_id, role=Role.WORKER, cluster_id="c", certificate="", roots="")

    async with serve_bootstrap(identity, join=decide, timeout=1.0) as port, asyncio.TaskGroup() as group:
        joining = group.create_task(exchange_raw(port, JOIN_REQUEST))
        await heard.wait()
        assert await exchange_raw(port, JOIN_REQUEST[:-1]) == b""
        decided.set()
        assert read(await joining)[0].status == 200
