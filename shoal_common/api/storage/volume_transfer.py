"""Volume transfer protocol: the responses to the requests in `volume_operations`.

One transfer pass uses three streams through the same manager:

    manager -> receiver   Receive: the data relayed from the sender
    manager -> sender     Send: a `SenderGreeting` line, then the rsync protocol
    manager -> sender     WatchProgress: `CopyProgress` lines until the pass finishes

Volume replicas are synced the same way, with `SendSnapshot` and `ReceiveStaged`. The sender briefly freezes
its containers, and the receiver retains its previous replica until `CommitStaged` swaps the two.

Each node builds its own rsync command for the requested volume, and never runs a command sent by another
node.
"""

from collections.abc import Mapping

import msgspec
from msgspec import Struct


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
    is_mount_point: bool = False
    """Set only for a backup or restore."""
    previous_sizes: Mapping[str, int] | None = None
    """The disk usage of the files that earlier restores replaced, by restore ID. A node of 2.0 omits it."""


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
    """For `SendSnapshot`: the time of the snapshot, as Unix time in ns."""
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
