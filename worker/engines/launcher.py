"""Launches and supervises a private dockerd when no engine is running.

dockerd runs with dedicated directories, in a separate session and in this daemon's network namespace. Like
its containers, it outlives this daemon, which finds it again by its PID file after a restart. If dockerd dies
it is restarted, and `live-restore` keeps its containers running. The same holds for its containerd, if
Shoal has to start that (see private_containerd.py).

dockerd holds one log file open for its entire lifetime, possibly years, so the log is truncated in place. The
file is opened for appending, so writes continue at the new end.
"""

import asyncio
import contextlib
import json
import logging
import os
import resource
import shlex
import shutil
import signal
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock
from shoal_common.aio.detached_process import spawn_detached
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.system.python import build_python_command, build_python_environment
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.private_containerd import PrivateContainerd, host_has_containerd
from worker.engines.processes import identify_process, wait_for_exit
from worker.interfaces import EngineError, EngineUnavailable

HOST_DAEMON_JSON = Path("/etc/docker/daemon.json")
ENGINE_READY_TIMEOUT = 60.0
_POLL_INTERVAL = 0.1
_LOG_CHECK_INTERVAL = 60.0
_NOFILE_LIMITS = (1024, 524_288)
"""Default soft and hard RLIMIT_NOFILE for containers.

These match systemd's service defaults, and Docker's since version 25. They are set explicitly because older
runc versions raise the soft limit to the hard limit, and programs that close every possible descriptor then
take seconds to start.
"""
_GO_ENV = {"GOGC": "400"}
"""Avoids garbage collection in runc and its helpers.

Starting a container runs about ten short-lived Go processes, which exit before their first collection with
this setting. They can get it only from dockerd and containerd, which use more memory as a result. Containers
do not inherit it.
"""
_RESERVED_SETTINGS = frozenset(
    {"data-root", "exec-root", "pidfile", "hosts", "host", "live-restore", "graph"}
)
_CONTAINERD_EXIT_TIMEOUT = 5.0
_CONTAINERD_START_TIMEOUT = 10.0
_CONTAINERD_RESTART_DELAY = 1.0
_FORWARDING_DISABLED_MESSAGE = "IPv4 forwarding is disabled"
"""Logged by dockerd when it uses nftables and IP forwarding is off.

In that mode it fails to start instead of enabling forwarding.
"""
_IP_FORWARD_PATH = Path("/proc/sys/net/ipv4/ip_forward")
_log = logging.getLogger(__name__)


class EngineMissing(EngineError):
    """No container engine is running or installed."""

    code = "engine_not_found"

    def __init__(self) -> None:
        super().__init__(
            "no container engine found: DOCKER_HOST is not set, /var/run/docker.sock and "
            "/run/podman/podman.sock are not responding, and dockerd is not installed. Install an engine "
            "(Debian, Ubuntu: `apt-get install docker.io`), or pass --engine unix:///path/of/engine.sock"
        )


