"""People sign in to the swarm's console by their names, and have their own rights there.

The daemon's own door for people answers behind it, over a store in memory.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from http.cookies import SimpleCookie
from pathlib import Path
from typing import NamedTuple

from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer

from shoal.console.auth.cookies import SESSION_COOKIE
from shoal.console.auth.hosted import HostedAuthenticator
from shoal.console.auth.session import WebSocketRegistry
from shoal.console.server import Console
from shoal_common.api.access.teams import TeamRole
from testkit.console.browsers import FIREFOX, with_cookies
from testkit.console.sign_in_rig import PASSWORD, SignInRig, sign_in_rig

HOST = "console.example.org"
PAGE = FIREFOX
OWN = {"Origin": f"https://{HOST}", "Sec-Fetch-Site": "same-origin"}


class Rig(NamedTuple):
    """A console, and the daemon's door behind it."""

    find_browser: TestClient
    door: SignInRig

    async def ask(
        self, method: str, path: str, headers: Mapping[str, str], token: str = "", **more: object
    ) -> ClientResponse:
        """Send a request as the proxy of a node passes it on."""
        sent = {"Host": HOST, "X-Forwarded-For": "192.0.2.7", **headers}
        if token:
            sent["Cookie"] = with_cookies(f"{SESSION_COOKIE}={token}")
        return await self.find_browser.request(method, path, headers=sent, allow_redirects=False, **more)

    async def sign_in(self, name: str, password: str = PASSWORD, to: str = "/") -> ClientResponse:
        form = {"name": name, "password": password}
        return await self.ask("POST", f"/enter?to={to}", {**PAGE, **OWN}, data=form)


def token_in(answer: ClientResponse) -> str:
    cookie = SimpleCookie(answer.headers["Set-Cookie"])[SESSION_COOKIE]
    assert (cookie["secure"], cookie["httponly"], cookie["samesite"], cookie["path"], cookie["domain"]) == (
        True,
        True,
        "Strict",
        "/",
        "",
    )
    return cookie.value


@asynccontextmanager
async def rigged(folder: Path) -> AsyncIterator[Rig]:
    async with sign_in_rig(folder, ann=TeamRole.DEPLOY, eve=TeamRole.ADMIN) as door:
        sockets = WebSocketRegistry()
        console = Console(HostedAuthenticator(str(folder / "console.sock"), sockets), sockets)
        async with TestClient(TestServer(console.create_application())) as browser:
            yield Rig(browser, door)


async def test_after_signing_in_the_page_opens_that_was_asked_for(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        asked = await rig.ask("GET", "/services?find=web", PAGE)
        assert (asked.status, 'action="/enter?to=/services%3Ffind%3Dweb"' in await asked.text()) == (
            401,
            True,
        )
        answer = await rig.sign_in("ann", to="/services%3Ffind%3Dweb")
        assert (answer.status, answer.headers["Location"]) == (303, "/services?find=web")
        page = await rig.ask("GET", "/services?find=web", PAGE, token_in(answer))
        assert (page.status, "&quot;ann&quot;" in await page.text()) == (200, True)
        [session] = rig.door.teams.sessions
        assert session.session is not None
        assert session.session.address == "192.0.2.7"


async def test_it_leads_to_no_other_site(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        for to in ("//example.com", "https://example.com", "/%5Cexample.com", "/%0d%0aSet-Cookie:x"):
            assert (await rig.sign_in("ann", to=to)).headers["Location"] == "/"


async def test_a_wrong_password_is_told_at_its_field_and_the_name_stays(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        answer = await rig.sign_in('a"><b>', "wrong")
        text = await answer.text()
        assert answer.status == 401
        assert "Set-Cookie" not in answer.headers
        assert 'value="a&quot;&gt;&lt;b&gt;"' in text
        assert 'aria-invalid="true"' in text


async def test_without_a_session_there_is_nothing_but_the_page_for_signing_in(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        for method, path in (
            ("GET", "/api/info"),
            ("GET", "/live"),
            ("GET", "/js/main.js"),
            ("POST", "/api/x"),
        ):
            assert (await rig.ask(method, path, OWN, "made-up")).status == 401
            assert (await rig.ask(method, path, OWN)).status == 401
        assert (await rig.ask("GET", "/enter/enter.css", OWN)).status == 200
        led = await rig.ask("GET", "/.well-known/change-password", PAGE)
        assert (led.status, led.headers["Location"]) == (302, "/account")
        assert (await rig.ask("GET", "/enter/enter.html", OWN)).status == 404
        assert (await rig.ask("GET", "/enter/..%2findex.html", OWN)).status == 404


async def test_pages_of_other_sites_cannot_use_a_session(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        token = token_in(await rig.sign_in("eve"))
        foreign = {"Origin": "https://evil.example", "Sec-Fetch-Site": "cross-site"}
        assert (await rig.ask("GET", "/api/shoal/users", OWN, token)).status == 200
        for headers in (foreign, {"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "same-site"}):
            assert (await rig.ask("GET", "/api/shoal/users", headers, token)).status == 403
            assert (await rig.ask("DELETE", "/api/shoal/users/ann", headers, token)).status == 403
        # Who follows a link has no cookie in the first request, as it is SameSite=Strict.
        link = await rig.ask("GET", "/services", {**PAGE, "Sec-Fetch-Site": "cross-site"})
        assert (link.status, "refresh" in await link.text()) == (200, True)


async def test_signing_out_ends_the_session_for_good(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        token = token_in(await rig.sign_in("ann"))
        out = await rig.ask("POST", "/api/sign-out", OWN, token)
        assert (out.status, token_in(out)) == (200, "")
        assert (await rig.ask("GET", "/api/shoal/whoami", OWN, token)).status in (401, 404)
        again = await rig.ask("GET", "/", PAGE, token)
        assert (again.status, "you are signed out" in (await again.text()).lower()) == (401, True)


async def test_a_new_password_gives_this_browser_a_new_session_and_ends_the_others(tmp_path: Path) -> None:
    async with rigged(tmp_path) as rig:
        token, other = token_in(await rig.sign_in("ann")), token_in(await rig.sign_in("ann"))
        body = {"Password": PASSWORD, "New": "eleven boats on a quiet lake"}
        wrong = await rig.ask("POST", "/api/password", OWN, token, json={**body, "Password": "wrong"})
        assert wrong.status == 403
        changed = await rig.ask("POST", "/api/password", OWN, token, json=body)
        assert changed.status == 200
        assert (await rig.ask("GET", "/", PAGE, token_in(changed))).status == 200
        for former in (token, other):
            assert (await rig.ask("GET", "/", PAGE, former)).status == 401
