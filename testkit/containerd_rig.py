"""Runs an isolated containerd for a test, with dedicated directories, namespace and image.

It shares nothing with the host's containerd, and everything it starts is cleaned up.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from uuid import uuid4

import pytest

from testkit.images import saved_image
from testkit.leftovers import delete_runc_containers, mounts_under
from testkit.privileges import privilege_skip_reason
from testkit.waits import is_listening, wait_until
from worker.engines.containerd.client import MIN_CONTAINERD_VERSION, ContainerdClient, parse_version
from worker.engines.containerd.messages import (
    KILL,
    LIST_CONTAINERS,
    LIST_TASKS,
    Empty,
    KillRequest,
    ListRequest,
)
from worker.engines.containerd.networks import netns_name
from worker.engines.containerd.transfer import TransferService
from worker.interfaces import EngineError

REPOSITORY = Path(__file__).parent.parent
IMAGE = "shoal-test:1"
_CONFIG = """version = {version}
root = "{folder}/root"
state = "{folder}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images", "io.containerd.cri.v1.runtime"]
[grpc]
address = "{folder}/containerd.sock"
[ttrpc]
address = "{folder}/containerd.sock.ttrpc"
[debug]
level = "info"
"""


def find_containerd() -> tuple[str, tuple[int, ...]]:
    """Return a PATH that contains a supported containerd, and that containerd's version.

    Prefers the installed binary, then one unpacked by `make engines`.
    """
    return _search_containerd(os.environ["PATH"])


@cache
def _search_containerd(base_path: str) -> tuple[str, tuple[int, ...]]:
    for directory in (
        "",
        *(str(bin_dir) for bin_dir in sorted((REPOSITORY / ".engines").glob("*/bin"), reverse=True)),
    ):
        path = f"{directory}:{base_path}" if directory else base_path
        if (executable := shutil.which("containerd", path=path)) is not None:
            version_fields = subprocess.run(
                [executable, "--version"], capture_output=True, text=True, check=False
            ).stdout.split()
            if len(version_fields) > 2 and parse_version(version_fields[2]) >= MIN_CONTAINERD_VERSION:
                return path, parse_version(version_fields[2])
    return "", ()


def containerd_skip_reason() -> str:
    if reason := privilege_skip_reason():
        return reason
    return "" if find_containerd()[0] else "needs containerd 1.7 or newer: `make engines` unpacks one"


needs_containerd = pytest.mark.skipif(
    bool(containerd_skip_reason()), reason=containerd_skip_reason() or "containerd can be started"
)


class Containerd:
    """A containerd process that can be killed, suspended and restarted."""

    def __init__(self, folder: Path, inside: Sequence[str], *, namespace: str = "") -> None:
        """`inside` is a command prefix that enters the target network namespace."""
        self.folder = folder
        self._command_prefix = inside
        self.runc = folder / "run" / "runc"
        self.socket = folder / "containerd.sock"
        self.namespace = namespace or f"shoal-{uuid4().hex[:12]}"
        self._path, version = find_containerd()
        self.version = version
        self._config = folder / "config.toml"
        self._config.write_text(_CONFIG.format(version=2 if version < (2, 0) else 3, folder=folder))
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with (self.folder / "log").open("ab") as log:
            environment = {**os.environ, "PATH": self._path}
            executable = shutil.which("containerd", path=self._path) or "containerd"
            command = (*self._command_prefix, executable, "--config", str(self._config))
            self._process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        wait_until(lambda: is_listening(str(self.socket)), what="containerd listens")

    def signal(self, signum: int) -> None:
        assert self._process is not None
        self._process.send_signal(signum)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        assert self._process is not None
        self._process.wait()

    def ctr(self, *arguments: str) -> str:
        """Run the matching version of `ctr` and return its output."""
        executable = shutil.which("ctr", path=self._path) or "ctr"
        command = (executable, "--address", str(self.socket), "--namespace", self.namespace, *arguments)
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    def shims(self) -> dict[str, int]:
        """Return shim PIDs, keyed by container ID."""
        pids = {}
        for entry in Path("/proc").iterdir():
            if entry.name.isdecimal():
                try:
                    argv = (entry / "cmdline").read_bytes().decode().split("\0")
                except OSError:
                    continue
                if str(self.socket) in argv and "-id" in argv:
                    pids[argv[argv.index("-id") + 1]] = int(entry.name)
        return pids

    def reboot(self) -> None:
        """Simulate a host reboot: kill all processes, delete volatile state and restart containerd."""
        self.kill()
        self._kill_containers()
        for mount in mounts_under(self.folder):
            subprocess.run(["umount", "-l", mount], check=False, capture_output=True)
        shutil.rmtree(self.folder / "state")
        shutil.rmtree(self.folder / "run")
        self.start()

    def _kill_containers(self) -> None:
        """Delete the containers with runc and kill their shims."""
        delete_runc_containers(self.folder)
        for pid in self.shims().values():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def clean(self, containers: Iterable[str] | None = None) -> None:
        """Tear everything down, including containers leaked by a failed test or a daemon.

        `containers` lists the container IDs. If omitted, they are queried from containerd.
        """
        if containers is None:
            is_running = self._process is not None and self._process.poll() is None
            containers = asyncio.run(kill_tasks(self)) if is_running else ()
        for container_id in containers:
            subprocess.run(
                ["ip", "netns", "delete", netns_name(container_id)], check=False, capture_output=True
            )
        self._kill_containers()
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()
            self._process.wait()
        for mount in mounts_under(self.folder):
            subprocess.run(["umount", "-l", mount], check=False, capture_output=True)
        shutil.rmtree(self.folder, ignore_errors=True)


@contextmanager
def isolated_containerd(
    inside: Sequence[str] = ("unshare", "--net"), *, folder: Path | None = None, namespace: str = ""
) -> Iterator[Containerd]:
    """Run a containerd for the duration of the block.

    By default it runs in a new network namespace and cannot reach any registry.
    """
    containerd = Containerd(folder or Path(tempfile.mkdtemp(prefix="shoal-cd-")), inside, namespace=namespace)
    try:
        containerd.start()
        yield containerd
    except BaseException:
        sys.stderr.write((containerd.folder / "log").read_text(errors="replace")[-4000:])
        raise
    finally:
        containerd.clean()


async def kill_tasks(containerd: Containerd) -> list[str]:
    """Kill all running tasks and return the IDs of all containers."""
    client = ContainerdClient(containerd.socket, namespace=containerd.namespace)
    try:
        for process in (await client.call(LIST_TASKS, Empty())).tasks:
            with suppress(EngineError):  # already exited
                await client.call(KILL, KillRequest(container_id=process.id, signal=signal.SIGKILL))
        return [container.id for container in (await client.call(LIST_CONTAINERS, ListRequest())).containers]
    except EngineError:
        return []  # containerd is unresponsive
    finally:
        await client.close()


def generate_id() -> str:
    """Return a random ID in the format of a container ID."""
    return uuid4().hex * 2


async def load_image(containerd: Containerd) -> None:
    """Load IMAGE from an archive in `docker save` format."""

    async def archive() -> AsyncIterator[bytes]:
        yield saved_image(containerd.folder, IMAGE, {"Env": ["PATH=/bin"], "Cmd": ["sh"]}).read_bytes()

    client = ContainerdClient(containerd.socket, namespace=containerd.namespace)
    await TransferService(client, generate_name=generate_id, snapshotter="overlayfs").load(
        archive(), prefix="loaded"
    )
    await client.close()
