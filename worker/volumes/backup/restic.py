"""restic client for backing up directories and command output to any supported repository.

Repository credentials exist only in the daemon's memory and in the environment of restic and ssh. They never
appear in error messages.

Backups are tagged `shoal`, `swarm=ID` and `volume=NAME`. File backups add `size=BYTES` (apparent size) and
`used=BYTES` (disk usage), because restic 0.14, as in Debian 12, cannot report the size later. Backups of
command output add `dump`, and those that the default retention policy may remove add `group=NAME`.
A volume's owners are in `stacks=NAME+NAME...`.
A saved cluster state names its images in `requires=ID.ID...`.
"""

import asyncio
import errno
import logging
import os
import re
import shutil
import tempfile
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import scoped_task, wait_first
from shoal_common.api.ids import Id
from shoal_common.api.storage.cluster_backups import IMAGE_PREFIX, STATE_PREFIX
from shoal_common.api.storage.volume_backups import (
    BACKUP_DAMAGED,
    INDEX_DAMAGED,
    PREVIOUS_FILES_PREFIX,
    BackupStore,
    parse_retention,
)
from shoal_common.api.storage.volumes import VolumeBackup
from shoal_common.system.background_priority import expose_to_oom_killer
from shoal_common.system.python import build_python_command
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count
from worker.interfaces import EngineError
from worker.subprocesses import Subprocess, spawn_subprocess
from worker.volumes.backup.damaged_files import RestoreErrors
from worker.volumes.backup.restic_errors import (
    MAX_ERROR_LENGTH,
    REPOSITORY_LOCK_TIMEOUT,
    RepositoryDamaged,
    RepositoryLocked,
    RepositoryLockFailed,
    RepositoryNotFound,
    check_node_disks,
    parse_restic_error,
    parse_restore_error,
)
from worker.volumes.backup.restic_ssh import restic_ssh_options
from worker.volumes.backup.restic_watchdog import STOP_GRACE_PERIOD, ResticWatchdog, read_io_counters
from worker.volumes.backup.symlinks import RAW_TARGETS_VERSION, find_altered_links, find_unsupported_links
from worker.volumes.file_swap import punch_holes

MIN_RESTIC_VERSION = (0, 14)
"""The first version that supports the current repository format."""
_SPARSE_RESTORE_VERSION = (0, 15)
"""The first version that can restore sparse files."""
_SPARSE_RATIO_THRESHOLD = 0.9
"""A ratio of disk usage to apparent size below this indicates sparse files."""
_MAX_BACKUP_ATTEMPTS = 5
"""Attempts to make when restic skips a file without giving a cause."""
_MAX_LOCK_RETRY_INTERVAL = 10.0
"""In seconds."""
_LISTING_LIFETIME = 300.0
"""Seconds for which `recall` uses a listing."""
_MAX_RECALLED_ENTRIES = 1000
_MAX_NAMED_FILES = 20
"""The log has the names of all damaged files."""
_TEMPORARY_DIR = Path("/tmp")
"""restic's default, because it doesn't inherit TMPDIR."""
_PROGRESS_INTERVAL = 0.5
_CHUNK_SIZE = 1 << 18
_INHERITED_ENV_VARS = (
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
)
SHOAL_TAG = "shoal"
SHORT_ID_LENGTH = 8
"""restic 0.14 reports only this many hex digits of an ID."""
_ID_PATTERN = re.compile(r"[0-9a-f]{4,64}")
_VERSION_PATTERN = re.compile(r"restic (\d+)\.(\d+)\S*")
_EXIT_INCOMPLETE = 3
"""Some source files could not be read."""
_LISTING_FAILED_PREFIX = "could not load snapshots:"
"""`restic snapshots` then prints an incomplete list, and exits with 0."""

_log = logging.getLogger(__name__)


class BackupEntry(Struct, frozen=True, kw_only=True):
    """A backup in a repository, with its origin."""

    swarm: Id = ""
    volume: str = ""
    root: str = "0:0"
    """Host UID and GID of the containers' root user. File owners are relative to these."""
    backup: VolumeBackup
    path: str
    """The directory or file that was backed up."""
    retention_group: str = ""
    stacks: tuple[str, ...] | None = None
    requires: tuple[str, ...] = ()
    """IDs of the backups that must be retained along with this one."""

    @property
    def label(self) -> str:
        is_volume = self.volume and not self.volume.startswith((IMAGE_PREFIX, STATE_PREFIX))
        name = self.volume.removeprefix(PREVIOUS_FILES_PREFIX)
        return f"backup {self.backup.id}" + (f" of volume {name}" if is_volume else "")


class RestoredFiles(NamedTuple):
    path: Path
    omitted: str = ""
    """Describes the damaged files that were skipped, and the links that lost their targets."""


class _Listing(NamedTuple):
    url: str = ""
    expires_at: float = 0.0
    entries: Mapping[str, BackupEntry] = {}


BackupProgressCallback = Callable[[int, int, str], None]
"""Called with the bytes done, the total bytes, and the reason for any delay.

Two zeros leave the byte counts unchanged.
"""


