"""`shoald restore FILE`: creates a single-manager cluster from a snapshot.

The state directory must not contain a cluster or be in use by a daemon. The restored cluster keeps its ID, CA
and join tokens, so existing nodes can reconnect. Its Raft index skips ahead, because nodes may have seen
entries committed after the snapshot, and an index must never identify two different states.
"""

import io
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from msgspec import Struct
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair
from manager.ca.trust import get_issuing_ca
from manager.queries.nodes.peers import iter_free_node_numbers
from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.entries import HardState, SnapshotMeta
from manager.raft.interfaces import Storage
from manager.raft.open_storage import open_storage
from manager.raft.recovery import build_recovery_batch
from manager.recovery.recovery import (
    get_peer_managers,
    plan_forced_recovery,
    require_cluster,
    summarize_objects,
)
from manager.store.frames import CorruptSnapshot, SnapshotRestorer
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.host.addresses import split_port
from node_agent.membership.recover import (
    PreflightCheck,
    generate_root_ca,
    issue_identity,
    issue_identity_from_root,
)
from node_agent.membership.wireguard_join import save_wireguard_state
from node_agent.process import system
from node_agent.state.damage import CorruptFileError
from node_agent.state.directory import NodeMetadata, StateDirectory, read_identity
from node_agent.state.key_files import KeyFiles
from shoal_common.api.access.teams import REVIVED_CREDENTIALS
from shoal_common.api.changes import ChangeSet, encode_entry
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.wireguard import WireGuardSettings
from shoal_common.api.objects import Cluster
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind, Role
from shoal_common.api.storage.snapshot_archive import ArchiveReader, CorruptArchive, Manifest
from shoal_common.formats import age
from shoal_common.rpc.cert_validity import describe_validity_error
from shoal_common.rpc.expired_renewal import is_issued_by_roots
from shoal_common.rpc.identity import Identity, parse_certificate
from worker.data_plane.wireguard.keys import generate_private_key
from worker.data_plane.wireguard.tunnel import SavedMeshState

RESTORE_INDEX_GAP = 1_000_000
"""Amount by which the Raft index skips ahead. Must exceed the number of entries committed since the snapshot.
"""


EXTERNAL_CA_ERROR = (
    "cannot issue a node certificate: the cluster uses an external CA whose key is not in the snapshot. "
)
_USE_CERTIFICATE_HINT = (
    "Add `--certificate {}` to reuse the valid certificate in this host's previous `swarm` directory"
)
_NO_CERTIFICATE_HINT = (
    "Run `shoald recover` on a former manager to find a usable certificate. If none exists, create a new "
    "CA with `--new-ca`. All other nodes must then rejoin with a join token"
)

PEERS_UNCHECKED_WARNING = (
    "cannot check whether the previous managers still have a leader: querying them requires a certificate "
    "from the external CA. Make sure that their daemons are stopped"
)


class RestoreTarget(Struct, frozen=True, kw_only=True):
    """Addresses and identity of the restored manager.

    `node` is the ID or name of the snapshot node to assume, whose containers run on this host. If empty, a
    new node is created.
    """

    listen: str
    advertise: str
    data_path: str
    node: str = ""


def read_archive(path: Path, identities: Sequence[Path] = ()) -> tuple[Manifest, Sequence[bytes], Snapshot]:
    """Read and verify a snapshot archive.

    `identities` are private key files for an encrypted snapshot. Raises CorruptArchive if any part is
    corrupt, so that callers never see partial data.
    """
    try:
        with path.open("rb") as file:
            is_encrypted = identities and file.read(len(age.MAGIC)) == age.MAGIC
            file.seek(0)
            reader = ArchiveReader(
                (
                    io.BytesIO(age.decrypt_with_key_files(file.read(), identities)) if is_encrypted else file
                ).read
            )
            # The checksum is at the end of the file, so read every frame before using any.
            frames = list(reader.frames())
    except OSError as read_error:
        raise NotFound(
            f"cannot read snapshot {path}: {read_error.strerror}",
            code="not_found",
            kind="snapshot",
            name=str(path),
        ) from read_error
    restoration = SnapshotRestorer()
    try:
        for frame in frames:
            restoration.feed(frame)
        return reader.manifest, frames, restoration.finish()
    except (CorruptSnapshot, ValueError) as error:
        raise CorruptArchive(f"this version of Shoal cannot read the snapshot: {error}") from error


