"""Discovery of the local dockerd behind a socket, including the details needed to restart it."""

import os
import re
import resource
import socket
import struct
import subprocess
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from node_agent.host.processes import find_pids_in_netns, has_open_file_under
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.values import Value
from worker.engines.processes import identify_process
from worker.interfaces import Process

DOCKERD_CONFIG_FILE = "/etc/docker/daemon.json"
DOCKERD_BINARY = "dockerd"
SUPERVISORS = frozenset({"dinit", "runsv", "s6-supervise", "supervise", "supervise-daemon", "supervisord"})
"""Process supervisors that automatically restart dockerd. systemd is handled separately."""
_RLIMITS = ("RLIMIT_CORE", "RLIMIT_MEMLOCK", "RLIMIT_NOFILE", "RLIMIT_NPROC")
_SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")


class Dockerd(Value, frozen=True, kw_only=True):
    """A running dockerd. Its environment is omitted because it may contain proxy credentials."""

    process: Process
    data_root: str
    command: tuple[str, ...]
    working_dir: str = msgspec.field(name="Folder")
    """Base for relative paths."""
    log_file: str = msgspec.field(default="", name="Output")
    """File that stderr is redirected to, or empty if stderr is not a file."""
    limits: Mapping[str, tuple[int, int]] = {}
    unit: str = ""
    """systemd service name, or empty."""
    supervisor: str = ""
    """Name of the supervisor that restarts dockerd, or empty."""

    def get_flag(self, name: str, short: str = "") -> str | None:
        """Return a flag's value, or None if the flag is absent."""
        return parse_flag(self.command, name, short)

    def resolve_path(self, text: str) -> Path:
        return Path(self.working_dir, text)

    @property
    def config_file(self) -> Path:
        return get_config_path(self.command, self.working_dir)


# -- command-line parsing ------------------------------------------------------------------------------------
def parse_flag(command: Sequence[str], name: str, short: str = "") -> str | None:
    """Return a flag's value. The last occurrence wins."""
    value = None
    for arg, next_arg in pairwise([*command[1:], ""]):
        if arg == name or (short and arg == short):
            value = next_arg
        elif arg.startswith(f"{name}="):
            value = arg.removeprefix(f"{name}=")
        # A short flag can have its value attached, as in `-Hunix:///run/docker.sock`.
        elif short and arg.startswith(short) and not arg.startswith("--"):
            value = arg.removeprefix(short).removeprefix("=")
    return value


def parse_repeated_flag(command: Sequence[str], name: str) -> tuple[str, ...]:
    """Return all values of a repeatable flag."""
    all_values = []
    for arg, next_arg in pairwise([*command[1:], ""]):
        if arg == name:
            all_values.append(next_arg)
        elif arg.startswith(f"{name}="):
            all_values.append(arg.removeprefix(f"{name}="))
    return tuple(all_values)


def parse_bool_flag(command: Sequence[str], name: str) -> bool | None:
    """Return a Boolean flag's value, or None if the flag is absent."""
    args = [arg for arg in command[1:] if arg == name or arg.startswith(f"{name}=")]
    if not args:
        return None
    return args[-1].partition("=")[2].lower() in ("", "1", "t", "true")


def get_config_path(command: Sequence[str], working_dir: str) -> Path:
    """Return dockerd's config file path, given its command line and working directory."""
    return Path(working_dir, parse_flag(command, "--config-file") or DOCKERD_CONFIG_FILE)


def read_cmdline(pid: int) -> tuple[str, ...]:
    """Return the process's argv."""
    args = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")
    return tuple(map(os.fsdecode, args))


def parse_systemd_unit(cgroups: str) -> str:
    """Extract the systemd service name from /proc/PID/cgroup content. Empty if there is none."""
    # cgroup v2 has a single line. In v1, systemd has a named hierarchy.
    match = re.search(r"^(?:0:|\d+:name=systemd):/(?:.*/)?([^/\n]+\.service)$", cgroups, re.MULTILINE)
    return match[1] if match else ""


# -- process inspection --------------------------------------------------------------------------------------
def find_dockerd_pid(data_root: str) -> int:
    """Return the PID of the dockerd using `data_root`, even if it is suspended, or 0 if there is none."""
    directory = Path(data_root).resolve()
    return next((pid for pid in find_pids_in_netns(DOCKERD_BINARY) if has_open_file_under(pid, directory)), 0)


