"""Node CA service. Runs on the leader and issues certificates on join, renewal and role change."""

import asyncio
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from manager.ca.authority import issue_node_certificate, parse_root_certificate
from manager.ca.external import Signer, get_active_external_cas
from manager.ca.join import (
    IssuanceDecision,
    admit_join,
    admit_renewal,
    check_node_offline,
    check_trusted_issuer,
    readmit_node,
    require_cluster,
)
from manager.ca.trust import get_intermediates, get_issuing_ca, get_trust_bundle
from manager.loops.commit import commit_with_retry
from manager.queries.nodes.peers import get_bootstrap_peers
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import Change, Put
from shoal_common.api.contracts import (
    Ack,
    Caller,
    CertificateRequest,
    IssuedCertificate,
    JoinedNode,
    NodeJoinRequest,
    WireGuardAssignment,
    WireGuardReport,
)
from shoal_common.api.errors import FailedPrecondition, NodeRemoved, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Cluster
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc.cert_validity import describe_validity_error
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest, verify_renewal_request


def get_wireguard_assignment(snapshot: Snapshot, node_id: Id) -> WireGuardAssignment | None:
    """Return the node's WireGuard mesh configuration, or None if it is not in the mesh."""
    node, cluster = snapshot.nodes.get(node_id), require_cluster(snapshot)
    if node is None or not cluster.wireguard or not node.number:
        return None
    return WireGuardAssignment(
        subnet=cluster.wireguard,
        number=node.number,
        peers=get_bootstrap_peers(snapshot, node_id),
        managers=list_manager_addresses(snapshot),
    )


def list_manager_addresses(snapshot: Snapshot) -> tuple[ManagerAddr, ...]:
    nodes = snapshot.nodes.values()
    return tuple(
        ManagerAddr(node_id=node.id, addr=node.member.addr) for node in nodes if node.member is not None
    )


