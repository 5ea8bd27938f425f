"""Installs a new version next to the running one, switches to it, and restores the previous one if it fails.

The running daemon copies this file to its state directory, and its own interpreter runs it there with only
the standard library. That interpreter is outside the prefix, so the restore depends on neither installation.
`switch` runs as a systemd unit of its own, which starts again after a crash or a reboot, so each of its steps
can be repeated.

    DIRECTORY/record.json    the prepared installation. Once `switch` has restored the previous one, also why
    DIRECTORY/verdict        a symbolic link to KEEP, or to the reason for a restore

The new daemon and this program race to create the verdict. Creating a link is atomic, so exactly one wins.
Two versions share both files in every upgrade, so their format can only gain fields.
"""

import ctypes
import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

KEEP = "keep"
UNIT = "shoal-upgrade.service"
UNIT_DIR = Path("/etc/systemd/system")
DAEMON_UNITS = ("shoald.service", "shoald.socket")
MIN_FREE_BYTES = 512 * 1024 * 1024
"""Required beyond the size of the copy, because the Raft log may be on the same disk."""
_COMMAND_TIMEOUT = 60
_POLL_INTERVAL = 0.2
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_MAX_ERROR_LENGTH = 600

Record = dict[str, Any]


class InstallError(Exception):
    pass


# -- files ---------------------------------------------------------------------------------------------------
def read_record(directory: Path) -> Record:
    try:
        return dict(json.loads((directory / "record.json").read_text()))
    except OSError, ValueError:
        return {}


def read_verdict(directory: Path) -> str:
    try:
        return os.readlink(directory / "verdict")
    except FileNotFoundError:
        return ""


def decide(directory: Path, verdict: str) -> str:
    """Record the verdict unless there is one, and return the one that counts."""
    with suppress(FileExistsError):
        os.symlink(verdict, directory / "verdict")
    _sync(directory)
    return read_verdict(directory)


def read_build_id(prefix: Path) -> str:
    try:
        return (prefix / "lib/shoal-build-id").read_text().strip()
    except OSError:
        return ""


def get_spare(prefix: Path) -> Path:
    """Return the directory that holds the new installation before the switch, and the previous one after."""
    return prefix.with_name(f".{prefix.name}-upgrade")


