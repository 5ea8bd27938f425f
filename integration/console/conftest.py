"""What all tests of the console's pages have: a real swarm, its console, and a browser in which nothing may
go wrong unsaid.

    def test_it_lists_services(page: Page, swarm: Cluster) -> None:
        page.goto("/services")
        expect(page.get_by_role("heading")).to_have_text("Services")

Our policy forbids eval: wait for locators, not for functions.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Protocol

import pytest
from playwright.sync_api import Browser, BrowserContext, Page, expect, sync_playwright

from shoal.console.undo import MAX_UNDO_ENTRIES
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.console.fake_api_data import FakeApiData
from testkit.console.scripted_console import ScriptedConsole, scripted_console
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, RunningConsole, console
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until


class Show(Protocol):
    def __call__(self, swarm: FakeApiData, at: str = "/") -> tuple[Page, ScriptedConsole]: ...


PATIENCE = 60_000
"""ms for what never comes: a busy machine may take its time."""
expect.set_options(timeout=PATIENCE)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the modules that need the real swarm last, so that its nodes do not idle during the others."""
    positions = [index for index, item in enumerate(items) if item.path.parent == Path(__file__).parent]
    tests = [items[index] for index in positions]
    with_swarm = {test.path for test in tests if "swarm" in getattr(test, "fixturenames", ())}
    tests.sort(key=lambda test: test.path in with_swarm)
    for index, test in zip(positions, tests, strict=True):
        items[index] = test


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """It has an event loop running in this thread, which tests elsewhere want for themselves: so all this
    ends with the last test here.
    """
    if CHROMIUM is None:
        pytest.skip("needs chromium-headless-shell")
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=CHROMIUM, args=BROWSER_FLAGS)
        yield running
        running.close()


@pytest.fixture(scope="package")
def swarm(archive: Path) -> Iterator[Cluster]:
    """Two managers and a worker, with the image `shoal-lab` on each. A test that breaks a node mends it."""
    if reason := engine_skip_reason() or ("" if CHROMIUM else "needs chromium-headless-shell"):
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="shoal-console-"))
    with Cluster("console", folder, network="10.97.0") as running:
        running.bring_up(managers=2, workers=1, archive=archive)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="package")
def first(swarm: Cluster) -> Daemon:
    """The manager that the console asks."""
    return swarm.daemons["m1"]


@pytest.fixture(scope="package")
def served(first: Daemon) -> Iterator[RunningConsole]:
    with console(first) as running:
        yield running


@pytest.fixture(scope="package")
def entered(browser: Browser, served: RunningConsole) -> Iterator[BrowserContext]:
    """The browser that was let in."""
    context = browser.new_context(
        base_url=served.origin, viewport={"width": 1280, "height": 900}, reduced_motion="reduce"
    )
    page = context.new_page()
    page.goto(served.address)
    page.wait_for_url(f"{served.origin}/")
    page.close()
    context.new_page()  # so the process that draws the pages lives as long as the context, not as a page
    yield context
    context.close()


def sign_in(page: Page, address: str) -> None:
    """Let the browser in without loading a page, which would take it most of a second."""
    assert page.context.request.get(address).ok


FOLLOW = """address => {
  document.querySelector("#page > *").id = "page-before";
  const link = document.createElement("a");
  link.href = address;
  document.body.append(link);
  link.click();
  link.remove();
}"""


def follow(page: Page, address: str) -> None:
    """Open another page of the console by a link, which does not load everything again as `goto` does."""
    page.evaluate(FOLLOW, address)
    page.locator("#page-before").wait_for(state="detached")


@pytest.fixture
def said() -> list[str]:
    """What the browser's log may have in it: a test that provokes an error takes it out."""
    return []


