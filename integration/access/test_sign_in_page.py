"""A browser signs in without a password: by a passkey of its own device, and by the company's accounts."""

import base64
import hashlib
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec.structs import replace
from playwright.async_api import Page, async_playwright

from shoal.console.auth.hosted import HostedAuthenticator
from shoal.console.auth.session import WebSocketRegistry
from shoal.console.server import Console
from shoal_common.api.access.oidc_settings import OIDC_PROVIDER_LABEL
from shoal_common.api.access.teams import PutToken, TeamRole
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.objects import Secret
from shoal_common.api.specs import SECOND, SecretSpec
from testkit.certificates import self_signed
from testkit.console.sign_in_rig import CONSOLE_NAME, SignInRig, sign_in_rig
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM
from testkit.servers.identity_provider import CLIENT, PASSWORD, identity_provider
from testkit.waits import WAIT_TIMEOUT

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="needs chromium-headless-shell")
SITE = f"https://{CONSOLE_NAME}"
DEVICE = {
    "protocol": "ctap2",
    "transport": "internal",
    "hasResidentKey": True,
    "hasUserVerification": True,
    "isUserVerified": True,
}
ADD = """async () => {
  const { create } = await import("/enter/passkeys.js");
  const post = (path, body) => fetch(`/api/shoal/account/passkeys${path}`, {
    method: "POST", body: JSON.stringify(body), headers: { "Content-Type": "application/json" },
  });
  const question = await (await post("/begin", {})).json();
  return (await post("", { Answer: await create(question), Browser: "Here" })).status;
}"""


@asynccontextmanager
async def browsing(rig: SignInRig, folder: Path, *trusted: Path) -> AsyncIterator[Page]:
    """Serve the console by HTTPS at its name, and give a page of a browser that trusts these certificates."""
    own = folder / "site.pem"
    own.write_bytes(self_signed(CONSOLE_NAME))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(own)
    sockets = WebSocketRegistry()
    runner = web.AppRunner(
        Console(HostedAuthenticator(str(rig.socket), sockets), sockets).create_application()
    )
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls)
    await site.start()
    port = runner.addresses[0][1]
    keys = ",".join(map(key_digest, (own, *trusted)))
    flags = (
        *BROWSER_FLAGS,
        # No other name exists: the provider's pages ask for fonts.
        f"--host-resolver-rules=MAP {CONSOLE_NAME}:443 127.0.0.1:{port}, MAP *.com ~NOTFOUND",
        f"--ignore-certificate-errors-spki-list={keys}",
    )
    try:
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=flags)
            page = await browser.new_page()
            page.set_default_timeout(1000 * WAIT_TIMEOUT)
            yield page
            await browser.close()
    finally:
        await runner.cleanup()


def key_digest(certificate: Path) -> str:
    """Return what Chromium calls a certificate's key."""
    key = x509.load_pem_x509_certificate(certificate.read_bytes()).public_key()
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return base64.b64encode(hashlib.sha256(encoded).digest()).decode()


async def test_a_browser_signs_in_without_a_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with identity_provider(tmp_path / "id", f"{SITE}/enter/company/back") as company:
        monkeypatch.setenv("SSL_CERT_FILE", str(company.root))
        setting = f"issuer={company.issuer},client={CLIENT},secret=id-key,name=Company"
        key = Secret(id="key", spec=SecretSpec(name="id-key", data=PASSWORD.encode()))
        async with (
            sign_in_rig(
                tmp_path,
                key,
                settings={OIDC_PROVIDER_LABEL: setting},
                passwords=("ann",),
                ann=TeamRole.VIEW,
                bob=TeamRole.VIEW,
            ) as rig,
            browsing(rig, tmp_path, tmp_path / "id" / "site.pem") as page,
        ):
            # A style loads faster than the console.
            wanted, asking = f"{SITE}/enter/enter.css", f"{SITE}/enter?to=/enter/enter.css"
            rig.clock.set_wall(time.time_ns())  # the browser forgets cookies that are over
            token = (await rig.sign_in("ann")).body["Token"]
            device = await page.context.new_cdp_session(page)
            await device.send("WebAuthn.enable")
            await device.send("WebAuthn.addVirtualAuthenticator", {"options": DEVICE})
            await page.goto(f"{SITE}/enter/other_ways.js")
            await page.context.add_cookies(
                [{"name": "__Host-shoal", "value": token, "url": SITE, "secure": True}]
            )
            assert await page.evaluate(ADD) == 201
            await page.context.clear_cookies()

            await page.goto(asking)
            await page.get_by_role("button", name="Sign in with a passkey").click()
            await page.wait_for_url(wanted)
            await page.context.clear_cookies()

            await page.goto(asking)
            await page.get_by_role("link", name="Sign in with Company").click()
            await page.locator("input[name=login]").fill("bob")
            await page.locator("input[name=password]").fill("any")
            await page.get_by_role("button", name="Sign-in").click()
            await page.get_by_role("button", name="Continue").click()
            await page.wait_for_url(wanted)
            assert [session.user for session in rig.teams.sessions] == ["ann", "ann", "bob"]

            # The provider checks the real time, so the session is expired instead of moving the clock.
            session = rig.teams.sessions[-1]
            assert session.expires_at - session.created_at == 12 * 3600 * SECOND
            expired = PutToken(token=replace(session, expires_at=rig.clock.wall()))
            await rig.swarm.execute(ChangeTeams(request_id="expire", change=expired))
            for has_cookie in (True, False):
                if not has_cookie:
                    await page.context.clear_cookies(name="__Host-shoal")
                async with page.expect_request(lambda request: request.url.startswith(company.issuer)):
                    await page.goto(f"{SITE}/account")
                await page.get_by_text("Signed in as").wait_for()

            await page.get_by_role("button", name="Sign out").first.click()
            await page.get_by_role("link", name="Sign in with Company").wait_for()
