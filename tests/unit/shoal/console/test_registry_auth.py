"""A new image is looked up with the credentials of the user who started the console, which the page never
sees.
"""

from pathlib import Path

import pytest
from aiohttp import ClientSession, web

from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.guards import AccessGuard
from shoal.console.server import run_server


@pytest.mark.parametrize(("read_only", "status"), [(False, 200), (True, 403)])
async def test_a_registry_is_asked_as_the_user_and_only_by_who_may_change_something(
    tmp_path: Path, read_only: bool, status: int
) -> None:
    heard: list[tuple[str, str | None]] = []

    async def answer(request: web.Request) -> web.Response:
        heard.append((request.path, request.headers.get("X-Registry-Auth")))
        return web.json_response({"Descriptor": {"digest": "sha256:1"}})

    application = web.Application()
    application.router.add_get("/{path:.*}", answer)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "s")).start()
    guards = AccessGuard(lambda: "word")
    settings = ConsoleSettings(read_only=read_only, credentials=lambda image: f"login of {image}")
    async with (
        run_server(DaemonClient(parse_endpoint(str(tmp_path / "s"))), guards, settings) as port,
        ClientSession() as browser,
    ):
        host = f"127.0.0.1:{port}"
        cookies = {guards.get_cookie_name(host): guards.sign_in("", "", now=0)}
        asked = await browser.get(f"http://{host}/api/distribution/reg.example/pay:2/json", cookies=cookies)
        assert asked.status == status
        assert "login" not in await asked.text()
    await runner.cleanup()
    assert heard == (
        [] if read_only else [("/distribution/reg.example/pay:2/json", "login of reg.example/pay:2")]
    )
