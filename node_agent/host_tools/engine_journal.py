"""On-disk journal of an engine that is leaving or rejoining its Docker swarm.

It stays on the host until the migration is finished, and contains no secrets.
"""

import enum
import fcntl
import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec

from node_agent.config import Config
from node_agent.host.dockerd import Dockerd
from node_agent.state.durable import write_file
from shoal_common.api.errors import Conflict, FailedPrecondition
from shoal_common.api.values import Value


class EnginePhase(enum.Enum):
    LEAVING = "leaving"
    """The engine's files may be partially modified."""
    LEFT = "left"
    """All files are modified. A dockerd that started earlier must be killed."""
    OUT = "out"
    """The engine is running outside any swarm."""
    RETURNING = "returning"
    """Containers are being stopped, after which the files are restored."""
    RETURNED = "returned"
    """All files are restored. A dockerd that started earlier must be killed."""


class EngineJournal(Value, frozen=True, kw_only=True):
    """Progress and rollback data of one engine migration."""

    phase: EnginePhase
    engine: str
    """Engine API address."""
    cluster_id: str
    """ID of the Shoal cluster that adopts the tasks."""
    networks: Mapping[str, str] = {}
    """Maps each old overlay's name and ID to the engine network that replaces it."""
    dockerd: Dockerd
    running: Mapping[str, int] = {}
    """PID of each container that was running when the engine left the swarm."""
    stopped: tuple[str, ...] = ()
    """Standalone containers that were stopped for the rollback."""


class DetachRequest(Value, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Input of the `engine-out` step."""

    engine: str
    cluster_id: str
    networks: Mapping[str, str] = {}


def parse_detach_request(payload: Mapping[str, Any]) -> DetachRequest:
    """Decode and validate the `engine-out` input. Raises FailedPrecondition."""
    try:
        request = msgspec.convert(payload, type=DetachRequest)
    except msgspec.ValidationError as error:
        raise FailedPrecondition(f"invalid input for step engine-out: {error}") from error
    if not request.engine.startswith("unix://"):
        raise FailedPrecondition(
            f"the engine at {request.engine} may be on another host. Specify its local unix:// socket"
        )
    return request


class EngineJournalFile:
    """Reads and writes this host's engine journal."""

    def __init__(self, config: Config) -> None:
        self._directory = config.data / "adoption"
        self._file = self._directory / "engine.json"
        self.log_path = self._directory / "dockerd.log"

    def read(self) -> EngineJournal | None:
        if not self._file.exists():
            return None
        return msgspec.json.decode(self._file.read_bytes(), type=EngineJournal)

    def write(self, journal: EngineJournal) -> EngineJournal:
        write_file(self._file, msgspec.json.format(msgspec.json.encode(journal), indent=1))
        return journal

    def delete(self) -> None:
        self._file.unlink(missing_ok=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the migration lock for the duration of the block. Raises Conflict if it is already held.

        Signals are ignored meanwhile, because Ctrl-C or a dropped connection would leave the engine stopped.
        """
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(self._directory, os.O_RDONLY | os.O_CLOEXEC)
        try:
            _acquire_lock(fd)
            with _ignore_signals():
                yield
        finally:
            # This also releases the lock.
            os.close(fd)


def has_left(config: Config, _: Mapping[str, Any]) -> bool:
    """Step `has-left`: return True if this host's engine has left its swarm or is mid-migration."""
    return EngineJournalFile(config).read() is not None


def find_purge_blocker(config: Config) -> str:
    """Return the reason why Shoal cannot be purged from this host yet, or ""."""
    if EngineJournalFile(config).read() is None:
        return ""
    return (
        "this host still stores rollback data for the old Docker swarm. First run `shoal swarm adopt "
        "finish` or `undo` on the host that started the migration. If that host no longer exists, discard "
        "the local data with `shoald adopt host engine-forget < /dev/null`"
    )


def _acquire_lock(fd: int) -> None:
    try:
        # The kernel releases the lock even if the process is killed.
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise Conflict("another command is migrating this host's engine. Wait for it to finish") from error


@contextmanager
def _ignore_signals() -> Iterator[None]:
    """Ignore SIGINT, SIGTERM and SIGHUP for the duration of the block.

    Uses no-op handlers, because a dockerd that we start would inherit SIG_IGN.
    """
    previous_handlers = {
        signum: signal.signal(signum, lambda *_: None)
        for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    }
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
