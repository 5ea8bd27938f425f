"""Data plane files in the runtime directory: state that survives a daemon restart, and tasks' DNS files."""

import logging
import os
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import ServiceEndpoint, sort_backends
from shoal_common.kernel.netns import get_netns_path, read_netns_inode
from worker.data_plane import learned_addresses
from worker.data_plane.plan.node_state import LocalTask, NodeNetworkState
from worker.data_plane.plan.service_changes import diff_services
from worker.data_plane.plan.state_records import LENGTH, Record, RecordLayout

log = logging.getLogger(__name__)
STATE_FILE = "network.state"
RESOLV_CONF, HOSTS = "resolv.conf", "hosts"
_MAX_PATCHED_BACKENDS = 64
_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")


class StateFile:
    """The file that persists the node's network state.

    A changed backend is overwritten in place (see `plan.state_records`). Any other change appends a
    record. The file is compacted once the appended records outgrow the first one.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written: NodeNetworkState | None = None
        """The state in the file, or None if it must be rewritten."""
        self._layout = RecordLayout()
        self._lock = threading.Lock()
        """A canceled reconcile pass can leave its thread in `save` while the next one starts."""
        self._base_size = 0
        """Size of the first record, which contains all services."""
        self._delta_size = 0
        """Total size of the appended records."""

    def load(self) -> NodeNetworkState:
        """Return the saved state, or an empty state after a reboot or if the file format is incompatible.

        Tasks whose process has exited are marked as not running.
        """
        state = NodeNetworkState()
        services = dict[Id, ServiceEndpoint]()
        for record in self._read_records():
            if record.boot != _BOOT_ID_PATH.read_text():
                return NodeNetworkState()
            state = record.state
            services |= state.view.services
            for service_id in record.removed_services:
                services.pop(service_id, None)
        services = {key: _drop_empty_slots(service) for key, service in services.items()}
        tasks = {key: _clear_stale_pid(task) for key, task in state.tasks.items()}
        return msgspec.structs.replace(
            _with_services(state, services), tasks=tasks, unreachable=frozenset(), gaps={}
        )

    def _read_records(self) -> Iterator[Record]:
        """Yield the complete records, ignoring a truncated last one."""
        try:
            content = self._path.read_bytes()
        except OSError:
            return
        offset = 0
        while offset + LENGTH.size <= len(content):
            (length,) = LENGTH.unpack_from(content, offset)
            offset += LENGTH.size
            try:
                yield msgspec.msgpack.decode(content[offset : offset + length], type=Record)
            except msgspec.DecodeError:
                return
            offset += length

    def needs_save(self, state: NodeNetworkState) -> bool:
        """Return True if `state` has not been saved yet."""
        return state is not self._written

    def try_patch(self, state: NodeNetworkState) -> bool:
        """Save the state if only a few backends have changed, which is quick enough for the event loop."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            return self._try_patch(state)
        finally:
            self._lock.release()

    def _try_patch(self, state: NodeNetworkState) -> bool:
        written = self._written
        if written is None:
            return False
        view = msgspec.structs.replace(written.view, version=state.view.version, services=state.view.services)
        if msgspec.structs.replace(written, view=view) != state:
            return False
        changes = diff_services(written.view.services, view.services).values()
        count = sum(len(change.backends) + len(change.removed) for change in changes)
        if count > _MAX_PATCHED_BACKENDS or not all(map(self._layout.can_patch, changes)):
            return False
        self._written = None
        with suppress(OSError):
            if self._write(self._layout.patch(changes, view.version)):
                self._written = state
        return self._written is state

    def try_save(self, state: NodeNetworkState) -> None:
        """Save the state, logging any failure. The next reconcile pass retries."""
        try:
            self.save(state)
        except OSError as error:
            log.warning("data plane: cannot save state: %s", error)

    def save(self, state: NodeNetworkState) -> None:
        """Write a record. Raises OSError, in which case the next call rewrites the file."""
        with self._lock:
            previous, self._written = self._written, None
            if previous is None or self._delta_size > self._base_size or not self._append(previous, state):
                self._rewrite(state)
            self._written = state

    def _append(self, previous: NodeNetworkState, state: NodeNetworkState) -> bool:
        """Append a record with the services that can't be patched. Return False if that fails."""
        changes = diff_services(previous.view.services, state.view.services)
        patchable = {key: change for key, change in changes.items() if self._layout.can_patch(change)}
        services = {
            key: change.after for key, change in changes.items() if change.after and key not in patchable
        }
        removed = tuple(key for key, change in changes.items() if change.after is None)
        patches = self._layout.patch(patchable.values(), previous.view.version)
        end = self._base_size + self._delta_size
        content = _encode_record(_with_services(state, services), removed, self._layout, end)
        is_written = self._write([*patches, (end, content)])
        self._delta_size += len(content)
        return is_written

    def _write(self, writes: Iterable[tuple[int, bytes]]) -> bool:
        """Write at these offsets. Return False if the file was changed externally, or a write is short."""
        try:
            # No O_CREAT, because a delta alone is not a valid file.
            fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            if os.fstat(fd).st_size != self._base_size + self._delta_size:
                return False
            return all(os.pwrite(fd, content, offset) == len(content) for offset, content in writes)
        finally:
            os.close(fd)

    def _rewrite(self, state: NodeNetworkState) -> None:
        """Rewrite the file atomically. Only root can read it, because it lists every service, node and
        address.
        """
        self._layout = RecordLayout()
        content = _encode_record(state, (), self._layout, 0)
        temp_path = self._path.with_suffix(".new")
        # A killed daemon may have left the temporary file behind.
        temp_path.unlink(missing_ok=True)
        with open(
            os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "wb"
        ) as file:
            file.write(content)
        os.replace(temp_path, self._path)
        self._base_size, self._delta_size = len(content), 0

    def remove(self) -> None:
        self._written = None
        self._path.unlink(missing_ok=True)


