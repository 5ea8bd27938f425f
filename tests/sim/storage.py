"""A host's volumes, and the replacements for rsync, filesystem snapshots and restic.

Each volume is a real directory on a tmpfs, so the worker's staging and swapping code runs unchanged. Its
contents are modeled by one file that holds the number of the last write. A copy that is interrupted, or not
flushed before a power failure, is `CORRUPT`.
"""

import asyncio
import os
import shutil
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote, unquote

from msgspec.structs import replace

from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.api.errors import Unavailable
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.values import Value
from worker.interfaces import DirectoryInfo, EngineError, ExecResult, LocalVolume, VolumeUser
from worker.volumes.backup.restic import RestoredFiles
from worker.volumes.snapshot_runner import SnapshotOutcome

EMPTY, CORRUPT = 0, -1
VOLUME_SIZE = 1 << 20


class Contents(Value, frozen=True, kw_only=True):
    write: int = EMPTY
    modified_at: int = 0
    is_flushed: bool = True


def read_contents(directory):
    try:
        with open(f"{directory}/contents", "rb", buffering=0) as file:
            write, modified_at, is_flushed = map(int, file.read().split())
    except FileNotFoundError:
        return Contents()
    return Contents(write=write, modified_at=modified_at, is_flushed=bool(is_flushed))


def write_contents(directory, write, modified_at, *, is_flushed=True):
    with open(f"{directory}/contents", "wb", buffering=0) as file:
        file.write(b"%d %d %d" % (write, modified_at, is_flushed))


async def remove_directories(*command):
    """Replaces the `rm -rf --` subprocess."""
    for path in command[3:]:
        shutil.rmtree(path, ignore_errors=True)


class Volumes:
    """Implements `VolumeStore`, for named volumes and host paths."""

    def __init__(self, host):
        self._host = host
        self._root = host.directory / "volumes"
        self._root.mkdir(parents=True)

    def get_path(self, name):
        return f"{self._root}/{quote(name, safe='')}"

    def exists(self, name):
        return os.path.exists(self.get_path(name))

    def list_names(self):
        return [unquote(entry) for entry in sorted(os.listdir(self._root)) if not entry.startswith(".")]

    def read(self, name):
        return read_contents(self.get_path(name)).write

    def read_all(self):
        """Return the last write of every directory, including those that a restore has set aside."""
        return {read_contents(file.parent).write for file in self._root.rglob("contents")}

    def prepare_mounts(self, mounts):
        for mount in mounts:
            path = self.get_path(mount.source)
            if mount.type == "volume" or (mount.bind_options and mount.bind_options.create_mountpoint):
                os.makedirs(path, exist_ok=True)
            elif not os.path.exists(path):
                raise EngineError(f"bind source path does not exist: {mount.source}")

    def lose_unflushed_data(self):
        for file in self._root.rglob("contents"):
            if not (contents := read_contents(file.parent)).is_flushed:
                write_contents(file.parent, CORRUPT, contents.modified_at)

    async def find(self, name):
        await self._host.engine.ping()
        return LocalVolume(name=name, path=self.get_path(name)) if self.exists(name) else None

    async def list_local(self):
        await self._host.engine.ping()
        names = self.list_names()
        return [LocalVolume(name=name, path=self.get_path(name)) for name in names if not is_host_path(name)]

    async def create(self, name, labels=None):
        await self._host.engine.ping()
        os.makedirs(self.get_path(name), exist_ok=True)
        return LocalVolume(name=name, path=self.get_path(name))

    async def remove(self, name):
        engine = self._host.engine
        await engine.ping()
        # As in Docker, a stopped container also protects a named volume.
        if not is_host_path(name) and any(_mounts(engine.plan_of(c.id), name) for c in engine.containers()):
            raise EngineError(f"remove {name}: volume is in use")
        shutil.rmtree(self.get_path(name), ignore_errors=True)

    async def list_users(self, name):
        await self._host.engine.ping()
        running = self._host.engine.running.values()
        return [VolumeUser(name=container.name) for container in running if _mounts(container.plan, name)]


def _mounts(plan, name):
    return any(mount.source == name for mount in plan.spec.mounts)


