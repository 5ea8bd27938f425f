"""Reboots the host, with `systemctl reboot` or the configured command."""

import asyncio
import os
import shlex
from asyncio.subprocess import DEVNULL, PIPE
from pathlib import Path

SYSTEMD_COMMAND = "systemctl reboot"
MAX_ERROR_LENGTH = 300


def find_reboot_obstacle(configured_command: str, proc: Path = Path("/proc")) -> str:
    """Return why this daemon must not reboot the host, or an empty string."""
    if configured_command or _is_on_systemd_host(proc):
        return ""
    return (
        "systemd is not the init system of its host. Set reboot-command in /etc/shoal/daemon.json, and "
        "restart the daemon"
    )


def _is_on_systemd_host(proc: Path) -> bool:
    """A daemon in a chroot or a network namespace can see the systemd of a machine that is not its node."""
    try:
        return (proc / "1/comm").read_text().strip() == "systemd" and all(
            os.path.samefile(proc / "1" / name, proc / "self" / name) for name in ("root", "ns/net")
        )
    except OSError:
        return False


async def reboot_host(command: str) -> str:
    """Start the reboot. Return an error message, or an empty string."""
    if obstacle := find_reboot_obstacle(command):
        return obstacle
    command = command or SYSTEMD_COMMAND
    try:
        process = await asyncio.create_subprocess_exec(
            *shlex.split(command), stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE
        )
    except (OSError, ValueError) as error:
        return f"cannot run the reboot command: {error}"
    _, stderr = await process.communicate()
    # A negative status is a signal, which the shutdown itself may have sent.
    if (process.returncode or 0) <= 0:
        return ""
    detail = " ".join(stderr.decode(errors="replace").split())[-MAX_ERROR_LENGTH:]
    return f"the reboot command exited with status {process.returncode}{': ' if detail else ''}{detail}"
