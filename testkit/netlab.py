"""Hosts on one machine: network namespaces on a bridge, each with its own dockerd if needed. Tests and the
demo use it.

    with Lab("vip") as lab:
        one = lab.host("one", "10.99.0.1/24")
        engine = one.engine(folder)

All namespaces, also that of the bridge, are named `shoal-<tag>-<pid>-*`. So several runs on one machine do
not disturb each other, and the machine's own network is not touched. When the block ends, everything is
removed: processes by their recorded ids, the mounts and folders of engines, and the namespaces.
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
from typing import Any, TypeVar

from cluster.kernel.netns import inside
from testkit.api_client import ask, get, import_image
from testkit.certificates import trusted_authority
from testkit.engine_choice import is_containerd, skip_without_dockerd
from testkit.forked_daemon import Forked
from testkit.images import busybox_archive
from testkit.leftovers import end_all, remove_engine
from testkit.waits import wait_until

T = TypeVar("T")
R = TypeVar("R")
IMAGE = "shoal-lab"
"""The image that `Engine.import_image` creates. It only has busybox with its applets."""


def why_not() -> str:
    """Return why hosts cannot be simulated here; empty if they can."""
    if os.geteuid() != 0:
        return "needs root for network namespaces"
    missing = [tool for tool in ("ip", "nsenter", "nft") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else ""


def why_no_engine() -> str:
    if reason := why_not():
        return reason
    engine = "containerd" if is_containerd() else "dockerd"
    missing = [tool for tool in (engine, "docker", "busybox") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else ""


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def at_once(do: Callable[[T], R], each: Iterable[T]) -> list[R]:
    """Call functions in parallel, and return their results in order.

    If some fail, the error of the first one is raised after all have ended.
    """
    with ThreadPoolExecutor(max_workers=16) as pool:
        return list(pool.map(do, each))


def own_name(tag: str) -> str:
    """Return the beginning of the names of this process's namespaces."""
    return f"shoal-{tag}-{os.getpid()}"


def left_behind(tag: str) -> Sequence[str]:
    """Return namespaces `<tag>-<pid>` and `<tag>-<pid>-*` whose process no longer exists."""
    folder = Path("/run/netns")
    names = (path.name for path in folder.glob(f"{tag}-*")) if folder.is_dir() else ()
    owners = ((name, name.removeprefix(f"{tag}-").split("-", 1)[0]) for name in names)
    return [name for name, pid in owners if pid.isdecimal() and not Path(f"/proc/{pid}").exists()]


class Lab:
    """A switch and the hosts that are connected to it."""

    def __init__(self, tag: str) -> None:
        self._tag = f"shoal-{tag}"
        self._prefix = own_name(tag)
        self._switch = f"{self._prefix}-net"
        self.hosts: dict[str, Host] = {}

    def __enter__(self) -> "Lab":
        self.create()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def create(self) -> None:
        trusted_authority()  # before any engine starts, so that it trusts the test registry
        for left in left_behind(self._tag):
            with suppress(RuntimeError):
                _run("ip", "netns", "del", left)
        _run("ip", "netns", "add", self._switch)
        _run("ip", "-n", self._switch, "link", "add", "switch", "type", "bridge")
        _run("ip", "-n", self._switch, "link", "set", "switch", "up")
        for words in (
            "add table bridge lab",
            "add chain bridge lab cut { type filter hook forward priority 0; }",
        ):
            self._nft(words)

    def host(self, name: str, address: str) -> "Host":
        """Return a new host. `address` includes the prefix length."""
        host = Host(f"{self._prefix}-{name}", address)
        _run("ip", "netns", "add", host.name)
        port = self.port(name)
        # Asked from inside: before Linux 6.16, a host with an eth0 of its own could not make another one
        # elsewhere.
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

    def on_the_wire(self) -> AbstractContextManager[None]:
        """Create sockets on the switch inside this block.

        A packet socket there sees everything that the hosts send to each other.
        """
        return inside(Path("/run/netns") / self._switch)

    def port(self, host: str) -> str:
        """Return the switch's interface to a host."""
        return f"p-{host}"[:15]

    def remove(self, name: str) -> None:
        """Switch the host off for good."""
        self.hosts.pop(name).destroy()

    def unplug(self, name: str) -> None:
        """Disconnect the host. Its own interface looks as before."""
        _run("ip", "-n", self._switch, "link", "set", self.port(name), "nomaster")

    def plug(self, name: str) -> None:
        _run("ip", "-n", self._switch, "link", "set", self.port(name), "master", "switch")

    def cut(self, sender: str, receiver: str) -> None:
        """Drop everything that one host sends to the other. The opposite direction still works."""
        ends = (f"p-{name}"[:15] for name in (sender, receiver))
        self._nft("add rule bridge lab cut iifname {} oifname {} drop".format(*ends))

    def heal(self) -> None:
        """Undo every `cut`."""
        self._nft("flush chain bridge lab cut")

    def _nft(self, words: str) -> None:
        _run("ip", "netns", "exec", self._switch, "nft", words)

    def destroy(self) -> None:
        """Remove the hosts with everything that runs on them, and the switch."""
        at_once(Host.destroy, self.hosts.values())
        self.hosts.clear()
        for namespace in Path("/run/netns").glob(f"{self._prefix}-*") if Path("/run/netns").is_dir() else ():
            with suppress(RuntimeError):
                _run("ip", "netns", "del", namespace.name)


