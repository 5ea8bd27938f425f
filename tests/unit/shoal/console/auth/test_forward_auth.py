"""People sign on before an application with their account in the console: once for each host name, and only
where they may.
"""

import html
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from aiohttp import DummyCookieJar, web
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

from shoal.console.auth.hosted import HostedAuthenticator
from shoal.console.auth.session import WebSocketRegistry
from shoal.console.server import Console
from shoal_common.api.access.teams import RevokeCredential, TeamRole
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.ingress.web import FORWARD_AUTH_HOST, WebLogin, WebRoute, WebRules, WebSite
from shoal_common.api.objects import Endpoint, Service
from shoal_common.api.specs import ServiceSpec
from testkit.console.browsers import CHROME, with_cookies
from testkit.console.sign_in_rig import CONSOLE_NAME, PASSWORD, SignInRig, sign_in_rig
from tests.unit.manager.assertions import assert_wording

WIKI, MAIL = "wiki.example.org", "mail.example.net"


def guarded(name: str, host: str) -> Service:
    route = WebRoute(host=host, port=80, rules=WebRules(login=WebLogin(accounts=True)))
    endpoint = Endpoint(web=WebSite(routes=(route,), ports={80: 30001}))
    return Service(id=name, spec=ServiceSpec(name=name), endpoint=endpoint)


class Seen(NamedTuple):
    """Where a browser has ended, and what it got there."""

    url: str
    status: int
    headers: Mapping[str, str]
    text: str


class Browser:
    """Follows where it is led, and has cookies for each host name.

    At the console's name it gets the console. At others, a node first asks the console who it is.
    """

    def __init__(self, server: TestClient[web.Request, web.Application]) -> None:
        self._server = server
        self.cookies: dict[str, dict[str, str]] = {}
        """By host name. Their times are those of a clock that the test turns, and do not count here."""

    async def open(
        self,
        url: str,
        *,
        team: str = "",
        accept: str = CHROME["Accept"],
        form: Mapping[str, str] | None = None,
    ) -> Seen:
        """`team`: the only one that may use the application."""
        for _ in range(9):
            place = urlsplit(url)
            cookies = self.cookies.setdefault(place.netloc, {})
            headers = {**CHROME, "Accept": accept, "Cookie": with_cookies(*map("=".join, cookies.items()))}
            if form is not None:
                headers["Sec-Fetch-Site"] = "same-origin"
            target = url.partition(place.netloc)[2]
            if place.netloc == CONSOLE_NAME:
                headers |= {"Host": CONSOLE_NAME, "Origin": f"https://{CONSOLE_NAME}"}
            else:
                method = "GET" if form is None else "POST"
                headers |= {
                    "Host": FORWARD_AUTH_HOST,
                    "X-Forwarded-Host": place.netloc,
                    "X-Forwarded-Method": method,
                }
                headers |= {"X-Forwarded-Proto": place.scheme, "X-Forwarded-Uri": target}
                target = f"/?console={CONSOLE_NAME}" + (f"&team={team}" if team else "")
            answer = await self._server.request(
                "GET" if form is None else "POST",
                URL(target, encoded=True),
                headers=headers,
                data=form,
                allow_redirects=False,
            )
            cookies |= {name: cookie.value for name, cookie in answer.cookies.items()}
            text = await answer.text()
            led = re.search(r'content="0;url=([^"]*)"', text)
            if led is None and "Location" not in answer.headers:
                return Seen(url, answer.status, answer.headers, text)
            next_one = html.unescape(led[1]) if led is not None else answer.headers["Location"]
            url, form = urljoin(url, next_one), None
        raise AssertionError(f"it is led in a circle: {url}")

    async def sign_in(self, page: Seen, name: str = "ann") -> Seen:
        """Fill in the form for signing in."""
        action = re.search(r'action="([^"]*)"', page.text)
        assert action is not None, page
        form = {"name": name, "password": PASSWORD}
        return await self.open(f"https://{CONSOLE_NAME}{html.unescape(action[1])}", form=form)


def visible_text(page):
    return " ".join(re.sub(r"<(style|script).*?</\1>|<[^>]*>", " ", page.text, flags=re.DOTALL).split())


@asynccontextmanager
async def console_over(rig: SignInRig) -> AsyncIterator[TestClient[web.Request, web.Application]]:
    """Serve the swarm's console as a manager does."""
    sockets = WebSocketRegistry()
    application = Console(HostedAuthenticator(str(rig.socket), sockets), sockets).create_application()
    async with TestClient(TestServer(application), cookie_jar=DummyCookieJar()) as client:
        yield client


async def test_who_signs_in_comes_back_and_is_known_at_this_name(tmp_path: Path) -> None:
    wanted = f"https://{WIKI}/a%20b?c=d&e"
    async with (
        sign_in_rig(tmp_path, guarded("wiki", WIKI), ann=TeamRole.VIEW) as rig,
        console_over(rig) as server,
    ):
        browser = Browser(server)
        page = await browser.open(wanted)
        assert (urlsplit(page.url).netloc, page.status) == (CONSOLE_NAME, 401)
        assert WIKI in visible_text(page)
        seen = await browser.sign_in(page)
        assert (seen.url, seen.status) == (wanted, 200)
        assert (seen.headers["Remote-User"], seen.headers["Remote-Groups"]) == ("ann", "shop")
        assert (await browser.open(wanted, team="shop")).status == 200
        refused = await browser.open(wanted, team="ops")
        assert refused.status == 403
        assert_wording("console", "forward auth, not a team member", visible_text(refused))
        # A cookie of the application is worth nothing elsewhere, and a program only hears that it is not known.
        for name in (MAIL, CONSOLE_NAME):
            other = Browser(server)
            other.cookies[name] = browser.cookies[WIKI]
            assert (await other.open(f"https://{name}/", accept="*/*")).status == 401

        (session,) = rig.teams.sessions
        await rig.swarm.execute(ChangeTeams(request_id="end", change=RevokeCredential(id=session.id)))
        assert urlsplit((await browser.open(wanted)).url).netloc == CONSOLE_NAME
        late = await browser.open(f"https://{WIKI}/save", form={"text": "an hour of work"})
        assert late.status == 401
        assert_wording("console", "forward auth, form after sign-out", visible_text(late))


async def test_a_ticket_is_for_one_browser_and_for_applications_of_this_swarm(tmp_path: Path) -> None:
    async with (
        sign_in_rig(tmp_path, guarded("wiki", WIKI), ann=TeamRole.VIEW) as rig,
        console_over(rig) as server,
    ):
        ann, eve = Browser(server), Browser(server)
        await ann.sign_in(await ann.open(f"https://{CONSOLE_NAME}/"))
        # Eve sends Ann the link that was made for Eve's browser.
        link = (await eve.open(f"https://{WIKI}/")).url
        stolen = await ann.open(link)
        assert (stolen.status, stolen.url.partition("?")[0]) == (401, f"https://{WIKI}/")
        for place in (MAIL, f"{WIKI}.evil.example", f"evil.example/{WIKI}", f"{WIKI}@evil.example"):
            led = await ann.open(f"https://{CONSOLE_NAME}/sign-on?to=https://{place}/&browser=x")
            assert (led.status in (400, 404), urlsplit(led.url).netloc) == (True, CONSOLE_NAME)


async def test_nobody_signs_on_without_tls(tmp_path: Path) -> None:
    async with (
        sign_in_rig(tmp_path, guarded("wiki", WIKI), ann=TeamRole.VIEW) as rig,
        console_over(rig) as server,
    ):
        assert (await Browser(server).open(f"http://{WIKI}/")).status == 503