class CertificateService:
    """Implementation of the NodeCA contract."""

    def __init__(
        self,
        *,
        snapshot: Callable[[], Snapshot],
        proposer: Proposer,
        clock: Clock,
        generate_serial: Callable[[], int],
        signer: Signer | None = None,
    ) -> None:
        self._snapshot = snapshot
        self._proposer = proposer
        self._clock = clock
        self._generate_serial = generate_serial
        self._signer = signer
        self._join_lock = asyncio.Lock()
        """Serializes node number allocation for joins when WireGuard is enabled."""

    async def join(self, caller: Caller, request: NodeJoinRequest) -> JoinedNode:
        """Validate the join token, register the node and issue its first certificate.

        The node generates its own ID, so retries are idempotent.
        """
        del caller
        # Store the node first: managers reject certificates of unknown nodes. Without WireGuard, the
        # allocator assigns node numbers later, so joins can run concurrently.
        if require_cluster(self._snapshot()).wireguard:
            async with self._join_lock:
                decision = await self._commit_decision(lambda snapshot: admit_join(snapshot, request))
        else:
            decision = await self._commit_decision(lambda snapshot: admit_join(snapshot, request))
        certificate, roots = await self._issue(request.csr, decision.node_id, decision.role)
        cluster = require_cluster(self._snapshot())
        return JoinedNode(
            node_id=decision.node_id,
            role=decision.role,
            cluster_id=cluster.id,
            certificate=certificate,
            roots=roots,
            wireguard=get_wireguard_assignment(self._snapshot(), decision.node_id),
        )

    async def report_tunnel(self, caller: Caller, request: WireGuardReport) -> Ack:
        """Store the WireGuard status of a node that has no session to report it through."""
        del caller

        def decide(snapshot: Snapshot) -> IssuanceDecision:
            node = snapshot.nodes.get(request.node_id)
            if node is None:
                raise NodeRemoved(request.node_id, recovery=snapshot.recovered_at)
            description = replace(node.description, wireguard=request.status)
            changes: Sequence[Change] = ()
            if description != node.description:
                changes = (Put(object=replace(node, description=description), base=node.version),)
            return IssuanceDecision(node_id=node.id, role=node.certified_role, changes=changes)

        await self._commit_decision(decide)
        return Ack()

    async def renew(self, caller: Caller, request: CertificateRequest) -> IssuedCertificate:
        decision = await self._commit_decision(lambda snapshot: admit_renewal(snapshot, caller.node_id))
        certificate, roots = await self._issue(request.csr, caller.node_id, decision.role)
        return IssuedCertificate(certificate=certificate, roots=roots)

    async def renew_expired(self, request: ExpiredRenewalRequest) -> IssuedCertificate:
        """Renew a certificate that expired while the node was offline.

        Raises NodeRemoved if the node was removed. A recovered cluster may simply have no record of the node,
        and readmits it if it presents a join token.
        """
        snapshot = self._snapshot()
        cluster = require_cluster(snapshot)
        certificate_info = verify_renewal_request(request, cluster_id=cluster.id)
        # Without a recovery, an unknown node must have been removed deliberately.
        if request.secret and snapshot.recovered_at and certificate_info.node_id not in snapshot.nodes:
            await self._commit_decision(
                lambda snapshot: readmit_node(snapshot, request.secret, certificate_info.node_id)
            )
        else:
            check_trusted_issuer(snapshot, request, certificate_info.node_id)
            check_node_offline(snapshot, certificate_info.node_id)
        return await self.renew(
            Caller(node_id=certificate_info.node_id, role=certificate_info.role),
            CertificateRequest(csr=request.csr),
        )

    async def renew_locally(self, node_id: Id, csr: str) -> IssuedCertificate:
        """Renew this manager's certificate from local state, because its peers reject the expired one."""
        snapshot = self._snapshot()
        root = parse_root_certificate(get_issuing_ca(require_cluster(snapshot)).certificate)
        not_before, not_after = root.not_valid_before_utc.timestamp(), root.not_valid_after_utc.timestamp()
        # With a skewed clock, this manager would issue itself a certificate that its peers reject.
        if validity_error := describe_validity_error(
            "the cluster's CA certificate", not_before, not_after, now=self._clock.wall() / SECOND
        ):
            raise FailedPrecondition(f"{validity_error}. Check the system clock", code="clock_skew")
        if admit_renewal(snapshot, node_id).role is not Role.MANAGER:
            raise FailedPrecondition(
                f"node {node_id} is no longer a manager", code="not_a_manager", node=node_id
            )
        certificate, roots = await self._issue(csr, node_id, Role.MANAGER)
        return IssuedCertificate(certificate=certificate, roots=roots)

    async def _commit_decision(self, decide: Callable[[Snapshot], IssuanceDecision]) -> IssuanceDecision:
        """Run `decide` against the latest snapshot and commit the resulting changes."""
        return await commit_with_retry(
            lambda: decide(self._snapshot()),
            self._proposer,
            conflict_message="cannot issue a certificate: too many concurrent updates to the node. Try again",
        )

    async def _issue(self, csr: str, node_id: Id, role: Role) -> tuple[str, str]:
        """Issue a certificate and return (certificate chain, trust bundle).

        During a root rotation, the bundle contains both the old and the new root.
        """
        cluster = require_cluster(self._snapshot())
        if self._signer is not None and get_active_external_cas(cluster):
            certificate = await self._signer.sign(cluster, csr, node_id=node_id, role=role)
        else:
            certificate = self._sign(cluster, csr, node_id, role)
        return certificate + get_intermediates(cluster), get_trust_bundle(cluster)

    def _sign(self, cluster: Cluster, csr: str, node_id: Id, role: Role) -> str:
        """Sign the CSR with the built-in CA."""
        root = get_issuing_ca(cluster)
        if not root.key:
            raise Unavailable(
                "cannot issue a certificate: the CA key is held externally, and no external CA is "
                "configured for the current root",
                code="ca_key_unavailable",
            )
        return issue_node_certificate(
            root,
            csr,
            node_id=node_id,
            role=role,
            cluster_id=cluster.id,
            now=self._clock.wall() / SECOND,
            lifetime=cluster.spec.ca_config.node_cert_expiry / SECOND,
            serial=self._generate_serial(),
        )
