"""The requests that managers send to nodes about volumes and backups, with one type for each operation.

A request authorizes nothing but its own operation. Unless its stream is part of a transfer pass, the node
waits for a `Proceed` line, so that it never executes a request that the manager has already abandoned. The
response is an `OperationResult`, unless the type names another from `volume_transfer` or `volume_backups`.

Requests travel encoded inside other messages, and only their node decodes them. An unknown operation
therefore fails its own stream, and not the session or the manager that relays it.
"""

from collections.abc import Mapping
from typing import get_args

import msgspec
from msgspec import Raw, Struct, field

from shoal_common.api.errors import InvalidArgument, NotSupported
from shoal_common.api.ids import Id
from shoal_common.api.storage.file_deliveries import DeliveryRequest
from shoal_common.api.storage.volume_backups import BackupStore


class Request(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag_field="does"):
    name: str
    """The volume, host path or repository entry. Empty if the request is not about a single one."""


class LeaderRequest(Request, frozen=True, kw_only=True):
    term: int = 0
    """The leader's Raft term. Requests from an earlier term may be obsolete, and are rejected."""


# -- inspection ----------------------------------------------------------------------------------------------
class Preflight(LeaderRequest, frozen=True, kw_only=True):
    """Checks that the volume can be transferred. Responds with `VolumeInfo`."""

    since: int = 0
    """The time since which the node's stale copy should be unmodified, in ns."""
    store: BackupStore | None = None
    """Set to check for a backup or restore instead."""


class Inspect(Preflight, frozen=True, kw_only=True, tag="look"):
    copied_at: int = 0
    """Time of the last replica sync, in ns; 0 if no copy is staged alongside the replica."""
    is_shared: bool = False
    """Standalone containers may also use the volume."""


class Prepare(Preflight, frozen=True, kw_only=True, tag="prepare"):
    """Like `Inspect`, for the receiver. Creates an empty volume with `labels` if none exists."""

    labels: Mapping[str, str] = {}
    is_file: bool = False
    """`name` is the path of a file rather than a directory."""


class FindMissing(LeaderRequest, frozen=True, kw_only=True, tag="missing"):
    """Report which of the volumes the engine lacks. Responds with `VolumeNames`."""

    names: tuple[str, ...] = field(default=(), name="command")


class FindShared(LeaderRequest, frozen=True, kw_only=True, tag="shared"):
    """Report which of the host paths are on a shared filesystem. Responds with `VolumeNames`."""

    paths: tuple[str, ...] = field(default=(), name="command")


class Locate(Request, frozen=True, kw_only=True, tag="locate"):
    """Describe the volume's storage, and look for the marker files. Responds with `DataLocation`."""

    markers: tuple[str, ...] = field(default=(), name="command")


class Mark(Request, frozen=True, tag="mark"):
    """Keep marker files in the volume until the stream closes. Responds with `MarkerFiles`."""


# -- moves and replicas --------------------------------------------------------------------------------------
class Transfer(LeaderRequest, frozen=True, kw_only=True):
    """What both ends of a transfer pass agree on. Their streams carry rsync's protocol."""

    require_idle: bool = field(default=False, name="idle")
    """Proceed only while no running container uses the volume."""
    has_small_blocks: bool = False
    """Use the size of a database page as the rsync block size, so that a changed page costs only one page.

    Produces too many blocks for very large files.
    """
    uses_checksums: bool = False
    """Don't trust the sizes and mtimes of the target's files."""

    def convert[TransferT: Transfer](self, kind: type[TransferT]) -> TransferT:
        """Return a request of another type, with the fields that the two have in common."""
        return kind(
            **{key: getattr(self, key) for key in self.__struct_fields__ if key in kind.__struct_fields__}
        )


class Send(Transfer, frozen=True, kw_only=True, tag="give"):
    is_history: bool = False
    """Copy the history of a project's files instead of the volume."""


class Receive(Transfer, frozen=True, kw_only=True, tag="take"):
    is_history: bool = False


class SendSnapshot(Transfer, frozen=True, kw_only=True, tag="give-still"):
    """Send a point-in-time snapshot."""

    since: int = 0
    """Files modified after this time, in ns, are expected to change again."""


class ReceiveStaged(Transfer, frozen=True, tag="take-beside"):
    """Receive a snapshot next to the previous replica."""


class WatchProgress(LeaderRequest, frozen=True, tag="follow"):
    """Responds with `CopyProgress` lines until the sender's pass finishes."""


class Flush(LeaderRequest, frozen=True, kw_only=True, tag="keep"):
    """Flush the received data to disk, which must precede any use of the volume."""

    since: int = 0
    """The start of the pass on the sender's clock, in ns; 0 for the final pass."""
    is_history: bool = False


