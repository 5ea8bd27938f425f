"""Snapshot serialization as a sequence of frames of up to about 256 KiB.

Each frame decodes independently, so encoding, transfer and decoding can be interrupted between frames.

As in the Raft log, type tags are never reused and new fields have defaults, so every release can read
snapshots written by older releases.
"""

from collections.abc import Iterable, Iterator

import msgspec
from msgspec import Struct

from manager.store.kinds import kind_of
from manager.store.objects import ObjectsDraft
from manager.store.snapshot import AuditRecord, DataKey, Snapshot
from manager.store.tables import Map, TableDraft
from shoal_common.api.changes import CHANGE_SET_FORMAT, EntryChunk
from shoal_common.api.ids import Id
from shoal_common.api.objects import Cluster, Object, Task, Template

MAX_FRAME_BYTES = 1 << 18
"""Frame size limit, chosen so that a frame decodes in about 10 ms.

A frame exceeds the limit only if it holds a single oversized object.
"""


# -- frame types ---------------------------------------------------------------------------------------------
class Head(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=1, tag_field="f"):
    """The first frame of a snapshot."""

    version: int
    requests_seen: int = 0
    format: int = CHANGE_SET_FORMAT


class Objects(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=2, tag_field="f"):
    objects: tuple[msgspec.Raw, ...]
    """Encoded `Object` values."""


