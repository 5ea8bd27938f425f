"""Reads a cluster's state from its backup repository, on a host that is not in a cluster yet.

Nothing is written to the state directory until the whole snapshot has been decrypted and verified.
"""

import asyncio
import io
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from ipaddress import ip_network
from pathlib import Path

from msgspec.structs import replace

from manager.controlapi.storage.cluster_backups import build_backup_store
from manager.store.frames import CorruptSnapshot
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.cluster_backups.restored_state import SavedCluster
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.network.wireguard import WIREGUARD_LABEL
from shoal_common.api.operations.membership import InitRequest, RestoreRequest
from shoal_common.api.storage.cluster_backups import (
    CHECKED_SUFFIX,
    IMAGE_PREFIX,
    STATE_PREFIX,
    RecoveryFile,
    state_entry_name,
)
from shoal_common.api.storage.snapshot_archive import ArchiveReader, CorruptArchive
from shoal_common.api.storage.volume_backups import CREDENTIALS_REJECTED, INDEX_DAMAGED, BackupStore
from shoal_common.formats import age
from worker.interfaces import EngineError
from worker.volumes.backup.restic import BackupEntry, Restic
from worker.volumes.backup.restic_errors import RepositoryDamaged, RepositoryLocked

LOCK_TIMEOUT = 5.0
"""Seconds after which a locked repository is tried for the last time."""


@asynccontextmanager
async def _open_restic(clock: Clock) -> AsyncIterator[Restic]:
    with tempfile.TemporaryDirectory(prefix="shoal-restore-") as cache:
        restic = Restic(
            node_id="restore", hostname="shoal", cache_dir=Path(cache), clock=clock, lock_timeout=LOCK_TIMEOUT
        )
        try:
            await restic.check_version()
            yield restic
        except RepositoryLocked as error:
            raise FailedPrecondition(
                f"the backup repository is locked by {error.holder}. Try again when that process has "
                "finished. The lock of a lost host expires after 30 minutes",
                code=error.code,
            ) from error
        except EngineError as error:
            reason = str(error).replace("the repository secret", "the recovery file")
            if error.code == CREDENTIALS_REJECTED:
                reason = (
                    "repository server rejected the credentials in the recovery file. If they were rotated, "
                    "edit them in that file, under Access.Credentials"
                )
            raise FailedPrecondition(f"cannot read the backup: {reason}", code=error.code) from error


async def fetch_saved_cluster(request: RestoreRequest, clock: Clock, *, feature_level: int) -> SavedCluster:
    store, key = build_backup_store(request.recovery.access), request.recovery.key
    name = state_entry_name(age.derive_recipient(key))
    async with _open_restic(clock) as restic:
        entries = await restic.list_backups(store, "", "")
        entry = _select_state(entries, name, request.backup)
        async with scoped_task(_read_state(restic, store, entry)) as reading:
            damaged = () if request.backup else await restic.find_damaged_snapshots(store, intact=entries)
            encrypted = await reading
    snapshot = await asyncio.to_thread(_decode_state, encrypted, key, feature_level)
    return SavedCluster(request, snapshot, entry.backup, list_available_backups(entries, entry), damaged)


async def _read_state(restic: Restic, store: BackupStore, entry: BackupEntry) -> bytes:
    try:
        return await restic.read_dump(store, entry)
    except RepositoryDamaged as error:
        if error.code == INDEX_DAMAGED:
            raise
        raise RepositoryDamaged(
            f"{error}. List the older ones with `shoal cluster backup ls --recovery-file FILE`, and "
            "select one with --backup"
        ) from error


def list_available_backups(entries: Sequence[BackupEntry], state: BackupEntry) -> Sequence[RepositoryBackup]:
    """Return the state's images and all other backups. Of two entries for an image, the later one is used."""
    # An image that was saved unchecked may lack layers, so prefer the entry that has replaced it.
    replaced = {entry.volume + CHECKED_SUFFIX for entry in entries if entry.backup.id in state.requires}
    return [
        RepositoryBackup(entry.volume, entry.swarm, entry.backup)
        for entry in sorted(entries, key=lambda entry: entry.volume in replaced)
        if not entry.volume.startswith(IMAGE_PREFIX)
        or entry.backup.id in state.requires
        or (entry.volume in replaced and entry.swarm == state.swarm)
    ]


async def list_saved_states(recovery: RecoveryFile, clock: Clock) -> Sequence[RepositoryBackup]:
    """Return the cluster backups that a recovery file can restore, newest first."""
    store, name = build_backup_store(recovery.access), state_entry_name(age.derive_recipient(recovery.key))
    async with _open_restic(clock) as restic:
        entries = await restic.list_backups(store, "", name)
    return [RepositoryBackup(entry.volume, entry.swarm, entry.backup) for entry in reversed(entries)]


def _select_state(entries: Sequence[BackupEntry], name: str, selector: str) -> BackupEntry:
    """Return the latest state, or the one with the given ID."""
    states = [entry for entry in entries if entry.volume == name]
    if not states and any(entry.volume.startswith(STATE_PREFIX) for entry in entries):
        raise InvalidArgument(
            "the key in the recovery file matches none of the repository's cluster backups. Use the file "
            "that was written when they were enabled",
            code="wrong_recovery_key",
        )
    matching = [entry for entry in states if selector in ("", entry.backup.id)]
    if not matching:
        raise NotFound(
            f"the repository has no cluster backup {selector}".rstrip(), kind="backup", name=selector
        )
    return matching[-1]


def _decode_state(encrypted: bytes, key: str, feature_level: int) -> Snapshot:
    reader = ArchiveReader(io.BytesIO(age.decrypt(encrypted, age.parse_identities(key))).read)
    if reader.manifest.feature_level > feature_level:
        raise CorruptArchive(
            f"the backup was written by Shoal {reader.manifest.product}. Restore it with that version or "
            "a later one",
            code="snapshot_too_new",
        )
    store = Store()
    try:
        store.restore([*reader.frames()])
    except (CorruptSnapshot, ValueError) as error:
        raise CorruptArchive(f"this version of Shoal cannot read the backup: {error}") from error
    return store.snapshot


def inherit_network_settings(
    request: InitRequest, saved: Snapshot, host_networks: Sequence[str]
) -> InitRequest:
    """Default the settings that are fixed at initialization to those of the saved cluster."""
    cluster = saved.cluster
    assert cluster is not None
    is_pool_usable = not any(
        ip_network(pool).overlaps(ip_network(network, strict=False))
        for pool in cluster.default_addr_pool
        for network in host_networks
    )
    if is_pool_usable and not request.default_addr_pool:
        request = replace(
            request, default_addr_pool=cluster.default_addr_pool, subnet_size=cluster.subnet_size
        )
    if saved.settings.get(WIREGUARD_LABEL) == "true":  # an opt-out was about the old hosts' network
        spec = replace(request.spec, labels={WIREGUARD_LABEL: "true", **request.spec.labels})
        request = replace(request, spec=spec)
    return replace(request, data_path_port=request.data_path_port or cluster.data_path_port)
