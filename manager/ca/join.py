"""Authorization and role assignment for node joins and certificate renewals. Pure."""

from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import Struct
from msgspec.structs import replace

from manager.ca.trust import get_trust_bundle
from manager.queries.nodes.peers import MAX_NODE_NUMBER, iter_free_node_numbers
from manager.queries.nodes.plaintext import (
    get_mesh_port,
    is_mesh_in_use,
    list_members,
    list_sites_on_encrypted_networks,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.contracts import NodeJoinRequest
from shoal_common.api.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    InvalidValue,
    NodeRemoved,
    Unauthorized,
)
from shoal_common.api.features import MIN_FEATURE_LEVEL, format_level_mismatch, format_too_old
from shoal_common.api.ids import Id, is_id
from shoal_common.api.network.encryption import admits_address
from shoal_common.api.network.wireguard import WireGuardPhase, compute_mesh_address
from shoal_common.api.objects import Cluster, Node, NodeStatus
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import NodeState, Role
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest, is_issued_by_roots
from shoal_common.rpc.identity import parse_issuer
from shoal_common.rpc.tokens import matches_token_secret


class IssuanceDecision(Struct, frozen=True, kw_only=True):
    node_id: Id
    role: Role
    changes: Sequence[Change]


def require_cluster(snapshot: Snapshot) -> Cluster:
    if snapshot.cluster is None:
        raise InvalidArgument("the cluster is not initialized yet", code="cluster_not_initialized")
    return snapshot.cluster


# -- joining -------------------------------------------------------------------------------------------------
def authenticate_join_secret(cluster: Cluster, secret: str) -> Role:
    """Return the role granted by a join token secret.

    Like Docker, raises InvalidArgument if the token is invalid or has been rotated.
    """
    # Compare in constant time to prevent timing attacks.
    if matches_token_secret(secret, cluster.join_tokens.manager):
        return Role.MANAGER
    if matches_token_secret(secret, cluster.join_tokens.worker):
        return Role.WORKER
    raise InvalidArgument(
        "rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster: "
        "the token is incorrect or has been rotated. Get the current token on a manager with `shoal swarm "
        "join-token worker`",
        code="invalid_join_token",
        reason="wrong_secret",
    )


def admit_join(snapshot: Snapshot, request: NodeJoinRequest) -> IssuanceDecision:
    """Admit a joining node. Retries are idempotent until the node's first session.

    The node sends its description in that session. Until then, it is subject to the usual heartbeat timeout.
    """
    cluster = require_cluster(snapshot)
    role = authenticate_join_secret(cluster, request.secret)
    if not is_id(request.node_id):
        raise InvalidValue("invalid node ID: expected 25 characters from 0-9 and a-z", "node_id")
    if request.feature_level < MIN_FEATURE_LEVEL:
        raise FailedPrecondition(format_too_old("this node"), code="node_too_old", node=request.node_id)
    if role is Role.MANAGER and request.feature_level < cluster.feature_level:
        raise FailedPrecondition(
            format_level_mismatch("this node", request.feature_level, cluster.feature_level),
            code="node_too_old",
            node=request.node_id,
            level=request.feature_level,
            required_level=cluster.feature_level,
        )
    address = request.data_path_addr or request.addr
    # Prefer a previous node ID over the new one: the host's containers are labeled with it.
    for node_id in request.previous_node_ids:
        previous_node = snapshot.nodes.get(node_id)
        if previous_node is not None:
            if address != previous_node.data_path_addr:
                _check_encryption(snapshot, address)
            return _reclaim_identity(snapshot, previous_node, role)

    existing = snapshot.nodes.get(request.node_id)
    if existing is not None:
        # A node whose response was lost retries with the same ID. Reject any other reuse of the ID. The join
        # itself sets the WireGuard field, so only the rest of the description proves a session.
        description = replace(existing.description, wireguard=None)
        has_connected = existing.status.state is NodeState.READY or description != NodeDescription()
        if has_connected or existing.certified_role is not role:
            raise Conflict(
                f"node {request.node_id} is already part of this swarm",
                code="already_exists",
                kind="node",
                name=request.node_id,
            )
        return IssuanceDecision(node_id=existing.id, role=role, changes=())
    _check_node_limit(snapshot)
    _check_encryption(snapshot, address)
    node = Node(
        id=request.node_id,
        spec=NodeSpec(role=role),
        status=NodeStatus(addr=request.addr),
        certified_role=role,
    )
    if cluster.wireguard and cluster.wireguard_phase is WireGuardPhase.COMPLETE:
        node = _assign_wireguard_address(snapshot, node, cluster, request)
    return IssuanceDecision(node_id=node.id, role=role, changes=(Put(object=node),))