def restore_cluster(
    state: StateDirectory,
    path: Path,
    target: RestoreTarget,
    *,
    now: int,
    identities: Sequence[Path] = (),
    manager_identity: Identity | None = None,
    new_ca: bool = False,
    overrules: bool = False,
    report: Callable[[str], None] = lambda _: None,
    check_peers: PreflightCheck = lambda *_: None,
) -> NodeMetadata:
    """Restore a snapshot, making this host the cluster's only manager.

    `now` is wall-clock time in nanoseconds. `identities` are private key files for an encrypted snapshot.
    `manager_identity` is the identity of a lost manager for this host to assume. It is needed with an
    external CA, because no certificate can be issued locally. `new_ca` switches the swarm to a new built-in
    CA. `overrules` skips the check for active managers.

    The node identity is written last, so an interrupted restore can be retried.
    """
    if state.load_metadata() is not None:
        raise FailedPrecondition(
            f"cannot restore: state directory {state.root} already belongs to a swarm node. Move "
            f"{state.swarm_dir} elsewhere, or use a different --data-root. Leave the other subdirectories "
            "in place, because running containers use them",
            code="already_in_swarm",
        )
    manifest, frames, snapshot = read_archive(path, identities)
    cluster = require_cluster(snapshot)
    if manager_identity is not None:
        validate_manager_certificate(manager_identity, cluster, now=now)
    node_id = (
        resolve_object(snapshot, Kind.NODE, target.node).id
        if target.node
        else parse_certificate(manager_identity.certificate).node_id
        if manager_identity
        else system.generate_id()
    )
    # A certificate is bound to its node ID.
    if manager_identity is not None and parse_certificate(manager_identity.certificate).node_id != node_id:
        raise InvalidArgument(
            f"the certificate was issued to node {parse_certificate(manager_identity.certificate).node_id}, "
            f"not {target.node}. Omit --node"
        )
    # Do everything that can fail before modifying the state directory.
    root = generate_root_ca(cluster, now=now) if new_ca else None
    identity = (
        issue_identity_from_root(root, cluster, node_id, now=now)
        if root
        else manager_identity or issue_identity(cluster, node_id, now=now)
    )
    if identity is None:
        # Suggest a directory with a usable certificate, if there is one.
        certificate_dir = find_manager_certificate_dir(state.root, cluster, now=now)
        raise FailedPrecondition(
            EXTERNAL_CA_ERROR
            + (_USE_CERTIFICATE_HINT.format(certificate_dir) if certificate_dir else _NO_CERTIFICATE_HINT),
            code="external_ca",
        )
    managers = sorted(node.id for node in snapshot.nodes.values() if node.member is not None)
    # Authenticate as an old manager, because the peers would not recognize a new node.
    query_identity = manager_identity or (issue_identity(cluster, managers[0], now=now) if managers else None)
    if query_identity is not None:
        check_peers(
            ManagerReport(objects=summarize_objects(snapshot)),
            get_peer_managers(snapshot, ""),
            query_identity,
        )
    elif managers and not overrules:
        report(PEERS_UNCHECKED_WARNING)
    report(f"restoring cluster {manifest.cluster_id} as of {manifest.created}, index {manifest.raft_index}")
    if cluster.teams and cluster.teams.teams:
        report(REVIVED_CREDENTIALS)
    # An interrupted restore may have left a partial log.
    state.remove_swarm_state()
    tunnel = _build_wireguard_settings(snapshot, cluster, node_id, target)
    if tunnel is not None:
        save_wireguard_state(state.wireguard_file, SavedMeshState(keys=(generate_private_key(),)))
        port = split_port(target.advertise)[1]
        target = replace(target, advertise=f"{tunnel.address}:{port}", data_path=tunnel.address)
    node = NodeMetadata(
        node_id=node_id,
        cluster_id=cluster.id,
        listen_addr=target.listen,
        advertise_addr=target.advertise,
        data_path_addr=target.data_path,
        tunnel=tunnel,
    )
    storage = open_storage(
        state.raft_dir, key=state.keys.ensure_log_key(system.generate_key()), cluster=node.cluster_id
    )
    try:
        bootstrap_from_snapshot(storage, snapshot, frames, node_id=node_id, target=target, at=now, root=root)
    finally:
        storage.close()
    _save_node_identity(state, node, identity)
    return node


def _build_wireguard_settings(
    snapshot: Snapshot, cluster: Cluster, node_id: Id, target: RestoreTarget
) -> WireGuardSettings | None:
    """Return the restored manager's WireGuard settings, or None if the cluster has no mesh.

    `target` supplies the underlay address that is advertised to the other nodes.
    """
    if not cluster.wireguard:
        return None
    previous_node = snapshot.nodes.get(node_id)
    number = 0 if previous_node is None else previous_node.number
    return WireGuardSettings(
        subnet=cluster.wireguard,
        number=number or next(iter_free_node_numbers(snapshot)),
        port=cluster.wireguard_port,
        configured_endpoints=(join_host_port(target.data_path, cluster.wireguard_port),),
    )


