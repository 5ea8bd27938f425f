"""What cells share: a cluster, a registry, a backup repository, a client host, and the console in a browser."""

import json
import shutil
import tempfile
import threading
import time
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from playwright.sync_api import Request, sync_playwright

from integration.apps.rig import boot_node, kill_node
from integration.console.conftest import follow
from integration.rollouts.releases import NETWORKS, UNPUSHED_IMAGE
from testkit.cluster_rig import Cluster, Daemon
from testkit.console_rig import BROWSER_FLAGS, CHROMIUM, RunningConsole, console
from testkit.forked_cli import shoal
from testkit.images import busybox_archive, saved_image
from testkit.registry import push, serve_registry
from testkit.restic_repository import make_repository
from testkit.waits import WAIT_TIMEOUT

_NEXT_FRAME = "new Promise(requestAnimationFrame)"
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
        self._page.on("request", self._note_request)
        self._page.goto(address)
        self._page.get_by_text("No services yet").wait_for()
        self._cookie = "; ".join(f"{one['name']}={one['value']}" for one in self._page.context.cookies())

    def _note_request(self, request: Request) -> None:
        if request.url.endswith("/shoal/status"):
            self._status_request = request

    def read(self, path: str, *selectors: str) -> list[Indicator]:
        """Open a page, and return the first element for each selector."""

        def read_page() -> list[Indicator]:
            # A page draws its badges at once, and again when it has the cluster's problems.
            follow(self._page, path)
            self._page.evaluate(_NEXT_FRAME)
            self._status_request.response().finished()
            self._page.evaluate(_NEXT_FRAME)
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


class StatusReport(NamedTuple):
    at: float
    exit_code: int
    problems: list[dict[str, Any]]


class SharedStatus:
    """Runs `shoal status` at most once a second, however many cells ask."""

    def __init__(self, manager: Daemon) -> None:
        self._manager, self._lock = manager, threading.Lock()
        self._latest = StatusReport(-inf, 0, [])

    def fetch(self) -> StatusReport:
        """Return the report of a command that started after this call."""
        asked_at = time.monotonic()
        with self._lock:
            if self._latest.at < asked_at:
                time.sleep(max(0, self._latest.at + 1 - time.monotonic()))
                at, done = time.monotonic(), shoal("-H", self._manager.url, "status", "--format", "json")
                self._latest = StatusReport(at, done.returncode, json.loads(done.stdout)["Troubles"])
            return self._latest


class Rig:
    def __init__(self, name: str, workers: int, cleanup: ExitStack) -> None:
        self.directory = directory = Path(tempfile.mkdtemp(prefix="shoal-rollouts-"))
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        self.cluster = cluster = cleanup.enter_context(Cluster(name, directory))
        self.reboot_order, self._boot_id = directory / "reboot", directory / "boot-id"
        self._boot_id.write_text(str(uuid.uuid4()))
        flags = ("--reboot-command", f"touch {self.reboot_order}", "--boot-id-file", str(self._boot_id))
        self.manager = manager = cluster.bring_up(*flags, managers=1, workers=workers)
        for daemon in cluster.daemons.values():
            daemon.flags = flags
        hosts = [daemon.host for daemon in cluster.daemons.values()]
        cleanup.enter_context(serve_registry(hosts, directory / "registry"))
        push(manager.host, saved_image(directory, "app", {"Env": ["PATH=/bin"]}), "app:1")
        manager.import_image(UNPUSHED_IMAGE, busybox_archive(directory), "ENV PATH=/bin")
        self.console = Browser(cleanup.enter_context(console(manager)), cleanup)
        self.client, self.status = cluster.client(), SharedStatus(manager)
        for network in NETWORKS:
            manager.shoal("network", "create", "--driver", "overlay", network)
        self._backup_lock, self._has_repository = threading.Lock(), False

    def add_backup_repository(self) -> None:
        with self._backup_lock:
            if not self._has_repository:
                make_repository(repository := self.directory / "backups", "rollouts")
                self.manager.shoal("secret", "create", "backups", "-", stdin=b"RESTIC_PASSWORD=rollouts\n")
                self.manager.shoal(
                    "swarm", "update", "--backup-repository", str(repository), "--backup-keys", "backups"
                )
                self._has_repository = True

    def reboot(self, daemon: Daemon) -> None:
        """Carry out the reboot that a daemon has ordered by creating `reboot_order`."""
        self.reboot_order.unlink()
        kill_node(self.cluster, daemon)
        self._boot_id.write_text(str(uuid.uuid4()))
        boot_node(self.cluster, daemon)
