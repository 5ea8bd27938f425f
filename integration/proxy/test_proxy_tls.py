"""The API over TCP with certificates on both sides, half-closing included."""

import asyncio
import os
import shutil
import ssl
import subprocess
import sys
from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from integration.proxy.conftest import ROOT, Docker, terminate_process
from integration.proxy.front import verified_tls
from integration.proxy.scripted import staged
from node_agent.docker_api.http.listeners import bind_tcp
from shoal_common.http.connection import AsyncConnection, HangupMonitor
from shoal_common.http.tls import TlsCodec
from testkit.certificates import Authority
from testkit.netlab import Engine
from testkit.ports import free_port
from testkit.waits import is_listening, wait_until


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("certificates")
    authority = Authority(home)
    authority.issue("server")
    authority.issue("cert")  # the client's, as docker names it
    return home


def server_context(certificates: Path) -> ssl.SSLContext:
    context = verified_tls(str(certificates))
    assert context is not None
    return context


def client_context(certificates: Path, *, with_certificate: bool = True) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(certificates / "ca.pem")
    if with_certificate:
        context.load_cert_chain(certificates / "cert.pem", certificates / "key.pem")
    return context


@asynccontextmanager
async def dialled(port: int, context: ssl.SSLContext) -> AsyncGenerator[AsyncConnection]:
    hangups, closed = HangupMonitor(), asyncio.Event()
    codec = TlsCodec(context, server_side=False, server_hostname="localhost")
    _, wire = await asyncio.get_running_loop().create_connection(
        lambda: AsyncConnection(hangups, tls=codec), "127.0.0.1", port
    )
    try:
        yield wire
    finally:
        wire.on_peer_close(closed.set)
        wire.abort()
        await closed.wait()
        hangups.close()


async def everything(wire: AsyncConnection) -> bytes:
    said = b""
    while data := await wire.read():
        said += data
    return said


async def test_each_direction_of_a_tls_connection_ends_by_itself(certificates: Path, tmp_path: Path) -> None:
    async def script(_: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 UPGRADED\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
        heard = await reader.read()
        writer.write(b"heard %d" % len(heard))

    listening = bind_tcp("127.0.0.1", 0, tls=server_context(certificates))
    port = listening.sock.getsockname()[1]
    async with staged(tmp_path, more=[listening]) as stage:
        stage.engine.script = script
        async with dialled(port, client_context(certificates)) as wire:
            wire.write(
                b"POST /v1.41/containers/c/attach HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: "
                b"tcp\r\n\r\n"
            )
            await wire.send(b"x" * 1_000_000)
            wire.write_eof()
            assert (await everything(wire)).endswith(b"\r\n\r\nheard 1000000")


async def test_a_client_without_a_certificate_is_turned_away(certificates: Path, tmp_path: Path) -> None:
    listening = bind_tcp("127.0.0.1", 0, tls=server_context(certificates))
    port = listening.sock.getsockname()[1]
    async with staged(tmp_path, more=[listening]) as stage:
        async with dialled(port, client_context(certificates, with_certificate=False)) as wire:
            wire.write(b"GET /x HTTP/1.1\r\nHost: d\r\n\r\n")
            assert await everything(wire) == b""
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /x HTTP/1.1\r\nHost: d\r\n\r\n")
        assert b"HTTP" not in await reader.read()
        writer.close()
        assert stage.engine.requests == []
        async with dialled(port, client_context(certificates)) as wire:
            wire.write(b"GET /v1.41/x HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n")
            assert (await everything(wire)).endswith(b"ok")


@pytest.fixture(params=["signed", "by-themselves"])
def shown(request: pytest.FixtureRequest, certificates: Path, tmp_path: Path) -> Path:
    """Certificates that one CA signed, and the same where each side trusts nothing but the other's own."""
    if request.param == "signed":
        return certificates
    home = Path(shutil.copytree(certificates, tmp_path / "by-themselves"))
    (home / "ca.pem").write_text((home / "server.pem").read_text() + (home / "cert.pem").read_text())
    return home


@pytest.fixture
def remote(engine: Engine, docker: Docker, shown: Path, tmp_path: Path) -> Iterator[Docker]:
    """The CLI over TCP with --tlsverify."""
    port = free_port()
    command = [
        sys.executable,
        str(ROOT / "integration/proxy/front.py"),
        str(engine.socket),
        str(tmp_path / "tls.sock"),
    ]
    process = subprocess.Popen(
        [*command, "--tcp", str(port), "--certificates", str(shown)],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT)},
    )
    try:
        wait_until(lambda: is_listening(("127.0.0.1", port)), what="the front listens")
        yield Docker(
            docker.cli,
            str(tmp_path / "unused"),
            {
                "DOCKER_HOST": f"tcp://localhost:{port}",
                "DOCKER_TLS_VERIFY": "1",
                "DOCKER_CERT_PATH": str(shown),
            },
        )
    finally:
        terminate_process(process)


@pytest.mark.root
@pytest.mark.engine
def test_the_stock_cli_works_over_tls(remote: Docker) -> None:
    assert remote("run", "--rm", "-i", "bb", "cat", stdin=b"through TLS\n") == "through TLS"
    assert "tls" not in remote.refused("exec", "missing", "true").lower()
    assert Docker(remote.cli, remote.socket, {**remote.env, "DOCKER_CERT_PATH": "/nowhere"}).refused("ps")


@pytest.mark.root
@pytest.mark.engine
def test_our_own_command_line_accepts_what_dockers_does(remote: Docker, shown: Path, tmp_path: Path) -> None:
    files = {"tlscacert": "ca.pem", "tlscert": "cert.pem", "tlskey": "key.pem"}
    given = [f"--{flag}={shown / name}" for flag, name in files.items()]

    def shoal(*more: str) -> subprocess.CompletedProcess[str]:
        line = [
            sys.executable,
            "-m",
            "shoal.cli.main",
            "-H",
            remote.env["DOCKER_HOST"],
            "--tlsverify",
            *given,
            *more,
            "info",
            "-f",
            "{{.Swarm.LocalNodeState}}",
        ]
        return subprocess.run(
            line, capture_output=True, text=True, check=False, env={**os.environ, "PYTHONPATH": str(ROOT)}
        )

    answered = shoal()
    assert (answered.stdout, answered.stderr) == ("inactive\n", "")
    Authority(tmp_path).issue("cert")
    assert "certificate verify failed" in shoal(f"--tlscacert={tmp_path / 'ca.pem'}").stderr
