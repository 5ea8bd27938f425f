"""The console continues through another manager when its own is away: by SSH, with the same login, and only
in the same swarm.
"""

import os
import sys
from pathlib import Path

import pytest
from aiohttp import ClientSession, web

from shoal.cli.session import Session
from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.guards import AccessGuard
from shoal.console.server import run_server

SSH = """#!/bin/sh
# What a login there would run, here.
while [ "$1" != -- ]; do shift; done
echo "$2" >> "{log}"
shift 3
exec {python} -m shoal.cli.main -H "unix://{socket}" "$@"
"""


@pytest.mark.slow
@pytest.mark.parametrize(("swarm", "status", "name"), [("s1", 200, "m2"), ("another", 502, None)])
async def test_it_goes_on_through_a_manager_of_this_swarm(
    swarm: str, status: int, name: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "ssh").write_text(
        SSH.format(log=tmp_path / "asked", python=sys.executable, socket=tmp_path / "m2")
    )
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    async def answer(_: web.Request) -> web.Response:
        return web.json_response({"Name": "m2", "Swarm": {"Cluster": {"ID": swarm}}})

    application = web.Application()
    application.router.add_get("/info", answer)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "m2")).start()
    guards, session = (
        AccessGuard(lambda: "word"),
        Session(host="ssh://ops@m1", tls=None, env={}, config_dir=tmp_path),
    )
    away = DaemonClient(parse_endpoint(str(tmp_path / "m1")))
    async with (
        run_server(away, guards, ConsoleSettings(session=session, swarm="s1")) as port,
        ClientSession() as browser,
    ):
        host = f"127.0.0.1:{port}"
        cookies = {guards.get_cookie_name(host): guards.sign_in("", "", now=0)}
        headers = {"Origin": f"http://{host}"}

        async def go(address: str) -> int:
            async with browser.post(
                f"http://{host}/api/through", json={"address": address}, cookies=cookies, headers=headers
            ) as answer:
                return answer.status

        assert await go("-oProxyCommand=x") == 400
        assert not (tmp_path / "asked").exists()
        assert await go("10.0.0.2") == status
        if status == web.HTTPOk.status_code:
            assert await go("fd00::2") == status
        async with browser.get(f"http://{host}/api/info", cookies=cookies) as info:
            assert (await info.json()).get("Name") == name
    await runner.cleanup()
    assert {*(tmp_path / "asked").read_text().split()} == {"ops@10.0.0.2", *(["ops@fd00::2"] if name else [])}
