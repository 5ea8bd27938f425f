"""Backups of a whole cluster: the stored state, the recovery file, and the names used in the repository.

A cluster backup consists of ordinary volume backups, one entry for each image that no registry has, and one
entry for the encrypted cluster snapshot, which is written last. Timestamps are Unix time in ns.
"""

import hashlib
import json
from collections.abc import Mapping

from shoal_common.api.ids import Id
from shoal_common.api.storage.volumes import VolumeBackup, VolumeJobResult
from shoal_common.api.values import Value

DEFAULT_SCHEDULE = "0 3 * * *"
DEFAULT_VERIFY_SCHEDULE = "0 5 * * 0"
VERIFY_PARTS = 8
"""Each verification reads back one of this many parts of the repository's data."""

PENDING_RESTORE_NODE, LOST_NODE = "pending-restore", "lost-node"
"""The primary node of a restored cluster's volumes that have a backup, and of those that have none.

No node has these IDs, so tasks wait for their data as they do after a node is removed.
"""

# -- repository entries --------------------------------------------------------------------------------------
STATE_PREFIX, IMAGE_PREFIX = "@state-", "@image-"
"""These entries take the place of a volume name, which cannot start with @."""
CHECKED_SUFFIX = ".checked"
"""A node appends this to an image's entry name to say that the archive has all layers."""


def state_entry_name(recipient: str) -> str:
    """Return the name of the snapshots for a public key. With the key itself, a worker could forge one."""
    return STATE_PREFIX + _hash(recipient)


def image_entry_name(reference: str, image_id: str = "") -> str:
    """Return the name of an image's entry or, without the ID, the prefix for all images of the reference."""
    return f"{IMAGE_PREFIX}{_hash(reference)}-{image_id and _hash(image_id)}"


def is_unchecked_image(entry_name: str) -> bool:
    return entry_name.startswith(IMAGE_PREFIX) and not entry_name.endswith(CHECKED_SUFFIX)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]


# -- recovery file -------------------------------------------------------------------------------------------
class RepositoryAccess(Value, frozen=True, kw_only=True):
    """A repository and its credentials."""

    repository: str
    credentials: Mapping[str, str]
    """restic's environment variables."""
    ssh_key: str = ""
    known_hosts: str = ""

    @property
    def digest(self) -> str:
        return _hash(json.dumps([self.repository, sorted(self.credentials.items()), self.ssh_key]))

    def __repr__(self) -> str:
        return "RepositoryAccess(...)"


class RecoveryFile(Value, frozen=True, kw_only=True):
    """Everything that a restore needs, apart from the repository itself. Stored as JSON."""

    cluster_id: Id
    access: RepositoryAccess
    key: str
    """The age identity that decrypts the cluster state. No node stores it."""

    def __repr__(self) -> str:
        return "RecoveryFile(...)"


# -- stored state --------------------------------------------------------------------------------------------
class ClusterBackupRun(Value, frozen=True, kw_only=True):
    id: Id
    pending_volumes: tuple[str, ...] | None = None
    """The volumes whose backup has yet to start; None until the leader begins the run."""
    wait_reason: str = ""


class VerificationRun(Value, frozen=True, kw_only=True):
    id: Id
    reads_all: bool = False
    wait_reason: str = ""


class ClusterBackups(Value, frozen=True, kw_only=True):
    """Settings and status of the cluster's backups."""

    recipient: str
    """The public key of the recovery file. Never sent to workers or clients."""
    access_digest: str = ""
    """Identifies the repository and credentials in the recovery file, to detect when it is outdated."""
    is_enabled: bool = True
    schedule: str = DEFAULT_SCHEDULE
    verify_schedule: str = DEFAULT_VERIFY_SCHEDULE
    keep: str = ""
    """Retention policy for the cluster state. Volumes have their own."""
    covers_all: bool = False
    """Also cover the pinned paths of projects and databases. Unset if 1.1 enabled the backups."""
    host_paths: Mapping[str, bool] = {}
    """The paths that a user has decided about, and whether each is backed up."""
    omissions: Mapping[str, str] = {}
    """The reasons, by name, that only the nodes could tell for leaving data out."""

    run: ClusterBackupRun | None = None
    started_at: int = 0
    """Start of the last run that backed up the volumes. The schedule continues from this time."""
    result: VolumeJobResult | None = None
    """Outcome of the last run. `at` is the time of its snapshot, and `stderr` holds any retention error."""
    state: VolumeBackup | None = None
    """The last snapshot that was saved, even if a volume or an image was not."""
    complete_as_of: int = 0
    """Everything that was written before this time is in the repository."""

    verification: VerificationRun | None = None
    verification_result: VolumeJobResult | None = None
    verification_scheduled_through: int = 0
    verified_at: int = 0
    """Time of the last successful verification."""
    verified_parts: int = 0
    """Number of successful verifications, which selects the next part."""


class ClusterRestore(Value, frozen=True, kw_only=True):
    """Present from the creation of a cluster from a backup until a user activates it."""

    source_cluster: Id
    backup: VolumeBackup
    """The snapshot that was restored."""
    damaged_snapshots: tuple[str, ...] = ()
    """The IDs of the repository's unreadable snapshot files. Any of them may have been a newer state."""
    managers: int = 1
    """Number of managers in the source cluster."""
    expected_nodes: int = 1
    """Data is placed once this many nodes have joined."""
    volumes: Mapping[str, int] = {}
    """The time of each volume's data."""
    not_covered: Mapping[str, str] = {}
    """The data that the source cluster did not back up, with the reasons."""
    node_labels: Mapping[str, Mapping[str, str]] = {}
    """The labels of the source's nodes, by hostname, until a node with that name has received them."""
    tried_nodes: Mapping[str, tuple[Id, ...]] = {}
    """The targets of each volume's restores so far. If one lacks the space, the next restore uses another."""
    old_hosts: Mapping[str, str] = {}
    """The hostname of each volume's primary node in the source cluster."""
    placements: Mapping[str, Id] = {}
    """The nodes of the volumes whose place depends on that of other copies."""
    pending_images: Mapping[str, str] = {}
    """Backup IDs by image reference."""
    image_errors: Mapping[str, str] = {}
    wait_reason: str = ""
    holds_tasks: bool = True
    """While set, only the tasks of `released_services` are scheduled."""
    released_services: tuple[Id, ...] = ()
    """The services that must run for dumps to be loaded."""
    skips_damaged: bool = False
    """Applies to the volume restores that have yet to start. See `VolumeRestore`."""
