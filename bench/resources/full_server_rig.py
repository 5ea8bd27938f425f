"""A server as it looks after years on the internet: one real node with IPv6, many projects and a blocklist.

Each project has its own network, a web service with a hostname and a secret, and a service with a volume. Both
services publish a port. The blocklist has the size and form of CrowdSec's.
"""

import http.client
import itertools
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from ipaddress import IPv4Address
from multiprocessing.pool import ThreadPool
from pathlib import Path

from bench.daemon_costs import use_compiled_modules
from manager.store.snapshot import MAX_AUDIT_RECORDS, MAX_TRACKED_REQUESTS
from node_agent.docker_api.resources.events.event_log import MAX_TASK_EVENTS
from testkit import api_client
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.waits import wait_until

IMAGE = "localhost/full-server:1"
IPV6_ADDRESS, _VISITOR_IPV6_ADDRESS = "fd00:7::1", "fd00:7::9"
WEB_PORTS, DATA_PORTS = 9000, 10000
"""Add a project's number to get its ports."""
BLOCKLIST_SIZE = 15_000
TIMEOUT = 600.0
_PROJECT = """\
services:
  web:
    image: {image}
    init: true
    command: sh -c 'cat /proc/sys/kernel/random/uuid > /tmp/index.html; exec httpd -f -h /tmp'
    environment: {{RELEASE: "{release}"}}
    restart: always
    secrets: [token]
    ports: ["{web_port}:80"]
    x-shoal: {{web: [p{number}.test=80]}}
  data:
    image: {image}
    init: true
    command: nc -ll -p 80 -e /bin/keep-alive
    restart: always
    volumes: ["data:/data"]
    ports: ["{data_port}:80"]
secrets:
  token: {{file: token}}
volumes:
  data:
"""
_KEEP_ALIVE = r"""#!/bin/sh
while read -r line; do
  [ ${#line} -gt 1 ] || printf 'HTTP/1.1 200 OK\r\nContent-Length: 8\r\n\r\n%8d' $$
done
"""
"""Answers every request of a connection with the same process ID."""
_BLOCKLIST = """\
table ip blocklist {
  set banned { type ipv4_addr; flags timeout; elements = { %s }; }
  chain input { type filter hook input priority -10; ip saddr @banned drop; }
  chain forward { type filter hook forward priority -10; ip saddr @banned drop; }
}
"""


