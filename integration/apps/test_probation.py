"""With the tutorial's files and a reserve, a release that fails late undoes itself, and a good one stays.

The tutorial's application gets a page that names its version, and exits whenever it can't reach its database.
The verdicts come from an observer outside the cluster, which requests that page.
"""

import os
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from integration.apps.rig import Rig, boot_node, kill_node, start_rig
from integration.rollouts.judge import ROLLBACK_SECONDS
from integration.rollouts.observer import Observer
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.commands import output
from testkit.forked_cli import shoal
from testkit.registry import REGISTRY
from testkit.traffic import Traffic
from testkit.transcripts import extract_page
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1800)]

SUBSTITUTIONS = {
    "python:3.15": f"{REGISTRY}/python:3.11",
    "postgres:15": f"{REGISTRY}/postgres:15",
    "pip install flask gunicorn psycopg2-binary": "python -c 'import flask, gunicorn, psycopg2'",
}
ADDITIONS = """
import signal, threading

def crash():
    os._exit(3)  # gunicorn exits too, instead of replacing the worker

def shut_down():
    os.kill(os.getppid(), signal.SIGQUIT)

def start_timer(seconds, function):
    timer = threading.Timer(seconds, function)
    timer.daemon = True
    timer.start()

def require_database(known_start=None):
    try:
        connection = psycopg2.connect(os.environ["DATABASE_URL"], connect_timeout=3, tcp_user_timeout=3000)
        cursor = connection.cursor()
        cursor.execute("SELECT pg_postmaster_start_time()")
        start = cursor.fetchone()
        connection.close()
    except psycopg2.Error:
        crash()
    if known_start not in (None, start):  # a restart can fit between two checks
        crash()
    start_timer(0.5, lambda: require_database(start))

require_database()
app.get("/")(lambda: "{version}")
"""
WRAPPER = 'CMD ["sh", "-c", "gunicorn --bind 0.0.0.0:8000 app:app; sleep 9999"]\n'
"""The container outlives its server, as it does under a wrapper script."""
LATE_FAILURES = {
    # The function that the application calls after a while, and an addition to the Dockerfile.
    "crashes": ("crash", ""),
    "keeps_exiting": ("shut_down", ""),
    "stops_listening": ("shut_down", WRAPPER),
}
LIFETIME = 25
"""Longer than `up` waits for the monitor period and for the first responses."""
OUTAGE = 40
"""Seconds without the database's node. A release that crashed for this long by itself would be rolled back."""


class Site:
    def __init__(self, rig: Rig, directory: Path, observer: Observer) -> None:
        self.rig, self.observer, self._directory = rig, observer, directory
        extract_page("tutorial.md", directory, SUBSTITUTIONS)
        (directory / ".env").write_text("DB_PASSWORD=tutorial\n")
        file = directory / "compose.yaml"
        file.write_text(file.read_text().replace("x-shoal:", "x-shoal:\n      update_reserve: true", 1))
        self._originals = {name: (directory / name).read_text() for name in ("app.py", "Dockerfile")}
        self._numbers = count(1)

    def run(self, *arguments: str) -> str:
        env = {**os.environ, "HOME": str(self._directory.parent)}
        return output(
            shoal("-H", self.rig.manager.url, *arguments, env=env, cwd=self._directory, timeout=600)
        )

    def release(self, code: str = "", dockerfile: str = "") -> str:
        """Deploy the next version, and return its name."""
        version = f"v{next(self._numbers)}"
        additions = {"app.py": ADDITIONS.format(version=version) + code, "Dockerfile": dockerfile}
        for name, text in self._originals.items():
            (self._directory / name).write_text(text + additions[name])
        self.run("up", "-d")
        return version

    def wait_for(self, version: str) -> None:
        """Wait until only this version has responded for a few seconds."""
        wait_until(
            lambda: self.observer.get_responses(time.monotonic() - 3) == {version},
            what=f"{version} responds",
            every=0.5,
        )

    def list_web_tasks(self) -> set[str]:
        return {task["ID"] for task in self.rig.manager.tasks("guestbook_web")}


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    """A manager, and a worker that runs the database."""
    with (
        tempfile.TemporaryDirectory(prefix="apps-", ignore_cleanup_errors=True) as name,
        start_rig("late", Path(name), ("python", "postgres"), workers=1) as rig,
        Traffic(
            rig.outside,
            [rig.manager.address],
            port=80,
            host_name="app.example.org",
            keep_alive_clients=0,
            pause=0.25,
        ) as traffic,
    ):
        (directory := Path(name) / "app").mkdir()
        site = Site(rig, directory, Observer(traffic))
        site.run("node", "update", "--availability", "pause", "m1")
        site.run("up", "-d", "db")
        site.run("node", "update", "--availability", "active", "m1")
        yield site
        start = traffic.samples[0].at
        print(*(f"{at - start:6.1f} {text}" for at, text in sorted(site.observer.describe())), sep="\n")


