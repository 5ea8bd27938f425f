"""Volume transfer protocol: the requests that managers send to nodes, and the responses.

One transfer pass uses three streams through the same manager:

    manager -> receiver   OP_RECEIVE: the data relayed from the sender
    manager -> sender     OP_SEND: a `SenderGreeting` line, then the rsync protocol
    manager -> sender     OP_WATCH_PROGRESS: `CopyProgress` lines until the pass finishes

Volume replicas are synced the same way, with OP_SEND_SNAPSHOT and OP_RECEIVE_STAGED. The sender briefly
freezes its containers, and the receiver retains its previous replica until OP_COMMIT_STAGED swaps the two.

For other operations the node waits for a `Proceed` line, so that it never executes a request that the manager
has already abandoned.

Each node builds its own rsync command for the requested volume, and never runs a command sent by another
node.
"""

from collections.abc import Mapping

import msgspec
from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.storage.file_deliveries import DeliveryRequest
from shoal_common.api.storage.volume_backups import BackupStore

# -- requests ------------------------------------------------------------------------------------------------
OP_INSPECT = "look"
"""Inspect the volume. Responds with `VolumeInfo`."""
OP_PREPARE = "prepare"
"""Like OP_INSPECT, for the receiver. Creates an empty volume if none exists."""
OP_SEND, OP_RECEIVE, OP_WATCH_PROGRESS = "give", "take", "follow"
OP_SEND_SNAPSHOT, OP_RECEIVE_STAGED = "give-still", "take-beside"
"""Like OP_SEND and OP_RECEIVE, but sync a point-in-time snapshot to a volume replica."""
OP_COMMIT_STAGED = "use"
"""Replace the previous replica with the staged one. Responds with `OperationResult`."""
OP_FLUSH = "keep"
"""Flush the received data to disk, which must precede any use of the volume. Responds with `OperationResult`.
"""
OP_REMOVE = "remove"
"""Remove this node's copy. Responds with `OperationResult`."""
OP_FIND_MISSING = "missing"
"""Report which of the volumes listed in `command` the engine lacks. Responds with `VolumeNames`."""
OP_LOCATE = "locate"
"""Describe the volume's storage, and look for the marker files in `command`. Responds with `DataLocation`."""
OP_MARK = "mark"
"""Keep marker files in the volume until the stream closes. Responds with `MarkerFiles`."""
OP_FIND_SHARED = "shared"
"""Report which of the host paths in `command` are on a shared filesystem. Responds with `VolumeNames`."""
OP_PULL = "pull"
"""Pull the image of a task that will move with the volume. Responds with `OperationResult`."""
OP_EXEC = "run"
"""Run a command in the container of a task that uses the volume. Responds with `OperationResult`."""
OP_DELIVER_FILES, OP_PREVIEW_FILES = "deliver-files", "preview-files"
"""Apply a revision's project files, or only compare them. Responds with `DeliveryResult`."""