class StoredTemplate(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    service_id: Id
    version: int
    template: Template


class Templates(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=3, tag_field="f"):
    """Task templates. These frames precede the tasks that reference them."""

    templates: tuple[msgspec.Raw, ...]
    """Encoded `StoredTemplate` values."""


class Requests(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=4, tag_field="f"):
    requests: tuple[msgspec.Raw, ...]
    """Encoded (sequence number, request ID, object ID) tuples."""


class Tail(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=5, tag_field="f"):
    """The last frame. A snapshot without it is truncated."""

    version: int


class SecretHistory(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=6, tag_field="f"):
    """Previous versions of secrets and configs. Omitted if empty."""

    data: tuple[msgspec.Raw, ...]
    """Encoded (secret or config ID, version, data) tuples."""


class AuditLog(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=7, tag_field="f"):
    """Audit log records. Omitted if empty."""

    entries: tuple[msgspec.Raw, ...] = msgspec.field(name="deeds")
    """Encoded (sequence number, `AuditRecord`) tuples."""


class StagedChunk(Struct, frozen=True, kw_only=True, gc=False, tag=8, tag_field="f"):
    """A chunk of a large change set that is not complete yet. These frames are in order."""

    chunk: EntryChunk


SnapshotFrame = Head | Objects | Templates | Requests | Tail | SecretHistory | AuditLog | StagedChunk

_encoder = msgspec.msgpack.Encoder()
_frame_decoder = msgspec.msgpack.Decoder(SnapshotFrame)
_object_decoder = msgspec.msgpack.Decoder(Object)
_template_decoder = msgspec.msgpack.Decoder(StoredTemplate)
_secret_history_decoder = msgspec.msgpack.Decoder(tuple[Id, int, bytes])
_audit_decoder = msgspec.msgpack.Decoder(tuple[int, AuditRecord])
_request_decoder = msgspec.msgpack.Decoder(tuple[int, Id, Id])


class CorruptSnapshot(Exception):
    """The snapshot's frames are missing or out of order."""


# -- encoding ------------------------------------------------------------------------------------------------
def encode(snapshot: Snapshot) -> Iterator[bytes]:
    """Yield the frames of a snapshot, encoding each one lazily."""
    yield _encoder.encode(Head(version=snapshot.version, requests_seen=snapshot.requests_seen))
    # Templates go first, because indexing a task requires its template.
    for batch in _encode_batches(_iter_templates(snapshot)):
        yield _encoder.encode(Templates(templates=batch))
    for batch in _encode_batches(_iter_objects(snapshot)):
        yield _encoder.encode(Objects(objects=batch))
    for batch in _encode_batches((*key, data) for key, data in snapshot.secret_history.items()):
        yield _encoder.encode(SecretHistory(data=batch))
    for batch in _encode_batches(snapshot.audit_log.items()):
        yield _encoder.encode(AuditLog(entries=batch))
    for batch in _encode_batches(_iter_requests(snapshot)):
        yield _encoder.encode(Requests(requests=batch))
    for chunk in snapshot.staged:
        yield _encoder.encode(StagedChunk(chunk=chunk))
    # Without a trailer, a truncated snapshot would look like a smaller cluster.
    yield _encoder.encode(Tail(version=snapshot.version))


def _iter_templates(snapshot: Snapshot) -> Iterator[StoredTemplate]:
    for (service_id, version), template in snapshot.templates.items():
        yield StoredTemplate(service_id=service_id, version=version, template=template)


def _iter_requests(snapshot: Snapshot) -> Iterator[tuple[int, Id, Id]]:
    for sequence, request_id in snapshot.request_order.items():
        yield sequence, request_id, snapshot.requests[request_id]


def _iter_objects(snapshot: Snapshot) -> Iterator[Object]:
    if snapshot.cluster is not None:
        yield snapshot.cluster
    for table in (
        snapshot.nodes,
        snapshot.networks,
        snapshot.secrets,
        snapshot.configs,
        snapshot.services,
        snapshot.tasks,
        snapshot.stacks,
        snapshot.volumes,
        snapshot.certificates,
        snapshot.revisions,
        snapshot.deployments,
        snapshot.environments,
        snapshot.claims,
        snapshot.copies,
    ):
        yield from table.values()


def _encode_batches(items: Iterable[object]) -> Iterator[tuple[msgspec.Raw, ...]]:
    """Encode items and group them into batches that each fit in one frame."""
    batch: list[msgspec.Raw] = []
    size = 0
    for item in items:
        encoded = _encoder.encode(item)
        if batch and size + len(encoded) > MAX_FRAME_BYTES - 1024:
            yield tuple(batch)
            batch, size = [], 0
        batch.append(msgspec.Raw(encoded))
        size += len(encoded)
    if batch:
        yield tuple(batch)


# -- decoding ------------------------------------------------------------------------------------------------
class SnapshotRestorer:
    """Incremental snapshot decoder.

    Indexes are rebuilt rather than serialized, so they are always consistent with the tables.
    """

    def __init__(self) -> None:
        self._head: Head | None = None
        self._is_complete = False
        self._objects = ObjectsDraft(Snapshot())
        self._templates: TableDraft[tuple[Id, int], Template] = TableDraft(Map())
        self._versions: dict[Id, list[int]] = {}
        self._secret_history: TableDraft[DataKey, bytes] = TableDraft(Map())
        self._audit_log: TableDraft[int, AuditRecord] = TableDraft(Map())
        self._audit_log_end = 0
        self._staged: list[EntryChunk] = []
        self._requests: TableDraft[Id, Id] = TableDraft(Map())
        self._request_order: TableDraft[int, Id] = TableDraft(Map())

    def feed(self, payload: bytes) -> None:
        """Decode the next frame.

        Raises CorruptSnapshot if the frame is out of order, or msgspec.DecodeError if it is malformed.
        """
        frame: SnapshotFrame = _frame_decoder.decode(payload)
        # Head must come first and only once, and nothing may follow Tail.
        if (self._head is None) is not isinstance(frame, Head) or self._is_complete:
            raise CorruptSnapshot(f"{type(frame).__name__} frame is out of order")
        match frame:
            case Head():
                self._head = frame
            case Objects():
                for raw in frame.objects:
                    self._load_object(_object_decoder.decode(raw))
            case Templates():
                self._load_templates(frame)
            case SecretHistory():
                for file_id, number, data in map(_secret_history_decoder.decode, frame.data):
                    self._secret_history.set((file_id, number), data)
            case AuditLog():
                for number, record in map(_audit_decoder.decode, frame.entries):
                    self._audit_log.set(number, record)
                    # Records are serialized in arbitrary order.
                    self._audit_log_end = max(self._audit_log_end, number + 1)
            case Requests():
                self._load_requests(frame)
            case StagedChunk():
                self._staged.append(frame.chunk)
            case Tail():
                self._is_complete = True

    def _load_templates(self, frame: Templates) -> None:
        for stored in map(_template_decoder.decode, frame.templates):
            self._templates.set((stored.service_id, stored.version), stored.template)
            self._versions.setdefault(stored.service_id, []).append(stored.version)

    def _load_requests(self, frame: Requests) -> None:
        for sequence, request_id, object_id in map(_request_decoder.decode, frame.requests):
            self._requests.set(request_id, object_id)
            self._request_order.set(sequence, request_id)

    def _load_object(self, item: Object) -> None:
        match item:
            case Task():
                template = self._templates.get((item.service_id, item.template_version))
                if template is None:
                    raise CorruptSnapshot(f"missing template for task {item.id}")
                self._objects.put_task(item, template)
            case Cluster():
                self._objects.cluster = item
            case _:
                self._objects.put(kind_of(item), None, item)

    def finish(self) -> Snapshot:
        """Return the restored snapshot. Raises CorruptSnapshot if the last frame is missing."""
        if self._head is None or not self._is_complete:
            raise CorruptSnapshot("the snapshot is truncated")
        template_versions: TableDraft[Id, tuple[int, ...]] = TableDraft(Map())
        for service_id, versions in self._versions.items():
            template_versions.set(service_id, tuple(sorted(versions)))
        return Snapshot(
            version=self._head.version,
            **self._objects.finish(),
            secret_history=self._secret_history.finish(),
            templates=self._templates.finish(),
            template_versions=template_versions.finish(),
            audit_log=self._audit_log.finish(),
            audit_log_end=self._audit_log_end,
            requests=self._requests.finish(),
            request_order=self._request_order.finish(),
            requests_seen=self._head.requests_seen,
            staged=tuple(self._staged),
            # The change history is not serialized, so readers of older snapshots must do a full resync.
            history_from=self._head.version,
        )