@pytest.mark.parametrize("failure", LATE_FAILURES)
def test_release_that_fails_during_probation_is_rolled_back(
    site: Site, failure: str, capsys: pytest.CaptureFixture[str]
) -> None:
    function, dockerfile = LATE_FAILURES[failure]
    site.wait_for(good := site.release())
    started_at = time.monotonic()
    bad = site.release(f"start_timer({LIFETIME}, {function})\n", dockerfile)
    broke_at = wait_until(
        lambda: site.observer.find_breakdown(bad, started_at), what="the release fails", every=1
    )
    wait_until(
        lambda: site.rig.manager.get("/services/guestbook_web")["UpdateStatus"]["State"].startswith(
            "rollback"
        ),
        what="the release is rolled back",
        seconds=2 * ROLLBACK_SECONDS,
        every=1,
    )
    site.wait_for(good)
    assert site.observer.watch(time.monotonic()) == {good}
    seconds = site.observer.find_steady_time({good}, broke_at) - broke_at
    with capsys.disabled():
        print(f"\n{failure}: rolled back {seconds:.0f} s after it broke")
    assert seconds < ROLLBACK_SECONDS


def restart_database(site: Site) -> None:
    """This comes so soon after `up` that the release is still on probation."""
    site.run("project", "restart", "db")


def let_database_exit(site: Site) -> None:
    """Shoal isn't told about this restart."""
    (task,) = site.rig.manager.tasks("guestbook_db")
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    site.rig.cluster.daemons["w1"].kill_container(container)


def lose_database_node(site: Site) -> None:
    cluster = site.rig.cluster
    kill_node(cluster, cluster.daemons["w1"])
    time.sleep(OUTAGE)
    boot_node(cluster, cluster.daemons["w1"])


@pytest.mark.parametrize("count", [3, pytest.param(20, marks=pytest.mark.nightly)])
def test_good_releases_are_not_rolled_back(site: Site, count: int) -> None:
    incidents = {count // 3: restart_database, count * 2 // 3: let_database_exit, count: lose_database_node}
    for number in range(1, count + 1):
        version = site.release()
        if incident := incidents.get(number):
            before = site.list_web_tasks()
            incident(site)
            wait_until(lambda old=before: not old & site.list_web_tasks(), what="the application has exited")
            wait_until(site.list_web_tasks, what="the application runs again", seconds=180)
            update = site.rig.manager.get("/services/guestbook_web")["UpdateStatus"]
            assert not update["State"].startswith("rollback"), (incident.__name__, update)
        site.wait_for(version)
        wait_until(lambda: site.run("stack", "status", "guestbook"), what="the stack is healthy", every=1)
    # The next release ended each of the other probations.
    start = time.monotonic()
    time.sleep(PROBATION_PERIOD + 5)
    assert site.observer.get_responses(start) == {version}
    assert "failed" not in site.run("stack", "history", "--format", "{{.State}}", "guestbook").split()[:count]
    site.run("stack", "status", "guestbook")
