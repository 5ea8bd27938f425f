"""The link to an engine over TCP: with certificates on both sides, or with one line that says what is wrong
with them.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from testkit.certificates import Authority
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineDown


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return issued(tmp_path_factory.mktemp("certificates"))


def issued(home: Path) -> Path:
    authority = Authority(home)
    authority.issue("server")
    authority.issue("cert")
    return home


@asynccontextmanager
async def engine(certificates: Path, asked: list[str]) -> AsyncIterator[int]:
    """One that offers an unknown newer version, and writes down what it is asked. Gives its port."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            asked.append((await reader.readuntil(b"\r\n\r\n")).decode().splitlines()[0])
            body = b'{"ApiVersion":"1.99","MinAPIVersion":"1.44","Version":"99.0"}'
            writer.write(
                b"HTTP/1.1 200 OK\r\nApi-Version: 1.99\r\nContent-Length: %d\r\n\r\n" % len(body) + body
            )
            await writer.drain()
        except OSError, asyncio.IncompleteReadError:
            pass  # a client that refuses the certificate
        finally:
            writer.close()

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(certificates / "ca.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(certificates / "server.pem", certificates / "server-key.pem")
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    async with server:
        yield server.sockets[0].getsockname()[1]


@asynccontextmanager
async def linked(port: int, environ: Mapping[str, str]) -> AsyncIterator[EngineClient]:
    link = EngineClient(parse_engine_address(f"tcp://127.0.0.1:{port}", environ))
    try:
        yield link
    finally:
        link.close()


def with_tls(certificates: Path) -> Mapping[str, str]:
    return {"DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": str(certificates)}


async def test_an_engine_is_asked_over_tls_in_no_newer_version_than_we_know(certificates: Path) -> None:
    asked: list[str] = []
    async with engine(certificates, asked) as port, linked(port, with_tls(certificates)) as link:
        assert (await link.request_checked("GET", "/info", query={"a": "b c"})).json()["Version"] == "99.0"
        await link.request_checked("GET", "/info")
        assert await link.is_local()
    assert asked[:4] == [
        "GET /_ping HTTP/1.1",
        "GET /version HTTP/1.1",
        "GET /v1.51/info?a=b+c HTTP/1.1",
        "GET /v1.51/info HTTP/1.1",
    ]


async def test_a_certificate_that_does_not_fit_is_named(certificates: Path, tmp_path: Path) -> None:
    async with engine(certificates, []) as port:
        async with linked(port, with_tls(issued(tmp_path))) as link:
            with pytest.raises(EngineDown, match="TLS: certificate verify failed: "):
                await link.ping()
        (tmp_path / "ca.pem").write_bytes((certificates / "ca.pem").read_bytes())
        (tmp_path / "cert.pem").unlink()
        async with linked(port, with_tls(tmp_path)) as link:
            with pytest.raises(EngineDown, match=r"trust.*cert\.pem"):
                await link.ping()
