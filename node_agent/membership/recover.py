"""Forced quorum recovery after the loss of the other managers or of the original host.

Operates on a state directory that no running node is using. All functions block.

`force_recovery` makes this node the only manager and preserves the cluster state. It writes the log before
the node's identity and metadata. After a crash in between, the manager re-registers its address on the next
start, as with any address change.
"""

from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.external import get_active_external_cas
from manager.ca.trust import get_intermediates, get_issuing_ca, get_trust_bundle
from manager.raft.open_storage import open_storage
from manager.recovery.recovery import (
    build_manager_report,
    force_new_cluster,
    get_peer_managers,
    replay_log,
    require_cluster,
)
from manager.recovery.split_brain import summarize_state
from manager.store.snapshot import Snapshot
from node_agent.host.addresses import resolve_address, split_port
from node_agent.process import system
from node_agent.state.directory import NodeMetadata, StateDirectory, read_metadata
from node_agent.state.key_files import KeyFiles
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import FailedPrecondition, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.objects import Cluster
from shoal_common.api.operations.membership import InitRequest
from shoal_common.api.operations.recoveries import QuarantinedLog
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from shoal_common.system.raft_storage import has_log

DEFAULT_LISTEN_ADDR = "0.0.0.0:2377"
NEW_CA_HINT = (
    "To generate a new CA, stop the daemon and run `shoald force-new-cluster --new-ca` or `shoald "
    "quarantine restore --new-ca`. All other nodes must then rejoin with a join token"
)
NOT_A_MANAGER = (
    "cannot force a new cluster: this node has no swarm state. Run the command on a node that was a manager"
)


class AddressOverrides(Struct, frozen=True, kw_only=True):
    """Addresses to change during a recovery. An empty field keeps the current value."""

    listen: str = ""
    """host:port."""
    advertise: str = ""
    """host:port."""
    data_path: str = ""

    def apply_to(self, node: NodeMetadata) -> NodeMetadata:
        wireguard = node.tunnel
        if wireguard is not None:
            # Mesh addresses do not change. The override sets the node's external WireGuard endpoint.
            if self.data_path:
                advertised = split_port(self.advertise)[0] or wireguard.previous_address or self.data_path
                wireguard = replace(
                    wireguard,
                    configured_endpoints=(join_host_port(self.data_path, wireguard.port),),
                    previous_address=advertised,
                    data_path_address="" if self.data_path == advertised else self.data_path,
                )
            return replace(node, listen_addr=self.listen or node.listen_addr, tunnel=wireguard, managers=())
        return replace(
            node,
            listen_addr=self.listen or node.listen_addr,
            advertise_addr=self.advertise or node.advertise_addr,
            data_path_addr=self.data_path or node.data_path_addr,
            # A recovered node has no peers. `shoald rejoin` sets the list again.
            managers=(),
        )


def parse_address_overrides(request: InitRequest, node: NodeMetadata) -> AddressOverrides:
    """Return the address changes requested with `--force-new-cluster`.

    The default listen address is ignored, because clients always send it.
    """
    listen = advertise = data_path = ""
    if request.listen_addr not in {"", DEFAULT_LISTEN_ADDR}:
        listen = join_host_port(*split_port(request.listen_addr))
    if request.advertise_addr:
        port = split_port(listen or node.listen_addr)[1]
        # The data path address defaults to the advertise address.
        data_path, port = resolve_address(
            request.advertise_addr, description="advertise address", default_port=port
        )
        advertise = f"{data_path}:{port}"
    if request.data_path_addr:
        data_path, _ = resolve_address(request.data_path_addr, description="data path address")
    return AddressOverrides(listen=listen, advertise=advertise, data_path=data_path)


PreflightCheck = Callable[[ManagerReport, Mapping[str, str], Identity], None]
"""Takes the local manager report, the other managers' addresses by name, and the identity to connect with.

Raises Conflict if the other managers are still active.
"""


