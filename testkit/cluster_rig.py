"""A real cluster on one machine: each daemon runs in a network namespace with a dedicated engine.

    with Cluster("demo", folder) as cluster:
        first = cluster.add("m1")
        first.start()
        first.enter("init", "--advertise-addr", first.address)

Used by the demo, the benchmarks and the integration tests. All processes, mounts and namespaces are cleaned
up when the block exits.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any

from testkit import api_client
from testkit.commands import CommandFailed, output, run
from testkit.containerd_rig import Containerd
from testkit.engine_choice import is_containerd, skip_without_dockerd
from testkit.forked_cli import shoal
from testkit.forked_daemon import Forked, run_forked
from testkit.leftovers import remove_engine
from testkit.netlab import Engine, Host, Lab, run_parallel, terminate_process
from testkit.waits import engine_start_lock, wait_until
from worker.engines.private_containerd import PrivateContainerd, host_has_containerd
from worker.interfaces import TASK_LABEL

REPOSITORY = Path(__file__).resolve().parents[1]
SHOALD = ("-P", "-m", "node_agent.main")
_BACKGROUND_MESSAGE = "will continue in the background"
_SOCKET_ACTIVATION_SCRIPT = """
import os, sys
os.dup2(int(sys.argv[1]), 3)
os.environ.update(LISTEN_FDS="1", LISTEN_PID=str(os.getpid()))
os.execv(sys.argv[2], sys.argv[2:])
"""


class Daemon:
    """A `shoald` instance on one test host."""

    forks = False
    """Whether to start this repository's daemons from a fork server. For tests, which start hundreds.

    Benchmarks leave this off to measure a normally started daemon.
    """

    def __init__(
        self,
        host: Host,
        name: str,
        folder: Path,
        *,
        program: Sequence[str] = SHOALD,
        source: Path = REPOSITORY,
    ) -> None:
        self.host = host
        self._program = program
        self.name = name
        self.folder = folder
        self.source = source
        """Source tree to run. A change takes effect at the next start."""
        self.flags: Sequence[str] = ()
        """Passed at every start."""
        self.socket = folder / "run" / "shoal.sock"
        self.url = f"unix://{self.socket}"
        self.log = folder / "log"
        self.process: subprocess.Popen[bytes] | Forked | None = None
        self.host_engine: Engine | None = None
        """An external engine, not started by the daemon."""
        self._containerd: Containerd | None = None
        self._older_containerd: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return self.host.address

    # -- lifecycle -------------------------------------------------------------------------------------------
    def start(
        self, *flags: str, wait: bool = True, activated: socket.socket | None = None, without: str = ""
    ) -> Daemon:
        """Start the daemon.

        `activated` is a listening socket to pass by systemd socket activation. `without` is a capability to
        drop. A child engine would inherit that restriction, so the engine is then started separately.
        """
        if without:
            self.host_engine = self.host_engine or self.host.engine(
                self.folder.with_name(f"{self.name}-engine")
            )
            flags = ("--engine", f"unix://{self.host_engine.socket}", *flags)
        self.folder.mkdir(parents=True, exist_ok=True)
        arguments = (
            *("-H", self.url, "--hostname", self.name),
            *("--data-root", str(self.folder / "data"), "--exec-root", str(self.folder / "run")),
            *(
                "--pidfile",
                str(self.folder / "run" / "shoald.pid"),
                "--engine",
                self._prepare_default_engine(),
                *self._isolate_older_engine(),
                *self.flags,
                *flags,
            ),
        )
        inherited_fds = () if activated is None else (activated.fileno(),)
        wrapper: tuple[str, ...] = (
            ()
            if activated is None
            else (sys.executable, "-c", _SOCKET_ACTIVATION_SCRIPT, str(activated.fileno()))
        )
        wrapper = ("setpriv", f"--bounding-set=-{without}", *wrapper) if without else wrapper
        if self._can_fork and not wrapper:
            self.process = self.host.fork_daemon(*arguments, log=self.log)
        else:
            command = (*wrapper, sys.executable, *self._program, *arguments)
            environment = {**os.environ, "PYTHONPATH": str(self.source)}
            self.process = self.host.start(*command, log=self.log, env=environment, pass_fds=inherited_fds)
        if wait:
            self.wait_ready()
        return self

    @property
    def _can_fork(self) -> bool:
        return self.forks and (self._program, self.source) == (SHOALD, REPOSITORY)

    def _prepare_default_engine(self) -> str:
        """Return the default `--engine` value, starting containerd first if needed."""
        if not is_containerd():
            return "dockerd"
        if self._containerd is None:
            self._containerd = Containerd(
                Path(tempfile.mkdtemp(prefix="cd-")), self.host.command(), namespace="shoal"
            )
            self._containerd.start()
        return f"containerd://{self._containerd.socket}"

    def _isolate_older_engine(self) -> tuple[str, ...]:
        """Return flags that keep the dockerd of a version before 1.4 away from the machine's containerd."""
        was_older = self.source != REPOSITORY or self._older_containerd is not None
        if not was_older or is_containerd() or not host_has_containerd():
            return ()
        containerd = PrivateContainerd(self.folder / "older", self.folder / "run" / "older")
        if self._older_containerd is None or self._older_containerd.poll() is not None:
            self._older_containerd = self.host.start_containerd(containerd)
        return ("--engine-option", f"containerd={containerd.socket}")

    def wait_ready(self) -> None:
        def is_responding() -> bool:
            if self.process is not None and self.process.poll() is not None:
                raise RuntimeError(
                    f"shoald on {self.name} ended with {self.process.returncode}: {self.tail()}"
                )
            # Use `/_ping`: dockerd spawns two processes to serve `/version`.
            return api_client.send_request(self, "GET", "/_ping").status == 200

        wait_until(is_responding, what=f"shoald on {self.name} answers")

    def tail(self, lines: int = 15) -> str:
        return (
            "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:]) if self.log.exists() else ""
        )

    @property
    def is_up(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        """Kill the daemon with SIGKILL."""
        assert self.process is not None
        os.kill(self._pid(), signal.SIGKILL)
        self.process.wait()

    def pause(self) -> None:
        """Suspend the daemon with SIGSTOP. Its connections stay open."""
        os.kill(self._pid(), signal.SIGSTOP)

    def resume(self) -> None:
        os.kill(self._pid(), signal.SIGCONT)

    @property
    def engine_pid(self) -> int:
        """PID of the dockerd started by this daemon, or 0 if none is running."""
        skip_without_dockerd()
        pid_file = self.folder / "run" / "engine" / "dockerd.pid"
        return int(pid_file.read_text()) if pid_file.exists() else 0

    def kill_engine(self) -> int:
        """Kill the daemon's dockerd with SIGKILL and return its PID."""
        pid = self.engine_pid
        os.kill(pid, signal.SIGKILL)
        return pid

    def stop(self) -> float:
        """Stop the daemon with SIGTERM and return the shutdown time in seconds."""
        assert self.process is not None
        start_time = time.monotonic()
        terminate_process(self.process, 30)
        return time.monotonic() - start_time

    def offline(self, *arguments: str) -> str:
        """Run a `shoald` subcommand on the data directory of the stopped daemon."""
        argv = ("--data-root", str(self.folder / "data"), *arguments)
        if self._can_fork:
            return output(run_forked(argv, namespace=self.host.namespace))
        return run(
            self.host.command(sys.executable, *SHOALD, *argv),
            env={**os.environ, "PYTHONPATH": str(self.source)},
        )

    def _pid(self) -> int:
        """Return the daemon's PID.

        `nsenter` execs its command, so the spawned process is the daemon.
        """
        assert self.process is not None
        return self.process.pid

    @property
    def pid(self) -> int:
        return self._pid()

    def set_heartbeat(self, period: str) -> None:
        """Set the heartbeat period, for releases up to 1.2, which give up on a node after three periods."""
        self.docker("swarm", "update", "--dispatcher-heartbeat", period)

    def set_down_after(self, duration: str = "") -> None:
        """Wait less for a node that the test takes away for good. No argument restores the default."""
        self.shoal("swarm", "update", "--node-down-after", duration)

    # -- clients ---------------------------------------------------------------------------------------------
    def docker(self, *arguments: str, stdin: bytes | None = None, timeout: float = 300) -> str:
        """Run the Docker CLI against this daemon."""
        return run(("docker", "-H", self.url, *arguments), stdin=stdin, timeout=timeout)

    @contextmanager
    def docker_in_background(self, *arguments: str) -> Iterator[Callable[[], list[str]]]:
        """Run a Docker CLI command in the background for the duration of the block.

        Yields a function that returns the output so far, split on whitespace.
        """
        output_path = self.folder / f"said-{arguments[0]}"
        with output_path.open("wb") as out:
            process = subprocess.Popen(
                ("docker", "-H", self.url, *arguments), stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )
        try:
            yield lambda: output_path.read_text().split()
        finally:
            process.kill()  # `docker attach` ignores SIGTERM
            process.wait()

    def enter(self, command: str, *arguments: str, cli: Callable[..., str] | None = None) -> None:
        """Run `swarm init` or `swarm join`, by default with the Docker CLI.

        On a loaded machine the command can time out while the operation continues in the background. In that
        case, wait for the node to become active.
        """
        try:
            (cli or self.docker)("swarm", command, *arguments)
        except CommandFailed as error:
            if _BACKGROUND_MESSAGE not in error.output:
                raise
            self._wait_swarm_active()

    def enter_by_api(self, command: str, **fields: object) -> None:
        """Like `enter`, but call the API directly. Takes a fifth of the CPU time, because the CLI also
        requests `/info`.
        """
        response = api_client.send_request(self, "POST", f"/swarm/{command}", fields, timeout=300)
        if response.status != 200:
            if _BACKGROUND_MESSAGE not in response.message:
                raise api_client.RequestFailed(f"{self.name}: {response.message}")
            self._wait_swarm_active()

    def _wait_swarm_active(self) -> None:
        wait_until(
            lambda: self.get("/info")["Swarm"]["LocalNodeState"] == "active",
            what=f"{self.name} is in the swarm",
        )

    def shoal(self, *arguments: str, stdin: bytes | None = None, timeout: float = 300) -> str:
        return output(shoal("-H", self.url, *arguments, stdin=stdin or b"", timeout=timeout))

    def get(self, path: str) -> Any:
        """GET an API path and return the decoded body."""
        return api_client.get(self, path)

    def problems(self, code: str) -> list[dict[str, Any]]:
        """Return the problems with this code that `shoal status` reports."""
        return [problem for problem in self.get("/shoal/status")["Troubles"] if problem["Code"] == code]

    def tasks(self, service: str, state: str = "running") -> list[dict[str, Any]]:
        """Return the service's tasks with desired state "running" and the given observed state."""
        tasks: list[dict[str, Any]] = self.get(
            api_client.filtered("/tasks", service=[service], **{"desired-state": ["running"]})
        )
        return [task for task in tasks if task["Status"]["State"] == state]

    def wait_running(self, service: str, count: int) -> list[dict[str, Any]]:
        def running_tasks() -> list[dict[str, Any]] | None:
            tasks = self.tasks(service)
            return tasks if len(tasks) == count else None

        tasks: list[dict[str, Any]] = wait_until(running_tasks, what=f"{count} tasks of {service} run")
        return tasks

    def runs_image(self, service: str, image: str) -> bool:
        """Return True if the service has running tasks and all of them use `image`, pinned by digest."""
        images = [task["Spec"]["ContainerSpec"]["Image"] for task in self.tasks(service)]
        return bool(images) and all(name.startswith(f"{image}@sha256:") for name in images)

    def remove_volumes(self, *names: str, node: str) -> None:
        """Remove volumes from a node, retrying until its engine has removed the containers that use them."""

        def try_remove() -> bool:
            self.shoal("volume", "rm", "--force", "--node", node, *names)
            return True

        wait_until(try_remove, what=f"{', '.join(names)} of {node} can be removed")

    def remove_services(self) -> None:
        """Remove all services and wait until their tasks are deleted.

        Retries, because a manager that has just started may not be ready.
        """

        def try_remove_all() -> bool:
            for service in self.get("/services"):
                api_client.send_request(self, "DELETE", f"/services/{service['ID']}")
            return bool(self.get("/tasks") == [])

        wait_until(try_remove_all, what="all services and their tasks are gone")

    @property
    def engine_socket(self) -> Path:
        """The engine's Docker API socket. On containerd, the daemon serves this API."""
        return (
            self.folder / "run" / ("containerd/docker-api.sock" if is_containerd() else "engine/docker.sock")
        )

    @property
    def engine_url(self) -> str:
        return f"unix://{self.engine_socket}"

    def engine(self, *arguments: str) -> str:
        """Run the Docker CLI directly against the daemon's engine."""
        return run(("docker", "-H", self.engine_url, *arguments))

    def running(self) -> str:
        """List the running containers as reported by the engine. Works while the daemon is down."""
        if self._containerd is None:
            return self.engine("ps", "--no-trunc", "--format", "{{.ID}} {{.CreatedAt}}")
        return "\n".join(
            sorted(line for line in self._containerd.ctr("tasks", "ls").splitlines() if "RUNNING" in line)
        )

    def kill_container(self, container: str) -> None:
        """Kill a container through the engine. Works while the daemon is down."""
        if self._containerd is None:
            self.engine("kill", container)
        else:
            full_id = next(
                line.split()[0] for line in self.running().splitlines() if line.startswith(container)
            )
            self._containerd.ctr("tasks", "kill", "--signal", "SIGKILL", full_id)

    def task_containers(self) -> Iterator[tuple[str, str, str]]:
        """Yield (task ID, container ID, start time) for each running task container in the engine."""
        if self._containerd is None:
            for row in api_client.get(
                self.engine_socket, api_client.filtered("/containers/json", label=[TASK_LABEL])
            ):
                details = api_client.get(self.engine_socket, f"/containers/{row['Id']}/json")
                yield row["Labels"][TASK_LABEL], row["Id"], details["State"]["StartedAt"]
            return
        for container in (line.split()[0] for line in self.running().splitlines()):
            labels = json.loads(self._containerd.ctr("containers", "info", container))["Labels"]
            run_record = self.folder / "data" / "containerd" / "containers" / container / "run.json"
            yield labels[TASK_LABEL], container, json.loads(run_record.read_text())["started_at"]

    def import_image(self, name: str, archive: Path, *changes: str) -> None:
        api_client.import_image(self, archive, name, *changes)

    # -- teardown --------------------------------------------------------------------------------------------
    def destroy(self) -> None:
        if self.is_up:
            self.kill()
        elif self.process is not None and (code := self.process.poll()) not in (0, -signal.SIGKILL):
            print(f"shoald on {self.name} had ended with {code}:\n{self.tail(80)}")
        if self._containerd is not None:
            self._containerd.clean(
                directory.name for directory in (self.folder / "data" / "containerd" / "containers").glob("*")
            )
        remove_engine(self.folder / "run", self.folder)  # and the DNS server: both outlive the daemon


def start_all(*daemons: Daemon) -> None:
    """Start the daemons concurrently, as after a power failure."""
    for daemon in daemons:
        daemon.start(wait=False)
    for daemon in daemons:
        daemon.wait_ready()


class Cluster:
    """Daemons on hosts connected to one virtual switch."""

    def __init__(
        self,
        tag: str,
        folder: Path,
        *,
        network: str = "10.99.0",
        program: Sequence[str] = SHOALD,
        source: Path = REPOSITORY,
    ) -> None:
        """`program` overrides the daemon's Python entry point, for benchmarks that patch the daemon."""
        self.lab = Lab(tag)
        self._program, self._source = program, source
        self.folder = folder
        self.daemons: dict[str, Daemon] = {}
        self._network = network

    def __enter__(self) -> Cluster:
        self.lab.create()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def destroy(self) -> None:
        run_parallel(Daemon.destroy, self.daemons.values())
        self.daemons.clear()
        self.lab.destroy()

    def add(self, name: str, *, prefix: int = 24, program: Sequence[str] = ()) -> Daemon:
        """Add a host and return its daemon, not yet started."""
        host = self.lab.host(name, f"{self._network}.{len(self.lab.hosts) + 1}/{prefix}")
        daemon = self.daemons[name] = Daemon(
            host, name, self.folder / name, program=program or self._program, source=self._source
        )
        return daemon

    def client(self, name: str = "client") -> Host:
        """Add and return a client host outside the swarm."""
        return self.lab.host(name, f"{self._network}.{len(self.lab.hosts) + 101}/24")

    def bring_up(
        self,
        *flags: str,
        managers: int = 3,
        workers: int = 2,
        archive: Path | None = None,
        image: str = "shoal-lab",
        without: str = "",
        pools: Sequence[str] = (),
    ) -> Daemon:
        """Start a complete swarm and return its first manager.

        `flags` are passed to every daemon. `without` is a capability to drop.
        """
        names = [
            *(f"m{number}" for number in range(1, managers + 1)),
            *(f"w{number}" for number in range(1, workers + 1)),
        ]
        daemons = [self.add(name) for name in names]

        def start_daemon(daemon: Daemon) -> None:
            daemon.start(*flags, without=without)
            if archive is not None:
                daemon.import_image(image, archive, "ENV PATH=/bin")

        with engine_start_lock():
            run_parallel(start_daemon, daemons)
        first = daemons[0]
        first.enter_by_api("init", AdvertiseAddr=first.address, DefaultAddrPool=list(pools))
        for manager in daemons[1:managers]:
            self.join(manager, first, "manager")
        run_parallel(lambda worker: self.join(worker, first, "worker"), daemons[managers:])
        return first

    @staticmethod
    def join(daemon: Daemon, manager: Daemon, role: str) -> None:
        token = manager.get("/swarm")["JoinTokens"][role.capitalize()]
        daemon.enter_by_api(
            "join",
            JoinToken=token,
            AdvertiseAddr=daemon.address,
            RemoteAddrs=[f"{manager.address}:2377"],
        )

    def init_by_cli(self, daemon: Daemon, *flags: str) -> None:
        """Run `shoal swarm init`."""
        daemon.enter("init", *self._address_flags(daemon), *flags, cli=daemon.shoal)

    def join_by_cli(self, daemon: Daemon, manager: Daemon, role: str) -> None:
        """Run the command that `shoal swarm join-token` prints."""
        token, address = manager.shoal("swarm", "join-token", role).partition("--token")[2].split()[:2]
        daemon.enter("join", *self._address_flags(daemon), "--token", token, address, cli=daemon.shoal)

    def _address_flags(self, daemon: Daemon) -> tuple[str, ...]:
        return ("--advertise-addr", daemon.address)

    def lose(self, daemon: Daemon) -> None:
        """Kill the daemon and disconnect its host."""
        daemon.kill()
        self.lab.unplug(daemon.name)

    def leader(self, among: Sequence[Daemon] | None = None) -> Daemon:
        """Wait until a running manager reports a leader, and return the leader."""
        leader: Daemon = wait_until(lambda: self._find_leader(among), what="a manager leads")
        return leader

    def _find_leader(self, among: Sequence[Daemon] | None) -> Daemon | None:
        for daemon in among or self.daemons.values():
            if not daemon.is_up or not daemon.name.startswith("m"):
                continue
            with suppress(OSError):
                for node in daemon.get("/nodes"):
                    if node.get("ManagerStatus", {}).get("Leader"):
                        return self.daemons[node["Description"]["Hostname"]]
        return None
