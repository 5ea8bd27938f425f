"""Forward auth with the swarm's accounts, through a real HAProxy and in a real Chromium."""

import json
import os
import shlex
import shutil
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from playwright.async_api import Page, async_playwright

from integration.ingress.test_web_proxy import APP, host, proxy  # noqa: F401 - fixtures
from shoal.console.auth.hosted import HostedAuthenticator
from shoal.console.auth.session import WebSocketRegistry
from shoal.console.server import Console
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.ingress.web import (
    WebCertificate,
    WebLogin,
    WebProxyConfig,
    WebRoute,
    WebRules,
    WebSite,
    encode_route_fail_closed,
)
from testkit.certificates import self_signed
from testkit.console.browsers import COOKIES
from testkit.console.sign_in_rig import CONSOLE_NAME, PASSWORD, sign_in_rig
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM
from testkit.netlab import Host, lab_skip_reason
from testkit.waits import WAIT_TIMEOUT
from tests.unit.shoal.console.auth.test_forward_auth import WIKI, guarded
from worker.data_plane.web.driver import WebProxy, lookup_proxy_owner

REASON = lab_skip_reason() or ("" if shutil.which("haproxy") and CHROMIUM else "needs haproxy and Chromium")
pytestmark = [pytest.mark.root, pytest.mark.soak, pytest.mark.skipif(bool(REASON), reason=REASON)]


@asynccontextmanager
async def open_browser(on: Host, directory: Path) -> AsyncIterator[Page]:
    """Start Chromium in the host's network namespace, with all test names resolving to that host."""
    # Chromium aborts requests when an address appears, as the IPv6 link-local one does after a few seconds.
    on.run("sysctl", "-qew", "net.ipv6.conf.all.disable_ipv6=1")
    launcher = directory / "chromium"
    launcher.write_text(f'#!/bin/sh\nexec {shlex.join(on.command(CHROMIUM))} "$@"\n')
    launcher.chmod(0o755)
    flags = (*BROWSER_FLAGS, f"--host-resolver-rules=MAP *.example.org {on.address}, MAP *.com ~NOTFOUND")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=launcher, args=flags)
        page = await browser.new_page(ignore_https_errors=True)
        page.set_default_timeout(1000 * WAIT_TIMEOUT)
        yield page
        await browser.close()


async def test_chromium_signs_on_and_keeps_its_cookies(host: Host, proxy: WebProxy, tmp_path: Path) -> None:  # noqa: F811
    wiki = WebRoute(host=WIKI, port=80, rules=WebRules(login=WebLogin(accounts=True)))
    routes = (encode_route_fail_closed(wiki), WebRoute(host="open.example.org", port=80))
    certificate = WebCertificate(names=("*.example.org",), pem=self_signed("example.org"))
    answers = WebProxyConfig(console=CONSOLE_NAME, certificates=(certificate,))
    assert await proxy.configure([WebSite(routes=routes, ports={80: APP})], answers) == ()
    async with (
        sign_in_rig(tmp_path, guarded("wiki", WIKI), passwords=("ann",), ann=TeamRole.VIEW) as rig,
        open_browser(host, tmp_path) as page,
    ):
        rig.clock.set_wall(time.time_ns())  # the browser drops expired cookies
        sockets = WebSocketRegistry()
        runner = web.AppRunner(
            Console(HostedAuthenticator(str(rig.socket), sockets), sockets).create_application()
        )
        await runner.setup()
        try:
            await web.UnixSite(runner, proxy.console_socket).start()
            os.chown(proxy.console_socket, *lookup_proxy_owner())
            # A sibling sets cookies for the whole domain, so the console receives them too.
            await page.goto("https://open.example.org/")
            for cookie in COOKIES.split("; "):
                await page.evaluate("text => { document.cookie = text }", f"{cookie}; Domain=example.org")

            wanted = f"https://{WIKI}/page?a=b,c"
            await page.goto(wanted)
            assert page.url.startswith(f"https://{CONSOLE_NAME}/")
            await page.locator("input[name=name]").fill("ann")
            await page.locator("input[name=password]").fill(PASSWORD)
            await page.keyboard.press("Enter")
            await page.wait_for_url(wanted)
            await page.evaluate("""document.cookie = 'window=13"'""")
            seen = json.loads(await (await page.reload()).text())
        finally:
            await runner.cleanup()
    assert (seen["remote-user"], seen["path"]) == ("ann", "/page?a=b,c")
    assert sorted(seen["cookie"].split("; ")) == sorted([*COOKIES.split("; "), 'window=13"'])
