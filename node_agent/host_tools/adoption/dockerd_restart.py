"""Freezes, kills and restarts dockerd with its original command, environment, working directory and rlimits.

With `live-restore`, its containers keep running. SIGKILL is used because an engine in swarm mode stops its
tasks on SIGTERM.
"""

import os
import resource
import select
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from node_agent.host.dockerd import DOCKERD_BINARY, Dockerd, find_dockerd_pid, query_main_pid
from node_agent.host_tools.engine_settings import parse_dockerd_config
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from shoal_common.api.errors import Unavailable
from shoal_common.kernel.syscalls import pidfd_open
from worker.engines.launcher import is_running_with_arg, read_pid_file
from worker.engines.processes import identify_process

DEFAULT_EXEC_ROOT = "/var/run/docker"
STARTUP_TIMEOUT = 120.0
"""In seconds. dockerd checks every container before it serves requests."""
_STOP_TIMEOUT = 10.0
_POLL_INTERVAL = 0.02
# States in /proc/PID/stat: stopped, tracing stop, zombie, dead.
_STOPPED_STATES = ("T", "t", "Z", "X")


def wait_until(condition: Callable[[], bool], *, timeout: float) -> bool:
    """Poll `condition` for up to `timeout` seconds, and return whether it was met."""
    deadline = time.monotonic() + timeout
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
    return is_met


# -- stopping ------------------------------------------------------------------------------------------------
def freeze(pid: int) -> None:
    """Send SIGSTOP and wait until all threads have stopped. API requests block until it is thawed.

    Raises Unavailable on timeout.
    """
    os.kill(pid, signal.SIGSTOP)
    if not wait_until(lambda: _is_frozen(pid), timeout=_STOP_TIMEOUT):
        # Nothing has been modified yet, so it is safe to resume.
        os.kill(pid, signal.SIGCONT)
        raise Unavailable(f"timed out freezing dockerd (PID {pid}). Check for disk I/O problems")


def _is_frozen(pid: int) -> bool:
    """Return True if all threads have stopped. A thread that is blocked on disk I/O stops late."""
    states = []
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            # The state follows the command name, which may itself contain parentheses.
            states.append((thread / "stat").read_text().rpartition(")")[2].split()[0])
    return all(state in _STOPPED_STATES for state in states)


def thaw(pid: int) -> None:
    """Resume a frozen process."""
    os.kill(pid, signal.SIGCONT)


def kill(dockerd: Dockerd, pid: int) -> None:
    """Kill dockerd, and wait for it and its managed containerd to exit. Raises Unavailable."""
    _, (containerd_file, cmdline_marker) = _pid_files(dockerd)
    containerd = read_pid_file(containerd_file)
    # A managed containerd exits with dockerd.
    if containerd and is_running_with_arg(containerd, cmdline_marker):
        processes = [pid, containerd]
    else:
        processes = [pid]
    # Use pidfds, because PIDs can be reused.
    pidfds = [pidfd_open(process) for process in processes]
    try:
        # SIGTERM would make an engine in swarm mode stop its tasks.
        os.kill(pid, signal.SIGKILL)
        for pidfd in pidfds:
            if not select.select([pidfd], [], [], _STOP_TIMEOUT)[0]:
                raise Unavailable(
                    f"dockerd (PID {pid}) did not exit after SIGKILL. Check for disk I/O problems"
                )
    finally:
        for pidfd in pidfds:
            os.close(pidfd)


def _clear_pid_files(dockerd: Dockerd) -> None:
    """Delete stale PID files, so that the new dockerd does not wait for a process that reused the PID."""
    for file, cmdline_marker in _pid_files(dockerd):
        if not is_running_with_arg(read_pid_file(file), cmdline_marker):
            file.unlink(missing_ok=True)


def _pid_files(dockerd: Dockerd) -> tuple[tuple[Path, bytes], tuple[Path, bytes]]:
    """Return the PID files of dockerd and its containerd, each with a string that identifies its command
    line.
    """
    dockerd_pid_file = read_path_setting(dockerd, "pidfile", "/var/run/docker.pid", short_flag="-p")
    containerd_dir = read_path_setting(dockerd, "exec-root", DEFAULT_EXEC_ROOT) / "containerd"
    return (dockerd_pid_file, DOCKERD_BINARY.encode()), (
        containerd_dir / "containerd.pid",
        os.fsencode(str(containerd_dir)),
    )


# -- configuration -------------------------------------------------------------------------------------------
def read_path_setting(dockerd: Dockerd, setting: str, default: str, *, short_flag: str = "") -> Path:
    """Return a dockerd path setting from its flags, its config file or `default`, in that order."""
    settings = parse_dockerd_config(_read_if_exists(dockerd.config_file), path=dockerd.config_file)
    return dockerd.resolve_path(
        dockerd.get_flag(f"--{setting}", short_flag) or str(settings.get(setting) or default)
    )