class UndoList:
    """The removals that a console offers to undo. They outlive the page, and with it the test."""

    def __init__(self, context: BrowserContext, origin: str) -> None:
        self._request, self._url, self._headers = context.request, f"{origin}/api/removed", {"Origin": origin}
        self._last_cleared = 0

    def clear(self) -> None:
        """Discard all entries. IDs are consecutive, so adding an entry reveals those of the others."""
        probe = {"name": "probe", "address": "/", "services": []}
        newest = self._request.post(self._url, data=probe, headers=self._headers).json()["id"]
        for entry_id in range(max(self._last_cleared, newest - MAX_UNDO_ENTRIES) + 1, newest + 1):
            assert self._request.delete(f"{self._url}/{entry_id}", headers=self._headers).ok
        self._last_cleared = newest


@pytest.fixture(scope="package")
def undo_list(entered: BrowserContext, served: RunningConsole) -> UndoList:
    return UndoList(entered, served.origin)


@pytest.fixture
def isolated_swarm(first: Daemon) -> Iterator[None]:
    """Wait until all nodes are ready, and afterward remove what the test created, even if it failed.

    Objects of fixtures with a wider scope already exist at this point, so they are kept.
    """

    def is_healthy() -> bool:
        return all(
            node["Status"]["State"] == "ready"
            and node.get("ManagerStatus", {}).get("Reachability", "reachable") == "reachable"
            for node in first.get("/nodes")
        )

    def list_objects() -> list[tuple[str, str]]:
        """Return (kind, name or ID) pairs, in an order in which they can be removed."""
        objects = [("stacks", stack["Name"]) for stack in first.get("/shoal/stacks")]
        for kind in ("services", "secrets", "configs"):
            objects += [(kind, one["ID"]) for one in first.get(f"/{kind}")]
        return objects

    def remove_new_objects() -> bool:
        new_objects = [one for one in list_objects() if one not in existing]
        for kind, name in new_objects:
            if kind == "stacks":
                first.shoal("stack", "rm", name)
            else:
                send_request(first, "DELETE", f"/{kind}/{name}")
        return not new_objects

    wait_until(is_healthy, what="all nodes are ready")
    existing = list_objects()
    yield
    wait_until(remove_new_objects, what="the test's objects are removed")


@pytest.fixture
def page(
    isolated_swarm: None, entered: BrowserContext, undo_list: UndoList, said: list[str]
) -> Iterator[Page]:
    """A tab without leftovers from earlier tests. The test fails on anything in the browser's log."""
    undo_list.clear()
    tab = entered.new_page()
    tab.set_default_timeout(PATIENCE)
    tab.on("console", lambda line: said.append(f"{line.text} {line.location['url']}"))
    tab.on("pageerror", lambda error: said.append(str(error)))
    yield tab
    tab.close()
    assert said == []


class Profile:
    """The pages over made-up swarms share a profile and an address, so that the browser loads and compiles
    our scripts once.

    A test that calls `Page.route` does without: the page then loads every file again, through the driver.
    """

    def __init__(self, context: BrowserContext) -> None:
        self.context, self.port = context, 0


@pytest.fixture(scope="package")
def profile(browser: Browser) -> Iterator[Profile]:
    context = browser.new_context(viewport={"width": 1280, "height": 900}, reduced_motion="reduce")
    context.set_default_timeout(PATIENCE)
    context.new_page()  # see `entered`
    yield Profile(context)
    context.close()


@pytest.fixture
def show(profile: Profile, said: list[str]) -> Iterator[Show]:
    """Open a page over a swarm. The test fails on anything in the browser's log."""
    with ExitStack() as open_ones:

        def shown(swarm: FakeApiData, at: str = "/") -> tuple[Page, ScriptedConsole]:
            served = open_ones.enter_context(scripted_console(swarm, profile.port))
            profile.port = served.port
            page = profile.context.new_page()
            open_ones.callback(page.close)
            page.on("console", lambda line: said.append(f"{line.text} {line.location['url']}"))
            page.on("pageerror", lambda error: said.append(str(error)))
            sign_in(page, served.address)
            page.goto(served.origin + at)
            if at == "/":
                page.locator("#map .tile").first.wait_for(state="attached", timeout=60_000)
            return page, served

        yield shown
    # These consoles have no client that could list a stack's data, and the removal form says so.
    assert [line for line in said if not line.endswith("/api/stacks/data")] == []
