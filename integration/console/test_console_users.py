"""People sign in to the swarm's console, invite others, and see where they are signed in."""

import asyncio
import re
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web
from playwright.sync_api import Browser, Page, expect

from integration.console.tables import table_entries
from shoal.console.auth.hosted import HostedAuthenticator
from shoal.console.auth.session import WebSocketRegistry
from shoal.console.server import Console
from shoal_common.api.access.teams import TeamRole
from testkit.certificates import Authority
from testkit.console.sign_in_rig import PASSWORD, sign_in_rig


@asynccontextmanager
async def serving(folder: Path) -> AsyncIterator[str]:
    """Serve the console over the daemon's door for people, by HTTPS, as the nodes' proxies do."""
    Authority(folder).issue("site")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "site.pem", folder / "site-key.pem")
    async with sign_in_rig(folder, eve=TeamRole.ADMIN) as door:
        door.clock.set_wall(time.time_ns())  # browsers drop a cookie that ended long ago
        sockets = WebSocketRegistry()
        console = Console(HostedAuthenticator(str(folder / "console.sock"), sockets), sockets)
        runner = web.AppRunner(console.create_application(), shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
            yield f"https://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            assert runner.server is not None
            for connection in runner.server.connections:
                if connection.transport is not None and not connection.transport.is_closing():
                    connection.transport.abort()  # by TLS, a polite end would need this loop for longer
            await runner.cleanup()


@pytest.fixture
def origin(tmp_path: Path) -> Iterator[str]:
    """The address of the console, whose event loop runs in another thread."""
    begun = Future[tuple[str, Callable[[], object]]]()

    async def serve() -> None:
        over, loop = asyncio.Event(), asyncio.get_running_loop()
        async with serving(tmp_path) as address:
            begun.set_result((address, partial(loop.call_soon_threadsafe, over.set)))
            await over.wait()

    # `run` also closes what a browser has connected in advance, and is still without TLS.
    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    address, end = begun.result(60)
    yield address
    end()
    thread.join()


@pytest.fixture
def open_page(browser: Browser, origin: str) -> Iterator[Callable[[], Page]]:
    """Open a page for another person each time."""
    with ExitStack() as contexts:

        def opened() -> Page:
            context = browser.new_context(base_url=origin, ignore_https_errors=True)
            contexts.callback(context.close)
            return context.new_page()

        yield opened


@pytest.mark.soak
def test_an_administrator_invites_somebody_and_signs_them_out(open_page: Callable[[], Page]) -> None:
    eve = open_page()
    eve.goto("/people")
    eve.get_by_label("Username").fill("eve")
    eve.get_by_label("Password").fill("wrong")
    eve.keyboard.press("Enter")
    expect(eve.get_by_role("alert")).to_contain_text("Incorrect username or password")
    expect(eve.get_by_label("Password")).to_be_focused()
    eve.keyboard.type(PASSWORD)
    eve.keyboard.press("Enter")
    expect(table_entries(eve, "Users")).to_have_count(1)

    eve.get_by_role("button", name="Invite user").click()
    eve.get_by_label("Username").fill("ann")
    eve.keyboard.press("Enter")
    link = eve.locator(".invitation code").text_content() or ""
    expect(table_entries(eve, "Users")).to_contain_text(["annInvitation pending", "eveActive"])
    expect(eve.get_by_text(re.compile(r"console\.example\.org.* certificate"))).to_be_visible()
    invitation = "/api/shoal/users/{}/invitation?team=shop"
    post = "path => fetch(path, { method: 'POST' }).then(response => response.status)"
    assert eve.evaluate(post, invitation.format("Ann")) == 400, "ann exists"

    ann = open_page()
    ann.goto(f"/invitation{link[link.index('#') :]}")
    expect(ann.get_by_label("Username")).to_have_value("ann")
    ann.get_by_label("New password").fill("nine boats behind the lighthouse")
    ann.get_by_role("button", name="Sign in").evaluate(
        "button => (button.click(), setTimeout(() => button.click(), 5))"
    )
    ann.get_by_role("link", name="ann, view in shop").click()
    expect(ann.get_by_text("1 active session")).to_be_visible()
    expect(ann.get_by_role("link", name="Users")).to_have_count(0)
    ann.get_by_role("button", name="Change password").click()
    ann.get_by_label("New password").fill("typed before")

    row = table_entries(eve, "Users").filter(has_text="ann")
    row.get_by_role("button", name="Revoke sessions").click()
    row.get_by_role("button", name="Revoke all sessions").click()
    expect(ann.get_by_role("heading", name="Signed out")).to_be_visible()

    # She signs in again in another tab, and loses nothing.
    with ann.context.expect_page() as opened:
        ann.get_by_role("link", name="Sign in").click()
    opened.value.get_by_label("Username").fill("ann")
    opened.value.get_by_label("Password").fill("nine boats behind the lighthouse")
    opened.value.get_by_role("button", name="Sign in", exact=True).click()
    expect(ann.get_by_role("heading", name="Signed out")).to_have_count(0)
    expect(ann.get_by_label("New password")).to_have_value("typed before")

    # The link that she has kept leads her to the console, too.
    opened.value.goto(f"/invitation{link[link.index('#') :]}")
    expect(opened.value.get_by_role("alert")).to_contain_text(re.compile("invitation.* used", re.IGNORECASE))
    opened.value.get_by_role("link", name="sign in").click()
    expect(opened.value.get_by_role("link", name="ann, view in shop")).to_be_visible()


def sign_in_as(page: Page, name: str) -> None:
    page.goto("/people")
    page.get_by_label("Username").fill(name)
    page.get_by_label("Password").fill(PASSWORD)
    page.keyboard.press("Enter")


def set_role(page: Page, name: str, role: str, button: str) -> None:
    page.get_by_role("button", name=f"Change role, {name}").click()
    page.get_by_role("combobox", name="Role").select_option(role)
    page.get_by_role("button", name=button).click()


def test_roles_change_only_as_confirmed_and_open_pages_follow(open_page: Callable[[], Page]) -> None:
    eve, lea = open_page(), open_page()
    sign_in_as(eve, "eve")

    def read_roles() -> object:
        return eve.evaluate("fetch('/api/shoal/teams').then(response => response.json())")[0]["Members"]

    def invite(name: str) -> str:
        url = f"/api/shoal/users/{name}/invitation?team=shop"
        link = eve.evaluate("url => fetch(url, { method: 'POST' }).then(response => response.json())", url)[
            "Link"
        ]
        return str(link[link.index("/invitation") :])

    eve.get_by_role("button", name="Invite user").wait_for()
    lea.goto("/invitation#expired")
    expect(lea.get_by_role("link", name="Sign in")).to_be_visible()
    lea.goto(invite("lea"))
    lea.get_by_label("New password").fill(PASSWORD)
    lea.keyboard.press("Enter")
    expect(lea.get_by_role("link", name="lea, view in shop")).to_be_visible()
    expect(table_entries(eve, "Users").last).to_contain_text("Active")  # the row's buttons change with that
    set_role(eve, "lea", "lead", "Change role to lead")
    expect(table_entries(eve, "Users").last).to_contain_text("lead in shop")

    invite("lea")
    eve.get_by_role("button", name="Invite user").click()
    eve.get_by_label("Username").fill("lea")
    expect(eve.get_by_role("combobox", name="Role")).to_have_value("lead")
    eve.get_by_role("combobox", name="Role").select_option("view")
    expect(eve.locator(".page-header .asked")).to_contain_text("lea has the lead role in shop, and gets view")
    eve.get_by_role("button", name="Cancel").click()

    lea.get_by_role("button", name="Reload").click()
    lea.get_by_role("link", name="Users").click()
    lea.get_by_role("button", name="Add member").click()
    lea.get_by_label("Username").fill("bob")
    lea.get_by_role("button", name="Add bob to shop").click()
    set_role(lea, "bob", "deploy", "Change role to deploy")
    expect(table_entries(lea, "Users").first).to_contain_text("deploy in shop")
    assert read_roles() == {"eve": "admin", "lea": "lead", "bob": "deploy"}

    set_role(eve, "lea", "", "Remove lea from shop")
    lea.get_by_role("button", name="Reload").click()
    expect(lea.get_by_role("heading", name="No access")).to_be_visible()
    lea.get_by_role("button", name="Sign out").click()
    expect(lea.get_by_label("Username")).to_be_visible()


@pytest.mark.soak
def test_invitation_creates_its_team_only_for_a_valid_name(open_page: Callable[[], Page]) -> None:
    eve = open_page()
    service = {"ID": "s1", "Spec": {"Name": "blog_web", "Labels": {"com.docker.stack.namespace": "blog"}}}
    # This daemon serves only accounts.
    eve.route(
        re.compile(r"/api/(info|nodes|tasks|networks|secrets|configs)"), lambda route: route.fulfill(json=[])
    )
    eve.route("**/api/services", lambda route: route.fulfill(json=[service]))
    sign_in_as(eve, "eve")
    list_teams = "fetch('/api/shoal/teams').then(response => response.json())"
    expect(eve.locator("#touch")).not_to_be_empty()
    eve.get_by_role("button", name="Invite user").click()
    eve.get_by_role("combobox", name="Team").select_option("blog")
    eve.get_by_label("Username").fill("no name!")
    eve.keyboard.press("Enter")
    expect(eve.locator(".deeds > .failed")).to_contain_text("no name!")
    assert [team["Name"] for team in eve.evaluate(list_teams)] == ["shop"]
    eve.get_by_label("Username").fill("bob")
    eve.keyboard.press("Enter")
    expect(table_entries(eve, "Users").first).to_contain_text("view in blog")


def test_role_changes_and_signing_out_say_what_happens(open_page):
    eve = open_page()
    sign_in_as(eve, "eve")
    eve.get_by_role("button", name="Invite user").wait_for()
    send = """([method, path, body]) => fetch(`/api/shoal${path}`, {
        method, body: body && JSON.stringify(body), headers: { "Content-Type": "application/json" },
    }).then(response => response.text())"""
    eve.evaluate(send, ["POST", "/teams/create", {"Name": "wiki", "Stacks": ["wiki"]}])
    for team in ("shop", "wiki"):
        eve.evaluate(send, ["PUT", f"/teams/{team}/members/max?role=admin"])
    eve.reload()

    eve.get_by_role("button", name="Change role, max").click()
    eve.get_by_role("combobox", name="Role").select_option("view")
    expect(eve.locator(".asked:visible")).to_contain_text("max remains an administrator")
    eve.get_by_role("button", name="Cancel").click()
    assert "remains an administrator" in eve.evaluate(send, ["PUT", "/teams/shop/members/max?role=view"])
    eve.get_by_role("button", name="Remove, eve").click()
    expect(eve.locator(".asked:visible")).to_contain_text("No other administrator has signed in yet (max)")

    sign_out = eve.get_by_role("button", name="Sign out")
    eve.route("**/api/sign-out", lambda route: route.abort())
    sign_out.click()
    expect(eve.get_by_text("you may still be signed in")).to_be_visible()
    eve.unroute("**/api/sign-out")
    # Removing the user revokes the session.
    assert "has signed in yet (max)" in eve.evaluate(send, ["DELETE", "/users/eve"])
    sign_out.click()
    expect(eve.get_by_label("Username")).to_be_visible()
    assert eve.context.cookies() == []


def test_administrator_edits_and_removes_a_team(open_page: Callable[[], Page]) -> None:
    eve = open_page()
    sign_in_as(eve, "eve")
    eve.get_by_role("button", name="Remove team, shop").click()
    eve.get_by_role("button", name="Remove team shop").click()
    expect(eve.locator(".deeds > .failed")).to_contain_text("no other administrator")
    request = {"method": "POST", "headers": {"Content-Type": "application/json"}, "body": '{"Name": "blog"}'}
    assert (
        eve.evaluate("init => fetch('/api/shoal/teams/create', init).then(reply => reply.status)", request)
        == 201
    )
    eve.reload()

    eve.get_by_role("button", name="Edit stacks, blog").click()
    eve.get_by_role("textbox", name="Stacks").fill("blog-*, shop")
    eve.get_by_role("button", name="Save stacks").click()
    expect(table_entries(eve, "Teams").first).to_contain_text("blog-*, shop")
    expect(eve.get_by_text("shared with team shop")).to_be_visible()

    eve.get_by_role("button", name="Remove team, blog").click()
    eve.get_by_role("button", name="Remove team blog").click()
    expect(table_entries(eve, "Teams")).to_have_count(1)
