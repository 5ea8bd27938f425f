"""Controller that keeps the Docker socket path pointing at Shoal while a takeover is enabled.

The engine recreates its socket at that path whenever it starts.
"""

import fcntl
import logging
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
from msgspec import Struct

from node_agent.config import Config
from node_agent.docker_socket.symlink import SocketSymlink
from node_agent.docker_socket.systemd import SystemdDropIn
from node_agent.state.durable import write_file
from shoal_common.aio.clock import Clock, align_interval

TAKEOVER_FILE = "docker-socket"
"""File in the state directory that records the takeover."""
_POLL_INTERVAL, _IDLE_POLL_INTERVAL = 0.2, 2.0
"""Seconds between checks while a takeover is enabled and disabled, respectively.

An engine creates its socket at least a second before it starts containers that might mount it.
"""
_log = logging.getLogger(__name__)


class SocketTakeover(Struct, frozen=True, kw_only=True):
    """Persistent record of a socket takeover."""

    path: str
    by_engine: bool
    """True if the engine creates its socket at this path.

    The path must be free when the engine starts, so the takeover waits for the socket to appear.
    """


def read_takeover(state_dir: Path) -> SocketTakeover | None:
    try:
        return msgspec.json.decode((state_dir / TAKEOVER_FILE).read_bytes(), type=SocketTakeover)
    except OSError, msgspec.MsgspecError:
        return None


def enforce_takeover(config: Config, *, blocking: bool = True) -> bool:
    """Redirect the path if a takeover is enabled, and return True if it now points at Shoal.

    `blocking` waits for the lock and must be False on an event loop. Raises OSError.
    """
    takeover = read_takeover(config.data)
    if takeover is None:
        return False
    symlink = SocketSymlink(Path(takeover.path), config.socket_path)
    with _lock_state_dir(config.data, blocking=blocking):
        # Recheck, because the takeover may have been released before the lock was acquired. Leave the path
        # free for an engine that has not started yet.
        if read_takeover(config.data) is not None and (
            os.path.lexists(symlink.path) or not takeover.by_engine
        ):
            symlink.install()
        return symlink.is_installed


def enable_takeover(config: Config, takeover: SocketTakeover) -> None:
    """Take over the path, persistently across restarts. Raises OSError."""
    # Write the record first so that the daemon completes the takeover after a crash.
    write_file(config.data / TAKEOVER_FILE, msgspec.json.encode(takeover))
    enforce_takeover(config)


def release_takeover(config: Config, path: Path, units: SystemdDropIn) -> None:
    """Permanently undo a takeover, even a partial one. Raises OSError or Unavailable."""
    with _lock_state_dir(config.data):
        # Delete the record first so that the daemon does not redo the takeover.
        (config.data / TAKEOVER_FILE).unlink(missing_ok=True)
        SocketSymlink(path, config.socket_path).uninstall()
    units.remove()


def release_takeover_if_enabled(config: Config) -> None:
    """Undo the takeover, if any, before the engine needs the path or Shoal is uninstalled.

    Raises OSError or Unavailable.
    """
    if (takeover := read_takeover(config.data)) is not None:
        release_takeover(config, Path(takeover.path), SystemdDropIn())


@contextmanager
def _lock_state_dir(state_dir: Path, *, blocking: bool = True) -> Iterator[None]:
    """Serialize changes to the path between the daemon, the CLI and the systemd unit.

    A no-op if the state directory is missing, because no takeover can exist.
    """
    with ExitStack() as stack:
        if state_dir.exists():
            fd = os.open(state_dir, os.O_RDONLY | os.O_CLOEXEC)
            stack.callback(os.close, fd)
            fcntl.flock(fd, fcntl.LOCK_EX | (0 if blocking else fcntl.LOCK_NB))
        yield


class DockerSocketController:
    """Polls the socket path and restores the takeover."""

    def __init__(self, config: Config, clock: Clock) -> None:
        self._config, self._clock = config, clock
        self._last_error = ""

    async def run(self) -> None:
        """Run until canceled.

        A newly created socket is left alone for one interval, because its creator still has to chown and
        chmod it by path.
        """
        current, installed = (0, 0), (-1, -1)
        while True:
            takeover = read_takeover(self._config.data)
            if takeover is not None:
                previous, current = current, _stat_identity(takeover.path)
                if current == previous != installed and self._try_enforce(takeover.path):
                    current = installed = _stat_identity(takeover.path)
            idle_interval = align_interval(self._clock.monotonic(), _IDLE_POLL_INTERVAL)
            await self._clock.sleep(idle_interval if takeover is None else _POLL_INTERVAL)

    def _try_enforce(self, path: str) -> bool:
        try:
            is_redirected = enforce_takeover(self._config, blocking=False)
        except BlockingIOError:
            return False
        except OSError as error:
            # Log only on change, because the check runs several times per second.
            if str(error) != self._last_error:
                _log.warning("failed to redirect %s to this daemon: %s", path, error)
            self._last_error = str(error)
            return False
        if is_redirected:
            _log.info("redirected %s to this daemon", path)
            self._last_error = ""
        return is_redirected


def _stat_identity(path: str) -> tuple[int, int]:
    """Return the path's (inode, ctime), or zeros if it does not exist."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0, 0
    return status.st_ino, status.st_ctime_ns