# -- previous certificates -----------------------------------------------------------------------------------
def has_ca_changed(state: StateDirectory) -> bool:
    """Return True if this host's latest previous certificate for the swarm is not from the restored CA.

    Previous certificates are read from moved or quarantined `swarm` directories.
    """
    loaded = state.load()
    assert loaded is not None
    node, identity = loaded
    newest, certificate = 0.0, ""
    for file in (*state.root.glob("*/node.crt"), *state.root.glob("aside/*/node.crt")):
        with suppress(OSError, ShoalError):
            certificate_info = parse_certificate(text := file.read_text())
            if (
                file.parent != state.swarm_dir
                and certificate_info.cluster_id == node.cluster_id
                and certificate_info.not_before > newest
            ):
                newest, certificate = certificate_info.not_before, text
    return bool(certificate) and not is_issued_by_roots(certificate, identity.roots)


def read_saved_identity(directory: Path, unlock: Callable[[], str] | None = None) -> Identity:
    """Read the key and certificate from a previous `swarm` directory.

    `unlock` returns the unlock key, and is only called if the directory is locked. Raises NotFound or
    SwarmLocked.
    """
    keys = KeyFiles(directory)
    try:
        if keys.is_locked and unlock is not None:
            keys.unlock(unlock())
        return read_identity(directory, keys)
    except CorruptFileError as error:
        raise NotFound(
            f"no node certificate found in {directory}: {error.summary}",
            code="not_found",
            kind="certificate",
            name=str(directory),
        ) from error


def find_manager_certificate_dir(root: Path, cluster: Cluster, *, now: int) -> Path | None:
    """Find a previous `swarm` directory under `root` with a valid manager certificate for the cluster."""
    for file in sorted((*root.glob("*/node.crt"), *root.glob("aside/*/node.crt"))):
        with suppress(OSError, ShoalError, ValueError):
            validate_manager_certificate(
                Identity(key="", certificate=file.read_text(), roots=""), cluster, now=now
            )
            return file.parent
    return None


def validate_manager_certificate(manager_identity: Identity, cluster: Cluster, *, now: int) -> None:
    """Raise InvalidArgument unless the certificate is valid at `now` for a manager of the cluster."""
    certificate_info = parse_certificate(manager_identity.certificate)
    issuer = x509.load_pem_x509_certificate(get_issuing_ca(cluster).certificate.encode())
    try:
        x509.load_pem_x509_certificate(manager_identity.certificate.encode()).verify_directly_issued_by(
            issuer
        )
    except (ValueError, TypeError, InvalidSignature) as error:
        raise InvalidArgument("the certificate was not issued by the CA in the snapshot") from error
    if certificate_info.cluster_id != cluster.id or certificate_info.role is not Role.MANAGER:
        raise InvalidArgument("the certificate does not belong to a manager of this cluster")
    if validity_error := describe_validity_error(
        "the certificate", certificate_info.not_before, certificate_info.not_after, now=now / SECOND
    ):
        raise InvalidArgument(f"{validity_error}. Use `--new-ca`", code="certificate_expired")


# -- new Raft log --------------------------------------------------------------------------------------------
def bootstrap_from_snapshot(
    storage: Storage,
    snapshot: Snapshot,
    frames: Sequence[bytes],
    *,
    node_id: Id,
    target: RestoreTarget,
    at: int,
    root: CAKeyPair | None = None,
) -> None:
    """Install the snapshot in empty storage, and append the entry that makes `node_id` the only manager."""
    configuration = Configuration(members=(Member(id=MemberId(node_id), address=target.advertise),))
    sink = storage.begin_snapshot(
        SnapshotMeta(index=snapshot.version + RESTORE_INDEX_GAP, term=1, configuration=configuration)
    )
    for frame in frames:
        sink.add(frame)
    storage.install_snapshot(sink, HardState(term=1))
    changes = plan_forced_recovery(
        snapshot,
        local_id=node_id,
        addr=target.advertise,
        data_path_addr=target.data_path,
        at=at,
        root=root,
        overrules=True,
        is_stale=True,
    )
    addition = build_recovery_batch(
        storage.load(), MemberId(node_id), target.advertise, [encode_entry(ChangeSet(at=at, changes=changes))]
    )
    storage.write(addition.hard, addition.entries, addition.commit)
    storage.sync()


def _save_node_identity(state: StateDirectory, node: NodeMetadata, identity: Identity) -> None:
    # Save the certificate first, because writing `node.json` makes this host a manager.
    state.save_identity(identity)
    state.save_metadata(node)
