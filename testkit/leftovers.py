"""Cleanup of the processes, mounts, namespaces and files that a test run creates.

Cleanup happens when the run finishes or, if it was killed, in the next run.

All temporary directories of a run, including those of its subprocesses, are under `shoal-it-<pid>`. Network
namespace names contain the PID of their creator, which registers that PID in the run directory. Nothing else
on the machine is touched.

    python -m testkit.leftovers integration.demo       runs a module with the same cleanup
"""

import hashlib
import os
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from testkit.host_settings import isolate_from_host

_PREFIX = "shoal-it-"
_PIDS_DIR = "processes"
_NAMESPACES = Path("/run/netns")
_TMPFS = "SHOAL_TEST_TMPFS"
_TMPFS_MIN_MEMORY = 12 << 30


def init_run_directory() -> Path:
    """Create and return the run directory. Subprocesses inherit it through the environment."""
    run_dir = Path(os.environ.get("SHOAL_IT", "") or Path(tempfile.gettempdir()) / f"{_PREFIX}{os.getpid()}")
    if os.environ.get(_TMPFS) == "1" and not run_dir.exists():
        _mount_tmpfs(run_dir)
    (run_dir / _PIDS_DIR / str(os.getpid())).mkdir(parents=True, exist_ok=True)
    os.environ["SHOAL_IT"] = os.environ["TMPDIR"] = tempfile.tempdir = str(run_dir)
    return run_dir


def _mount_tmpfs(run_dir: Path) -> None:
    """Mount a tmpfs on the run directory, which saves about 10% of engine and daemon CPU time.

    The directory stays on disk without root, on low-memory machines, or if tmpfs lacks user xattrs.
    """
    if os.geteuid() != 0 or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < _TMPFS_MIN_MEMORY:
        return
    run_dir.mkdir()
    mount = ("mount", "-t", "tmpfs", "-o", "mode=755", "shoal-tests", str(run_dir))
    subprocess.run(mount, capture_output=True, check=False)
    try:
        os.setxattr(run_dir, "user.shoal", b"")  # supported since Linux 6.6
    except OSError:
        subprocess.run(("umount", run_dir), capture_output=True, check=False)


def sweep_stale_runs(current_run_dir: Path, user: int | None = None) -> None:
    """Clean up after earlier runs that are no longer alive.

    `user` defaults to the effective UID. Only root cleans up other users' runs, because that requires killing
    their processes.
    """
    uid = os.geteuid() if user is None else user
    for run_dir in current_run_dir.parent.glob(f"{_PREFIX}*"):
        owner = run_dir.name.removeprefix(_PREFIX)
        if owner.isdecimal() and not Path(f"/proc/{owner}").exists() and _can_clean_up(run_dir, uid):
            print(f"Clearing what a run that was killed left in {run_dir}", file=sys.stderr)
            clean_up_run(run_dir)


def _can_clean_up(run_dir: Path, user: int) -> bool:
    with suppress(FileNotFoundError):  # already removed by a concurrent run
        return user in (0, run_dir.stat().st_uid)
    return False


def clean_up_run(run_dir: Path) -> None:
    """Terminate a run's processes and remove its mounts, namespaces and directory."""
    pids = [path.name for path in (run_dir / _PIDS_DIR).glob("*")]
    namespaces = [
        path for pid in pids for suffix in ("", "-*") for path in _NAMESPACES.glob(f"shoal-*-{pid}{suffix}")
    ]
    for _ in range(3):  # repeat to catch new children, such as an engine started by a daemon
        terminate_all(
            find_processes(run_dir)
            | {pid for namespace in namespaces for pid in _list_namespace_pids(namespace.name)}
        )
    for mount in mounts_under(run_dir):
        subprocess.run(("umount", "-l", mount), capture_output=True, check=False)
    for namespace in (*namespaces, *_find_task_namespaces(run_dir)):
        subprocess.run(("ip", "netns", "del", namespace.name), capture_output=True, check=False)
    if run_dir.is_mount():
        subprocess.run(("umount", "-l", run_dir), capture_output=True, check=False)
    shutil.rmtree(run_dir, ignore_errors=True)


def _find_task_namespaces(run_dir: Path) -> list[Path]:
    """Return the namespaces of tasks on containerd, whose names contain only the start of a container ID."""
    prefixes = (
        container.name[:24]
        for depth in range(2, 6)
        for container in run_dir.glob("*/" * depth + "data/containerd/containers/*")
    )
    return [path for prefix in prefixes for path in _NAMESPACES.glob(f"shoal-{prefix}")]


