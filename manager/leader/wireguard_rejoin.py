"""Serves nodes outside the WireGuard mesh: subnet discovery and rejoin requests.

Every manager responds from local state, even without a leader, because the managers may need each other's new
addresses to elect one.
"""

import logging

import msgspec

from manager.ca.join import require_cluster
from manager.ca.service import get_wireguard_assignment, list_manager_addresses
from manager.ca.trust import get_trust_bundle
from manager.leader.gateway import Gateway
from manager.recovery.recovery import is_fenced
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.api.contracts import Caller, WireGuardAssignment, WireGuardReport
from shoal_common.api.errors import InvalidArgument, NotFound, ShoalError, Unauthorized
from shoal_common.api.ids import Id
from shoal_common.api.network.wireguard import WireGuardPhase, WireGuardStatus
from shoal_common.rpc.expired_renewal import is_issued_by_roots
from shoal_common.rpc.wireguard_rejoin import WireGuardRejoinRequest, verify_rejoin_request

log = logging.getLogger(__name__)

REPORT_TIMEOUT = 2.0
"""Seconds for the leader to store a report. On failure, peers still learn the endpoint from the node's
packets.
"""


class WireGuardRejoinHandler:
    """Implements `shoal_common.rpc.bootstrap_server.WireGuardHandler`."""

    def __init__(self, local_caller: Caller, store: Store, gateway: Gateway, clock: Clock) -> None:
        self._local_caller = local_caller
        self._store = store
        self._gateway = gateway
        self._clock = clock

    def describe(self) -> WireGuardAssignment:
        """Return the mesh's subnet and port for joining nodes. The subnet is empty if there is no mesh.

        During a migration, new nodes join outside the mesh and then migrate with the other nodes.
        """
        cluster = self._store.snapshot.cluster
        if cluster is None or cluster.wireguard_phase is not WireGuardPhase.COMPLETE:
            return WireGuardAssignment(subnet="")
        return WireGuardAssignment(subnet=cluster.wireguard, port=cluster.wireguard_port)

    async def rejoin(self, request: WireGuardRejoinRequest) -> WireGuardAssignment:
        """Return the current peers for a cluster node, or only the managers if the mesh has been disabled.

        Raises Unauthorized for any other caller. Only the leader may report a node as removed, because this
        manager may not know a new node yet.
        """
        cluster = require_cluster(self._store.snapshot)
        try:
            identity, status = verify_rejoin_request(request, cluster_id=cluster.id)
        except msgspec.MsgspecError as decode_error:
            raise InvalidArgument("malformed rejoin request", code="malformed_request") from decode_error
        if not is_issued_by_roots(request.certificate, get_trust_bundle(cluster)):
            raise Unauthorized(
                "the certificate was not issued by this cluster's CA", code="untrusted_certificate"
            )
        if identity.node_id not in self._store.snapshot.nodes:
            raise Unauthorized(f"unknown node {identity.node_id}", code="unknown_node", node=identity.node_id)
        if not cluster.wireguard:
            return WireGuardAssignment(subnet="", managers=list_manager_addresses(self._store.snapshot))
        fenced = is_fenced(self._store.snapshot, identity.node_id)
        if fenced or not request.is_probe:
            await self._store_status(identity.node_id, status)
        assignment = get_wireguard_assignment(self._store.snapshot, identity.node_id)
        if assignment is None:
            raise NotFound(
                "no WireGuard address has been allocated to this node yet",
                code="wireguard_address_not_allocated",
            )
        return msgspec.structs.replace(assignment, is_fenced=fenced)

    async def _store_status(self, node_id: Id, status: WireGuardStatus) -> None:
        try:
            async with self._clock.timeout(REPORT_TIMEOUT):
                await self._gateway.forward_wireguard_report(
                    self._local_caller, WireGuardReport(node_id=node_id, status=status)
                )
        except (ShoalError, TimeoutError) as error:
            log.info(
                "cannot store the WireGuard endpoint of node %s: %s",
                node_id,
                str(error) or "no response from the leader",
            )