class EngineLauncher:
    """Supervises a dockerd rooted at `state`/engine and `runtime`/engine.

    `run` keeps it running; `wait_ready` waits until it responds. `command` ends with dockerd's
    executable, and the words before that also wrap containerd.
    """

    def __init__(
        self,
        *,
        state: Path,
        runtime: Path,
        clock: Clock,
        rng: Random,
        command: Sequence[str] = ("dockerd",),
        settings: Mapping[str, object] = {},
    ) -> None:
        self._data_dir = state / "engine"
        self._exec_dir = runtime / "engine"
        self.pidfile = self._exec_dir / "dockerd.pid"
        self._log_path = self._data_dir / "dockerd.log"
        self.socket = self._exec_dir / "docker.sock"
        self.address = f"unix://{self.socket}"
        self._clock = clock
        self._backoff = Backoff(first=0.5, cap=30.0, rng=rng)
        self._command = tuple(command)
        self._settings = settings
        self._config_path = self._exec_dir / "daemon.json"
        self._config_json = ""
        self._containerd = PrivateContainerd(self._data_dir / "data", self._exec_dir / "exec")
        self._containerd_pidfile = self._exec_dir / "containerd.pid"
        self.forwarding_marker = self._exec_dir / "forwarding-was-off"
        """Marker file that exists if Shoal enabled IP forwarding. A reboot clears both the marker and the
        sysctl.
        """
        self._pid = WatchedValue(0)

    @property
    def pid(self) -> int:
        """dockerd's PID, or 0 while it is not running."""
        return self._pid.value

    def is_installed(self) -> bool:
        """Return True if the engine's executable is on PATH."""
        return shutil.which(self._command[0]) is not None

    # -- supervision -----------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Supervise dockerd until canceled. Cancellation leaves dockerd running.

        Raises EngineError if the host's daemon.json is invalid.
        """
        _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        host_settings = dict(_read_host_settings(HOST_DAEMON_JSON))
        if is_private := self.choose_private_containerd():
            host_settings.pop("containerd", None)
        self._config_json = json.dumps(
            build_dockerd_settings(host_settings, self._settings, max_open_files=max_open_files)
        )
        while True:
            started = self._clock.monotonic()
            pid = self.find_running_pid()
            if pid:
                needs_containerd = is_running_with_arg(pid, os.fsencode(self._containerd.dockerd_flag))
            else:
                await self._wait_for_containerd_exit()
                needs_containerd = is_private and (host_has_containerd() or bool(self.find_containerd_pid()))
                pid = await self._start_dockerd(needs_containerd=needs_containerd)
            self._pid.set(pid)
            await wait_first(
                partial(_wait_exit, pid, self._clock),
                self._truncate_log_periodically,
                *((self._supervise_containerd,) if needs_containerd else ()),
            )
            self._pid.set(0)
            if self._clock.monotonic() - started > ENGINE_READY_TIMEOUT:
                self._backoff.reset()
            delay, last_line = self._backoff.next(), read_last_log_line(self._log_path)
            _log.error("dockerd (process %d) exited: %s; restarting in %.1f s", pid, last_line, delay)
            if _FORWARDING_DISABLED_MESSAGE in last_line:
                self._enable_ip_forwarding()
            await self._clock.sleep(delay)

    async def wait_ready(self) -> None:
        """Wait until the engine responds. On timeout, raises EngineUnavailable with its last log line."""
        client = EngineClient(parse_engine_address(self.address))
        try:
            if (
                await wait_first(
                    lambda: self._wait_for_ping(client), lambda: self._clock.sleep(ENGINE_READY_TIMEOUT)
                )
                == 1
            ):
                raise EngineUnavailable(
                    f"dockerd is not responding on {self.socket}: {read_last_log_line(self._log_path)}"
                )
        finally:
            client.close()

    async def stop(self) -> None:
        """Stop dockerd and its containerd. The containers keep running (`purge` stops them first)."""
        for pid in filter(None, (self.find_running_pid(), self.find_containerd_pid())):
            os.kill(pid, signal.SIGTERM)
            await _wait_exit(pid, self._clock)

    async def _wait_for_ping(self, client: EngineClient) -> None:
        while True:
            if self.socket.is_socket():
                try:
                    await client.ping()
                    return
                except EngineUnavailable:
                    pass
            await self._clock.sleep(_POLL_INTERVAL)

    # -- containerd ------------------------------------------------------------------------------------------
    def choose_private_containerd(self) -> bool:
        """Return True if the engine's data belongs in a private containerd, and record the first answer.

        Before Shoal 1.4, dockerd used the host's containerd if there was one. Such an engine keeps doing so,
        because its images and containers are there.
        """
        if "containerd" in self._settings:
            return False
        private, shared = self._data_dir / "containerd-is-private", self._data_dir / "containerd-is-shared"
        is_new = not (self._data_dir / "data" / "containers").exists()
        if not is_new and (private.exists() or shared.exists()):
            is_private = private.exists()
        else:
            is_private = is_new or (
                self._containerd.root.exists()
                and (self._containerd.socket.exists() or not host_has_containerd())
            )
            with contextlib.suppress(OSError):  # a full disk must not keep a running engine from its node
                self._data_dir.mkdir(parents=True, exist_ok=True, mode=0o711)
                (private if is_private else shared).touch()
        if not is_private:
            _log.warning(
                "the managed dockerd keeps using the host's containerd, so it may share images with the "
                "host's Docker. To separate them, see docs/reference/engines.md#managed-dockerd"
            )
        return is_private

    def find_containerd_pid(self) -> int:
        """Return the PID of the containerd that Shoal started, or 0 if none is running."""
        pid = read_pid_file(self._containerd_pidfile)
        return pid if pid and is_running_with_arg(pid, os.fsencode(self._containerd.config)) else 0

    async def _ensure_containerd(self) -> int:
        """Start containerd unless it is running, and return its PID."""
        if pid := self.find_containerd_pid():
            return pid
        if shutil.which("containerd") is None:
            raise EngineError("cannot start dockerd: containerd is not on PATH. Add its directory to PATH")
        self._containerd.write_config()
        self._containerd.socket.unlink(missing_ok=True)
        pid = self._spawn(*self._command[:-1], *self._containerd.command)
        self._containerd_pidfile.write_text(str(pid))
        deadline = self._clock.monotonic() + _CONTAINERD_START_TIMEOUT
        while not self._containerd.socket.exists() and self._clock.monotonic() < deadline:
            await self._clock.sleep(_POLL_INTERVAL)
        return pid

    async def _supervise_containerd(self) -> None:
        while True:
            pid = await self._ensure_containerd()
            await _wait_exit(pid, self._clock)
            _log.error("containerd (process %d) exited; restarting it. See %s", pid, self._log_path)
            await self._clock.sleep(_CONTAINERD_RESTART_DELAY)

    async def _wait_for_containerd_exit(self) -> None:
        """Wait for the containerd of a killed dockerd to exit.

        A new dockerd that finds the old containerd's PID file waits 15 s and then fails.
        """
        pidfile = self._containerd.runtime / "containerd.pid"
        pid = read_pid_file(pidfile)
        if pid and is_running_with_arg(pid, os.fsencode(str(pidfile.parent))):
            await wait_first(
                lambda: _wait_exit(pid, self._clock), lambda: self._clock.sleep(_CONTAINERD_EXIT_TIMEOUT)
            )
        if pid and not is_running_with_arg(pid, os.fsencode(str(pidfile.parent))):
            pidfile.unlink(missing_ok=True)

    # -- startup ---------------------------------------------------------------------------------------------
    async def _start_dockerd(self, *, needs_containerd: bool) -> int:
        """Start dockerd and return its PID."""
        for directory in (self._data_dir, self._exec_dir):
            directory.mkdir(parents=True, exist_ok=True, mode=0o711)
        if not self.is_installed():
            raise EngineMissing
        self._config_path.touch(mode=0o600)  # the host's settings may contain a proxy password
        self._config_path.write_text(self._config_json)
        self.pidfile.unlink(missing_ok=True)  # dockerd does not start if the old PID has been reused
        if not needs_containerd:
            return self._spawn(*self.build_command_line())
        await self._ensure_containerd()
        return self._spawn(*self.build_command_line(), self._containerd.dockerd_flag)

    def _spawn(self, program: str, *arguments: str) -> int:
        path = shutil.which(program) or program
        command = build_python_command("-m", "worker.engines.reset_priority", path, *arguments)
        environment = build_python_environment(_GO_ENV | os.environ)
        pid = spawn_detached(command, environment, log=self._log_path, log_flag=os.O_APPEND)
        _log.info("started %s (process %d), logging to %s", path, pid, self._log_path)
        return pid

    def _enable_ip_forwarding(self) -> None:
        """Enable IP forwarding on the host, and record that it was off."""
        try:
            _IP_FORWARD_PATH.write_text("1")
            self.forwarding_marker.touch()
            _log.warning(
                "enabled net.ipv4.ip_forward for dockerd: this host now forwards traffic between its "
                "interfaces, subject to firewall rules"
            )
        except OSError as error:
            _log.error("cannot enable net.ipv4.ip_forward: %s. Set it to 1 on this host", error.strerror)

    def build_command_line(self) -> list[str]:
        return [
            *self._command,
            f"--data-root={self._data_dir / 'data'}",
            f"--exec-root={self._exec_dir / 'exec'}",
            f"--pidfile={self.pidfile}",
            f"--host={self.address}",
            f"--config-file={self._config_path}",
        ]

    def format_manual_start(self) -> str:
        """Return a shell command that starts the engine on its data, without Shoal."""
        dockerd = ("dockerd", f"--data-root={self._data_dir / 'data'}")
        if not self._containerd.config.exists():
            return shlex.join(dockerd)
        return " & ".join(
            map(shlex.join, (self._containerd.command, (*dockerd, self._containerd.dockerd_flag)))
        )

    def find_running_pid(self) -> int:
        """Return the PID of the managed dockerd, or 0 if it is not running."""
        pid = read_pid_file(self.pidfile)
        if pid and is_running_with_arg(pid, os.fsencode(f"--pidfile={self.pidfile}")):
            return pid
        return 0

    async def _truncate_log_periodically(self) -> None:
        while True:
            with contextlib.suppress(OSError):  # the log does not exist yet
                await asyncio.to_thread(truncate_log, self._log_path)
            await self._clock.sleep(_LOG_CHECK_INTERVAL)


# -- settings ------------------------------------------------------------------------------------------------
def build_dockerd_settings(
    host_settings: Mapping[str, object], overrides: Mapping[str, object], *, max_open_files: int
) -> Mapping[str, object]:
    """Build daemon.json for the managed dockerd from the host's settings and `overrides`.

    `max_open_files` is this process's hard RLIMIT_NOFILE, or -1 if unlimited. Some hosts do not allow the
    engine to exceed it.
    """
    # Directories, listen addresses and TLS settings are specific to the host's dockerd.
    settings = {
        key: value
        for key, value in host_settings.items()
        if key not in _RESERVED_SETTINGS and not key.startswith("tls")
    }
    settings |= {"live-restore": True, **overrides}
    limits = settings.get("default-ulimits") or {}
    if isinstance(limits, Mapping):  # leave other types for dockerd to reject
        soft, hard = _NOFILE_LIMITS
        if max_open_files >= 0:
            soft, hard = min(soft, max_open_files), min(hard, max_open_files)
        settings["default-ulimits"] = {"nofile": {"Name": "nofile", "Soft": soft, "Hard": hard}, **limits}
    return settings


def _read_host_settings(file: Path) -> Mapping[str, object]:
    """Read the host's daemon.json. Raises EngineError if dockerd would reject the file."""
    try:
        settings = json.loads(file.read_bytes() or b"{}")
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise EngineError(f"cannot start dockerd with {file}: {error}. Fix or remove the file") from error
    if not isinstance(settings, dict):
        raise EngineError(f"cannot start dockerd with {file}: expected a JSON object. Fix or remove the file")
    return settings