def inspect_dockerd(address: str, data_root: str) -> Dockerd:
    """Inspect the dockerd behind an address.

    Raises FailedPrecondition if the engine cannot be restarted from this host.
    """
    path, pid = address.removeprefix("unix://"), find_dockerd_pid(data_root)
    if not pid:
        raise FailedPrecondition(
            f"no local dockerd found with data root {data_root}. Check that {path} is the engine's socket "
            "and not a proxy",
            code="dockerd_not_found",
            data_root=str(data_root),
        )
    listener = _get_listener_pid(path)
    if listener not in (pid, 1):  # PID 1 with socket activation
        raise FailedPrecondition(
            f"{path} is served by process {listener} ({_read_process_name(listener)}), not by dockerd. "
            "Specify the dockerd socket",
            code="not_a_dockerd_socket",
            path=path,
            pid=listener,
        )
    process, proc = identify_process(pid), Path(f"/proc/{pid}")
    if process is None:
        raise Unavailable(
            f"dockerd (process {pid}) has just exited. Try again", code="dockerd_exited", pid=pid
        )
    # dockerd logs to stderr.
    output = os.readlink(proc / "fd" / "2")

    # Without systemd, this process restarts dockerd, so the two must share namespaces.
    unit, supervisor = _find_unit(pid), ""
    if not unit:
        namespace = _find_differing_namespace(proc)
        if namespace:
            raise FailedPrecondition(
                f"dockerd is running in a different {namespace} namespace. Enter its namespaces with "
                f"`nsenter --target {pid} --all` and run this command again",
                code="namespace_mismatch",
                namespace=namespace,
                pid=pid,
            )
        parent = _read_process_name(_read_parent_pid(pid))
        supervisor = parent if parent in SUPERVISORS else ""
    return Dockerd(
        process=process,
        data_root=str(Path(data_root).resolve()),
        command=read_cmdline(pid),
        working_dir=os.readlink(proc / "cwd"),
        log_file=output if output.startswith("/") and Path(output).exists() else "",
        limits={name: resource.prlimit(pid, getattr(resource, name)) for name in _RLIMITS},
        unit=unit,
        supervisor=supervisor,
    )


def _get_listener_pid(path: str) -> int:
    """Return the PID of the process that called listen() on the socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.settimeout(5)
        try:
            client.connect(path)
        except OSError as error:
            raise Unavailable(
                f"cannot connect to the engine at {path}: {error.strerror or error}",
                code="engine_unavailable",
                path=str(path),
            ) from error
        pid, _, _ = struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return int(pid)


def _read_process_name(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
    except OSError:
        return "?"


def _read_parent_pid(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])


def _find_differing_namespace(proc: Path) -> str:
    """Return the first namespace type that the process does not share with this one, or an empty string."""
    for kind in ("mnt", "pid", "user", "cgroup"):
        if os.readlink(proc / "ns" / kind) != os.readlink(f"/proc/self/ns/{kind}"):
            return kind
    return ""


def _find_unit(pid: int) -> str:
    """Return dockerd's systemd service, if any.

    Raises FailedPrecondition if restarting the service would kill containers.
    """
    if not _SYSTEMD_RUNTIME_DIR.is_dir():
        return ""
    unit = parse_systemd_unit(Path(f"/proc/{pid}/cgroup").read_text())
    if not unit or query_main_pid(unit) != pid:  # dockerd was started by another process in that service
        return ""
    mode = _query_unit_property(unit, "KillMode")
    if mode != "process":
        raise FailedPrecondition(
            f"cannot safely restart {unit}: KillMode={mode} may kill containers. Set KillMode=process with "
            f"`systemctl edit {unit}`",
            code="unsafe_kill_mode",
            unit=unit,
            mode=mode,
        )
    return unit


def query_main_pid(unit: str) -> int:
    """Return a systemd service's main PID, or 0 if it has none."""
    return int(_query_unit_property(unit, "MainPID") or 0)


def _query_unit_property(unit: str, name: str) -> str:
    result = subprocess.run(
        ("systemctl", "show", f"--property={name}", "--value", unit),
        capture_output=True,
        text=True,
        check=False,
    )
    return result.stdout.strip()