def _assign_wireguard_address(
    snapshot: Snapshot, node: Node, cluster: Cluster, request: NodeJoinRequest
) -> Node:
    """Return the node with a WireGuard mesh address, which it needs to open its first session."""
    if request.wireguard is None:
        raise FailedPrecondition(
            "cannot join: the cluster uses a WireGuard mesh, which this node does not support. Install the "
            "same Shoal version as the managers",
            code="node_too_old",
            node=request.node_id,
            feature="wireguard",
        )
    number = next(iter_free_node_numbers(snapshot))
    address = compute_mesh_address(cluster.wireguard, number)
    return replace(
        node,
        number=number,
        status=NodeStatus(addr=address),
        data_path_addr=address,
        description=NodeDescription(wireguard=request.wireguard),
    )


def _check_encryption(snapshot: Snapshot, data_path_addr: str) -> None:
    """Reject a node whose traffic with the others would be unencrypted against the user's intent."""
    members = list_members(snapshot)
    enable = (
        f"allow {get_mesh_port(snapshot)}/udp between the hosts, run `shoal swarm update --wireguard` on a "
        "manager, and join again"
    )
    for address in (data_path_addr, *(node.data_path_addr for node in members)):
        if not admits_address(snapshot.settings, address):
            raise FailedPrecondition(
                f"cannot join: {address} is a public address, and this swarm does not encrypt the traffic "
                f"between its nodes. To encrypt it, {enable}. To accept unencrypted traffic, "
                "run `shoal swarm update --wireguard=false` there instead",
                code="wireguard_required",
                address=address,
            )
    # On a single node, the proxy's requests have never left the host.
    if (
        len(members) == 1
        and not is_mesh_in_use(snapshot)
        and (sites := list_sites_on_encrypted_networks(snapshot))
    ):
        raise FailedPrecondition(
            f"cannot join: service {sites[0].spec.name} uses an encrypted network, but the proxy would "
            f"send its requests between the nodes unencrypted. To encrypt them, {enable}",
            code="wireguard_required",
            service=sites[0].spec.name,
        )


def _check_node_limit(snapshot: Snapshot) -> None:
    """Reject the join if node numbers are exhausted, because the node would be unreachable."""
    if len(snapshot.nodes) >= MAX_NODE_NUMBER:
        raise FailedPrecondition(
            f"cannot join: the cluster has reached the limit of {MAX_NODE_NUMBER} nodes, including nodes "
            "that are down. Remove unused nodes with `shoal node rm`, then try again",
            code="limit_exceeded",
            field="Nodes",
            limit=MAX_NODE_NUMBER,
        )


def _reclaim_identity(snapshot: Snapshot, node: Node, token_role: Role) -> IssuanceDecision:
    """Restore a host's previous node identity, as recorded in its containers or journal.

    These records are not proof, and the node may have access to secrets that other workers lack. The manager
    token is therefore required: its holder could join as any node anyway. The identity of an online node can
    never be reclaimed.

    On failure, raises instead of silently joining as a new node, which would abandon the host's containers.
    """
    name = node.called
    prefix = f"cannot join: this host previously joined the swarm as node {name}"
    if is_node_online(node):
        raise Conflict(
            f"{prefix}, which is still online or has only just disconnected. Try again once `shoal node "
            "ls` shows it as down. If this host is a clone of that node, run `shoald purge` on this host "
            "first",
            code="node_still_active",
            node=name,
        )
    if token_role is not Role.MANAGER:
        raise FailedPrecondition(
            f"{prefix}, and a worker token cannot reclaim a node identity. To keep the identity and its "
            "containers, join with the manager token from `shoal swarm join-token manager`. To join as a "
            f"new node, first run `shoal node rm {name}`",
            code="manager_token_required",
            node=name,
        )
    return admit_renewal(snapshot, node.id)


