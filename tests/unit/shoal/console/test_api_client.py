"""The console's link to the daemon: each way that the client has, kept connections, and the daemon's no."""

import os
import shlex
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from aiohttp import web

from shoal.client.connection.endpoint import Endpoint, TlsConfig, parse_endpoint
from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal_common.http.trust import apply_docker_verify_flags
from testkit.certificates import Authority

SSH = """#!/bin/sh
# What a login there would run, here.
while [ "$1" != -- ]; do shift; done
shift 2; shift
exec {python} -m shoal.cli.main "$@"
"""


class Answers:
    """A daemon that knows /info, and counts the connections that it was asked on."""

    def __init__(self) -> None:
        self.connections = set[object]()

    async def _info(self, request: web.Request) -> web.Response:
        self.connections.add(request.transport)
        return web.json_response({"Name": "m1"})

    @asynccontextmanager
    async def on(self, folder: Path, way: str) -> AsyncIterator[Endpoint]:
        application = web.Application()
        application.router.add_get("/info", self._info)
        application.router.add_get("/_ping", _ok)
        runner = web.AppRunner(application, shutdown_timeout=0.1)
        await runner.setup()
        try:
            if way == "tls":
                site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=_certified(folder))
                await site.start()
                tls = TlsConfig(
                    str(folder / "ca.pem"), str(folder / "cert.pem"), str(folder / "key.pem"), verify=True
                )
                yield parse_endpoint(f"tcp://127.0.0.1:{runner.addresses[0][1]}", tls=tls)
            else:
                await web.UnixSite(runner, str(folder / "s")).start()
                yield parse_endpoint(f"ssh://far{folder}/s" if way == "ssh" else str(folder / "s"))
        finally:
            await runner.cleanup()


async def _ok(_: web.Request) -> web.Response:
    return web.Response(text="OK")


def _certified(folder: Path) -> ssl.SSLContext:
    authority = Authority(folder)
    authority.issue("server")
    authority.issue("cert")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=folder / "ca.pem")
    apply_docker_verify_flags(context)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(folder / "server.pem", folder / "server-key.pem")
    return context


@pytest.mark.parametrize("way", ["unix", "tls", "ssh"])
async def test_it_is_reached_as_the_client_reaches_it(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ssh").write_text(SSH.format(python=shlex.quote(sys.executable)))
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    answers = Answers()
    async with answers.on(tmp_path, way) as at:
        with closing(DaemonClient(at)) as daemon:
            assert [await daemon.request_json("GET", "/info") for _ in range(3)] == [{"Name": "m1"}] * 3
            assert len(answers.connections) == 1
            with pytest.raises(DaemonError) as refused:
                await daemon.request_json("GET", "/nothing")
            assert refused.value.status == 404


async def test_a_kept_connection_that_was_closed_meanwhile_is_no_failure(tmp_path: Path) -> None:
    answers = Answers()
    async with answers.on(tmp_path, "unix") as at:
        daemon = DaemonClient(at)
        assert await daemon.request_json("GET", "/info") == {"Name": "m1"}
    async with answers.on(tmp_path, "unix"):
        with closing(daemon):
            assert await daemon.request_json("GET", "/info") == {"Name": "m1"}
    assert len(answers.connections) == 2


async def test_nobody_there_is_said_as_the_client_says_it(tmp_path: Path) -> None:
    with pytest.raises(CliError, match="Is shoald running"):
        await DaemonClient(parse_endpoint(str(tmp_path / "none"))).request_json("GET", "/info")