class FullServer:
    def __init__(self, cluster: Cluster, flags: Sequence[str]) -> None:
        self._folder = cluster.folder
        self._releases = itertools.count()
        self.projects = self.bans = 0
        self.node, self.visitor = cluster.add("m1"), cluster.client()
        for host, address in ((self.node.host, IPV6_ADDRESS), (self.visitor, _VISITOR_IPV6_ADDRESS)):
            host.run("ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
        self.node.host.run("ip", "route", "replace", "default", "via", self.visitor.address)
        self.node.flags = flags
        self.node.start()
        (script := self._folder / "keep-alive").write_text(_KEEP_ALIVE)
        self.node.import_image(IMAGE, busybox_archive(self._folder, {script.name: script}), "ENV PATH=/bin")
        self.node.enter_by_api("init", AdvertiseAddr=self.node.address)

    def fill(self, projects: int) -> None:
        with ThreadPool(8) as pool:
            pool.map(self.deploy, range(self.projects, projects), chunksize=1)
        self.projects = projects

    def fill_histories(self, share: float = 1) -> None:
        """Write at least this share of the bounded histories of request IDs, audit records and events.

        A removal records two request IDs. Tasks that fit no node have events, but cost the engine nothing.
        """
        for _ in range(round(share * max(MAX_TRACKED_REQUESTS, MAX_AUDIT_RECORDS) / 2)):
            self._request("POST", "/configs/create", {"Name": "filler", "Data": "eA=="})
            self._request("DELETE", "/configs/filler")
        template = {"ContainerSpec": {"Image": IMAGE}, "Placement": {"Constraints": ["node.role==worker"]}}
        spec = {"Name": "filler", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 20}}}
        for _ in range(round(share * MAX_TASK_EVENTS / (2 * 20))):
            self._request("POST", "/services/create", spec)
            wait_until(lambda: len(self.node.tasks("filler", "pending")) == 20, what="the tasks exist")
            self._request("DELETE", "/services/filler")

    def _request(self, method: str, target: str, body: object = None) -> None:
        response = api_client.send_request(self.node, method, target, body)
        if response.status >= 300:
            raise api_client.RequestFailed(f"{method} {target}: {response.status} {response.message}")

    def deploy(self, number: int) -> None:
        """Create a project, or change one variable of its web service."""
        directory = self._folder / f"p{number}"
        directory.mkdir(exist_ok=True)
        (directory / "token").write_text(f"token of {number}")
        ports = {"web_port": WEB_PORTS + number, "data_port": DATA_PORTS + number}
        text = _PROJECT.format(image=IMAGE, number=number, release=next(self._releases), **ports)
        (directory / "compose.yaml").write_text(text)
        self.run_project_command(number, "up", "-d")
        wait_until(lambda: self.fetch_page(number), what=f"p{number} answers", seconds=TIMEOUT)

    def run_project_command(self, number: int, *arguments: str) -> None:
        """Use the client from the daemon's source tree."""
        shoal = (sys.executable, "-P", "-m", "shoal.cli.main", "-H", self.node.url)
        file = self._folder / f"p{number}" / "compose.yaml"
        environment = {**os.environ, "PYTHONPATH": str(self.node.source)}
        run((*shoal, "project", "--file", str(file), *arguments), env=environment, timeout=TIMEOUT)

    def fetch_page(self, number: int) -> bytes:
        """Return the page on a project's web port, which differs for each task, or nothing."""
        connection = http.client.HTTPConnection(self.node.address, WEB_PORTS + number, timeout=0.25)
        try:
            with self.visitor.inside(), closing(connection):
                connection.request("GET", "/")
                return connection.getresponse().read()
        except OSError, http.client.HTTPException:
            return b""

    def crash(self, number: int) -> float:
        """Kill the process of a project's web task, and return the seconds until its replacement answers."""
        before = wait_until(lambda: self.fetch_page(number), what=f"p{number} answers")
        (task,) = self.node.wait_running(f"p{number}_web", 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        details = api_client.get(self.node.engine_socket, f"/containers/{container}/json")
        assert details["State"]["Pid"], f"the task of p{number} has already ended"
        start = time.monotonic()
        os.kill(details["State"]["Pid"], signal.SIGKILL)
        while self.fetch_page(number) in (b"", before):  # `wait_until` backs off, which would blur the time.
            if time.monotonic() - start > TIMEOUT:
                raise TimeoutError(f"the task of p{number} was not replaced")
            time.sleep(0.02)
        return time.monotonic() - start

    @contextmanager
    def banning(self) -> Iterator[None]:
        """Load the blocklist, and add an address to it every second."""
        elements = (f"{IPv4Address('100.64.0.1') + 97 * index} timeout 4h" for index in itertools.count())
        file, stop = self._folder / "blocklist.nft", threading.Event()
        file.write_text(_BLOCKLIST % ", ".join(itertools.islice(elements, BLOCKLIST_SIZE)))
        self.node.host.run("nft", "-f", str(file))

        def ban() -> None:
            due = time.monotonic()
            while not stop.wait((due := due + 1) - time.monotonic()):
                self.node.host.run("nft", f"add element ip blocklist banned {{ {next(elements)} }}")
                self.bans += 1

        with ThreadPool(1) as pool:
            result = pool.apply_async(ban)
            try:
                yield
            finally:
                stop.set()
            result.get()
        self.node.host.run("nft", "delete table ip blocklist")


@contextmanager
def start_server(*flags: str, source: Path = REPOSITORY) -> Iterator[FullServer]:
    """Yield a server without projects. `flags` are the daemon's."""
    use_compiled_modules()
    with (
        tempfile.TemporaryDirectory(prefix="fs-", ignore_cleanup_errors=True) as directory,
        Cluster("full", Path(directory), source=source) as cluster,
    ):
        yield FullServer(cluster, flags)