# -- processes -----------------------------------------------------------------------------------------------
def read_pid_file(file: Path) -> int:
    """Return the PID in the file, or 0 if it is missing or invalid."""
    try:
        return int(file.read_text())
    except OSError, ValueError:
        return 0


def is_running_with_arg(pid: int, argument: bytes) -> bool:
    """Return True if the process's command line contains `argument`.

    This guards against PID reuse and excludes zombies, whose command line is empty.
    """
    try:
        return argument in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


async def _wait_exit(pid: int, clock: Clock) -> None:
    """Wait for a process to exit. It need not be a child of this process."""
    if (process := identify_process(pid)) is not None:
        await wait_for_exit(process, clock)
    _reap(pid)


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):  # spawned by a previous daemon process
        os.waitpid(pid, os.WNOHANG)


MAX_LOG_SIZE, RETAINED_LOG_SIZE = 64 << 20, 8 << 20
"""A log larger than `MAX_LOG_SIZE` bytes is truncated to its last `RETAINED_LOG_SIZE` bytes."""
_LOG_TAIL_SIZE = 64 << 10


def truncate_log(log: Path, *, max_size: int = MAX_LOG_SIZE, retained_size: int = RETAINED_LOG_SIZE) -> bool:
    """Truncate the log in place if it exceeds `max_size`. Return True if it was truncated.

    Needs no free disk space. Blocking; raises OSError.
    """
    fd = os.open(log, os.O_RDWR | os.O_APPEND | os.O_CLOEXEC)
    try:
        if (size := os.fstat(fd).st_size) <= max_size:
            return False
        tail = os.pread(fd, retained_size, size - retained_size)
        os.ftruncate(fd, 0)
        # Drop the first line, which is usually partial.
        os.write(fd, tail[tail.find(b"\n") + 1 :])
    finally:
        os.close(fd)
    return True


def read_last_log_line(log: Path) -> str:
    try:
        with log.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _LOG_TAIL_SIZE))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return "no log available"
    return lines[-1] if lines else "log is empty"
