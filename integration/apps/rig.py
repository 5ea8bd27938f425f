"""A three-node cluster, a registry with the application images, and Compose projects to run on them."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from integration.apps.image_builder import build_images, read_tagged_name
from testkit import leftovers
from testkit.cluster_rig import REPOSITORY, SHOALD, Cluster, Daemon
from testkit.commands import output
from testkit.netlab import Host, engine_skip_reason, run_parallel
from testkit.registry import REGISTRY, push, serve_registry
from testkit.waits import wait_until

SHOAL = str(Path(sys.executable).with_name("shoal"))
COMPOSE = REPOSITORY / ".engines" / "compose" / "bin" / "docker-compose"
BUILDX = REPOSITORY / ".engines" / "buildx" / "bin" / "docker-buildx"


@dataclass(frozen=True)
class Project:
    """A project directory, and the program that runs it: `shoal project` or `docker compose`."""

    directory: Path
    host: Host
    program: tuple[str, ...]

    def write(self, text: str, name: str = "compose.yaml") -> None:
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def run(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command as a user's script does: in a new process, with pipes."""
        config = self.directory.with_name(f"{self.directory.name}-docker-config")
        if not config.exists():
            (config / "cli-plugins").mkdir(parents=True)
            (config / "cli-plugins" / BUILDX.name).symlink_to(BUILDX)
        return subprocess.run(
            self.host.command(*self.program, *arguments),
            cwd=self.directory,
            env={**os.environ, "REGISTRY": REGISTRY, "DOCKER_CONFIG": str(config)},
            input=stdin,
            capture_output=True,
            timeout=400,
            check=False,
        )

    def check(self, *arguments: str, stdin: bytes = b"") -> str:
        """Run a command that must succeed, and return its output."""
        return output(self.run(*arguments, stdin=stdin))

    def exec(self, service: str, *command: str) -> str:
        return self.check("exec", "-T", service, *command)


@dataclass(frozen=True)
class Rig:
    cluster: Cluster
    outside: Host
    """A host on the same network that is not a node."""

    @property
    def manager(self) -> Daemon:
        return self.cluster.daemons["m1"]

    @contextmanager
    def open_project(self, directory: Path) -> Iterator[Project]:
        """Yield a project on the cluster, and remove it with its data afterwards."""
        directory.mkdir(parents=True, exist_ok=True)
        project = Project(directory, self.manager.host, (SHOAL, "-H", self.manager.url, "project"))
        try:
            yield project
        finally:
            project.run("down", "--volumes", "--remove-orphans", "--yes")

    def request(self, port: int, path: str, body: str | None = None, *, node: str = "m1") -> tuple[int, str]:
        """Send a GET request to a published port, or a POST request if there is a body."""
        connection = HTTPConnection(self.cluster.daemons[node].address, port, timeout=120)
        try:
            with self.outside.inside():
                connection.connect()
            headers = {} if body is None else {"Content-Type": "application/x-www-form-urlencoded"}
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except HTTPException as error:
            raise ConnectionError(error) from error
        finally:
            connection.close()

    def fetch(self, port: int, path: str, *, node: str = "m1") -> str:
        """Repeat a GET request until it succeeds, and return the response body."""

        def attempt() -> tuple[str]:
            status, text = self.request(port, path, node=node)
            if status != 200:
                raise ValueError(f"status {status}: {text[:500]}")
            return (text,)

        return wait_until(attempt, what=f"GET {path} on port {port} succeeds")[0]


@contextmanager
def start_rig(
    tag: str,
    directory: Path,
    images: Sequence[str],
    *,
    managers: int = 1,
    workers: int = 2,
    flags: Sequence[str] = (),
    program: Sequence[str] = SHOALD,
) -> Iterator[Rig]:
    """Start nodes without images. Projects find the images under `${REGISTRY}`."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    archives = build_images(images)
    with Cluster(tag, directory, network="10.97.0", program=program) as cluster:
        cluster.bring_up(*flags, managers=managers, workers=workers)
        outside = cluster.client()
        with serve_registry(list(cluster.lab.hosts.values()), directory / "registry"):
            run_parallel(lambda name: push(outside, archives[name], read_tagged_name(name)), images)
            yield Rig(cluster, outside)


def kill_node(cluster: Cluster, daemon: Daemon) -> None:
    """Cut a node's power. It leaves the network first, so that no peer sees a connection close."""
    cluster.lab.unplug(daemon.name)
    runtime, data = daemon.folder / "run", daemon.folder / "data"
    daemon.kill()
    leftovers.terminate_all(leftovers.find_processes(runtime, data), by=(signal.SIGKILL,))
    leftovers.delete_runc_containers(runtime)
    if mounts := leftovers.mounts_under(daemon.folder):
        subprocess.run(("umount", "-l", *mounts), capture_output=True, check=False)
    shutil.rmtree(runtime)


def boot_node(cluster: Cluster, daemon: Daemon) -> None:
    cluster.lab.plug(daemon.name)
    daemon.start()
