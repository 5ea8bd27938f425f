"""Runs the Podman API service on a lab host, using the build unpacked by `packaging/engines.sh podman`.

    with Podman(host, directory) as engine:
        engine.start()
        daemon.start("--engine", engine.address)

All instances on a machine share dynamic IP leases, because Podman always stores them in /run/containers.
"""

import os
import shutil
import subprocess
import tempfile
from contextlib import suppress
from pathlib import Path
from types import TracebackType

from testkit.api_client import get, send_request
from testkit.cluster_rig import REPOSITORY
from testkit.leftovers import find_processes, mounts_under, terminate_all
from testkit.netlab import Host, terminate_process
from testkit.waits import wait_until

_REGISTRIES = 'unqualified-search-registries = ["docker.io"]\n'
UNPACKED = REPOSITORY / ".engines" / "podman"
_SETTINGS = """
[containers]
default_ulimits = ["nofile=20000:20000", "nproc=32768:32768"]
[network]
network_backend = "{backend}"
network_config_dir = "{folder}/networks"
cni_plugin_dirs = ["{root}/usr/lib/cni"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
tmp_dir = "{folder}/tmp"
conmon_path = ["{root}/usr/bin/conmon"]
conmon_env_vars = ["PATH={path}", "LD_LIBRARY_PATH={root}/usr/lib/x86_64-linux-gnu"]
helper_binaries_dir = ["{root}/usr/lib/podman"]
init_path = "/usr/bin/tini-static"
"""


def podman_skip_reason() -> str:
    """Return why Podman is unavailable, or an empty string if it is available."""
    return (
        "" if UNPACKED.exists() else "Podman is not unpacked: `make engines` does it, or says why it cannot"
    )


class Podman:
    """A Podman service with isolated storage, configuration and state."""

    def __init__(
        self, host: Host, folder: Path, *, root: Path = UNPACKED / "root", backend: str = "netavark"
    ) -> None:
        """`root` is the Podman installation directory. `backend` is the network backend, `netavark` or `cni`."""
        self._host = host
        self._root = root
        self._backend = backend
        self.folder = folder
        self._socket_dir = Path(tempfile.mkdtemp(prefix="pod-"))
        """Separate directory, because Unix socket paths have a length limit."""
        self.socket = self._socket_dir / "podman.sock"
        self.address = f"unix://{self.socket}"
        self._service: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Podman:
        self._configure()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Stop the service and its containers, whose `conmon` processes are found by the paths in their
        command lines.
        """
        if self._service is not None and self._service.poll() is None:
            with suppress(OSError):
                for container in self.containers():
                    send_request(self.socket, "DELETE", f"/containers/{container}?force=1")
        self.stop()
        terminate_all(find_processes(self.folder))
        for mount in mounts_under(self.folder):
            subprocess.run(("umount", "-l", mount), capture_output=True, check=False)
        for directory in (self._socket_dir, self.folder):
            shutil.rmtree(directory, ignore_errors=True)

    def _configure(self) -> None:
        config_dir = self.folder / "home" / ".config" / "containers"
        config_dir.mkdir(parents=True)
        (config_dir / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
        settings = _SETTINGS.format(
            root=self._root, folder=self.folder, backend=self._backend, path=os.environ["PATH"]
        )
        (self.folder / "containers.conf").write_text(settings)
        storage = (
            f'[storage]\ndriver = "overlay"\ngraphroot = "{self.folder}/storage"\nrunroot = '
            f'"{self.folder}/run"\n'
        )
        (self.folder / "storage.conf").write_text(storage)
        (self.folder / "registries.conf").write_text(_REGISTRIES)

    def start(self) -> None:
        """Start the service. Containers from a previous start keep running."""
        environment = {
            **os.environ,
            "HOME": str(self.folder / "home"),
            "CONTAINERS_CONF": str(self.folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(self.folder / "storage.conf"),
            "CONTAINERS_REGISTRIES_CONF": str(self.folder / "registries.conf"),
            "LD_LIBRARY_PATH": f"{self._root}/usr/lib/x86_64-linux-gnu",
        }
        service = (str(self._root / "usr/bin/podman"), "system", "service", "--time=0", self.address)
        self._service = self._host.start(*service, log=self.folder / "log", env=environment)
        wait_until(self._is_ready, what="podman answers")

    def _is_ready(self) -> bool:
        if self._service is None or self._service.poll() is not None:
            raise RuntimeError(f"podman ended: {(self.folder / 'log').read_text()[-2000:]}")
        return send_request(self.socket, "GET", "/_ping").status == 200

    def containers(self) -> list[str]:
        """Return the IDs of all containers, including stopped ones."""
        return [container["Id"] for container in get(self.socket, "/containers/json?all=1")]

    def kill(self) -> None:
        """Kill the service with SIGKILL."""
        assert self._service is not None
        self._service.kill()
        self._service.wait()

    def stop(self) -> None:
        if self._service is not None:
            terminate_process(self._service, 30)
            self._service = None