def is_node_online(node: Node) -> bool:
    return node.is_responsive and not node.status.restart_window


# -- expired certificates ------------------------------------------------------------------------------------
def readmit_node(snapshot: Snapshot, secret: str, node_id: Id) -> IssuanceDecision:
    """Readmit an unknown node as a worker under its previous ID, so that it keeps its containers.

    The node may have joined after the snapshot from which the cluster was recovered.
    """
    authenticate_join_secret(require_cluster(snapshot), secret)
    changes: Sequence[Change] = ()
    if node_id not in snapshot.nodes:
        _check_node_limit(snapshot)
        changes = (Put(object=Node(id=node_id, certified_role=Role.WORKER)),)
    return IssuanceDecision(node_id=node_id, role=Role.WORKER, changes=changes)


def check_trusted_issuer(snapshot: Snapshot, request: ExpiredRenewalRequest, node_id: Id) -> None:
    """Raise Unauthorized unless the node's certificate was issued by a known CA.

    A recovered cluster may have a different CA than its nodes, so the node's last recorded issuer is also
    accepted. If the node renewed after the snapshot was taken, its CA is unknown and it must present the
    manager token, whose holder could join as any node anyway.

    Raises NodeRemoved for an unknown node only if it presents a valid token, because that error makes the
    daemon leave the cluster and remove its containers.
    """
    cluster = require_cluster(snapshot)
    # The last known issuer is trusted for this node only.
    if is_issued_by_roots(
        request.certificate, get_trust_bundle(cluster) + _get_last_known_issuer(snapshot.nodes.get(node_id))
    ):
        return
    if node_id not in snapshot.nodes and matches_token_secret(request.secret, cluster.join_tokens.worker):
        raise NodeRemoved(node_id)
    if matches_token_secret(request.secret, cluster.join_tokens.manager):
        return
    message = "the certificate was not issued by this cluster's CA"
    if request.secret:
        message += " or any other known CA. Use the manager token from `shoal swarm join-token -q manager`"
    raise Unauthorized(message, code="untrusted_certificate")


def _get_last_known_issuer(node: Node | None) -> str:
    """Return the PEM root that had issued the node's certificate when the node last reported."""
    if node is None or not node.description.tls_info.trust_root:
        return ""
    tls_info = node.description.tls_info
    roots = x509.load_pem_x509_certificates(tls_info.trust_root.encode())
    issuers = [root for root in roots if parse_issuer(root).public_key == tls_info.cert_issuer_public_key]
    return "".join(root.public_bytes(Encoding.PEM).decode() for root in issuers)


def check_node_offline(snapshot: Snapshot, node_id: Id) -> None:
    """Reject the renewal of an expired certificate while the node is online.

    An online node has a valid certificate, so the expired one may come from an old copy of its disk.
    """
    node = snapshot.nodes.get(node_id)
    if node is None:
        raise NodeRemoved(node_id, recovery=snapshot.recovered_at)
    if is_node_online(node):
        raise Conflict(
            f"cannot renew the expired certificate: node {node_id} is online with a valid certificate. "
            "Expired certificates can be renewed only while the node is down",
            code="node_still_active",
            node=node_id,
        )


# -- renewal -------------------------------------------------------------------------------------------------
def admit_renewal(snapshot: Snapshot, node_id: Id) -> IssuanceDecision:
    """Determine the role for a node's next certificate from its spec.

    A demoted manager keeps the manager role until it has been removed from Raft.
    """
    node = snapshot.nodes.get(node_id)
    if node is None:
        raise NodeRemoved(node_id, recovery=snapshot.recovered_at)
    role = Role.MANAGER if node.member is not None else node.spec.role
    changes: Sequence[Change] = ()
    if node.certified_role is not role:
        changes = (Put(object=replace(node, certified_role=role), base=node.version),)
    return IssuanceDecision(node_id=node_id, role=role, changes=changes)