class Copier:
    """Implements `DirectoryCopier` and replaces `VolumeSnapshotter`."""

    def __init__(self, host):
        self._host = host

    async def _transfer(self):
        await asyncio.sleep(self._host.rng.uniform(0.05, 2.0) + self._host.world.transfer_delay)

    def write(self, directory, write):
        if self._host.is_disk_full:
            raise EngineError("write failed: No space left on device")
        write_contents(directory, write, self._host.clock.wall(), is_flushed=False)

    def explain_unavailable(self):
        return ""

    async def inspect(self, directory):
        os.stat(directory)
        free = 0 if self._host.is_disk_full else 1 << 40
        return DirectoryInfo(VOLUME_SIZE, VOLUME_SIZE, free, is_empty=read_contents(directory).write == EMPTY)

    async def measure_free_space(self, directory):
        return (await self.inspect(directory)).free

    async def measure_disk_usage(self, *directories):
        return VOLUME_SIZE * len(directories)

    async def measure_changed_size(self, directory, since):
        return VOLUME_SIZE * (read_contents(directory).modified_at > since)

    async def find_changed_file(self, directory, since):
        return "contents" if read_contents(directory).modified_at > since else ""

    async def invalidate_mtimes(self, directory, since):
        """Every copy compares all data."""

    nudge_mtimes = invalidate_mtimes

    async def send(self, directory, peer, on_progress, options, *, command_prefix=()):
        [contents] = command_prefix or [read_contents(directory)]
        await self._transfer()
        await peer.send(encode_json_line(contents))
        on_progress(VOLUME_SIZE, VOLUME_SIZE)
        if await JsonLineReader(peer).read_message(Contents) is None:
            raise EngineError("rsync: connection unexpectedly closed")

    async def receive(self, directory, peer, options, *, basis_dirs=()):
        contents = await JsonLineReader(peer).read_message(Contents)
        if contents is None:
            raise Unavailable("the sender disconnected", code="stream_interrupted")
        self.write(directory, CORRUPT)
        await self._transfer()
        self.write(directory, contents.write)
        await peer.send(encode_json_line(contents))

    async def flush(self, directory):
        await asyncio.sleep(self._host.rng.uniform(0.001, 0.2))
        if not (contents := read_contents(directory)).is_flushed:
            write_contents(directory, contents.write, contents.modified_at)

    @asynccontextmanager
    async def snapshot(self, name, directory, staging_dir, since, timeouts=()):
        """The frozen contents travel in `command_prefix`, in place of the command that exposes them."""
        contents, now = read_contents(directory), self._host.clock.wall()
        self._host.world.ledger.record_snapshot(name, now, contents.write)

        async def verify():
            return SnapshotOutcome(taken_at=now, freeze_duration=0.0)

        yield SimpleNamespace(command_prefix=(contents,), verify=verify)


class Restic:
    """A client of the cluster's backup repository, which never expires a backup."""

    def __init__(self, host, copier):
        self._host = host
        self._copier = copier
        self._backups = host.world.ledger.backups

    async def _succeed(self, *_, **__):
        return ()

    async def find_inherited(self, store, volume, limits):
        return ()

    check_version = open = open_for_reading = forget = prune = read_back = _succeed
    supports_sparse_restore = _succeed

    async def retry_on_lock(self, store, attempt, on_progress):
        return await attempt()

    async def warn_unsupported_links(self, directory):
        return ""

    async def _store(self, entry, write):
        await self._copier._transfer()
        backup_id = f"{len(self._backups) + 1:08x}"
        backup = replace(entry.backup, id=backup_id, at=self._host.clock.wall(), node=self._host.name)
        self._backups[backup_id] = (replace(entry, backup=backup), write)
        return backup

    async def back_up_directory(self, store, entry, on_progress, *, wrapper):
        return await self._store(entry, wrapper[0].write)

    @asynccontextmanager
    async def back_up_stream(self, store, entry, on_progress):
        chunks = []

        async def write(chunk):
            chunks.append(chunk)

        yield SimpleNamespace(write=write, finish=lambda: self._store(entry, int(b"".join(chunks))))

    async def list_backups(self, store, swarm, volume):
        return [entry for entry, _ in self._backups.values() if volume in ("", entry.volume)]

    async def recall(self, store, swarm, volume, backup_id, related):
        if backup_id not in self._backups:
            raise EngineError(
                f"backup {backup_id} not found", code="not_found", kind="backup", name=backup_id
            )
        return self._backups[backup_id][0]

    async def estimate_restore_size(self, store, entry):
        return VOLUME_SIZE

    async def restore(self, store, entry, target, on_progress, *, skips_damaged):
        self._copier.write(target, CORRUPT)
        await self._copier._transfer()
        self._copier.write(target, self._backups[entry.backup.id][1])
        return RestoredFiles(Path(target))

    async def dump(self, store, entry, options, on_progress):
        await self._copier._transfer()
        yield b"%d" % self._backups[entry.backup.id][1]


async def run_dump_command(host, container_id, command, *, stdin=None, on_stdout=None):
    """Implements `StreamingExec` for a database that dumps and loads its first volume."""
    await host.engine.exec(container_id, command)
    directory = host.volumes.get_path(host.engine.plan_of(container_id).spec.mounts[0].source)
    if stdin is None:
        await on_stdout(b"%d" % read_contents(directory).write)
    else:
        write = int(b"".join([chunk async for chunk in stdin]))
        await host.engine.exec(container_id, command)  # fails if the container has exited meanwhile
        write_contents(directory, write, host.clock.wall())
    return ExecResult(exit_code=0)
