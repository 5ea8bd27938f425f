"""Follows browsers through a replica that turns unready, and slow requests through a release.

Both applications run on the worker, so that one proxy is on their node and one is not.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from typing import Any

from integration.rollouts.entry_points import FILE, SUCCESS, Up
from integration.rollouts.observer import Observer, get_propagation_time, open_browsers
from integration.rollouts.releases import SLOW_SECONDS, Release, Version
from integration.rollouts.rig import Rig
from testkit.waits import WAIT_TIMEOUT, wait_until


class _UpOnWorker(Up):
    replicas = 1

    def deploy(self, version: Version) -> int:
        deploy: dict[str, Any] = {
            "replicas": self.replicas,
            "placement": {"constraints": ["node.role==worker"]},
        }
        (self.directory / FILE).write_text(version.render_file(is_project=True, deploy=deploy))
        return self.run("up", "-d")


@contextmanager
def _visit(rig: Rig, app: str, *, replicas: int) -> Iterator[tuple[Up, Observer]]:
    with ExitStack() as cleanup:
        entry = _UpOnWorker(rig, app, Release(works=True, has_readiness_check=replicas > 1), cleanup)
        entry.replicas = replicas
        cleanup.callback(entry.remove)
        entry.prepare()
        time.sleep(get_propagation_time())
        browsers = cleanup.enter_context(open_browsers(rig.client, entry.addresses, entry.new.hostname))
        yield entry, Observer(browsers, browsers)
        assert not browsers.failures, browsers.failures


def check_unready_replica(rig: Rig) -> None:
    """A replica gets no request while it is unready, and its share again afterwards."""
    with _visit(rig, "unready", replicas=2) as (entry, observer):

        def wait_for_both_tasks() -> set[str]:
            start = time.monotonic()
            wait_until(lambda: len(observer.get_browser_tasks(start)) == 2, what="both answer", every=0.5)
            return observer.get_browser_tasks(start)

        def run_in(slot: int, script: str) -> str:
            return entry.query("exec", f"{entry.service}.{slot}", "sh", "-c", script).stdout.decode().strip()

        tasks = wait_for_both_tasks()
        for slot in (1, 2):  # the proxy's idle connection may lead to either
            unready = run_in(slot, "rm /tmp/ready; cat /tmp/task")
            assert unready in tasks
            wait_until(
                lambda: not all(task["Shoal"]["Ready"] for task in rig.manager.tasks(entry.service)),
                what="the replica is reported as unready",
                every=2,
            )
            seen = observer.watch_browsers(time.monotonic() + get_propagation_time())
            assert seen == tasks - {unready}, f"{seen} answered while {unready} was unready"
            run_in(slot, "touch /tmp/ready")
            assert wait_for_both_tasks() == tasks


def check_slow_requests(rig: Rig) -> None:
    """The old task exits on SIGTERM. It must finish what the other node has sent, and get nothing new."""
    with _visit(rig, "slow", replicas=1) as (entry, observer), ThreadPoolExecutor(2 * SLOW_SECONDS) as pool:

        def post() -> int:
            with (
                rig.client.inside(),
                closing(HTTPConnection(rig.manager.address, timeout=WAIT_TIMEOUT)) as client,
            ):
                client.request("POST", "/slow", headers={"Host": entry.new.hostname})
                return client.getresponse().status

        old_tasks = wait_until(lambda: observer.get_browser_tasks(0), what="the first version answers")
        posts, release = [], pool.submit(entry.roll_out)
        while not release.done() and entry.new.response not in observer.get_responses(0):
            posts.append(pool.submit(post))
            time.sleep(1)
        assert release.result() == SUCCESS
        seen = observer.watch_browsers(time.monotonic() + get_propagation_time())
        statuses = [response.result() for response in posts]
        assert set(statuses) == {200}, f"slow requests got {statuses}"
        assert seen.isdisjoint(old_tasks), "the old task answered after the release"


CHECKS = {"unready_replica": check_unready_replica, "slow_requests": check_slow_requests}