class VolumeRequest(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A request for one operation on one volume. It authorizes nothing else."""

    name: str
    operation: str = msgspec.field(name="does")
    term: int = 0
    """The leader's Raft term. Requests from an earlier term are rejected, because their operation may be
    obsolete.
    """
    require_idle: bool = msgspec.field(default=False, name="idle")
    """Proceed only while no running container uses the volume."""
    has_small_blocks: bool = False
    """Use the size of a database page as the rsync block size, so that a changed page costs only one page.

    Produces too many blocks for very large files.
    """
    uses_checksums: bool = False
    """For OP_SEND_SNAPSHOT and OP_RECEIVE_STAGED: don't trust the sizes and mtimes of the target's files."""
    since: int = 0
    """A timestamp in ns, whose meaning depends on the operation.

    - OP_FLUSH, OP_COMMIT_STAGED: the start of the pass on the sender's clock; 0 for the final pass.
    - OP_INSPECT, OP_PREPARE: the time since which the node's stale copy should be unmodified.
    - OP_SEND_SNAPSHOT: files modified after this time are expected to change again.
    """
    task_id: Id = ""
    command: tuple[str, ...] = ()
    image: str = ""
    registry_auth: str = ""
    copied_at: int = 0
    """For OP_INSPECT: time of the last replica sync, in ns; 0 if no copy is staged alongside the replica."""
    store: BackupStore | None = None
    """The backup repository, for the operations in `volume_backups`."""
    swarm: Id = ""
    """Cluster ID. Distinguishes the backups of clusters that share a repository."""
    backup: str = ""
    keep: str = ""
    """Retention policy; see `volume_backups.parse_retention`."""
    is_lagging: bool = False
    """For OP_BACKUP: see `VolumeBackup.is_lagging`."""
    retention_group: str = ""
    """For OP_BACKUP, a group to add the backup to. For OP_PRUNE_BACKUPS, the only group to remove from."""
    predecessors: Mapping[Id, int] = {}
    """For retention: other clusters whose backups may be removed, if they made none after the given time."""
    stacks: tuple[str, ...] | None = None
    """The volume's stacks. OP_BACKUP records them, and OP_PRUNE_BACKUPS spares other stacks' backups."""
    restore: Id = ""
    """ID of the restore that this request belongs to. The volume's previous files are retained under this ID.
    """
    labels: Mapping[str, str] = {}
    """For OP_PREPARE: the labels of a volume that has to be created."""
    staged: Id = ""
    """For OP_STAGE_RESTORE and OP_RESTORE: the ID under which the node keeps the backup's files.

    With OP_DISCARD_PREVIOUS, the node first waits for that operation to end.
    """
    skips_damaged: bool = False
    """For OP_STAGE_RESTORE and OP_RESTORE: omit the files that cannot be read, instead of failing."""
    is_file: bool = False
    """For OP_PREPARE: `name` is the path of a file rather than a directory."""
    is_shared: bool = False
    """For OP_INSPECT: standalone containers may also use the volume."""
    requires: tuple[str, ...] = ()
    """Backup IDs, for OP_SAVE_STATE and OP_VERIFY."""
    backup_names: Mapping[str, str] = {}
    """For OP_VERIFY: how to refer to the backups in `requires`, such as `volume db`."""
    size: int = 0
    data_subset: str = ""
    """For OP_VERIFY: a part of the repository's data, such as `2/8`."""
    delivery: DeliveryRequest | None = None
    is_history: bool = False
    """For OP_SEND, OP_RECEIVE and OP_FLUSH: copy the history of a project's files instead of the volume."""


# -- responses -----------------------------------------------------------------------------------------------
class VolumeInfo(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The state of a volume on one node."""

    size: int = 0
    """Disk usage in bytes."""
    apparent_size: int = msgspec.field(default=0, name="length")
    """Total file size in bytes, including the holes in sparse files."""
    changed_size: int = 0
    """Disk usage, in bytes, of the files modified since the last replica sync."""
    fills_holes: bool = False
    """True if the node's restic version does not restore sparse files as sparse."""
    free: int = 0
    """Free space on the volume's disk, in bytes."""
    is_empty: bool = False
    is_new: bool = False
    """True if the volume was created for this request."""
    root: tuple[int, int] = (0, 0)
    """Host UID and GID of the containers' root user. File ownership is relative to these."""
    problem: str = ""
    """Reason the volume cannot be transferred to or from this node."""
    is_file: bool = False
    """True for a single host file."""
    changed_file: str = msgspec.field(default="", name="changed")
    """A file in a stale copy that was modified after the volume moved away."""


class VolumeNames(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    names: tuple[str, ...] = ()
    error: str = ""


class DataLocation(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Where a node stores a volume."""

    places: tuple[str, ...] = ()
    """A cluster-wide path for each of its filesystems. Empty if a removal would delete no files."""
    is_local: bool = False
    """True if all of them are on the node's own disks."""
    is_opaque: bool = False
    """True if one of them is of an unknown type, which may show other hosts' changes late."""
    has_marker: bool = False
    error: str = ""


class MarkerFiles(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    names: tuple[str, ...] = ()
    error: str = ""


class Proceed(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Confirms that the manager is still waiting for the response."""


class SenderGreeting(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    capabilities: str = msgspec.field(default="", name="letters")
    """Capability flags of the sender's rsync, in the format of `rsync --server -e.`."""
    has_holes: bool = True
    """False if the sender has no large sparse files."""


class CopyProgress(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    since: int = 0
    """Start of the pass, as Unix time in ns."""
    done: int = 0
    """Bytes compared or sent, excluding unchanged files."""
    sent: int = 0
    """Bytes sent to the receiver."""
    ended: bool = False
    error: str = ""
    code: str = ""
    """The error code."""
    at: int = 0
    """For OP_SEND_SNAPSHOT: the time of the snapshot, as Unix time in ns."""
    freeze_duration: int = msgspec.field(default=0, name="stood")
    """Time the volume's containers were frozen, in ns."""
    suspect_reason: str = msgspec.field(default="", name="doubt")
    """Reason some files may be newer than the snapshot."""
    is_retryable: bool = msgspec.field(default=False, name="may_improve")
    """True if another pass may produce a consistent snapshot."""


class OperationResult(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    error: str = ""
    code: str = ""
    """The error code."""
