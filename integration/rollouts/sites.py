"""Copies of one application that differ only in Shoal's protections, their cluster, and their visitor.

The control has no protections. Its update policy ignores failures, its error rate isn't judged, and it runs
under an alias of runc, because a node doesn't watch the ports of a runtime that it doesn't know.
"""

import json
import os
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from integration.rollouts.observer import NO_RESPONSE
from testkit.api_client import filtered
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import output
from testkit.forked_cli import shoal
from testkit.images import busybox_archive
from testkit.netlab import Host
from testkit.waits import engine_start_lock, wait_until

IMAGE = "localhost/site"
BASE: dict[str, Any] = {"image": IMAGE, "pull_policy": "never", "init": True, "restart": "always"}
CONTROL, DEFAULTS = "control", "defaults"
VISIT_INTERVAL = 1.0
_UNWATCHED_RUNTIME = "unwatched"
_SERVER = r"""
mkdir -p /tmp/cgi-bin
cat >/tmp/cgi-bin/page <<'END'
#!/bin/sh
if $WORK; then status=200; else status=$ERROR; fi
printf 'HTTP/1.1 %s Done\r\nConnection: close\r\nContent-Length: 2\r\n\r\nv%s' $status $VERSION
END
chmod +x /tmp/cgi-bin/page
trap 'exit 0' TERM
httpd -f -p 80 -h /tmp & wait
"""


class Topology(NamedTuple):
    name: str = "shared"
    managers: int = 1
    workers: int = 0
    has_live_restore: bool = False
    entry: str = "m1"
    """The node that gets the commands and the requests."""


@contextmanager
def start_cluster(topology: Topology) -> Iterator[tuple[Cluster, Host]]:
    """Yield a cluster on engines that a test can restart, and a host outside it."""
    settings = {"live-restore": topology.has_live_restore, "runtimes": {_UNWATCHED_RUNTIME: {"path": "runc"}}}
    roles = {f"m{number + 1}": "manager" for number in range(topology.managers)}
    roles |= {f"w{number + 1}": "worker" for number in range(topology.workers)}
    with (
        tempfile.TemporaryDirectory(prefix="sites-", ignore_cleanup_errors=True) as directory,
        Cluster(f"d{topology.name}", Path(directory)) as cluster,
    ):
        archive = busybox_archive(cluster.folder)
        for name, role in roles.items():
            daemon = cluster.add(name)
            (folder := cluster.folder / f"{name}-engine").mkdir()
            (folder / "daemon.json").write_text(json.dumps(settings))
            with engine_start_lock():
                daemon.host_engine = daemon.host.engine(folder)
            daemon.flags = ("--engine", f"unix://{daemon.host_engine.socket}")
            daemon.start().import_image(IMAGE, archive, "ENV PATH=/bin")
            if name == "m1":
                daemon.enter_by_api("init", AdvertiseAddr=daemon.address)
            else:
                cluster.join(daemon, cluster.daemons["m1"], role)
        yield cluster, cluster.client()


class Site(NamedTuple):
    name: str
    variant: str
    """CONTROL, DEFAULTS, or the update order of a project that is deployed with --rollback-on-failure."""
    manager: Daemon

    @property
    def hostname(self) -> str:
        return f"{self.name}.example"

    @property
    def directory(self) -> Path:
        (directory := self.manager.folder.parent / self.name).mkdir(exist_ok=True)
        return directory

    def build_file(self, version: int) -> dict[str, Any]:
        """The page names its version if the command in WORK succeeds, and has the status ERROR otherwise."""
        web = BASE | {
            "command": ["sh", "-c", _SERVER.replace("$", "$$")],
            "environment": {"VERSION": str(version), "WORK": "true", "ERROR": "500"},
            "deploy": {},
            "x-shoal": {"web": [f"{self.hostname}=80"]},
        }
        if self.variant == CONTROL:
            web["runtime"] = _UNWATCHED_RUNTIME
            web["deploy"]["update_config"] = {"failure_action": "continue"}
            web["x-shoal"]["web_error_threshold"] = "off"
        elif self.variant != DEFAULTS:
            web["deploy"]["update_config"] = {"order": self.variant}
        return {"services": {"web": web}}

    def deploy(self, file: dict[str, Any], *, is_release: bool = False) -> str:
        (self.directory / "compose.yaml").write_text(json.dumps(file))
        is_strict = is_release and self.variant not in (CONTROL, DEFAULTS)
        printed = self.run("up", "-d", *(["--rollback-on-failure"] if is_strict else []))
        if self.variant == DEFAULTS:
            policy = self.manager.get(f"/services/{self.name}_web")["Spec"]["UpdateConfig"]
            assert (policy["Order"], policy["FailureAction"]) == ("start-first", "rollback")
        return printed

    def inspect_container(self, service: str) -> dict[str, Any]:
        (task,) = self.manager.wait_running(f"{self.name}_{service}", 1)
        return dict(task["Status"]["ContainerStatus"])

    def wait_for_takeover(self) -> None:
        path = filtered("/tasks", service=[f"{self.name}_web"])
        wait_until(
            lambda: (
                sum(
                    task["Status"]["State"] == "running" and "Reserve" not in task["Shoal"]
                    for task in self.manager.get(path)
                )
                == 1
            ),
            what="the previous version has stopped",
            every=1,
        )

    def run(self, *arguments: str) -> str:
        env = {**os.environ, "HOME": str(self.directory)}
        return output(shoal("-H", self.manager.url, *arguments, env=env, cwd=self.directory))


def run_on_all[T](action: Callable[[Site], T], sites: Sequence[Site]) -> list[T]:
    with ThreadPoolExecutor(len(sites)) as pool:
        return list(pool.map(action, sites))


class Visit(NamedTuple):
    at: float
    responses: list[str]
    """For each site, the version that responded or the failure."""


@contextmanager
def visit(client: Host, sites: Sequence[Site]) -> Iterator[list[Visit]]:
    """Request all sites at the same moments, so that their failures can be compared by number."""
    visits, stop = list[Visit](), threading.Event()

    def request(site: Site) -> str:
        try:
            with client.inside(), closing(HTTPConnection(site.manager.address, timeout=30)) as connection:
                headers = {"Host": site.hostname, "User-Agent": "observer", "Accept": "*/*"}
                connection.request("GET", "/cgi-bin/page", headers=headers)
                response = connection.getresponse()
                body = response.read().decode()
                return body if response.status == 200 else f"status {response.status}"
        except OSError, HTTPException:
            return NO_RESPONSE

    def keep_visiting() -> None:
        # Waiting for slow responses would hide most of an outage.
        pending = deque[tuple[float, list[Future[str]]]]()
        while not stop.wait(VISIT_INTERVAL):
            pending.append((time.monotonic(), [pool.submit(request, site) for site in sites]))
            while pending and all(response.done() for response in pending[0][1]):
                at, responses = pending.popleft()
                visits.append(Visit(at, [response.result() for response in responses]))

    with ThreadPoolExecutor(32 * len(sites)) as pool:
        visitor = pool.submit(keep_visiting)
        try:
            yield visits
        finally:
            stop.set()
            visitor.result()