def _read_if_exists(file: Path) -> bytes:
    return file.read_bytes() if file.exists() else b""


def validate_dockerd_config(dockerd: Dockerd, environment: bytes) -> str:
    """Run `dockerd --validate` and return the error, or "" if the current config is valid.

    Versions before 23 lack the flag, and always pass.
    """
    process = subprocess.run(
        (*dockerd.command, "--validate"),
        cwd=dockerd.working_dir,
        env=_parse_environ(environment),
        capture_output=True,
        text=True,
        check=False,
    )
    if not process.returncode or "unknown flag" in process.stderr:
        return ""
    return " ".join(process.stderr.split())


def _parse_environ(environment: bytes) -> Mapping[bytes, bytes]:
    """Parse the contents of /proc/PID/environ."""
    return dict(entry.split(b"=", 1) for entry in environment.split(b"\0") if b"=" in entry)


# -- starting ------------------------------------------------------------------------------------------------
def start(dockerd: Dockerd, environment: bytes, *, log: Path) -> subprocess.Popen[bytes] | None:
    """Start dockerd. Returns the child process, or None if systemd or a supervisor started it.

    Output goes to `log` unless the original dockerd wrote to a file. Raises Unavailable.
    """
    if dockerd.unit:
        _start_unit(dockerd.unit, dockerd.process.pid)
        return None
    # The original supervisor may restart it.
    if dockerd.supervisor and wait_until(
        lambda: bool(find_dockerd_pid(dockerd.data_root)), timeout=_STOP_TIMEOUT
    ):
        return None
    # dockerd inherits our rlimits. Changing them is harmless, because this process exits soon.
    for name, limits in dockerd.limits.items():
        with suppress(ValueError, OSError):
            resource.setrlimit(getattr(resource, name), (limits[0], limits[1]))
    with Path(dockerd.log_file or log).open("ab") as log_file:
        return subprocess.Popen(
            dockerd.command,
            cwd=dockerd.working_dir,
            env=_parse_environ(environment),
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,
        )


def _start_unit(unit: str, killed_pid: int) -> None:
    """Restart a systemd unit, unless it restarts automatically."""
    wait_until(lambda: query_main_pid(unit) != killed_pid, timeout=_STOP_TIMEOUT)
    if query_main_pid(unit):
        return
    # Clear systemd's start rate limit.
    subprocess.run(("systemctl", "reset-failed", unit), capture_output=True, check=False)
    result = subprocess.run(("systemctl", "restart", unit), capture_output=True, text=True, check=False)
    if result.returncode:
        raise Unavailable(f"{unit} failed to start: {' '.join(result.stderr.split())}")


def wait_ready(
    address: str, dockerd: Dockerd, child: subprocess.Popen[bytes] | None, *, log: Path
) -> Mapping[str, Any]:
    """Wait for dockerd to respond, and return its `/info`. Raises Unavailable with its last log line."""
    deadline = time.monotonic() + STARTUP_TIMEOUT
    while time.monotonic() < deadline:
        # Our child exits immediately if another dockerd started first. Wait for that one instead.
        has_exited = child is not None and child.poll() is not None
        if has_exited and not find_dockerd_pid(dockerd.data_root):
            break
        with suppress(*REQUEST_ERRORS):
            info: Mapping[str, Any] = call_api(address, "/info", timeout=STARTUP_TIMEOUT)
            return info
        time.sleep(_POLL_INTERVAL)
    raise Unavailable(f"dockerd failed to start: {_describe_start_failure(dockerd, log)}")


def restart(dockerd: Dockerd, address: str, environment: bytes, *, log: Path) -> Mapping[str, Any]:
    """Restart dockerd and return its `/info`.

    Only the recorded process is killed. A dockerd that was started since then is left running.
    """
    pid = find_dockerd_pid(dockerd.data_root)
    if pid and identify_process(pid) == dockerd.process:
        kill(dockerd, pid)
        pid = 0
    if pid:
        return wait_ready(address, dockerd, None, log=log)
    _clear_pid_files(dockerd)
    return wait_ready(address, dockerd, start(dockerd, environment, log=log), log=log)


def _describe_start_failure(dockerd: Dockerd, log: Path) -> str:
    if dockerd.unit:
        return f"see `journalctl --unit {dockerd.unit}`"
    lines = _read_if_exists(Path(dockerd.log_file or log)).decode(errors="replace").splitlines()
    return lines[-1] if lines else "no log output"