def find_processes(*directories: Path) -> set[int]:
    """Return the PIDs of processes whose command line contains a path under one of the directories.

    Includes their descendants, such as the containers under an engine's shims.
    """
    prefixes = [os.fsencode(f"{directory}/") for directory in directories]
    matched, parents = set(), {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError, IndexError):
            parents[pid] = int(_read(f"/proc/{pid}/stat").rpartition(b")")[2].split()[1])
            cmdline = _read(f"/proc/{pid}/cmdline")
            if any(prefix in cmdline for prefix in prefixes):
                matched.add(pid)
    return {
        pid for pid in parents if any(ancestor in matched for ancestor in _iter_ancestry(pid, parents))
    } - set(_iter_ancestry(os.getpid(), parents))


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.readall()


def _iter_ancestry(pid: int, parents: Mapping[int, int]) -> Iterable[int]:
    """Yield the PID, then the PIDs of its ancestors."""
    while pid in parents:
        yield pid
        pid = parents[pid]


def terminate_all(
    processes: Iterable[int],
    seconds: float = 10,
    *,
    by: Sequence[signal.Signals] = (signal.SIGTERM, signal.SIGKILL),
) -> None:
    """Send each signal in `by` to the surviving processes, waiting up to `seconds` after each."""
    remaining = set(processes)
    for pid in remaining:
        _remove_shim_socket(pid)
    for signum in by:
        for pid in remaining:
            with suppress(ProcessLookupError):
                os.kill(pid, signum)
        deadline = time.monotonic() + seconds
        while (remaining := {pid for pid in remaining if _is_alive(pid)}) and time.monotonic() < deadline:
            time.sleep(0.05)


def _remove_shim_socket(pid: int) -> None:
    """If the process is a shim, remove its socket, which every containerd keeps in the host's directory."""
    with suppress(OSError, ValueError, IndexError):
        words = _read(f"/proc/{pid}/cmdline").split(b"\0")
        name = b"/".join(words[words.index(flag) + 1] for flag in (b"-address", b"-namespace", b"-id"))
        Path("/run/containerd/s", hashlib.sha256(name).hexdigest()).unlink()


def _is_alive(pid: int) -> bool:
    """Return True if the process exists and is not a zombie."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


def delete_runc_containers(directory: Path) -> None:
    """Delete all runc containers with state under the directory, and their cgroups.

    The shims' placeholder containers live as long as the node.
    """
    for state_dir in _find_runc_state_dirs(directory):
        subprocess.run(
            ("runc", "--root", str(state_dir.parent), "delete", "--force", state_dir.name),
            check=False,
            capture_output=True,
        )


def _find_runc_state_dirs(directory: Path) -> Iterator[Path]:
    """Yield the `runc/NAMESPACE/ID` directories (`runtime-runc/NAMESPACE/ID` for dockerd).

    Directories may disappear during the walk as containerd removes snapshots.
    """
    for parent, names, _ in os.walk(directory):
        if Path(parent).parent.name in ("runc", "runtime-runc"):
            yield from (Path(parent, name) for name in names)
            names.clear()
        elif "snapshots" in names:
            names.remove("snapshots")


def remove_engine(runtime: Path, state: Path) -> None:
    """Remove an engine and its containers. `runtime` holds its sockets and container process state.

    Uses SIGKILL, because a graceful shutdown would waste time restoring the network of a host that is being
    removed.
    """
    terminate_all(find_processes(runtime, state), by=(signal.SIGKILL,))
    delete_runc_containers(runtime)
    if mounts := dict.fromkeys((*mounts_under(runtime), *mounts_under(state))):
        subprocess.run(("umount", "-l", *mounts), capture_output=True, check=False)
    for directory in (runtime, state):
        shutil.rmtree(directory, ignore_errors=True)


def _list_namespace_pids(namespace: str) -> set[int]:
    result = subprocess.run(("ip", "netns", "pids", namespace), capture_output=True, text=True, check=False)
    return {int(pid) for pid in result.stdout.split()} - {os.getpid()}


def mounts_under(directory: Path) -> Sequence[str]:
    """Return the mount points under a directory, innermost first."""
    points = (line.split()[4] for line in Path("/proc/self/mountinfo").read_text().splitlines())
    return sorted((point for point in points if point.startswith(f"{directory}/")), key=len, reverse=True)


def main() -> None:
    """Run a module like `python -m`, then clean up after it."""
    isolate_from_host()
    run_dir = init_run_directory()
    sweep_stale_runs(run_dir)
    del sys.argv[0]
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    finally:
        clean_up_run(run_dir)


if __name__ == "__main__":
    main()
