"""Multi-host network lab for tests and the demo: network namespaces on a bridge, each with an optional
dockerd.

    with Lab("vip") as lab:
        host = lab.host("one", "10.99.0.1/24")
        engine = host.engine(directory)

All namespaces, including the bridge's, are named `shoal-<tag>-<pid>-*`, so concurrent runs are isolated from
each other and from the machine's network. On exit, the lab removes its processes (by recorded PID), engine
mounts and directories, and namespaces.
"""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from shoal_common.kernel.netns import enter_netns
from testkit.api_client import get, import_image, send_request
from testkit.certificates import trusted_authority
from testkit.engine_choice import is_containerd, skip_without_dockerd
from testkit.forked_daemon import Forked
from testkit.images import busybox_archive
from testkit.leftovers import remove_engine, terminate_all
from testkit.privileges import privilege_skip_reason
from testkit.slow_link import LinkQuality, SlowLink
from testkit.waits import wait_until
from worker.data_plane.kernel import tap
from worker.engines.private_containerd import PrivateContainerd, host_has_containerd

IMAGE = "shoal-lab"
"""Name of the busybox-only image created by `Engine.import_image`."""


def lab_skip_reason() -> str:
    """Return why the lab cannot run on this machine, or an empty string if it can."""
    if reason := privilege_skip_reason():
        return reason
    missing = [tool for tool in ("ip", "nsenter", "nft") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else ""


def engine_skip_reason() -> str:
    if reason := lab_skip_reason():
        return reason
    engine = "containerd" if is_containerd() else "dockerd"
    missing = [tool for tool in (engine, "docker", "busybox") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else ""


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


def run_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Apply a function to the items in parallel threads, and return the results in order.

    If any call fails, the first error is raised once the running calls have finished.
    """
    with ThreadPoolExecutor(max_workers=16) as pool:
        return list(pool.map(function, items))


def namespace_prefix(tag: str) -> str:
    """Return the name prefix of this process's namespaces."""
    return f"shoal-{tag}-{os.getpid()}"


def find_stale_namespaces(tag: str) -> Sequence[str]:
    """Return the namespaces `<tag>-<pid>` and `<tag>-<pid>-*` whose owner process no longer exists."""
    directory = Path("/run/netns")
    names = (path.name for path in directory.glob(f"{tag}-*")) if directory.is_dir() else ()
    owners = ((name, name.removeprefix(f"{tag}-").split("-", 1)[0]) for name in names)
    return [name for name, pid in owners if pid.isdecimal() and not Path(f"/proc/{pid}").exists()]


class Lab:
    """A virtual switch and its hosts."""

    def __init__(self, tag: str) -> None:
        self._tag = f"shoal-{tag}"
        self._prefix = namespace_prefix(tag)
        self._switch = f"{self._prefix}-net"
        self.hosts: dict[str, Host] = {}
        self._links: dict[str, SlowLink] = {}

    def __enter__(self) -> Lab:
        self.create()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def create(self) -> None:
        """Create the switch, or skip the test on a machine that cannot."""
        if reason := lab_skip_reason():
            pytest.skip(reason)
        trusted_authority()  # must exist before any engine starts, so that engines trust the test registry
        for namespace in find_stale_namespaces(self._tag):
            with suppress(RuntimeError):
                _run("ip", "netns", "del", namespace)
        _run("ip", "netns", "add", self._switch)
        _run("ip", "-n", self._switch, "link", "add", "switch", "type", "bridge")
        _run("ip", "-n", self._switch, "link", "set", "switch", "up")
        for command in (
            "add table bridge lab",
            "add chain bridge lab cut { type filter hook forward priority 0; }",
        ):
            self._nft(command)

    def host(self, name: str, address: str) -> Host:
        """Add a host. `address` is in CIDR notation."""
        host = Host(f"{self._prefix}-{name}", address)
        _run("ip", "netns", "add", host.name)
        port = self.port(name)
        # Create the veth pair from inside the namespace: before Linux 6.16, a machine that has an eth0 cannot
        # create one in another namespace.
        _run(
            "ip",
            "-n",
            host.name,
            "link",
            "add",
            "eth0",
            "type",
            "veth",
            "peer",
            "name",
            port,
            "netns",
            self._switch,
        )
        _run("ip", "-n", self._switch, "link", "set", port, "master", "switch", "up")
        _run("ip", "-n", host.name, "link", "set", "lo", "up")
        _run("ip", "-n", host.name, "addr", "add", address, "dev", "eth0")
        _run("ip", "-n", host.name, "link", "set", "eth0", "up")
        self.hosts[name] = host
        return host

    def open_tap(self, name: str) -> int:
        """Add a switch port for a virtual machine. It exists until the returned descriptor is closed."""
        with self.on_the_wire():
            fd = tap.attach(self.port(name))
        _run("ip", "-n", self._switch, "link", "set", self.port(name), "master", "switch", "up")
        return fd

    def on_the_wire(self) -> AbstractContextManager[None]:
        """Enter the switch's network namespace, where a packet socket sees all traffic between hosts."""
        return enter_netns(Path("/run/netns") / self._switch)

    def port(self, host: str) -> str:
        """Return the name of the switch port connected to the host."""
        return f"p-{host}"[:15]

    def remove(self, name: str) -> None:
        """Destroy the host."""
        self.set_link(name, None)
        self.hosts.pop(name).destroy()

    def unplug(self, name: str) -> None:
        """Disconnect the host from the switch without changing its interface's link state."""
        _run("ip", "-n", self._switch, "link", "set", self.port(name), "nomaster")

    def plug(self, name: str) -> None:
        _run("ip", "-n", self._switch, "link", "set", self.port(name), "master", "switch")

    def set_link(self, name: str, quality: LinkQuality | None) -> None:
        """Degrade the host's link to the switch, or restore it with None."""
        if link := self._links.pop(name, None):
            link.remove()
        if quality is not None:
            self._links[name] = SlowLink(self._switch, self.port(name), quality)

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all traffic from `sender` to `receiver`. The reverse direction is unaffected."""
        self._nft(self._format_cut(sender, receiver))

    def set_cuts(self, cuts: Iterable[tuple[str, str]]) -> None:
        """Atomically replace all cuts with these (sender, receiver) pairs."""
        self._nft("; ".join(("flush chain bridge lab cut", *(self._format_cut(*cut) for cut in cuts))))

    def _format_cut(self, sender: str, receiver: str) -> str:
        return f"add rule bridge lab cut iifname {self.port(sender)} oifname {self.port(receiver)} drop"

    def heal(self) -> None:
        """Undo every `cut`."""
        self._nft("flush chain bridge lab cut")

    def _nft(self, command: str) -> None:
        _run("ip", "netns", "exec", self._switch, "nft", command)

    def destroy(self) -> None:
        """Destroy the hosts, their processes and the switch."""
        while self._links:
            self._links.popitem()[1].stop()
        run_parallel(Host.destroy, self.hosts.values())
        self.hosts.clear()
        for namespace in Path("/run/netns").glob(f"{self._prefix}-*") if Path("/run/netns").is_dir() else ():
            with suppress(RuntimeError):
                _run("ip", "netns", "del", namespace.name)


class Host:
    """A simulated machine, backed by a network namespace."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address.split("/", maxsplit=1)[0]
        self.namespace = Path("/run/netns") / name
        self._processes: list[subprocess.Popen[bytes] | Forked] = []
        self._engines: list[Engine] = []

    def move(self, address: str) -> None:
        """Replace the host's addresses with `address`, in CIDR notation."""
        _run("ip", "-n", self.name, "addr", "flush", "dev", "eth0", "scope", "global")
        _run("ip", "-n", self.name, "addr", "add", address, "dev", "eth0")
        self.address = address.split("/", maxsplit=1)[0]

    def inside(self) -> AbstractContextManager[None]:
        """Enter the host's network namespace, for creating sockets.

        Do not await inside the block, or other asyncio tasks will also run in the namespace.
        """
        return enter_netns(self.namespace)

    def command(self, *command: str) -> tuple[str, ...]:
        """Wrap a command line to run on this host.

        Uses `nsenter` because `ip netns exec` remounts /sys, which hides the cgroups from an engine.
        """
        return ("nsenter", f"--net={self.namespace}", *command)

    def run(self, *command: str) -> str:
        return _run(*self.command(*command))

    def start(
        self, *command: str, log: Path, env: dict[str, str] | None = None, pass_fds: Sequence[int] = ()
    ) -> subprocess.Popen[bytes]:
        """Start a process on this host. It is terminated when the host is destroyed."""
        with log.open("ab") as out:
            process = subprocess.Popen(
                self.command(*command),
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=env,
                start_new_session=True,
                pass_fds=pass_fds,
            )
        self._processes.append(process)
        return process

    def fork_daemon(self, *arguments: str, log: Path) -> Forked:
        """Fork `shoald` on this host, which is faster than `start`. It is terminated when the host is
        destroyed.
        """
        process = Forked(arguments, namespace=self.namespace, out=log, err=log)
        self._processes.append(process)
        return process

    def start_containerd(self, containerd: PrivateContainerd) -> subprocess.Popen[bytes]:
        containerd.write_config()
        process = self.start(*containerd.command, log=containerd.config.with_suffix(".log"))
        wait_until(containerd.socket.exists, what="containerd listens")
        return process

    def engine(self, directory: Path) -> Engine:
        """Start and return an isolated dockerd on this host."""
        skip_without_dockerd()
        engine = Engine(self, directory)
        self._engines.append(engine)
        engine.start()
        return engine

    def destroy(self) -> None:
        for engine in self._engines:
            engine.destroy()
        for process in self._processes:
            terminate_process(process)
        self._engines.clear()
        self._processes.clear()
        with suppress(RuntimeError):
            _run("ip", "netns", "del", self.name)


def terminate_process(process: subprocess.Popen[Any] | Forked, seconds: float = 15) -> None:
    """Send SIGTERM, then SIGKILL if the process has not exited after `seconds`."""
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
    process.wait()


class Engine:
    """An isolated dockerd on a lab host."""

    def __init__(self, host: Host, folder: Path) -> None:
        self.host = host
        self.folder = folder
        self._socket_dir = Path(tempfile.mkdtemp(prefix="lab-"))
        """Separate directory, because Unix socket paths have a length limit."""
        self.socket = self._socket_dir / "docker.sock"
        self.config_file = folder / "daemon.json"
        """Private configuration, so that the machine's daemon.json does not apply."""
        self._process: subprocess.Popen[bytes] | None = None
        self._containerd = PrivateContainerd(folder / "data", self._socket_dir / "exec")
        self._containerd_process: subprocess.Popen[bytes] | None = None
        """Set on a machine that runs containerd, where dockerd doesn't start its own."""

    def start(self, *flags: str) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if not self.config_file.exists():
            self.config_file.write_text("{}\n")
        if host_has_containerd() and self._containerd_process is None:
            self._containerd_process = self.host.start_containerd(self._containerd)
        self._process = self.host.start(*self.command(*flags), log=self.folder / "log")
        wait_until(self._is_ready, what="dockerd answers")

    def command(self, *flags: str) -> tuple[str, ...]:
        """Return the dockerd command line."""
        return (
            *("dockerd", "-H", f"unix://{self.socket}", "--data-root", str(self.folder / "data")),
            *(
                "--exec-root",
                str(self._socket_dir / "exec"),
                "-p",
                str(self.folder / "pid"),
                "--config-file",
                str(self.config_file),
                *((self._containerd.dockerd_flag,) if self._containerd_process else ()),
                *flags,
            ),
        )

    def _is_ready(self) -> bool:
        if self._process is None or self._process.poll() is not None:
            raise RuntimeError(f"dockerd ended: {(self.folder / 'log').read_text()[-2000:]}")
        return send_request(self.socket, "GET", "/_ping").status == 200

    def stop(self) -> None:
        if self._process is not None:
            terminate_process(self._process, 30)
            self._process = None
            terminate_all(self._find_replacement_pids())

    def _find_replacement_pids(self) -> set[int]:
        """Return the PID of a dockerd that another process started in place of ours, if any."""
        file = self.folder / "pid"
        pid = int(file.read_text()) if file.exists() else 0
        return {pid} if pid and str(file) in Path(f"/proc/{pid}/cmdline").read_text() else set()

    def kill(self) -> None:
        """Kill dockerd with SIGKILL.

        Waits for its containerd to exit and removes the containerd PID file, which would block the next
        dockerd.
        """
        assert self._process is not None
        self._process.kill()
        self._process.wait()
        self._process = None
        if self._containerd_process is not None:
            return
        file = self._containerd.runtime / "containerd.pid"
        wait_until(lambda: not Path(f"/proc/{file.read_text()}").exists(), what="containerd has ended")
        file.unlink()

    def restart(self, *flags: str) -> None:
        self.stop()
        self.start(*flags)

    def docker(self, *arguments: str) -> str:
        return _run("docker", "-H", f"unix://{self.socket}", *arguments).strip()

    @cached_property
    def needs_explicit_macs(self) -> bool:
        """Whether each endpoint's MAC address must be specified.

        Engines before API 1.44 derive it from the IP address.
        """
        major, minor = get(self.socket, "/version")["ApiVersion"].split(".")
        return (int(major), int(minor)) >= (1, 44)

    def import_image(self, name: str = IMAGE) -> str:
        import_image(self.socket, busybox_archive(self.folder), name, "ENV PATH=/bin")
        return name

    def inspect_pid_and_addresses(self, container: str) -> tuple[int, dict[str, str]]:
        """Return a container's PID and its IP addresses by network name."""
        details = get(self.socket, f"/containers/{container}/json")
        addresses = {
            name: network["IPAddress"] for name, network in details["NetworkSettings"]["Networks"].items()
        }
        return int(details["State"]["Pid"]), addresses

    def remove_containers(self) -> None:
        """Remove all containers.

        Uses the API to avoid spawning the CLI when, as usual, there is nothing to remove.
        """
        run_parallel(
            lambda container: send_request(self.socket, "DELETE", f"/containers/{container['Id']}?force=1"),
            get(self.socket, "/containers/json?all=1"),
        )

    def destroy(self) -> None:
        remove_engine(self._socket_dir, self.folder)
        if self._process is not None:
            self._process.wait()
            self._process = None


@contextmanager
def in_namespace_of(pid: int) -> Iterator[None]:
    """Enter the network namespace of a container's process."""
    with enter_netns(f"/proc/{pid}/ns/net"):
        yield
