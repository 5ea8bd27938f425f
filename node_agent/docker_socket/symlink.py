"""Live switching of the Docker socket path between the engine and Shoal.

The engine's socket is renamed and replaced by a symlink to Shoal's socket. A renamed socket keeps its
listener, so nothing restarts and connections are not interrupted.
"""

import os
import socket
import stat
import struct
from pathlib import Path
from typing import NamedTuple

from worker.engines.docker.address import relocated_socket_path


class Listener(NamedTuple):
    """The process listening on a Unix socket."""

    pid: int
    bound_path: str
    """Path that the socket was originally bound to, or empty if unknown."""


def probe_listener(path: Path) -> Listener | None:
    """Connect to the socket and identify its listener. Returns None if nothing is listening."""
    with socket.socket(socket.AF_UNIX) as client:
        client.setblocking(False)  # a Unix connect succeeds immediately unless the backlog is full
        try:
            client.connect(str(path))
        except ConnectionRefusedError, FileNotFoundError:
            return None
        except OSError:
            # A full backlog still means that a process is listening.
            return Listener(0, "")
        pid, _, _ = struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        return Listener(pid, str(client.getpeername()))


class SocketSymlink:
    """A socket path that can be redirected to Shoal's socket."""

    def __init__(self, path: Path, shoal_socket: str) -> None:
        self.path = path
        self.moved_path = Path(relocated_socket_path(str(path)))
        """Location of the engine's socket during a takeover."""
        self._shoal_socket = shoal_socket

    @property
    def is_installed(self) -> bool:
        return self.path.is_symlink() and os.path.realpath(self.path) == os.path.realpath(self._shoal_socket)

    def install(self) -> None:
        """Replace the path with a symlink to Shoal's socket, if that socket exists. Raises OSError.

        The switch is atomic: the engine's socket always has a name, and the path always reaches one of the
        daemons.
        """
        if self.is_installed or not os.path.exists(self._shoal_socket):
            return
        # A relative symlink also works in a container that mounts /run.
        link_target = os.path.relpath(
            os.path.realpath(self._shoal_socket), os.path.realpath(self.path.parent)
        )
        if not os.path.lexists(self.path):
            self.path.symlink_to(link_target)
            return
        if not (self.path.is_symlink() or stat.S_ISSOCK(self.path.stat().st_mode)):
            raise FileExistsError(f"{self.path} is not a socket")
        temp_path = self.path.with_name(f".{self.path.name}.new")
        temp_path.unlink(missing_ok=True)
        if self._should_preserve():
            # Hard-link the engine's socket to its new name before replacing the old one.
            os.link(self.path, temp_path, follow_symlinks=False)
            temp_path.replace(self.moved_path)
            temp_path.unlink(
                missing_ok=True
            )  # rename(2) is a no-op if both names are links to the same inode
        temp_path.symlink_to(link_target)
        temp_path.replace(self.path)

    def _should_preserve(self) -> bool:
        """Return True if the path is the engine's live socket or a user's symlink to it.

        If the renamed socket already exists, a symlink here is a stale one created by Shoal.
        """
        if self.path.is_symlink():
            return not os.path.lexists(self.moved_path)
        return probe_listener(self.path) is not None

    def uninstall(self) -> None:
        """Restore the engine's socket, or remove the symlink if there is none to restore. Raises OSError."""
        # Accept any symlink, because Shoal's socket path may have changed since it was created.
        is_free = self.path.is_symlink() or not os.path.lexists(self.path)
        engine = probe_listener(self.moved_path)
        # If the engine was configured to listen at the alternate path, leave its socket there.
        was_moved = engine is not None and Path(engine.bound_path).name != self.moved_path.name
        if is_free and (was_moved or self.moved_path.is_symlink()):
            self.moved_path.replace(self.path)
            return
        if self.is_installed:
            self.path.unlink()
        # Remove a stale socket.
        if engine is None and self.moved_path.is_socket():
            self.moved_path.unlink()
