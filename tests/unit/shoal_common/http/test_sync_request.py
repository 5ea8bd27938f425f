"""The synchronous HTTP client: proxies, streamed uploads, and invalid requests and responses."""

import asyncio
import ssl

import pytest

from shoal_common.http.sync_request import request
from shoal_common.http.trust import apply_docker_verify_flags
from testkit.certificates import Authority
from testkit.notification_sink import http_server

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


async def fetch(*arguments, **options):
    def run():
        with request(*arguments, timeout=20, **options) as response:
            return response.headers, response.read()

    return await asyncio.to_thread(run)


async def test_upload_keeps_its_length_and_its_exact_url():
    requests = []
    async with http_server(lambda received: requests.append(received) or OK) as port:
        await fetch(
            "PUT", f"http://127.0.0.1:{port}/a?s=[b]|%2f", {"Content-Length": "4"}, iter([b"ab", b"cd"])
        )
    [(line, headers, body)] = requests
    assert (line, headers["host"], body) == ("PUT /a?s=[b]|%2f HTTP/1.1", f"127.0.0.1:{port}", b"abcd")
    assert "transfer-encoding" not in headers


async def test_https_is_tunneled_through_the_proxy(tmp_path):
    Authority(tmp_path).issue("server")
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(tmp_path / "server.pem", tmp_path / "server-key.pem")
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    apply_docker_verify_flags(context)
    heads = []

    async def serve(reader, writer):
        try:
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            await writer.start_tls(server_tls)
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            writer.write(OK)
        except OSError:
            pass  # the client rejected the certificate
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        environ = {"HTTPS_PROXY": f"http://me:word@127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}
        # The certificate is valid for the proxy's address, but must be checked against the server's name.
        with pytest.raises(ssl.SSLCertVerificationError, match=r"registry\.example"):
            await fetch("GET", "https://registry.example/v2/", context=context, environ=environ)
        context.check_hostname = False
        _, body = await fetch("GET", "https://registry.example/v2/", context=context, environ=environ)
    _, connect, tunneled = heads
    assert body == b"ok"
    assert connect.startswith(b"CONNECT registry.example:443 HTTP/1.1\r\n")
    assert b"Proxy-Authorization: Basic bWU6d29yZA==" in connect
    assert tunneled.startswith(b"GET /v2/ HTTP/1.1\r\nHost: registry.example\r\n")
    assert b"Authorization" not in tunneled


async def test_proxy_rejection_is_reported():
    async with http_server(lambda _: b"HTTP/1.1 403 Forbidden\r\n\r\n") as port:
        with pytest.raises(OSError, match="the proxy rejected the connection: 403 Forbidden"):
            await fetch("GET", "https://registry.example/", environ={"https_proxy": f"127.0.0.1:{port}"})


async def test_repeated_challenges_are_joined():
    response = b"HTTP/1.1 401 No\r\nWWW-Authenticate: Bearer a=b\r\nWWW-Authenticate: Basic\r\n\r\n"
    async with http_server(lambda _: response) as port:
        headers, _ = await fetch("GET", f"http://127.0.0.1:{port}/")
    assert headers["www-authenticate"] == "Bearer a=b, Basic"


@pytest.mark.parametrize(
    ("response", "reason", "is_reset"),
    [
        (b"", "closed without", True),
        (OK[:-1], "closed before the response was complete", True),
        (b"220 ready\r\n", "malformed HTTP response", False),
        (b"HTTP/1.1 200 OK\r\n" + b"A: b\r\n" * 201, "too many headers", False),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n-1\r\nok", "malformed chunk size", False),
    ],
    ids=["empty", "truncated", "not-http", "endless-headers", "negative-chunk"],
)
async def test_invalid_response(response, reason, is_reset):
    async with http_server(lambda _: response) as port:
        with pytest.raises(OSError, match=reason) as error:
            await fetch("GET", f"http://127.0.0.1:{port}/")
    assert isinstance(error.value, ConnectionError) is is_reset


@pytest.mark.parametrize(
    ("url", "headers", "reason"),
    [
        ("ftp://localhost/", {}, "is not a valid HTTPS or HTTP URL"),
        ("http://localhost/a b", {}, "URL contains a space"),
        ("http://localhost/", {"Authorization": "a\r\nB: c"}, "header contains a control"),
    ],
)
def test_invalid_request_is_rejected_before_connecting(tmp_path, url, headers, reason):
    with pytest.raises(ValueError, match=reason):
        request("GET", url, headers, timeout=1, unix_socket=str(tmp_path / "missing"))
