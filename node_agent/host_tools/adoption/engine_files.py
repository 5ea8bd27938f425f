"""Modifies dockerd's files when the engine leaves its swarm, and restores them on rollback.

dockerd must be stopped or frozen. All operations can be repeated after an interruption.

  DATA_ROOT/swarm                 the old swarm's state; dockerd creates an empty one on startup
  DATA_ROOT/swarm-before-shoal    the same directory, renamed as a backup for rollback
      shoal/settings.json         dockerd's original config file
      shoal/environ               dockerd's environment
      shoal/containers/ID/        originals of the modified container records

The backup contains the keys to the old swarm's Raft log, so only root can read it.
"""

import os
import shutil
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import msgspec

from node_agent.host_tools import engine_settings
from node_agent.host_tools.adoption.container_records import ContainerRecord, adopt_record, revert_record
from node_agent.state.durable import rewrite_file, write_file
from shoal_common.api.values import Value
from shoal_common.system.fsync import fsync_paths

_RECORD_FILES = ("config.v2.json", "hostconfig.json")
_MAX_PARALLEL_WRITES = 16
"""Parallel fsyncs take about as long as a single one."""


class ConfigBackup(Value, frozen=True, kw_only=True):
    """Saved contents of dockerd's config file. `text` is None if the file did not exist."""

    text: str | None = None