def _with_services(state: NodeNetworkState, services: Mapping[Id, ServiceEndpoint]) -> NodeNetworkState:
    return msgspec.structs.replace(state, view=msgspec.structs.replace(state.view, services=services))


def _encode_record(
    state: NodeNetworkState, removed: tuple[Id, ...], layout: RecordLayout, offset: int
) -> bytes:
    return layout.encode(
        Record(boot=_BOOT_ID_PATH.read_text(), state=state, removed_services=removed), offset
    )


def _drop_empty_slots(service: ServiceEndpoint) -> ServiceEndpoint:
    backends = sort_backends(backend for backend in service.backends if backend.task_id)
    return msgspec.structs.replace(service, backends=backends)


def _clear_stale_pid(task: LocalTask) -> LocalTask:
    if task.pid and read_netns_inode(get_netns_path(task.pid)) != task.namespace:
        return msgspec.structs.replace(task, pid=0, namespace=0)
    return task


def write_task_file(directory: Path, name: str, text: str) -> Path:
    """Write a task's resolv.conf or hosts file, and return its path for the bind mount.

    A restarted daemon rewrites the resolv.conf of a running task. The task must never see it empty, or its
    resolver would fall back to 127.0.0.1.
    """
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / name
    content = text.encode()
    # Write in place, because the bind mount pins the inode. Truncate after writing, so that the file is never
    # empty.
    if not path.exists() or path.read_bytes() != content:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb", buffering=0) as file:
            file.write(content)
            file.truncate()
        # The task's user must be able to read it, regardless of the daemon's umask.
        path.chmod(0o644)
    return path


def remove_task_files(directory: Path) -> None:
    for name in (RESOLV_CONF, HOSTS, learned_addresses.FILE):
        (directory / name).unlink(missing_ok=True)
    if directory.is_dir() and not any(directory.iterdir()):
        directory.rmdir()
