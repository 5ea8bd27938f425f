"""Change sets: the atomic unit that is proposed, written to the Raft log and applied.

Each change carries its base version, and `store.apply` rejects the whole set if any is stale. Applying is
deterministic on every manager. Tags are never reused and new fields have defaults, so every release can read
the logs of all earlier ones.
"""

import msgspec
from msgspec import UNSET, Struct, UnsetType

from shoal_common.api.ids import Id
from shoal_common.api.objects import Attachment, Object
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import NamedResource, PortConfig
from shoal_common.api.states import Kind, TaskState

CHANGE_SET_FORMAT = 1


# -- Individual changes --------------------------------------------------------------------------------------
class Put(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=1, tag_field="c"):
    """Create or replace an object.

    `base` is the version that was read, or 0 for a new object.
    """

    object: Object
    base: int = 0


class Remove(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=2, tag_field="c"):
    """Remove an object. A nonzero `base` must match its current version."""

    kind: Kind
    id: Id
    base: int = 0


class TaskChange(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=3, tag_field="c"):
    """Partial task update, kept compact because it is frequent. Unset fields are unchanged.

    The whole set is rejected if the task is unknown, its state would regress, or it is already assigned to
    another node.
    """

    id: Id
    desired_state: TaskState | UnsetType = UNSET
    node_id: Id | UnsetType = UNSET
    status: TaskStatus | UnsetType = UNSET
    attachments: tuple[Attachment, ...] | UnsetType = UNSET
    resources: tuple[NamedResource, ...] | UnsetType = UNSET
    is_reserve: bool = False
    """Applies together with `desired_state`, so any other write of that field ends a reserve."""
    was_excluded: bool = False
    stop_reason: str = ""


class RecordRequest(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=4, tag_field="c"):
    """Record which object a request changed, so that retries are idempotent.

    The last 10,000 requests are retained.
    """

    request_id: Id
    object_id: Id


class Expect(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=5, tag_field="c"):
    """Precondition: an object that another change in the set references must exist.

    A nonzero `base` must match its current version.
    """

    kind: Kind
    id: Id
    base: int = 0


class ExpectPorts(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=6, tag_field="c"):
    """Precondition: no other service publishes these ports.

    Host-mode services may share a port.
    """

    service_id: Id
    ports: tuple[PortConfig, ...]


class Scale(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=7, tag_field="c"):
    """Set the replica count of a replicated service on behalf of the autoscaler.

    Unlike an update, this preserves the previous spec, the history and the version that clients must supply.
    `base` is the version that the decision was based on.
    """

    service_id: Id
    base: int
    replicas: int
    reason: str = ""


class PruneDataVersions(
    Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=8, tag_field="c"
):
    """Delete secret or config versions that no service can roll back to. Missing versions are ignored."""

    kind: Kind
    id: Id
    numbers: tuple[int, ...]


class AuditEntry(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=9, tag_field="c"):
    """Audit record of a change set's actor and action. The last 5,000 are retained for `shoal audit`."""

    actor: str = msgspec.field(name="by")
    action: str = msgspec.field(name="what")
    stack: str = ""
    """Affected stack, if any. The stack's team can see the entry."""


Change = (
    Put | Remove | TaskChange | RecordRequest | Expect | ExpectPorts | Scale | PruneDataVersions | AuditEntry
)


# -- Change sets ---------------------------------------------------------------------------------------------
class ChangeSet(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=1, tag_field="e"):
    """One Raft log entry.

    `at` is the leader's wall-clock time in nanoseconds, and becomes the timestamp of every changed object.
    """

    at: int
    changes: tuple[Change, ...]
    format: int = CHANGE_SET_FORMAT


class EntryChunk(Struct, frozen=True, kw_only=True, gc=False, tag=2, tag_field="e"):
    """Part of an encoded change set that exceeds the entry size limit. See `manager.store.staging`."""

    at: int
    digest: bytes
    """SHA-256 of the whole encoded change set, which keeps the chunks of different sets apart."""
    number: int
    count: int
    data: bytes


LogEntry = ChangeSet | EntryChunk

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(LogEntry)


def encode_entry(entry: LogEntry) -> bytes:
    return _encoder.encode(entry)


def decode_entry(payload: bytes) -> LogEntry:
    """Decode a Raft log entry.

    Raises msgspec.DecodeError. An undecodable committed entry stops the daemon and is never skipped.
    """
    entry: LogEntry = _decoder.decode(payload)
    return entry