# -- forced recovery -----------------------------------------------------------------------------------------
def force_recovery(
    state: StateDirectory,
    addresses: AddressOverrides,
    *,
    now: int,
    new_ca: bool = False,
    overrules: bool = False,
    from_quarantine: bool = False,
    preflight: PreflightCheck = lambda *_: None,
) -> tuple[NodeMetadata, Identity]:
    """Make this node the cluster's only manager, and return its new metadata and identity.

    `now` is the wall-clock time in nanoseconds. `new_ca` generates a new root CA whose key is stored in the
    cluster. `from_quarantine` marks a log restored from quarantine. `overrules` corresponds to `--overrule`:
    in a split-brain, the other side's managers always step down (see `Recovery`).

    Raises SwarmLocked, StorageCorrupted, or FailedPrecondition if the directory holds no manager state.
    """
    loaded = state.load()
    if loaded is None:
        raise FailedPrecondition(
            "cannot force a new cluster: this node is not part of a swarm. Run `swarm init` without "
            "--force-new-cluster",
            code="not_in_swarm",
        )
    stored, identity = loaded
    if not has_log(state.raft_dir):
        raise FailedPrecondition(NOT_A_MANAGER, code="not_a_manager")
    node = addresses.apply_to(stored)
    storage = open_storage(
        state.raft_dir, key=state.keys.ensure_log_key(system.generate_key()), cluster=node.cluster_id
    )
    try:
        snapshot = replay_log(storage)
        cluster = require_cluster(snapshot)

        # Reissue the certificate first: the other managers would reject an expired one.
        identity = issue_identity(cluster, node.node_id, now=now) or identity
        preflight(
            build_manager_report(storage.load(), snapshot),
            get_peer_managers(snapshot, node.node_id),
            identity,
        )

        # Replace the CA only after the preflight check, because the other managers would not trust the new
        # one.
        root = None
        if new_ca:
            root = generate_root_ca(cluster, now=now)
            identity = issue_identity_from_root(root, cluster, node.node_id, now=now)
        _check_manager_certificate(identity, cluster, now=now)
        force_new_cluster(
            storage,
            snapshot,
            local_id=node.node_id,
            addr=node.advertise_addr,
            data_path_addr=node.data_path_addr,
            at=now,
            root=root,
            overrules=overrules,
            is_stale=from_quarantine,
        )
    finally:
        storage.close()
    state.save_identity(identity)
    state.save_metadata(node)
    return node, identity


def _check_manager_certificate(identity: Identity, cluster: Cluster, *, now: int) -> None:
    """Fail before any write if the certificate is unusable and only an external CA could replace it."""
    certificate = parse_certificate(identity.certificate)
    if certificate.role is not Role.MANAGER:
        raise FailedPrecondition(
            "cannot force a new cluster: this node has a worker certificate, and only the external CA can "
            f"issue a manager certificate. {NEW_CA_HINT}",
            code="manager_certificate_required",
        )
    if certificate.not_after < now / SECOND and not get_active_external_cas(cluster):
        raise FailedPrecondition(
            "cannot force a new cluster: this node's certificate has expired, and no external CA is "
            f"configured to renew it. {NEW_CA_HINT}",
            code="certificate_expired",
        )


# -- stored logs ---------------------------------------------------------------------------------------------
def replay_stored_log(swarm_dir: Path, keys: KeyFiles, cluster_id: Id) -> Snapshot:
    """Return the state at the end of the log, including uncommitted entries. Raises ShoalError."""
    key = keys.read_log_key()
    with closing(open_storage(swarm_dir / "raft", key=key, cluster=cluster_id, read_only=True)) as storage:
        return replay_log(storage)


def summarize_log(swarm_dir: Path, keys: KeyFiles) -> QuarantinedLog | None:
    """Summarize a log for its quarantine. Return None if it can't be read."""
    try:
        node = read_metadata(swarm_dir)
        return None if node is None else summarize_state(replay_stored_log(swarm_dir, keys, node.cluster_id))
    except ShoalError, OSError:
        return None


# -- certificates --------------------------------------------------------------------------------------------
def generate_root_ca(cluster: Cluster, *, now: int) -> CAKeyPair:
    """Generate a root CA certificate and key for the cluster."""
    return create_root_ca(
        generate_private_key(), cluster_id=cluster.id, now=now / SECOND, serial=system.generate_serial()
    )


def issue_identity(cluster: Cluster, node_id: Id, role: Role = Role.MANAGER, *, now: int) -> Identity | None:
    """Issue a new identity from the cluster's CA. Returns None if the cluster does not hold the CA key."""
    root = get_issuing_ca(cluster)
    if not root.key:
        return None
    identity = issue_identity_from_root(root, cluster, node_id, role, now=now)
    return replace(
        identity,
        certificate=identity.certificate + get_intermediates(cluster),
        roots=get_trust_bundle(cluster),
    )


def issue_identity_from_root(
    root: CAKeyPair, cluster: Cluster, node_id: Id, role: Role = Role.MANAGER, *, now: int
) -> Identity:
    """Issue a new identity that is signed by `root` and trusts only `root`."""
    key = generate_private_key()
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=node_id,
        role=role,
        cluster_id=cluster.id,
        now=now / SECOND,
        lifetime=cluster.spec.ca_config.node_cert_expiry / SECOND,
        serial=system.generate_serial(),
    )
    return Identity(key=key, certificate=certificate, roots=root.certificate)