class CommitStaged(LeaderRequest, frozen=True, kw_only=True, tag="use"):
    """Replace the previous replica with the staged one."""

    since: int = 0
    """The start of the pass on the sender's clock, in ns."""


class Remove(LeaderRequest, frozen=True, tag="remove"):
    """Remove this node's copy."""


class Pull(LeaderRequest, frozen=True, kw_only=True, tag="pull"):
    """Pull the image of a task that will move with the volume."""

    image: str
    registry_auth: str = ""


class Exec(LeaderRequest, frozen=True, kw_only=True, tag="run"):
    """Run a command in the container of a task that uses the volume."""

    task_id: Id
    command: tuple[str, ...]


# -- project files -------------------------------------------------------------------------------------------
class DeliverFiles(LeaderRequest, frozen=True, kw_only=True, tag="deliver-files"):
    """Apply a revision's project files. Responds with `DeliveryResult`."""

    delivery: DeliveryRequest


class PreviewFiles(Request, frozen=True, kw_only=True, tag="preview-files"):
    """Like `DeliverFiles`, but only compare them."""

    delivery: DeliveryRequest


# -- volume backups ------------------------------------------------------------------------------------------
class RepositoryRequest(LeaderRequest, frozen=True, kw_only=True):
    """Runs restic, which is terminated when the stream closes. Responds with `BackupProgress`."""

    store: BackupStore
    swarm: Id
    """Cluster ID. Distinguishes the backups of clusters that share a repository."""


class BackUp(RepositoryRequest, frozen=True, kw_only=True, tag="backup"):
    """Back up the volume's files or the output of `command`. No backup is created if the command fails."""

    task_id: Id = ""
    """The task in whose container `command` runs."""
    command: tuple[str, ...] = ()
    is_lagging: bool = False
    """See `VolumeBackup.is_lagging`."""
    retention_group: str = ""
    stacks: tuple[str, ...] | None = None
    """The volume's stacks, which the backup records."""
    entry: str = ""
    """The name in the repository, if it is not the volume's. A node of 2.0 would ignore it."""


class BackupRead(RepositoryRequest, frozen=True, kw_only=True):
    backup: str = ""
    """Empty for this cluster's latest backup."""
    restore: Id = ""
    """The ID under which the volume's previous files are retained. If empty, a restore deletes them."""
    staged: Id = ""
    """The ID under which the node keeps the backup's files."""
    skips_damaged: bool = False
    """Omit the files that cannot be read, instead of failing."""
    related: tuple[str, ...] = ()
    """Backups that may be requested next, which the node can look up along with this one."""


class StageRestore(BackupRead, frozen=True, tag="stage-restore"):
    """Read the backup completely, without touching the volume, which may be in use.

    The node keeps the files, so that a `Restore` with the same `staged` only has to swap them in. Any other
    backup operation on the volume discards them. Without `staged`, nothing is kept.
    """


class Restore(BackupRead, frozen=True, kw_only=True, tag="restore"):
    """Replace the files of a volume that no running container uses. They are retained until that completes.

    With `task_id` and `command`, the saved dump is piped to the command instead; `done` is 0 if it exits
    without reading any input.
    """

    task_id: Id = ""
    command: tuple[str, ...] = ()


class ListBackups(RepositoryRequest, frozen=True, kw_only=True, tag="backups"):
    """List the backups of one volume or of all volumes. Responds with `BackupList`."""

    swarm: Id = ""
    """Empty for all clusters."""


class Retention(RepositoryRequest, frozen=True, kw_only=True):
    """Removes the backups that fall outside the `keep` policy, except the one named in `backup`."""

    keep: str = ""
    """See `volume_backups.parse_retention`."""
    backup: str = ""
    predecessors: Mapping[Id, int] = {}
    """Other clusters whose backups may be removed, if they made none after the given time."""


class PruneBackups(Retention, frozen=True, kw_only=True, tag="thin"):
    """Apply a volume's retention policy. Responds with `OperationResult`.

    If `name` is empty, reclaim the space of all removed backups instead, which can take hours.
    """

    retention_group: str = ""
    """The only group to remove from."""
    stacks: tuple[str, ...] | None = None
    """The volume's stacks. The backups of other stacks are spared."""


# -- a volume's previous files -------------------------------------------------------------------------------
class Swap(LeaderRequest, frozen=True, kw_only=True):
    """Replaces the contents of an unused volume, without a repository."""

    restore: Id = ""
    """See `BackupRead.restore`."""


class Clear(Swap, frozen=True, tag="empty"):
    """Empty the volume by moving its files to a staging directory on the same disk.

    If files are already staged, they are kept and the current files are deleted.
    """