class Restic:
    def __init__(
        self,
        *,
        node_id: Id,
        hostname: str,
        cache_dir: Path,
        clock: Clock,
        lock_timeout: float = REPOSITORY_LOCK_TIMEOUT,
    ) -> None:
        """`cache_dir` holds restic's encrypted cache of repository indexes."""
        self._node_id = node_id
        self._hostname = hostname
        self._cache_dir = cache_dir
        self._clock = clock
        self._lock_timeout = lock_timeout
        self._last_listing = _Listing()
        self._recall_lock = asyncio.Lock()
        """Lets restores that start together share one listing."""
        self._versions: Mapping[tuple[int, int] | None, tuple[int, int]] = {}
        """The last version that was read, under the result of `_identify_program`."""

    async def check_version(self) -> tuple[int, int]:
        """Return the installed restic version. Raises EngineError if it is missing or too old."""
        program = await asyncio.to_thread(_identify_program)
        if program is None or program not in self._versions:
            self._versions = {program: await self._read_version()}
        return self._versions[program]

    async def _read_version(self) -> tuple[int, int]:
        async with spawn_subprocess(("restic", "version")) as child:
            output = (await child.stdout.read()).decode("utf-8", "replace")
        match = _VERSION_PATTERN.match(output)
        if match is None:
            return MIN_RESTIC_VERSION  # custom build
        version = int(match[1]), int(match[2])
        if version < MIN_RESTIC_VERSION:
            raise EngineError(
                f"{match[0]} is too old for backups. Install "
                f"{MIN_RESTIC_VERSION[0]}.{MIN_RESTIC_VERSION[1]} or later on the node",
                code="program_too_old",
                program="restic",
            )
        return version

    async def open(self, store: BackupStore, on_progress: BackupProgressCallback) -> None:
        """Wait until the repository is accessible and unlocked. Raises EngineError."""
        await self.retry_on_lock(
            store, lambda: self._run(store, "cat", "config", on_progress=on_progress), on_progress
        )

    async def open_for_reading(
        self, store: BackupStore, on_progress: BackupProgressCallback
    ) -> Sequence[str]:
        """Return the restic options needed to read the repository. Raises EngineError."""

        async def attempt(*options: str) -> Sequence[str]:
            await self._run(store, "cat", "config", *options, on_progress=on_progress)
            return options

        return await self._read(store, attempt, on_progress)

    # -- backup ----------------------------------------------------------------------------------------------
    async def back_up_directory(
        self,
        store: BackupStore,
        entry: BackupEntry,
        on_progress: BackupProgressCallback,
        *,
        wrapper: Sequence[str] = (),
    ) -> VolumeBackup:
        """Back up the directory at `entry.path`. `wrapper` is an argv prefix that execs restic.

        Retries if restic skips a file without a cause, since the file may just have been deleted. Raises
        EngineError.
        """
        directory = Path(entry.path)
        arguments = (*self._build_backup_args(entry), f"./{directory.name}")
        unreadable: list[_FileError] = []

        def on_stderr(line: str) -> None:
            if file_error := _parse_file_error(line):
                unreadable.append(file_error)

        async def run(*options: str) -> VolumeBackup:
            unreadable.clear()
            process_context = self._spawn(
                store,
                *arguments,
                *options,
                cwd=directory.parent,
                on_stderr=on_stderr,
                on_progress=on_progress,
                wrapper=wrapper,
            )
            async with process_context as child:
                return await self._wait_for_backup(store, child, entry, on_progress)

        async def attempt() -> VolumeBackup:
            try:
                return await run()
            except EngineError as error:
                await self._rule_out_other_causes(store, error)
                if not await self.find_damaged_snapshots(store):
                    raise
            # The search for the previous backup fails at any damaged snapshot.
            return await run("--force")

        for _ in range(_MAX_BACKUP_ATTEMPTS):
            backup = await self.retry_on_lock(store, attempt, on_progress)
            if not unreadable:
                return backup
            # Remove the incomplete backup, which would later be mistaken for a complete one.
            await self.try_remove(store, backup.id, on_progress)
            # An error with a known cause would recur.
            if any(file_error.error for file_error in unreadable):
                break
        example = escape_control_chars(unreadable[0].item)[:MAX_ERROR_LENGTH]
        raise EngineError(f"cannot read {len(unreadable)} file(s), including {example}")

    async def warn_unsupported_links(self, directory: Path) -> str:
        """Return a warning that names the links that a backup of the directory doesn't preserve, or ""."""
        if await self.check_version() >= RAW_TARGETS_VERSION:
            return ""
        if not (names := await find_unsupported_links(directory)):
            return ""
        return (
            f"the backup lacks {_describe_links(directory, names)}. Install restic 0.16 or later on the "
            "nodes, and back up again"
        )

    async def try_remove(
        self, store: BackupStore, backup_id: str, on_progress: BackupProgressCallback
    ) -> None:
        """Remove an unusable backup, if the server allows deletion."""
        with suppress(EngineError):
            await self.retry_on_lock(
                store, lambda: self._run(store, "forget", backup_id, on_progress=on_progress), on_progress
            )

    @asynccontextmanager
    async def back_up_stream(
        self, store: BackupStore, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> AsyncIterator[DumpWriter]:
        """Yield a writer whose input is backed up. Raises EngineError.

        The backup is created only if `DumpWriter.finish` is called.
        """
        stdin_args = ("--stdin", "--stdin-filename", entry.path)
        try:
            # Consume restic's output from the start, or it blocks on a full pipe.
            async with (
                self._spawn(
                    store,
                    *self._build_backup_args(entry),
                    *stdin_args,
                    stdin=PIPE,
                    on_progress=on_progress,
                    is_awaited=_has_pending_input,
                ) as child,
                scoped_task(self._wait_for_backup(store, child, entry, _ignore_progress)) as result,
            ):
                yield DumpWriter(child, result)
        except EngineError as error:
            await self._rule_out_other_causes(store, error)
            raise

    def _build_backup_args(self, entry: BackupEntry) -> Sequence[str]:
        return ("backup", "--json", "--host", self._hostname, "--tag", ",".join(_build_tags(entry)))

    async def _wait_for_backup(
        self, store: BackupStore, child: Subprocess, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> VolumeBackup:
        """Report restic's progress until it exits, and return the new backup."""
        summary: _BackupMessage | None = None
        async for line in _read_lines(child.stdout):
            message = msgspec.json.decode(line, type=_BackupMessage)
            if message.message_type == "summary":
                summary = message
            # The writer of a dump reports its own progress.
            elif message.message_type == "status" and not entry.backup.is_dump:
                # The total is too low while restic is still scanning.
                on_progress(message.bytes_done, max(message.total_bytes, message.bytes_done), "")
        exit_code = await child.wait()
        # restic creates a backup even if files were skipped. `back_up_directory` handles that case.
        if exit_code not in (0, _EXIT_INCOMPLETE) or summary is None:
            raise parse_restic_error(child.stderr_tail, exit_code, store)
        return replace(
            entry.backup,
            id=summary.snapshot_id[:SHORT_ID_LENGTH],
            at=self._clock.wall(),
            # Match the size tag, which listings use. Only dumps lack it.
            size=entry.backup.size or summary.total_bytes_processed,
            added=summary.data_added,
            node=self._hostname,
        )

    # -- restore ---------------------------------------------------------------------------------------------
    async def supports_sparse_restore(self) -> bool:
        """Return True if the installed restic can restore sparse files."""
        return await self.check_version() >= _SPARSE_RESTORE_VERSION

    async def estimate_restore_size(self, store: BackupStore, entry: BackupEntry) -> int:
        """Return the number of bytes that a restore will write. Raises EngineError."""
        size, used = entry.backup.size, entry.backup.used
        if await self.supports_sparse_restore():
            return used or size
        if used:
            return size
        # The backup has no size tags, so have restic compute the size.
        output = await self._run(
            store, "stats", "--json", "--no-lock", "--mode", "restore-size", entry.backup.id
        )
        return msgspec.json.decode(output, type=_RepositoryStats).total_size

    async def restore(
        self,
        store: BackupStore,
        entry: BackupEntry,
        target: Path,
        on_progress: BackupProgressCallback,
        *,
        skips_damaged: bool = False,
    ) -> RestoredFiles:
        """Restore a directory backup under the empty directory `target`. Raises EngineError."""
        supports_sparse = await self.supports_sparse_restore()
        sparse = ("--sparse",) if supports_sparse else ()
        salvaged: RestoredFiles | None = None

        async def attempt(*options: str) -> RestoredFiles:
            nonlocal salvaged
            salvaged = None
            await asyncio.to_thread(_empty_directory, target)
            errors = await self._run_restore(store, entry, target, (*sparse, *options), on_progress)
            absolute_layout_dir = target / entry.path.lstrip("/")  # for backups made outside Shoal
            path = absolute_layout_dir if absolute_layout_dir.is_dir() else target / Path(entry.path).name
            if errors is None:
                return RestoredFiles(path)
            names = await asyncio.to_thread(errors.remove_damaged, path)
            for name in names:
                _log.warning("%s: cannot read %r", entry.label, name)
            damage = f"{entry.label} is damaged"
            if "." in names:
                raise RepositoryDamaged(f"{damage}: its list of files cannot be read")
            omitted = _describe_files(names)
            if not any(path.iterdir()):
                raise RepositoryDamaged(f"{damage}: cannot read {omitted}, and it has no other files")
            salvaged = RestoredFiles(path, omitted)
            raise RepositoryDamaged(f"{damage}: cannot read {omitted}", code=BACKUP_DAMAGED)

        try:
            restored = await self._read(store, attempt, on_progress)
        except RepositoryDamaged:
            if salvaged is None or not skips_damaged:
                raise
            restored = salvaged
        # restic 0.14 fills holes with zeros.
        if not supports_sparse and entry.backup.used < entry.backup.size * _SPARSE_RATIO_THRESHOLD:
            await asyncio.to_thread(punch_holes, target)
        if links := await find_altered_links(restored.path):
            losses = (restored.omitted, _describe_links(restored.path, links))
            restored = restored._replace(omitted=" and ".join(filter(None, losses)))
        return restored

    async def _run_restore(
        self,
        store: BackupStore,
        entry: BackupEntry,
        target: Path,
        options: Sequence[str],
        on_progress: BackupProgressCallback,
    ) -> RestoreErrors | None:
        """Return None if all files were restored, or the errors if all but some damaged ones were."""
        arguments = ("restore", entry.backup.id, "--target", str(target), "--quiet", "--json", *options)
        errors, cannot_write = RestoreErrors(target), asyncio.Event()

        def on_stderr(line: str) -> None:
            errors.add_line(line)
            if errors.is_disk_full:
                cannot_write.set()

        try:
            async with (
                self._spawn(store, *arguments, on_stderr=on_stderr, on_progress=on_progress) as child,
                scoped_task(self._report_bytes_written(child, entry, on_progress)),
            ):
                await wait_first(child.wait, cannot_write.wait)
                if write_error := errors.find_write_error():
                    raise parse_restore_error(write_error)
                if not (exit_code := await child.wait()):
                    return None
                # With a count of errors, the output is about files, whose names must not be interpreted.
                raise parse_restic_error(() if errors.has_finished else child.stderr_tail, exit_code, store)
        except EngineError as error:
            if errors.find_write_error():
                raise
            await self._rule_out_other_causes(store, error)
            if not errors.has_finished:
                raise RepositoryDamaged(f"{entry.label} cannot be read: {error}") from None
        return errors

    async def _report_bytes_written(
        self, child: Subprocess, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> None:
        """restic 0.14 does not report the progress of a restore."""
        size, reported = entry.backup.size, 0
        while True:
            written = read_io_counters(child.process.pid).get("wchar", 0)
            # Requests and error messages also count, but must not hide the reason for a delay.
            if written - reported > _CHUNK_SIZE:
                reported = written
                on_progress(min(written, size or written), size, "")
            await self._clock.sleep(_PROGRESS_INTERVAL)

    async def read_back(
        self, store: BackupStore, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> None:
        """Read a whole backup from the server, and discard it. Raises EngineError or RepositoryDamaged."""
        arguments = ("dump", "--no-cache", entry.backup.id, entry.path if entry.backup.is_dump else "/")

        async def attempt(*options: str) -> None:
            try:
                async with (
                    self._spawn(
                        store, *arguments, *options, stdout=DEVNULL, on_progress=on_progress
                    ) as child,
                    scoped_task(self._report_bytes_written(child, entry, on_progress)),
                ):
                    if exit_code := await child.wait():
                        raise parse_restic_error(child.stderr_tail, exit_code, store)
            except EngineError as error:
                await self._rule_out_other_causes(store, error)
                raise RepositoryDamaged(f"{entry.label} is damaged: {error}") from None

        await self._read(store, attempt, on_progress)

    async def read_dump(self, store: BackupStore, entry: BackupEntry) -> bytes:
        """Return a small dump for a user who is waiting. Raises EngineError or RepositoryDamaged."""

        async def attempt(*options: str) -> bytes:
            try:
                return await self._run(store, "dump", *options, entry.backup.id, entry.path)
            except EngineError as error:
                await self._rule_out_other_causes(store, error)
                raise RepositoryDamaged(f"{entry.label} is damaged: {error}") from None

        return await self._read(store, attempt, _ignore_progress)

    async def dump(
        self,
        store: BackupStore,
        entry: BackupEntry,
        options: Sequence[str],
        on_progress: BackupProgressCallback,
    ) -> AsyncGenerator[bytes]:
        """Stream a dump backup, using `options` from `open_for_reading`. Raises EngineError."""
        arguments, is_reading = ("dump", *options, entry.backup.id, entry.path), True
        async with self._spawn(
            store, *arguments, on_progress=on_progress, is_awaited=lambda _: is_reading
        ) as child:
            while chunk := await child.stdout.read(_CHUNK_SIZE):
                is_reading = False
                yield chunk
                is_reading = True
            if exit_code := await child.wait():
                raise parse_restic_error(child.stderr_tail, exit_code, store)

    # -- listing and retention -------------------------------------------------------------------------------
    async def find(self, store: BackupStore, swarm: Id, volume: str, backup_id: str) -> BackupEntry:
        """Return the backup with the given ID, or the volume's latest if it is empty. Raises EngineError."""
        matching: Sequence[BackupEntry] = ()
        if not backup_id:
            matching = await self.list_backups(store, swarm, volume)
        elif _ID_PATTERN.fullmatch(backup_id):
            matching = await self._list_snapshots(store, backup_id)
        if not matching:
            description = backup_id or f"of volume {volume}"
            raise EngineError(
                f"backup {description} not found in the repository. List backups with `shoal volume backups`",
                code="not_found",
                kind="backup",
                name=description,
            )
        return matching[-1]

    async def recall(
        self, store: BackupStore, swarm: Id, volume: str, backup_id: str, related: Sequence[str] = ()
    ) -> BackupEntry:
        """Like `find`, but use the last listing if possible. Otherwise, list the `related` backups too.

        Each restic process spends half a second on deriving its key. A backup never changes, but the one that
        this returns may have been removed.
        """

        def look_up() -> BackupEntry | None:
            url, expires_at, entries = self._last_listing
            is_valid = url == store.url and self._clock.monotonic() < expires_at
            return entries.get(backup_id) if is_valid else None

        ids = sorted(filter(_ID_PATTERN.fullmatch, {backup_id, *related}))
        if look_up() is None and backup_id in ids and len(ids) > 1:
            with suppress(EngineError):  # another backup's damage must not affect this one
                async with self._recall_lock:
                    if look_up() is None:
                        await self._list_snapshots(store, *ids)
        return look_up() or await self.find(store, swarm, volume, backup_id)

    async def list_backups(self, store: BackupStore, swarm: Id, volume: str) -> Sequence[BackupEntry]:
        """List backups, oldest first. An empty `swarm` or `volume` matches all. Raises EngineError."""
        tags = _build_tag_filter(swarm, volume)
        return await self._list_snapshots(store, "--tag", tags)

    async def _list_snapshots(self, store: BackupStore, *arguments: str) -> Sequence[BackupEntry]:
        """List the snapshots that can be read. Raises EngineError."""
        has_failed = False

        def on_stderr(line: str) -> None:
            nonlocal has_failed
            has_failed |= line.startswith(_LISTING_FAILED_PREFIX)

        command = ("snapshots", "--json", "--no-lock", *arguments)
        async with self._spawn(store, *command, on_stderr=on_stderr) as child:
            output = await child.stdout.read()
            if (exit_code := await child.wait()) or has_failed:
                raise parse_restic_error(child.stderr_tail, exit_code, store)
        entries = _parse_snapshots(output)
        newest = {entry.backup.id: entry for entry in entries[-_MAX_RECALLED_ENTRIES:]}
        self._last_listing = _Listing(store.url, self._clock.monotonic() + _LISTING_LIFETIME, newest)
        return entries

    async def _list_snapshot_ids(self, store: BackupStore) -> Sequence[str]:
        return (await self._run(store, "list", "snapshots", "--no-lock")).decode().split()

    async def find_damaged_snapshots(
        self, store: BackupStore, intact: Sequence[BackupEntry] = ()
    ) -> Sequence[str]:
        """Return the full IDs of the snapshots that exist, but that restic omits from its listings.

        `intact` are those that the caller has just read from the server, and not from the cache.
        """
        ids = await self._list_snapshot_ids(store)
        if {full_id[:SHORT_ID_LENGTH] for full_id in ids} <= {entry.backup.id for entry in intact}:
            return ()
        readable = {entry.backup.id for entry in await self._list_snapshots(store, "--no-cache")}
        if unreadable := {full_id for full_id in ids if full_id[:SHORT_ID_LENGTH] not in readable}:
            unreadable.intersection_update(await self._list_snapshot_ids(store))  # some may have expired
        return sorted(unreadable)

    async def find_inherited(self, store: BackupStore, volume: str, limits: Mapping[Id, int]) -> Sequence[Id]:
        """Return the predecessors whose backups of a volume this cluster may remove. Raises EngineError.

        A backup after a predecessor's limit shows that it ran on, so its backups may still be in use.
        """
        entries = await self.list_backups(store, "", volume) if limits else ()
        latest = {entry.swarm: entry.backup.at for entry in entries}
        return [owner for owner, limit in limits.items() if owner in latest and latest[owner] <= limit]

    async def forget(
        self,
        store: BackupStore,
        swarm: Id,
        volume: str,
        retention: str,
        latest_id: str,
        *,
        predecessors: Sequence[Id] = (),
        group: str = "",
        stacks: tuple[str, ...] | None = None,
        lock_timeout: float | None = None,
    ) -> None:
        """Remove a volume's backups that fall outside the retention policy. `prune` frees their data.

        `latest_id` is always kept, even if clock skew gave other backups a later timestamp. So are the
        backups of an earlier volume with this name that belonged to other `stacks`. Raises EngineError.
        """
        # Disable restic's default grouping by host, because a volume can move between hosts.
        arguments = ["forget", "--group-by", ""]
        for owner in (swarm, *predecessors):
            arguments += "--tag", _build_tag_filter(owner, volume) + (f",group={group}" if group else "")
        for period, count in parse_retention(retention).items():
            arguments += f"--keep-{period}", str(count)
        # Even a dry run would take the exclusive lock, and keep backups from starting.
        output = await self._run(store, *arguments, "--dry-run", "--json", "--no-lock")
        groups = msgspec.json.decode(output.strip() or b"[]", type=tuple[_ForgetGroup, ...])
        expired_ids = [
            snapshot.id
            for result in groups
            for snapshot in result.remove or ()
            if stacks is None or set(_snapshot_to_entry(snapshot).stacks or ()) <= set(stacks)
        ]
        expired_ids = [backup_id for backup_id in expired_ids if backup_id[:SHORT_ID_LENGTH] != latest_id]
        await self.remove(store, expired_ids, lock_timeout=lock_timeout)

    async def remove(
        self, store: BackupStore, backup_ids: Sequence[str], *, lock_timeout: float | None = None
    ) -> None:
        """Remove backups. Raises EngineError unless they are gone."""

        async def attempt() -> None:
            async with self._spawn(store, "forget", *backup_ids) as child:
                await child.stdout.read()
                exit_code = await child.wait()
                # restic 0.17 and 0.18 exit with 0 even if they could not remove a snapshot.
                if exit_code or any(
                    full_id.startswith(tuple(backup_ids)) for full_id in await self._list_snapshot_ids(store)
                ):
                    output = child.stderr_tail or ["the backups are still in the repository"]
                    raise parse_restic_error(output, exit_code, store)

        if backup_ids:
            await self.retry_on_lock(store, attempt, _ignore_progress, timeout=lock_timeout)

    async def check(self, store: BackupStore, data_subset: str, on_progress: BackupProgressCallback) -> None:
        """Check the repository's structure, and read back a part of its data.

        Raises RepositoryDamaged, or another EngineError if the check could not be completed.
        """
        arguments = ("check", "--quiet", "--read-data-subset", data_subset)

        async def attempt(*options: str) -> None:
            try:
                await self._run(store, *arguments, *options, on_progress=on_progress)
            except EngineError as error:
                await self._rule_out_other_causes(store, error)
                raise RepositoryDamaged(str(error)) from None

        await self._read(store, attempt, on_progress)

    async def prune(self, store: BackupStore) -> None:
        """Delete data that no backup references. Raises EngineError."""
        await self.retry_on_lock(
            store, lambda: self._run(store, "prune", on_progress=_ignore_progress), _ignore_progress
        )

    # -- causes of failures ----------------------------------------------------------------------------------
    async def _rule_out_other_causes(self, store: BackupStore, error: EngineError) -> None:
        """Raise EngineError if the failure has a known cause, such as a lock, the server or the index."""
        if error.code != EngineError.code or isinstance(error, RepositoryLockFailed):
            raise error
        await self._check_index(store)

    async def _check_index(self, store: BackupStore) -> None:
        """Raise EngineError if the repository cannot be opened, or RepositoryDamaged for its index."""
        options = ("--no-lock", "--no-cache")
        try:
            async with self._spawn(store, "list", "blobs", *options, stdout=DEVNULL) as child:
                if exit_code := await child.wait():
                    raise parse_restic_error(child.stderr_tail, exit_code, store)
        except EngineError as error:
            if error.code != EngineError.code:
                raise
            await self._run(store, "list", "index", *options)
            raise RepositoryDamaged(
                "the repository's index is damaged. Rebuild it with `restic repair index` (`restic "
                "rebuild-index` before restic 0.16), and try again",
                code=INDEX_DAMAGED,
            ) from None

    # -- locks -----------------------------------------------------------------------------------------------
    async def _read[T](
        self, store: BackupStore, attempt: Callable[..., Awaitable[T]], on_progress: BackupProgressCallback
    ) -> T:
        """Run an operation that only reads, with a lock if possible. `attempt` takes restic options.

        restic authenticates all that it reads, so a lock only prevents false errors during a prune.
        """
        try:
            return await attempt()
        except RepositoryLockFailed:
            return await attempt("--no-lock")
        except RepositoryLocked:
            await self._remove_stale_locks(store)
        with suppress(RepositoryDamaged):
            return await attempt("--no-lock")
        try:
            return await self.retry_on_lock(store, attempt, on_progress)
        except RepositoryLockFailed:
            return await attempt("--no-lock")

    async def retry_on_lock[T](
        self,
        store: BackupStore,
        attempt: Callable[[], Awaitable[T]],
        on_progress: BackupProgressCallback,
        *,
        timeout: float | None = None,
    ) -> T:
        """Run an operation that locks the repository, retrying while another process holds the lock.

        Initializes a missing repository if `store.create` is set.
        """
        deadline = self._clock.monotonic() + (self._lock_timeout if timeout is None else timeout)
        delay = 0.0
        was_initialized = False
        while True:
            try:
                return await attempt()
            except RepositoryNotFound:
                if was_initialized or not store.create:
                    raise
                await self._run(store, "init")
                was_initialized = True
                continue
            except RepositoryLocked as error:
                if self._clock.monotonic() > deadline:
                    raise
                # Don't report the first failure, which may be due to a stale lock.
                if delay:
                    reason = f"repository is locked by {error.holder}"
                    on_progress(0, 0, f"{reason}. The lock of a lost host expires after 30 minutes")
            await self._remove_stale_locks(store)
            await self._clock.sleep(delay)
            delay = min(2 * delay or 1.0, _MAX_LOCK_RETRY_INTERVAL)

    async def _remove_stale_locks(self, store: BackupStore) -> None:
        with suppress(EngineError):  # the next attempt meets the same obstacle, and reports it
            await self._run(store, "unlock")

    # -- process management ----------------------------------------------------------------------------------
    async def _run(
        self, store: BackupStore, *arguments: str, on_progress: BackupProgressCallback | None = None
    ) -> bytes:
        """Run restic to completion and return its stdout."""
        async with self._spawn(store, *arguments, on_progress=on_progress) as child:
            output = await child.stdout.read()
            if exit_code := await child.wait():
                raise parse_restic_error(child.stderr_tail, exit_code, store)
            return output

    @asynccontextmanager
    async def _spawn(
        self,
        store: BackupStore,
        *arguments: str,
        cwd: Path | None = None,
        stdin: int = DEVNULL,
        stdout: int = PIPE,
        on_stderr: Callable[[str], None] = lambda _: None,
        on_progress: BackupProgressCallback | None = None,
        is_awaited: Callable[[Subprocess], bool] = lambda _: True,
        wrapper: Sequence[str] = (),
    ) -> AsyncIterator[Subprocess]:
        """Run restic for the duration of the block. See `ResticWatchdog.run` for `is_awaited`.

        Backups and prunes run at low priority on a fraction of the CPUs, so that they do not starve tasks. If
        `on_progress` is None, the call is interactive, and an unreachable server fails within a few seconds.
        """
        watchdog = ResticWatchdog(store, self._clock, on_progress and partial(on_progress, 0, 0))

        def handle_stderr(line: str) -> None:
            if not watchdog.handle_stderr(line):
                on_stderr(line)

        # Users wait on all other commands, such as restores and listings.
        is_urgent = arguments[0] not in ("backup", "prune", "check")
        niceness = "0" if is_urgent else "10"
        launcher_script = str(Path(__file__).with_name("restic_exec.py"))
        host = f"{self._hostname[:32]}-{self._node_id[:8]}"
        launcher = build_python_command(launcher_script, str(os.getpid()), host, niceness, isolated=True)
        with restic_ssh_options(store) as (options, ssh_errors):
            try:
                async with (
                    spawn_subprocess(
                        (*wrapper, *launcher, *options, *arguments),
                        environment=self._build_environment(store, is_urgent=is_urgent),
                        cwd=cwd,
                        stdin=stdin,
                        stdout=stdout,
                        grace_period=STOP_GRACE_PERIOD,
                        is_background=not is_urgent,
                        on_stderr=handle_stderr,
                    ) as child,
                    scoped_task(watchdog.run(child.process, partial(is_awaited, child))),
                ):
                    expose_to_oom_killer(child.process.pid)  # not even a restore may cost another service
                    yield child
            except EngineError as failure:
                # restic's last message hides the cause if it was interrupted or ssh exited.
                error = watchdog.error or (failure.code == EngineError.code and watchdog.outage) or failure
                if watchdog.error is None and (cause := ssh_errors()):
                    error = parse_restic_error(cause, 1, store)
                # restic doesn't always say which disk is full.
                if error.code in ("disk_full", "repository_write_failed") or (
                    error.code == EngineError.code and not is_urgent
                ):
                    await asyncio.to_thread(check_node_disks, (self._cache_dir, _TEMPORARY_DIR))
                raise error from None

    def _build_environment(self, store: BackupStore, *, is_urgent: bool) -> Mapping[str, str]:
        """Return restic's environment, including the repository credentials."""
        cpu_count = os.cpu_count() or 1
        if not is_urgent:
            cpu_count = max(1, cpu_count // 4)
        return {
            **{name: os.environ[name] for name in _INHERITED_ENV_VARS if name in os.environ},
            **store.environment,
            "RESTIC_REPOSITORY": store.url,
            "RESTIC_CACHE_DIR": str(self._cache_dir),
            "RESTIC_PROGRESS_FPS": "2",
            "GOMAXPROCS": str(cpu_count),
        }


class DumpWriter:
    """Streams command output into a running `restic backup --stdin`."""

    def __init__(self, child: Subprocess, result: Awaitable[VolumeBackup]) -> None:
        self._child = child
        self._result = result

    async def write(self, chunk: bytes) -> None:
        """Write a chunk, with backpressure. Raises EngineError if restic has exited."""
        try:
            self._child.stdin.write(chunk)
            await self._child.stdin.drain()
        except ConnectionError:
            with suppress(ConnectionError):
                await self._child.stdin.wait_closed()  # otherwise asyncio logs the error
            await self._result  # raises restic's error

    async def finish(self) -> VolumeBackup:
        """Close the input and return the completed backup."""
        self._child.stdin.close()
        return await self._result


# -- restic JSON output and tags -----------------------------------------------------------------------------
class _BackupMessage(Struct, frozen=True):
    """A line of `restic backup --json`."""

    message_type: str = ""
    bytes_done: int = 0
    total_bytes: int = 0
    total_bytes_processed: int = 0
    data_added: int = 0
    snapshot_id: str = ""


class _RepositoryStats(Struct):
    """The output of `restic stats --json`."""

    total_size: int


class _FileError(Struct):
    """restic's report of a file that it could not back up."""

    message_type: str = ""
    during: str = ""
    item: str = ""
    message: str = ""
    error: Mapping[str, Any] = {}
    """Older versions set `Err` to the errno; newer versions set `message` to its text."""


class _Snapshot(Struct):
    """An entry of `restic snapshots --json`."""

    id: str
    time: datetime
    paths: tuple[str, ...] = ()
    hostname: str = ""
    tags: tuple[str, ...] | None = None
    summary: _BackupMessage = _BackupMessage()
    """Since restic 0.17."""


class _ForgetGroup(Struct):
    """A snapshot group in the output of `restic forget --json`."""

    remove: tuple[_Snapshot, ...] | None = None


def _ignore_progress(*_: object) -> None:
    """No-op progress callback."""


def _build_tags(entry: BackupEntry) -> Sequence[str]:
    tags = [SHOAL_TAG, f"swarm={entry.swarm}", f"volume={entry.volume}"]
    if entry.retention_group:
        tags.append(f"group={entry.retention_group}")
    if entry.stacks is not None:
        tags.append("stacks=" + "+".join(quote(stack, safe="") for stack in entry.stacks))
    if entry.backup.is_lagging:
        tags.append("lagging")
    if entry.requires:
        tags.append(f"requires={'.'.join(entry.requires)}")
    if entry.backup.is_dump:
        return [*tags, "dump"]
    tags += f"size={entry.backup.size}", f"used={entry.backup.used}"
    if entry.root != "0:0":
        tags.append(f"root={entry.root}")
    return tags


def _build_tag_filter(swarm: Id, volume: str) -> str:
    """Return the `--tag` filter for a cluster and volume. An empty value matches all."""
    tags = [SHOAL_TAG]
    if swarm:
        tags.append(f"swarm={swarm}")
    if volume:
        tags.append(f"volume={volume}")
    return ",".join(tags)


def _parse_snapshots(output: bytes) -> Sequence[BackupEntry]:
    """Parse the output of `restic snapshots --json`, sorted oldest first."""
    snapshots = msgspec.json.decode(output.strip() or b"null", type=tuple[_Snapshot, ...] | None) or ()
    return [
        _snapshot_to_entry(snapshot) for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.time)
    ]


def _snapshot_to_entry(snapshot: _Snapshot) -> BackupEntry:
    """Convert a restic snapshot using its tags, which backups made outside Shoal lack."""
    tags = dict(tag.partition("=")[::2] for tag in snapshot.tags or ())
    size, used = tags.get("size", ""), tags.get("used", "")
    backup = VolumeBackup(
        id=snapshot.id[:SHORT_ID_LENGTH],
        # A float timestamp has only microsecond precision.
        at=int(snapshot.time.timestamp() * 1_000_000) * 1000,
        size=int(size) if size.isdecimal() else snapshot.summary.total_bytes_processed,
        used=int(used) if used.isdecimal() else 0,
        node=snapshot.hostname,
        is_dump="dump" in tags,
        is_lagging="lagging" in tags,
    )
    return BackupEntry(
        swarm=tags.get("swarm", ""),
        volume=tags.get("volume", ""),
        root=tags.get("root", "0:0"),
        stacks=tuple(map(unquote, filter(None, tags["stacks"].split("+")))) if "stacks" in tags else None,
        requires=tuple(filter(None, tags.get("requires", "").split("."))),
        backup=backup,
        path=snapshot.paths[0] if snapshot.paths else "",
    )


async def _read_lines(output: asyncio.StreamReader) -> AsyncIterator[bytes]:
    partial_line = b""
    while data := await output.read(_CHUNK_SIZE):
        *lines, partial_line = (partial_line + data).split(b"\n")
        for line in lines:
            if line.strip():
                yield line


def _parse_file_error(line: str) -> _FileError | None:
    """Parse a stderr line as a file error. Return None for other lines and for deleted files."""
    try:
        file_error = msgspec.json.decode(line, type=_FileError)
    except msgspec.MsgspecError:
        return None
    if file_error.message_type != "error" or file_error.during != "archival":
        return None
    if file_error.error.get("Err") == errno.ENOENT:
        return None
    if str(file_error.error.get("message")).endswith(os.strerror(errno.ENOENT).lower()):
        return None
    return file_error


def _identify_program() -> tuple[int, int] | None:
    """Return a value that changes when restic is replaced, or None if it is missing."""
    with suppress(OSError):
        status = os.stat(shutil.which("restic") or "")
        return status.st_ino, status.st_ctime_ns
    return None


def _has_pending_input(child: Subprocess) -> bool:
    return child.stdin.is_closing() or child.stdin.transport.get_write_buffer_size() > 0


def _empty_directory(directory: Path) -> None:
    """Remove what an earlier attempt has written, because restic 0.14 fails on existing links."""
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _describe_links(directory: Path, names: Sequence[str]) -> str:
    """Describe the links that lose their targets, and log all of them."""
    for name in names:
        _log.warning("%s: the target of link %r is not preserved", directory, name)
    return (
        f"the original target of {_describe_files(names, 'symbolic link')}, because restic before 0.16 "
        "alters targets that are not valid UTF-8"
    )


def _describe_files(names: Sequence[str], noun: str = "file") -> str:
    printable = (os.fsencode(name).decode("utf-8", "replace") for name in names[:_MAX_NAMED_FILES])
    text = ", ".join(escape_control_chars(name)[:MAX_ERROR_LENGTH] for name in printable)
    if len(names) > _MAX_NAMED_FILES:
        text += f" and {len(names) - _MAX_NAMED_FILES} more, which the node's daemon log lists"
    return f"{format_count(len(names), noun)} ({text})"


def check_can_create(store: BackupStore) -> None:
    """Raise EngineError if the repository is a directory that this node could not create. Blocks."""
    if not store.url.startswith("/"):
        return
    existing = next(path for path in (Path(store.url), *Path(store.url).parents) if os.path.lexists(path))
    try:
        os.rmdir(tempfile.mkdtemp(prefix=".shoal-", dir=existing))
    except OSError as error:
        raise EngineError(
            f"cannot create a repository in {existing}: {error.strerror}. Choose a writable directory",
            code="repository_write_failed",
        ) from None
