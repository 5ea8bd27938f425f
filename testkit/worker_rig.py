"""A real dockerd for worker tests, in a dedicated network namespace and with a small test image.

It is isolated from the host's engine, and all of its processes are stopped with it.
"""

import asyncio
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from testkit.images import busybox_archive
from testkit.leftovers import mounts_under, remove_engine
from testkit.netlab import Host, Lab
from testkit.waits import wait_until
from worker.engines.launcher import EngineLauncher

IMAGE = "shoal-test:1"


class DockerdRig:
    """A running dockerd, with helpers for the Docker CLI."""

    def __init__(self, launcher: EngineLauncher, directory: Path, host: Host) -> None:
        self.launcher = launcher
        self.folder = directory
        self.host = host
        self.address = launcher.address

    def docker(self, *arguments: str, check: bool = True) -> str:
        """Run a Docker CLI command and return its output."""
        result = subprocess.run(
            ["docker", "-H", self.address, *arguments],
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )
        if check and result.returncode:
            raise AssertionError(f"docker {' '.join(arguments)}: {result.stderr or result.stdout}")
        return (result.stdout + result.stderr).strip()

    def remove_containers(self) -> None:
        """Remove all containers.

        Retries, because the engine rejects the request for a container whose removal is already in progress.
        """

        def try_remove_all() -> bool:
            if ids := self.docker("ps", "-aq").split():
                self.docker("rm", "-f", "-v", *ids, check=False)
            return not ids

        wait_until(try_remove_all, what="all containers are removed")


@contextmanager
def dockerd(tag: str, *, settings: Mapping[str, object] = {}) -> Iterator[DockerdRig]:
    """Start dockerd with the test image loaded, and clean up on exit."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-rig-"))
    with Lab(tag) as lab:
        host = lab.host("engine", "10.93.1.1/24")
        launcher = EngineLauncher(
            state=directory / "state",
            runtime=directory / "run",
            clock=SystemClock(),
            rng=Random(1),
            command=host.command("dockerd"),
            settings=settings,
        )
        rig = DockerdRig(launcher, directory, host)
        try:
            asyncio.run(start_engine(launcher))
            rig.docker("import", "-c", "ENV PATH=/bin", str(busybox_archive(directory)), IMAGE)
            yield rig
        finally:
            remove_engine(directory / "run", directory)


def unmount_below(directory: Path) -> None:
    """Unmount everything under `directory`. A killed dockerd leaves its data root bind-mounted on itself."""
    for mount in mounts_under(directory):
        subprocess.run(["umount", mount], check=False, capture_output=True)


async def start_engine(launcher: EngineLauncher) -> None:
    """Start the engine and wait until it is ready. The engine outlives the calling event loop."""
    async with background(launcher.run):
        await launcher.wait_ready()