def _write(path: Path, text: str) -> None:
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(text)
    _sync(temporary)
    temporary.rename(path)
    _sync(path.parent)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _exchange(prefix: Path) -> None:
    """Swap the installations in one step, so that a power failure leaves a complete one in place."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(_AT_FDCWD, bytes(prefix), _AT_FDCWD, bytes(get_spare(prefix)), _RENAME_EXCHANGE):
        raise InstallError(f"cannot replace {prefix}: {os.strerror(ctypes.get_errno())}")
    _sync(prefix.parent)


def _run(*command: str | Path, timeout: float | None = _COMMAND_TIMEOUT, **variables: str) -> None:
    try:
        result = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={**os.environ, **variables},
            timeout=timeout,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise InstallError(str(error)) from error
    if result.returncode:
        lines = result.stderr.decode(errors="replace").strip().splitlines()[-2:]
        detail = " ".join(" ".join(lines).split())[-_MAX_ERROR_LENGTH:]
        raise InstallError(detail or f"{command[0]} exited with status {result.returncode}")


# -- steps ---------------------------------------------------------------------------------------------------
def prepare(directory: Path, record: Record) -> None:
    """Install the package in a copy of the running installation, which stays as it is.

    pip finds the dependencies in the copy, so it needs a package index only for those that changed. For
    another interpreter, all of them are installed again.
    """
    prefix, files, archive = Path(record["prefix"]), directory / "files", Path(record["archive"])
    spare = get_spare(prefix)
    if hashlib.sha256(archive.read_bytes()).hexdigest() != record["sha256"]:
        raise InstallError(f"{archive} does not match its SHA-256 checksum")
    # In this order, no record is ever left without the verdict that belongs to it.
    for name in ("record.json", "verdict"):
        (directory / name).unlink(missing_ok=True)
        _sync(directory)
    for path in (files, spare):
        shutil.rmtree(path, ignore_errors=True)
    needed = MIN_FREE_BYTES + sum(path.lstat().st_size for path in prefix.rglob("*"))
    if shutil.disk_usage(prefix).free < needed:
        raise InstallError(f"{prefix.parent} needs {needed // 2**20} MiB of free space")
    try:
        files.mkdir()
        _run("tar", "--no-same-owner", "-xf", archive, "-C", files)
        _run("cp", "-aT", prefix, spare, timeout=None)
        _run(
            "sh",
            files / "packaging/install.sh",
            "--files",
            *files.glob("*.whl"),
            timeout=None,
            PREFIX=str(spare),
            PYTHON=sys.executable,
            BUILD_ID=record["build_id"],
            STATE_FORMAT=record["state_format"],
        )
        if read_build_id(spare) != record["build_id"]:
            raise InstallError("the package did not record its build ID")
        # Scripts name their interpreter by its absolute path.
        for script in (spare / "bin").iterdir():
            if script.is_file() and not script.is_symlink() and bytes(spare) in script.read_bytes():
                script.write_bytes(script.read_bytes().replace(bytes(spare), bytes(prefix)))
        _run("sync", "-f", spare, files, timeout=None)
    except BaseException:
        shutil.rmtree(spare, ignore_errors=True)
        raise
    _write(directory / "record.json", json.dumps(record))


def start_switch(directory: Path) -> None:
    """Hand over to systemd, so that `switch` outlives the daemon."""
    record = read_record(directory)
    if not record or read_build_id(get_spare(Path(record["prefix"]))) != record["build_id"]:
        raise InstallError("the prepared installation is missing")
    record["units"] = {name: (UNIT_DIR / name).read_text() for name in DAEMON_UNITS}
    _write(directory / "record.json", json.dumps(record))
    words = (sys.executable, "-I", str(directory / "installer.py"), "switch")
    command = " ".join(json.dumps(word, ensure_ascii=False) for word in words)
    _write(
        UNIT_DIR / UNIT,
        "[Unit]\nDescription=Shoal upgrade\nStartLimitIntervalSec=0\n"
        f"RequiresMountsFor={json.dumps(str(directory))} {json.dumps(record['prefix'])}\n\n"
        f"[Service]\nExecStart={command.replace('%', '%%').replace('$', '$$')}\n"
        "Restart=on-failure\nRestartSec=5\n\n[Install]\nWantedBy=multi-user.target\n",
    )
    try:
        _run("systemctl", "daemon-reload")
        _run("systemctl", "enable", UNIT)
        _run("sync", "-f", UNIT_DIR)
        _run("systemctl", "start", UNIT)
    except InstallError, OSError:
        del record["units"]  # or the next boot would switch
        _write(directory / "record.json", json.dumps(record))
        raise


def switch(directory: Path) -> None:
    """Start the new version, and restore the previous one unless the verdict is to keep it."""
    record = read_record(directory)
    if "units" in record:
        prefix = Path(record["prefix"])
        verdict = read_verdict(directory) or decide(directory, _try_new_version(directory, record))
        if verdict != KEEP and not record.get("is_restored"):
            _restore(directory, record, verdict)
        shutil.rmtree(get_spare(prefix), ignore_errors=True)
        shutil.rmtree(directory / "files", ignore_errors=True)
    with suppress(InstallError):  # an earlier run may have removed the unit
        _run("systemctl", "disable", UNIT)
    (UNIT_DIR / UNIT).unlink(missing_ok=True)
    _run("systemctl", "daemon-reload")


def _try_new_version(directory: Path, record: Record) -> str:
    """Wait for a verdict. Return the reason for a restore, which counts only if none was recorded."""
    prefix = Path(record["prefix"])
    try:
        if read_build_id(prefix) != record["build_id"]:
            _exchange(prefix)
        _run("sh", directory / "files/packaging/install.sh", "--units", PREFIX=str(prefix))
        _run("sync", "-f", UNIT_DIR)  # systemd treats a unit that a power failure left empty as masked
        _restart_daemon()
    except (InstallError, OSError) as error:
        return f"cannot start the new version: {error}"
    deadline = time.monotonic() + record["trial_timeout"]
    while not read_verdict(directory) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
    return f"the new daemon did not become healthy within {record['trial_timeout']} seconds"


def _restore(directory: Path, record: Record, reason: str) -> None:
    """Only the software goes back. A manager with an earlier Raft log could vote twice."""
    prefix = Path(record["prefix"])
    if read_build_id(prefix) == record["build_id"] and get_spare(prefix).exists():
        _exchange(prefix)
    for name, text in record["units"].items():
        if not (UNIT_DIR / name).exists() or (UNIT_DIR / name).read_text() != text:
            _write(UNIT_DIR / name, text)
    _run("systemctl", "daemon-reload")
    _restart_daemon()
    with suppress(OSError):  # on a full disk, each repetition would restart the daemon again
        _write(directory / "record.json", json.dumps({**record, "is_restored": True}))
    print(f"restored the previous version: {reason}", file=sys.stderr)  # noqa: T201


def _restart_daemon() -> None:
    # The unit has no start timeout, so systemctl would wait forever for a daemon that hangs.
    _run("systemctl", "restart", "--no-block", "shoald")


def main(step: str, *arguments: str) -> None:
    directory = Path(__file__).parent
    os.umask(0o022)
    with (directory / "lock").open("w") as lock:
        try:
            # A switch that holds the lock needs no second start.
            fcntl.flock(lock, fcntl.LOCK_EX | (fcntl.LOCK_NB if step == "start-switch" else 0))
        except BlockingIOError:
            return
        try:
            if step == "prepare":
                os.nice(max(0, -os.nice(0)))  # pip must not inherit the daemon's raised priority
                prepare(directory, json.loads(arguments[0]))
            elif step == "start-switch":
                start_switch(directory)
            else:
                switch(directory)
        except (InstallError, OSError) as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
