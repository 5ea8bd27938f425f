"""The records of the network state file, laid out so that one backend can be overwritten in place. No I/O.

The previous release must be able to take over the file at any moment, because an upgrade can fail with a
crash. It would not understand a journal of deltas, and writing a whole service for each task is slow. A
record is therefore ordinary MessagePack, but each backend is padded to a slot of fixed size with a field that
readers ignore. Empty slots hold a backend without a task, node or address, which has no effect.

A slot never crosses a page boundary, so a process that is killed has written either all of it or nothing.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from worker.data_plane.plan.node_state import EndpointView, NodeNetworkState
from worker.data_plane.plan.service_changes import ServiceChange

LENGTH = struct.Struct("!I")
"""Precedes each record."""
_PAGE_SIZE = 4096
_SLOT_HEADROOM = 128
"""A backend grows when it gets its container ID and becomes ready."""
_MAP, _ARRAY, _PADDING, _UINT64 = (struct.Struct(f"!{fields}") for fields in ("BI", "BI", "BBH", "BQ"))
_MAP32, _ARRAY32, _EMPTY_KEY, _BIN16, _UINT64_TAG = 0xDF, 0xDD, 0xA0, 0xC5, 0xCF
_SLOT_OVERHEAD = _MAP.size + _PADDING.size
_EMPTY_SLOT = Backend(task_id="", node_id="")
_encode = msgspec.msgpack.encode


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A state file record. It contains the full state, except that only changed services are included.

    Each release must be able to read the format of the previous release, and of the next one. Otherwise it
    starts empty until the worker and the managers have resent everything.
    """

    boot: str
    """The kernel's boot ID. A reboot invalidates the file."""
    state: NodeNetworkState = msgspec.field(name="known")
    removed_services: tuple[Id, ...] = msgspec.field(default=(), name="gone")
    """Services removed since the previous record."""


@dataclass(slots=True)
class _Slots:
    """The file offsets of the latest version of one service."""

    size: int
    version: int
    used: dict[Id, int]
    free: list[int]


class RecordLayout:
    """Encodes the records of one file, and remembers where their slots are."""

    def __init__(self) -> None:
        self._services: dict[Id, _Slots] = {}
        self._version_offset = 0

    def encode(self, record: Record, offset: int) -> bytes:
        """Return a record with its length, for writing at `offset`."""
        view = record.state.view
        for service_id in record.removed_services:
            self._services.pop(service_id, None)
        content = bytearray(LENGTH.size)
        content += _MAP.pack(_MAP32, 3) + b"".join(
            map(_encode, ("boot", record.boot, "gone", record.removed_services, "known"))
        )
        content += _open_map(_encode(replace(record.state, view=EndpointView())), 1) + _encode("View")
        content += _open_map(_encode(replace(view, version=0, services={})), 3)
        self._version_offset = _append_version(content, offset, view.version)
        content += _encode("Services") + _MAP.pack(_MAP32, len(view.services))
        for service_id, service in view.services.items():
            content += _encode(service_id)
            self._services[service_id] = _append_service(content, offset, service)
        LENGTH.pack_into(content, 0, len(content) - LENGTH.size)
        return bytes(content)

    def can_patch(self, change: ServiceChange) -> bool:
        if change.is_redefined or change.after is None:
            return False
        slots, added = self._services[change.after.service_id], 0
        for backend in change.backends:
            if len(_encode(backend)) + _SLOT_OVERHEAD > slots.size:
                return False
            added += backend.task_id not in slots.used
        return added <= len(slots.free) + len(change.removed) and slots.size <= _PAGE_SIZE

    def patch(self, changes: Iterable[ServiceChange], version: int) -> list[tuple[int, bytes]]:
        """Return the (offset, content) writes for changes that `can_patch`. The version comes last."""
        writes = []
        for change in changes:
            assert change.after is not None
            slots = self._services[change.after.service_id]
            freed = [slots.used.pop(backend.task_id) for backend in change.removed]
            for backend in change.backends:
                if backend.task_id not in slots.used:
                    slots.used[backend.task_id] = (freed or slots.free).pop()
                writes.append((slots.used[backend.task_id], _pad(_encode(backend), slots.size)))
            writes += [(offset, _pad(_encode(_EMPTY_SLOT), slots.size)) for offset in freed]
            slots.free += freed
            writes.append((slots.version, _UINT64.pack(_UINT64_TAG, change.after.version)))
        return [*writes, (self._version_offset, _UINT64.pack(_UINT64_TAG, version))]


def _append_service(content: bytearray, offset: int, service: ServiceEndpoint) -> _Slots:
    """Append a service to the record that starts at `offset` in the file."""
    backends = list(map(_encode, service.backends))
    largest = max(map(len, backends), default=0) + _SLOT_HEADROOM + _SLOT_OVERHEAD
    size = 1 << (largest - 1).bit_length()
    # An update starts a new task before the old one is removed.
    spare = len(backends) // 4 + 2
    content += _open_map(_encode(replace(service, version=0, backends=())), 4)
    version = _append_version(content, offset, service.version)
    header = _encode("Backends") + _ARRAY.pack(_ARRAY32, len(backends) + spare)
    _align(content, offset + len(header), min(size, _PAGE_SIZE))
    content += header
    start = offset + len(content)
    for backend in backends:
        content += _pad(backend, size)
    content += _pad(_encode(_EMPTY_SLOT), size) * spare
    offsets = range(start, offset + len(content), size)
    used = {backend.task_id: slot for backend, slot in zip(service.backends, offsets, strict=False)}
    return _Slots(size=size, version=version, used=used, free=list(offsets[len(backends) :]))


def _append_version(content: bytearray, offset: int, version: int) -> int:
    """Append padding and a version field, and return the file offset of its value."""
    key = _encode("Version")
    _align(content, offset + len(key), 16)
    content += key + _UINT64.pack(_UINT64_TAG, version)
    return offset + len(content) - _UINT64.size


def _align(content: bytearray, offset: int, alignment: int) -> None:
    """Append a padding field, so that `offset` plus the content's length is a multiple of `alignment`."""
    content += _build_padding(-(offset + len(content) + _PADDING.size) % alignment)


def _build_padding(length: int) -> bytes:
    if length > 0xFFFF:
        return struct.pack("!BBI", _EMPTY_KEY, _BIN16 + 1, length - 2) + bytes(length - 2)
    return _PADDING.pack(_EMPTY_KEY, _BIN16, length) + bytes(length)


def _pad(encoded: bytes, size: int) -> bytes:
    content = _open_map(encoded, 1)
    return content + _build_padding(size - len(content) - _PADDING.size)


def _open_map(encoded: bytes, extra: int) -> bytes:
    """Return an encoded struct whose header counts `extra` more fields, which the caller must append."""
    is_fixmap = encoded[0] & 0xF0 == 0x80
    count, start = (encoded[0] & 0x0F, 1) if is_fixmap else (int.from_bytes(encoded[1:3]), 3)
    return _MAP.pack(_MAP32, count + extra) + encoded[start:]
