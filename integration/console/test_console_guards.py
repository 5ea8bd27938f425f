"""Who gets in, as a browser's and a stranger's requests have it; and what a console that only shows
refuses.
"""

import http.client
import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, expect

from testkit.cluster_rig import Daemon
from testkit.console_rig import RunningConsole, console
from testkit.ports import free_port
from testkit.waits import wait_until


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str


class Visitor:
    """Requests with headers of one's own, and the cookie if there is one."""

    def __init__(self, served: RunningConsole) -> None:
        self.origin = served.origin
        self.host = served.origin.removeprefix("http://")
        self.cookie = ""

    def ask(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str] | None = None,
        *,
        host: str = "",
        body: str = "",
    ) -> Answer:
        connection = http.client.HTTPConnection(self.host, timeout=30)
        connection.request(
            method, path, body, {"Host": host or self.host, "Cookie": self.cookie, **(headers or {})}
        )
        response = connection.getresponse()
        answer = Answer(response.status, response.headers, response.read().decode())
        connection.close()
        return answer


@pytest.fixture(scope="module")
def only_shows(first: Daemon) -> Iterator[Visitor]:
    """One who was let into a console with --read-only."""
    with console(first, "--read-only") as served:
        visitor = Visitor(served)
        entered = visitor.ask(
            "GET", f"/?{served.address.partition('?')[2]}", {"Sec-Fetch-Site": "cross-site"}
        )
        visitor.cookie = entered.headers["Set-Cookie"].partition(";")[0]
        yield visitor


def test_a_token_lets_one_browser_in(entered: BrowserContext, served: RunningConsole) -> None:
    stranger = Visitor(served)
    used = stranger.ask("GET", f"/?{served.address.partition('?')[2]}")
    assert (used.status, "already been used" in used.text) == (403, True)
    assert stranger.ask("GET", "/?token=guessed").status == 403
    assert (
        "This browser is not signed in. Open the URL"
        in stranger.ask("GET", "/", {"Accept": "text/html"}).text
    )
    for path in ("/", "/api/services", "/js/main.js", "/live"):
        assert stranger.ask("GET", path, {"Origin": stranger.origin}).status == 401


def test_a_wrong_name_and_a_foreign_page_are_refused_with_the_cookie_too(only_shows: Visitor) -> None:
    ask = only_shows.ask
    assert ask("GET", "/api/services").status == 200
    assert (
        ask("GET", "/api/services", host="localhost:9").status == 401
    )  # a tunnel's port has a cookie of its own
    assert ask("GET", "/api/services", host="evil.example").status == 421
    assert ask("GET", "/api/services", {"Origin": "http://127.0.0.1:1"}).status == 403
    assert ask("GET", "/api/services", {"Sec-Fetch-Site": "same-site"}).status == 403
    websocket = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
    }
    assert ask("GET", "/live", {**websocket, "Origin": "http://127.0.0.1:1"}).status == 403
    assert ask("GET", "/live", websocket).status == 403


def test_a_console_that_only_shows_changes_nothing_and_has_no_terminals(
    only_shows: Visitor, first: Daemon
) -> None:
    ours = {"Origin": only_shows.origin, "Content-Type": "application/json"}
    before = first.get("/services")
    for method, path in (
        ("POST", "/api/services/create"),
        ("DELETE", "/api/nodes/m2"),
        ("GET", "/terminal?task=x"),
    ):
        answer = only_shows.ask(method, path, ours, body="{}" if method == "POST" else "")
        assert (answer.status, "--read-only" in answer.text) == (403, True)
    assert first.get("/services") == before
    assert "JoinTokens" not in json.loads(only_shows.ask("GET", "/api/swarm").text)


def test_what_the_page_does_not_need_it_does_not_reach(only_shows: Visitor) -> None:
    for path in (
        "/api/containers/json",
        "/api/services/..%2f..%2fcontainers%2fjson",
        "/js/../../server.py",
        "/js/%2e%2e/%2e%2e/server.py",
    ):
        assert only_shows.ask("GET", path).status == 404


def test_who_is_in_may_open_the_address_again(entered: BrowserContext, served: RunningConsole) -> None:
    tab = entered.new_page()
    tab.goto(served.address)
    expect(tab).to_have_url(f"{served.origin}/")
    expect(tab.locator("#touch")).to_have_text("Live from m1")
    tab.close()


@pytest.mark.soak
def test_a_console_that_was_started_again_asks_who_it_is(browser: Browser, first: Daemon) -> None:
    tab, port = browser.new_page(), ("--port", str(free_port()))
    with console(first, *port) as served:
        tab.goto(served.address)
        expect(tab.locator("#touch")).to_have_text("Live from m1")
    expect(tab.get_by_role("alert")).to_contain_text("Cannot reach the console server")
    with console(first, *port):
        expect(tab.get_by_role("alert")).to_contain_text("This browser is not signed in")
    tab.close()


def test_a_page_of_another_port_reaches_nothing(entered: BrowserContext, served: RunningConsole) -> None:
    """The browser sends our cookie along, as a cookie is of a host and not of a port: Origin refuses it."""
    tab = entered.new_page()
    tab.route(
        "http://127.0.0.1:1/", lambda route: route.fulfill(body="<title>x</title>", content_type="text/html")
    )
    tab.goto("http://127.0.0.1:1/")
    status = """async (origin) => {
        const socket = new WebSocket(origin.replace("http", "ws") + "/live");
        return await new Promise((done) => { socket.onopen = () => done("open"); socket.onerror = () => done("refused"); });
    }"""
    assert tab.evaluate(status, served.origin) == "refused"
    tab.close()


def test_markup_that_got_into_the_page_would_run_nothing(page: Page, said: list[str]) -> None:
    page.goto("/services")
    page.evaluate(
        """document.body.insertAdjacentHTML("beforeend", "<img src=data:, onerror='document.title = 1'>")"""
    )
    wait_until(lambda: any("Content Security Policy" in line for line in said), what="the policy refused it")
    expect(page).to_have_title("Services · Shoal")
    said.clear()


def test_what_is_put_into_an_element_is_text(page: Page) -> None:
    page.goto("/services")
    name = "<img src=x onerror=alert(1)>"
    page.evaluate(
        """async (name) => document.body.append((await import("/js/dom.js")).element("p", { id: "made", title: name }, name))""",
        name,
    )
    expect(page.locator("#made")).to_have_text(name)
