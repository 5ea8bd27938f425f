"""What all cells share: a manager and a worker, a registry, a client host, and the console in a browser."""

import json
import shutil
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from playwright.sync_api import sync_playwright

from integration.console.conftest import follow
from integration.rollouts.releases import UNPUSHED_IMAGE
from testkit.cluster_rig import Cluster, Daemon
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, RunningConsole, console
from testkit.images import busybox_archive, saved_image
from testkit.netlab import Host
from testkit.registry import push, serve_registry
from testkit.waits import WAIT_TIMEOUT

_READ = "one => [one.matches('.success') || one.textContent.includes('is healthy'), one.textContent]"


class Indicator(NamedTuple):
    """A badge or headline, and the monotonic time at which the page showed it."""

    is_green: bool
    text: str
    at: float


class Browser:
    """One tab of the console, for use from any thread. Playwright itself must stay in a single thread."""

    def __init__(self, served: RunningConsole, cleanup: ExitStack) -> None:
        self._origin = served.origin
        self._thread = cleanup.enter_context(ThreadPoolExecutor(1))
        in_thread = ExitStack()
        cleanup.callback(lambda: self._thread.submit(in_thread.close).result())
        self._thread.submit(self._open, served.address, in_thread).result()

    def _open(self, address: str, cleanup: ExitStack) -> None:
        chromium = cleanup.enter_context(sync_playwright()).chromium
        browser = cleanup.enter_context(chromium.launch(executable_path=CHROMIUM, args=BROWSER_FLAGS))
        self._page = browser.new_page(reduced_motion="reduce", viewport={"width": 720, "height": 300})
        self._page.set_default_timeout(WAIT_TIMEOUT * 1000)
        self._page.goto(address)
        self._page.get_by_text("No services yet").wait_for()
        self._cookie = "; ".join(f"{one['name']}={one['value']}" for one in self._page.context.cookies())

    def read(self, path: str, *selectors: str) -> list[Indicator]:
        """Open a page, and return the first element for each selector."""

        def read_page() -> list[Indicator]:
            if self._page.url != self._origin + path:
                follow(self._page, path)
            locators = (self._page.locator(selector).first for selector in selectors)
            return [Indicator(*locator.evaluate(_READ), time.monotonic()) for locator in locators]

        return self._thread.submit(read_page).result()

    def request(self, path: str, body: object = None) -> Any:
        """Call the console's API in the browser's session."""
        request = urllib.request.Request(
            f"{self._origin}/api{path}",
            None if body is None else json.dumps(body).encode(),
            {"Origin": self._origin, "Content-Type": "application/json", "Cookie": self._cookie},
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=WAIT_TIMEOUT) as response:
            return json.load(response)


class Rig(NamedTuple):
    cluster: Cluster
    manager: Daemon
    client: Host
    console: Browser
    directory: Path


@contextmanager
def start_rig() -> Iterator[Rig]:
    with ExitStack() as cleanup:
        directory = Path(tempfile.mkdtemp(prefix="shoal-rollouts-"))
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        cluster = cleanup.enter_context(Cluster("rollouts", directory))
        manager = cluster.bring_up(managers=1, workers=1)
        manager.set_heartbeat("30s")  # a busy machine must not lose a node
        hosts = [daemon.host for daemon in cluster.daemons.values()]
        cleanup.enter_context(serve_registry(hosts, directory / "registry"))
        push(manager.host, saved_image(directory, "app", {"Env": ["PATH=/bin"]}), "app:1")
        manager.import_image(UNPUSHED_IMAGE, busybox_archive(directory), "ENV PATH=/bin")
        browser = Browser(cleanup.enter_context(console(manager)), cleanup)
        yield Rig(cluster, manager, cluster.client(), browser, directory)