class RestorePrevious(Swap, frozen=True, kw_only=True, tag="take-back"):
    """Bring back the files that the volume had before an earlier restore, and retain the current ones."""

    previous: Id = field(name="backup")
    """The ID of the earlier restore."""


class UndoRestore(Swap, frozen=True, kw_only=True, tag="undo"):
    """Move any retained files back into the volume."""

    previous: Id = field(default="", name="backup")
    """Set to undo a `RestorePrevious`."""


class DiscardPrevious(LeaderRequest, frozen=True, kw_only=True, tag="forget"):
    """Delete the previous files that are retained under the ID in `restore`."""

    restore: Id
    staged: Id = ""
    """If set, the node first waits for the end of the read that stages files under this ID."""


class SavePrevious(RepositoryRequest, frozen=True, kw_only=True, tag="save-previous"):
    """Back up the previous files that are retained under the ID in `restore`, and read the backup back."""

    restore: Id


class RemoveBackup(RepositoryRequest, frozen=True, kw_only=True, tag="remove-backup"):
    """Remove a backup that `SavePrevious` has made. Waits only briefly for the repository's lock."""

    backup: str


# -- cluster backups -----------------------------------------------------------------------------------------
class CheckAccess(RepositoryRequest, frozen=True, kw_only=True, tag="check-access"):
    """Check the address and credentials, without writing. A missing repository yields `EMPTY_BACKUP`."""

    swarm: Id = ""


class OpenRepository(RepositoryRequest, frozen=True, tag="open-repository"):
    """Wait until the repository is unlocked, creating it if `BackupStore.create` is set."""


class SaveState(RepositoryRequest, frozen=True, kw_only=True, tag="save-state"):
    """Save the `size` bytes that follow the `Proceed` line, and tag them with the backups they require."""

    size: int
    requires: tuple[str, ...] = ()


class SaveImage(RepositoryRequest, frozen=True, kw_only=True, tag="save-image"):
    image: str


class LoadImage(RepositoryRequest, frozen=True, kw_only=True, tag="load-image"):
    """Load `backup`, and name it `image`."""

    backup: str
    image: str
    related: tuple[str, ...] = ()
    """See `BackupRead.related`."""


class CheckImage(RepositoryRequest, frozen=True, kw_only=True, tag="check-image"):
    """Read `backup` back, and fail with `image_incomplete` if its archive lacks layers."""

    backup: str


class ExpireStates(Retention, frozen=True, tag="expire-states"):
    """Remove expired states, and the images that no remaining state requires."""


class Verify(RepositoryRequest, frozen=True, kw_only=True, tag="verify"):
    """Check the repository's structure, read back `data_subset`, and look for the backups in `requires`."""

    data_subset: str
    """A part of the repository's data, such as `2/8`."""
    requires: tuple[str, ...] = ()
    backup_names: Mapping[str, str] = {}
    """How to refer to the backups in `requires`, such as `volume db`."""


ClusterBackupRequest = (
    CheckAccess | OpenRepository | SaveState | SaveImage | LoadImage | CheckImage | ExpireStates | Verify
)
VolumeRequest = (
    (Inspect | Prepare | FindMissing | FindShared | Locate | Mark)
    | (Send | Receive | SendSnapshot | ReceiveStaged | WatchProgress | Flush | CommitStaged)
    | (Remove | Pull | Exec | DeliverFiles | PreviewFiles)
    | (BackUp | StageRestore | Restore | ListBackups | PruneBackups)
    | (Clear | RestorePrevious | UndoRestore | DiscardPrevious | SavePrevious | RemoveBackup)
    | ClusterBackupRequest
)


# -- encoding ------------------------------------------------------------------------------------------------
class _Header(Struct):
    does: str


_TAGS = frozenset(kind.__struct_config__.tag for kind in get_args(VolumeRequest))
_decoder: msgspec.msgpack.Decoder[VolumeRequest] = msgspec.msgpack.Decoder(VolumeRequest)


def encode_request(request: VolumeRequest) -> Raw:
    return Raw(msgspec.msgpack.encode(request))


def decode_request(encoded: Raw) -> VolumeRequest:
    """Raises NotSupported for an operation of a later version, or InvalidArgument."""
    try:
        if (operation := msgspec.msgpack.decode(encoded, type=_Header).does) in _TAGS:
            return _decoder.decode(encoded)
    except msgspec.DecodeError as error:
        raise InvalidArgument(f"invalid volume request: {error}") from None
    raise NotSupported(
        f"volume operation {operation!r} is not supported by this version. Upgrade Shoal on the node",
        code="node_too_old",
        operation=operation,
    )