class Host:
    """A network namespace that stands for a machine."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address.split("/", maxsplit=1)[0]
        self.namespace = Path("/run/netns") / name
        self._processes: list[subprocess.Popen[bytes] | Forked] = []
        self._engines: list[Engine] = []

    def move(self, address: str) -> None:
        """Give the host this address, with its prefix length, in place of all others."""
        _run("ip", "-n", self.name, "addr", "flush", "dev", "eth0", "scope", "global")
        _run("ip", "-n", self.name, "addr", "add", address, "dev", "eth0")
        self.address = address.split("/", maxsplit=1)[0]

    def inside(self) -> AbstractContextManager[None]:
        """Create sockets of this host inside the block.

        The block must not await anything, because other tasks would be on this host, too.
        """
        return inside(self.namespace)

    def command(self, *command: str) -> tuple[str, ...]:
        """Return a command line that runs on this host.

        It uses `nsenter` and not `ip netns exec`, which mounts /sys again and hides the cgroups from an
        engine.
        """
        return ("nsenter", f"--net={self.namespace}", *command)

    def run(self, *command: str) -> str:
        return _run(*self.command(*command))

    def start(
        self, *command: str, log: Path, env: dict[str, str] | None = None, pass_fds: Sequence[int] = ()
    ) -> subprocess.Popen[bytes]:
        """Start a process on this host. It ends with the host."""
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
        """Start `shoald` on this host, faster than `start` does. It ends with the host."""
        process = Forked(arguments, namespace=self.namespace, out=log, err=log)
        self._processes.append(process)
        return process

    def engine(self, folder: Path) -> "Engine":
        """Return a running dockerd with a state of its own."""
        skip_without_dockerd()
        engine = Engine(self, folder)
        self._engines.append(engine)
        engine.start()
        return engine

    def destroy(self) -> None:
        for engine in self._engines:
            engine.destroy()
        for process in self._processes:
            end(process)
        self._engines.clear()
        self._processes.clear()
        with suppress(RuntimeError):
            _run("ip", "netns", "del", self.name)


def end(process: subprocess.Popen[Any] | Forked, seconds: float = 15) -> None:
    """Ask a process to end, and kill it if it does not."""
    if process.poll() is None:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
    process.wait()


class Engine:
    """A dockerd with its own state, on one host."""

    def __init__(self, host: Host, folder: Path) -> None:
        self.host = host
        self.folder = folder
        self._short = Path(tempfile.mkdtemp(prefix="lab-"))
        """A folder for sockets, whose paths have to be short."""
        self.socket = self._short / "docker.sock"
        self.config_file = folder / "daemon.json"
        """A configuration of its own. That of this machine is for this machine's engine."""
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *flags: str) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if not self.config_file.exists():
            self.config_file.write_text("{}\n")
        self._process = self.host.start(*self.command(*flags), log=self.folder / "log")
        wait_until(self._answers, what="dockerd answers")

    def command(self, *flags: str) -> tuple[str, ...]:
        """Return the command line that starts it."""
        return (
            *("dockerd", "-H", f"unix://{self.socket}", "--data-root", str(self.folder / "data")),
            *(
                "--exec-root",
                str(self._short / "exec"),
                "-p",
                str(self.folder / "pid"),
                "--config-file",
                str(self.config_file),
                *flags,
            ),
        )

    def _answers(self) -> bool:
        if self._process is None or self._process.poll() is not None:
            raise RuntimeError(f"dockerd ended: {(self.folder / 'log').read_text()[-2000:]}")
        return ask(self.socket, "GET", "/_ping").status == 200

    def stop(self) -> None:
        if self._process is not None:
            end(self._process, 30)
            self._process = None
            end_all(self._others())

    def _others(self) -> set[int]:
        """Yield a dockerd that another program has started in place of ours."""
        file = self.folder / "pid"
        pid = int(file.read_text()) if file.exists() else 0
        return {pid} if pid and str(file) in Path(f"/proc/{pid}/cmdline").read_text() else set()

    def kill(self) -> None:
        """End the engine with SIGKILL.

        Its containerd ends, too, and the pid file is removed, because the next one would wait for it.
        """
        assert self._process is not None
        self._process.kill()
        self._process.wait()
        self._process = None
        file = self._short / "exec" / "containerd" / "containerd.pid"
        wait_until(lambda: not Path(f"/proc/{file.read_text()}").exists(), what="containerd has ended")
        file.unlink()

    def restart(self, *flags: str) -> None:
        self.stop()
        self.start(*flags)

    def docker(self, *arguments: str) -> str:
        return _run("docker", "-H", f"unix://{self.socket}", *arguments).strip()

    @cached_property
    def names_macs(self) -> bool:
        """True if this engine has to be given the hardware address of each endpoint.

        Older ones derive it from the IP address.
        """
        major, minor = get(self.socket, "/version")["ApiVersion"].split(".")
        return (int(major), int(minor)) >= (1, 44)

    def import_image(self, name: str = IMAGE) -> str:
        import_image(self.socket, busybox_archive(self.folder), name, "ENV PATH=/bin")
        return name

    def facts(self, container: str) -> tuple[int, dict[str, str]]:
        """Return a container's process id, and its address on each network by name."""
        found = get(self.socket, f"/containers/{container}/json")
        addresses = {
            name: network["IPAddress"] for name, network in found["NetworkSettings"]["Networks"].items()
        }
        return int(found["State"]["Pid"]), addresses

    def remove_containers(self) -> None:
        """Remove all containers through the API.

        The command line would start a process each time, usually for nothing.
        """
        at_once(
            lambda one: ask(self.socket, "DELETE", f"/containers/{one['Id']}?force=1"),
            get(self.socket, "/containers/json?all=1"),
        )

    def destroy(self) -> None:
        remove_engine(self._short, self.folder)
        if self._process is not None:
            self._process.wait()
            self._process = None


@contextmanager
def in_namespace_of(pid: int) -> Iterator[None]:
    """Enter the network namespace of a container's process."""
    with inside(f"/proc/{pid}/ns/net"):
        yield
