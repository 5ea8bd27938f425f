"""systemd drop-in that applies the Docker socket takeover early during boot.

docker.socket creates the engine's socket long before either daemon starts. The drop-in ensures that
containers that Docker starts at boot also get Shoal's socket.
"""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from shoal_common.api.errors import Unavailable

Systemctl = Callable[..., str]
_SHOAL_SOCKET_UNIT = "shoald.socket"
_DROP_IN_NAME = "shoal.conf"


def run_systemctl(*arguments: str) -> str:
    """Run systemctl and return its output. Raises Unavailable on failure."""
    result = subprocess.run(("systemctl", *arguments), capture_output=True, text=True, check=False)
    if result.returncode:
        raise Unavailable(
            f"systemctl {' '.join(arguments)}: {result.stderr.strip()}", code="systemctl_failed"
        )
    return result.stdout


def find_socket_unit(path: Path, listing: str) -> str:
    """Find the unit listening on `path` in `systemctl list-sockets` output. Empty if there is none."""
    for line in listing.splitlines():
        address, *units = line.split()[:2] or [""]
        # /var/run is a symlink to /run, and units use either spelling.
        if address.replace("/var/run/", "/run/") == str(path).replace("/var/run/", "/run/"):
            return "".join(units)
    return ""


def render_drop_in(unit: str, command: str) -> str:
    """Return the drop-in text for a socket unit.

    If its command fails, the unit still starts and the path stays with the engine.
    """
    # Shoal's socket must exist before the symlink is created.
    after = (
        ""
        if unit == _SHOAL_SOCKET_UNIT
        else f"[Unit]\nWants={_SHOAL_SOCKET_UNIT}\nAfter={_SHOAL_SOCKET_UNIT}\n\n"
    )
    return (
        "# `shoald docker-socket give-back` removes this "
        f"file.\n{after}[Socket]\nExecStartPost=-{command} docker-socket hold\n"
    )


class SystemdDropIn:
    """Installs and removes the drop-in. A no-op on hosts without systemd."""

    def __init__(
        self,
        directory: Path = Path("/etc/systemd/system"),
        *,
        systemctl: Systemctl = run_systemctl,
        has_systemd: bool | None = None,
    ) -> None:
        self._directory, self._systemctl = directory, systemctl
        self.has_systemd = Path("/run/systemd/system").exists() if has_systemd is None else has_systemd

    def find_unit(self, path: Path) -> str:
        if not self.has_systemd:
            return ""
        return find_socket_unit(path, self._systemctl("list-sockets", "--no-legend", "--no-pager", "--full"))

    def install(self, unit: str, command: str) -> None:
        """Install the drop-in for `unit` only, or for Shoal's socket unit if `unit` is empty.

        Raises OSError or Unavailable.
        """
        if self.has_systemd:
            # A previous drop-in may belong to a different unit.
            self._delete()
            file = self._directory / f"{unit or _SHOAL_SOCKET_UNIT}.d" / _DROP_IN_NAME
            file.parent.mkdir(exist_ok=True)
            file.write_text(render_drop_in(unit or _SHOAL_SOCKET_UNIT, command))
            self._systemctl("daemon-reload")

    def remove(self) -> None:
        """Remove the drop-in. Raises OSError or Unavailable."""
        if self._delete() and self.has_systemd:
            self._systemctl("daemon-reload")

    def _delete(self) -> bool:
        """Delete Shoal's drop-in files, and return True if there were any."""
        files = [*self._directory.glob(f"*.socket.d/{_DROP_IN_NAME}")]
        # Spare user files with the same name.
        drop_ins = [file for file in files if "docker-socket hold" in file.read_text()]
        for file in drop_ins:
            file.unlink()
            if not os.listdir(file.parent):
                file.parent.rmdir()
        return bool(drop_ins)