class EngineFiles:
    """A dockerd's data root and config file."""

    def __init__(self, data_root: str, config_file: Path) -> None:
        self._containers_dir = Path(data_root, "containers")
        self.swarm_dir = Path(data_root, "swarm")
        self.backup_dir = Path(data_root, "swarm-before-shoal")
        self._config_file = config_file

    @property
    def _originals_dir(self) -> Path:
        """Directory of saved originals, inside the swarm directory under whichever name it currently has."""
        return (self.backup_dir if self.backup_dir.exists() else self.swarm_dir) / "shoal"

    # -- detach ----------------------------------------------------------------------------------------------
    def move_swarm_to_backup(self) -> None:
        """Rename the swarm directory, so that dockerd next starts outside any swarm.

        Must be done first, because dockerd refuses to start in swarm mode with `live-restore`.
        """
        if not self.backup_dir.exists():
            self.swarm_dir.rename(self.backup_dir)
        self.backup_dir.chmod(0o700)
        self._originals_dir.mkdir(mode=0o700, exist_ok=True)
        fsync_paths(self.backup_dir, self.backup_dir.parent)

    def adopt_records(self, *, cluster_id: str, networks: Mapping[str, str]) -> Mapping[str, ContainerRecord]:
        """Rewrite all container records, and return them by container ID."""

        def rewrite(directory: Path) -> ContainerRecord:
            previous = _read_record(directory)
            record = adopt_record(previous, cluster_id=cluster_id, networks=networks)
            # Back up first, so that an interrupted change can be undone.
            if record != previous:
                _back_up_record(directory, self._originals_dir / "containers" / directory.name)
                _write_record(directory, record, previous)
            return record

        return self._map_containers(self._containers_dir, rewrite)

    def enable_live_restore(self) -> None:
        """Enable `live-restore` in the config file, saving the original for `undo`."""
        backup = self._originals_dir / "settings.json"
        if not backup.exists():
            text = None
            if self._config_file.exists():
                text = self._config_file.read_text()
            write_file(backup, msgspec.json.encode(ConfigBackup(text=text)))
        self._write_config(
            engine_settings.enable_live_restore(self._read_config() or b"", path=self._config_file)
        )

    def save_environment(self, environment: bytes) -> None:
        """Save dockerd's environment, such as registry proxy settings, for restarts without a supervisor."""
        write_file(self._originals_dir / "environ", environment)

    def load_environment(self) -> bytes:
        """Return the saved environment in /proc/PID/environ format, or this process's if none was saved."""
        backup = self._originals_dir / "environ"
        if backup.exists():
            return backup.read_bytes()
        return b"\0".join(name + b"=" + value for name, value in os.environb.items())

    # -- rollback --------------------------------------------------------------------------------------------
    def restore(self) -> None:
        """Restore all files.

        The swarm directory is renamed last, because the backup's presence marks the rollback as incomplete.
        """
        if not self.backup_dir.exists():
            return
        self._restore_config()

        def revert(backup: Path) -> None:
            directory = self._containers_dir / backup.name
            if (directory / _RECORD_FILES[0]).exists():  # skip containers that have been removed
                record = _read_record(directory)
                _write_record(directory, revert_record(record, _read_record(backup)), record)

        self._map_containers(self._originals_dir / "containers", revert)
        # dockerd creates an empty swarm directory when it starts.
        if self.swarm_dir.exists():
            shutil.rmtree(self.swarm_dir)
        self.backup_dir.rename(self.swarm_dir)
        fsync_paths(self.swarm_dir.parent)

    def _restore_config(self) -> None:
        """Restore the original `live-restore` setting, keeping any other edits to the config file."""
        with suppress(FileNotFoundError):  # no backup: the file was never modified
            previous = msgspec.json.decode(
                (self._originals_dir / "settings.json").read_bytes(), type=ConfigBackup
            ).text
            text = self._read_config()
            if text is None:
                return
            original = None if previous is None else previous.encode()
            self._write_config(engine_settings.revert_live_restore(text, original, path=self._config_file))

    def delete_originals(self) -> None:
        """Delete the saved originals. Call after `restore`."""
        shutil.rmtree(self._originals_dir, ignore_errors=True)

    def delete_backup(self) -> int:
        """Permanently delete the old swarm's state, and return its size in bytes."""
        size = sum(path.lstat().st_size for path in self.backup_dir.rglob("*") if not path.is_dir())
        if self.backup_dir.exists():
            shutil.rmtree(self.backup_dir)
        return size

    # -- helpers ---------------------------------------------------------------------------------------------
    def _read_config(self) -> bytes | None:
        if not self._config_file.exists():
            return None
        return self._config_file.read_bytes()

    def _write_config(self, text: bytes | None) -> None:
        if text == self._read_config():
            return
        if text is None:
            self._config_file.unlink()
        # Preserve the owner, mode and any symlink.
        elif self._config_file.exists():
            rewrite_file(self._config_file, text)
        else:
            self._config_file.parent.mkdir(parents=True, exist_ok=True)
            write_file(self._config_file, text, mode=0o644)

    @staticmethod
    def _map_containers[T](directory: Path, function: Callable[[Path], T]) -> Mapping[str, T]:
        """Call `function` on each container directory in parallel, and return the results by container ID."""
        if not directory.exists():
            return {}
        # Skip containers that are still being created: dockerd writes this file last.
        containers = [path for path in directory.iterdir() if (path / _RECORD_FILES[1]).exists()]
        with ThreadPoolExecutor(max_workers=_MAX_PARALLEL_WRITES) as pool:
            results = list(pool.map(function, containers))
        return {path.name: result for path, result in zip(containers, results, strict=True)}


def _read_record(directory: Path) -> ContainerRecord:
    config, host_config = (
        msgspec.json.decode((directory / name).read_bytes(), type=dict[str, object]) for name in _RECORD_FILES
    )
    return ContainerRecord(config=config, host_config=host_config)


def _back_up_record(directory: Path, backup: Path) -> None:
    """Back up a record with hard links. Writers replace the files, so the links keep the old content."""
    backup.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name in _RECORD_FILES:
        with suppress(FileExistsError):
            os.link(directory / name, backup / name)


def _write_record(directory: Path, record: ContainerRecord, previous: ContainerRecord) -> None:
    config_file, host_file = _RECORD_FILES
    if record.config != previous.config:
        rewrite_file(directory / config_file, msgspec.json.encode(record.config))
    if record.host_config != previous.host_config:
        rewrite_file(directory / host_file, msgspec.json.encode(record.host_config))
