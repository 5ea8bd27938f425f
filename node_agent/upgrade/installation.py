"""Finds out which build this daemon runs, whether it can replace it, and how the last upgrade went."""

import os
import re
from pathlib import Path

from msgspec.structs import replace

from node_agent.upgrade import installer
from shoal_common.api.operations.upgrades import Installation, InstallationState
from shoal_common.system.replaced_code import list_replaced_libraries
from shoal_common.version import VERSION

"""In the state directory."""
DEBIAN_PREFIX = Path("/usr/lib/shoal")
PROGRAM_LINK = Path("/usr/local/bin/shoald")


def inspect_installation(directory: Path, prefix: Path) -> Installation:
    """Call this once, at startup: after a switch, `prefix` no longer holds the running code."""
    installation = Installation(
        version=VERSION, build_id=installer.read_build_id(prefix), unsupported=find_obstacle(prefix)
    )
    record, verdict = installer.read_record(directory), installer.read_verdict(directory)
    if not record or verdict == installer.KEEP or record["prefix"] != str(prefix):
        return installation
    if installation.build_id == record["build_id"]:
        is_on_trial = "units" in record and not record.get("is_restored")
        return replace(installation, state=InstallationState.TRIAL) if is_on_trial else installation
    if not verdict:
        return replace(installation, state=InstallationState.PREPARED, attempt=record["attempt"])
    error = f"{verdict}, so the previous version was restored. For details, run `journalctl -u shoald` there"
    return replace(installation, state=InstallationState.FAILED, attempt=record["attempt"], error=error)


def detect_host_updates(installation: Installation, prefix: Path) -> Installation:
    """Add the effects of the host's own updates. A daemon that runs from a checkout reports none."""
    if not Path(__file__).is_relative_to(prefix):
        return installation
    return replace(
        installation,
        is_broken=is_venv_broken(prefix),
        needs_restart=bool(list_replaced_libraries(os.getpid())),
    )


def is_venv_broken(prefix: Path) -> bool:
    """Return True if the interpreter is gone, or is now a version for which Shoal is not installed."""
    if not (prefix / "pyvenv.cfg").exists():
        return False
    python = Path(os.path.realpath(prefix / "bin/python"))
    directory = python.name if re.fullmatch(r"python3\.\d+", python.name) else "python3.*"
    return not python.exists() or not any(prefix.glob(f"lib/{directory}/site-packages/node_agent"))


def find_obstacle(prefix: Path) -> str:
    """Return why this daemon must not replace the installation, or an empty string.

    A development daemon must never replace or restart the one that is installed on its machine.
    """
    if prefix == DEBIAN_PREFIX:
        return "Shoal was installed from a Debian package. Upgrade it with apt"
    is_linked = os.path.realpath(PROGRAM_LINK) == os.path.realpath(prefix / "bin/shoald")
    if not (is_linked and (prefix / "pyvenv.cfg").exists() and Path(__file__).is_relative_to(prefix)):
        return "Shoal was not installed by `node add` or packaging/install.sh. Upgrade it manually"
    has_units = all((installer.UNIT_DIR / name).is_file() for name in installer.DAEMON_UNITS)
    if not has_units or os.environ.get("SYSTEMD_EXEC_PID") != str(os.getpid()):
        return "the daemon was not started by its systemd unit. Upgrade it manually"
    if prefix.is_symlink() or prefix.is_mount():
        return f"{prefix} is a symbolic link or a mount point, so it cannot be replaced. Upgrade it manually"
    return ""
