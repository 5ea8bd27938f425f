"""Migration journal, stored on the host that started the migration. Contains no secrets."""

import enum
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from node_agent.config import Config
from node_agent.host_tools.adoption.hosts import Host
from node_agent.state.durable import write_file
from shoal_common.api.errors import Internal
from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class MigrationPhase(enum.StrEnum):
    """Migration progress, used to resume after an interruption."""

    PLACED = "placed"
    """Every host has its state for the new cluster. The old swarm is unchanged."""
    MOVED = "moved"
    """All tasks belong to the new cluster."""
    RETURNING = "returning"
    """A rollback is in progress."""


PHASE_ERRORS = {
    MigrationPhase.PLACED: (
        "the migration was interrupted. Resume it with `shoal swarm adopt run`, or roll it back with `undo`"
    ),
    MigrationPhase.MOVED: (
        "this swarm has already been migrated. Restore the old swarm with `shoal swarm adopt undo`, or "
        "delete it with `finish`"
    ),
    MigrationPhase.RETURNING: (
        "a rollback to the old swarm is in progress. Run `shoal swarm adopt undo` again to resume"
    ),
}
"""Error message for a command that is not allowed in the current phase."""


class MigrationState(Value, frozen=True, kw_only=True):
    """Old swarm data needed by later commands, because its API is unavailable once the engines leave."""

    phase: MigrationPhase
    cluster_id: Id
    engine: str
    """Address of the local engine."""
    remote_shell: str = msgspec.field(name="Way")
    hosts: Sequence[Host]
    networks: Mapping[str, str] = {}
    """Replacement engine network for each old overlay, keyed by both name and ID."""
    ingress: str = ""
    """ID of the old swarm's ingress network."""
    ports: Sequence[int] = ()
    """Published ports backed by a running task."""
    running: Mapping[str, Sequence[str]] = {}
    """IDs of the tasks that were running, by service ID."""
    inactive_nodes: Mapping[str, str] = msgspec.field(default={}, name="Closed")
    """Availability of paused and drained nodes, by node ID."""


class MigrationJournal:
    """Reads and writes the journal file."""

    def __init__(self, config: Config) -> None:
        self.path: Path = config.data / "adoption" / "move.json"

    def read(self) -> MigrationState | None:
        """Return the saved state, or None if no migration was started here.

        Raises Internal if the file is corrupt.
        """
        try:
            return msgspec.json.decode(self.path.read_bytes(), type=MigrationState)
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise Internal(f"migration journal {self.path} is corrupt: {error}") from error

    def write(self, migration: MigrationState) -> MigrationState:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self.path, msgspec.json.encode(migration))
        return migration

    def remove(self) -> None:
        self.path.unlink(missing_ok=True)
