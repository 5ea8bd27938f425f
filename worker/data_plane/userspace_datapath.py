"""Userspace datapath for nodes that cannot program the kernel. A helper process proxies published ports.

Overlay networks and VIPs are unavailable. Tasks that need them are rejected with the reason, and the
scheduler places them on other nodes.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from shoal_common.aio.helper_process import HelperUnavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey, Peer
from shoal_common.kernel.routes import Route
from worker.data_plane.bridges import BridgeManager
from worker.data_plane.datapath import ReconcileResult
from worker.data_plane.plan.lost_tasks import find_lost_destinations
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.published_ports import PortConflicts
from worker.data_plane.plan.service_state import ServiceState, ServiceTracker
from worker.data_plane.problem_reporter import describe_port_conflicts
from worker.data_plane.userspace.driver import SOCKET, BalancerDriver
from worker.data_plane.userspace.plan import BalancerPlan
from worker.interfaces import BridgeNetwork

USERSPACE_LIMITATIONS = (
    "Published ports use a userspace proxy, so tasks see a node address instead of the client address. "
    "Overlay networks, virtual IPs, service discovery and UDP over IPv6 are unavailable"
)


def build_balance_plan(
    state: NodeNetworkState, services: ServiceState, *, node_id: Id, is_behind_nat: bool = False
) -> BalancerPlan:
    """Return the helper process's plan. For `is_behind_nat`, see `DatapathChoice.create_data_plane`."""
    local_peer = state.view.peers.get(node_id)
    if local_peer is None:
        return BalancerPlan()
    others = [peer for peer in state.view.peers.values() if peer.node_id != node_id]
    return BalancerPlan(
        local_address="" if is_behind_nat else local_peer.addr,
        port=state.view.vxlan_port,
        # Kernel datapath nodes also connect to HTTP ingress backend ports. The helper rejects all other
        # clients.
        published=tuple(
            replace(port.to_encodable(), host_ip="" if port.web else port.host_ip)
            for port in services.published
        ),
        userspace_peers=_sorted_addresses(peer for peer in others if not peer.in_routing_mesh),
        kernel_peers=_sorted_addresses(peer for peer in others if peer.in_routing_mesh),
        ssh_listeners=state.ssh_listeners,
        lost_ports=find_lost_destinations(state).ports,
    )


def _sorted_addresses(peers: Iterable[Peer]) -> tuple[str, ...]:
    return tuple(sorted(peer.addr for peer in peers))


class UserspaceDatapath:
    """Implements `worker.data_plane.datapath.Datapath`."""

    can_enter_namespaces = False
    underlay_mtu = 0

    def __init__(
        self,
        *,
        node_id: Id,
        runtime: Path,
        reason: str,
        namespace: Path | None = None,
        is_behind_nat: bool = False,
    ) -> None:
        """`reason` explains why the kernel datapath is unavailable."""
        self.no_overlay_reason = reason
        self._is_behind_nat = is_behind_nat
        self._node_id = node_id
        self._services = ServiceTracker()
        self._balancer = BalancerDriver(control=runtime / SOCKET, namespace=namespace)

    async def open(self) -> None:
        """No-op: the first reconcile pass reconnects to an existing helper process."""

    async def close(self) -> None:
        await self._balancer.close()

    async def clear(self, mark_base: int) -> None:  # noqa: ARG002 - no packets were marked
        await self._balancer.stop()

    async def run(self) -> None:
        """Block forever; the helper process does the work."""
        await asyncio.get_running_loop().create_future()

    async def wait_for_firewall(self, *, setup_only: bool) -> bool:  # noqa: ARG002 - it adds no rules
        return False

    async def wait_for_disruption(self) -> None:
        await self._balancer.wait_for_exit()

    async def get_host_routes(self) -> tuple[list[Route], Mapping[int, str]]:
        """Return no routes: overlay bridges are never created, so nothing can overlap."""
        return [], {}

    async def enable_ipv6_forwarding(self, subnet: str) -> str:  # noqa: ARG002 - required by the interface
        """No-op: IPv6 networks are never created."""
        return ""

    async def ensure_bridge(self, desired: BridgeNetwork) -> None:
        """No-op: the engine creates its own bridges."""

    async def remove_bridge(self, name: str) -> None:
        """No-op: the engine removes its own bridges."""

    async def remove_interfaces(self, pid: int, addresses: Collection[str]) -> None:
        """No-op: only the engine enters task namespaces."""

    async def route_replies(self, pid: int, address: str, gateway: str) -> None:
        """No-op: the proxy connects to tasks from their own subnet."""

    async def set_derived_macs(self, pid: int, addresses: Collection[str]) -> None:
        """No-op: other nodes never address this node's tasks by MAC."""

    async def apply(
        self,
        state: NodeNetworkState,
        bridges: BridgeManager,  # noqa: ARG002 - the engine's bridges need no change
        *,
        data_keys: tuple[DataKey, ...] | None,  # noqa: ARG002 - no network is encrypted
        recheck: bool,
    ) -> ReconcileResult:
        """Load-balance the published ports in `state`. Everything else requires the kernel datapath."""
        services = self._services.update(state, state.view.peers.get(self._node_id))
        try:
            await self._balancer.apply(
                build_balance_plan(state, services, node_id=self._node_id, is_behind_nat=self._is_behind_nat),
                recheck=recheck,
            )
        except HelperUnavailable as error:
            return ReconcileResult(other_errors=(str(error),), host_problems=self._collect_problems(services))
        return ReconcileResult(
            complete=True, services=services, host_problems=self._collect_problems(services)
        )

    def _collect_problems(self, services: ServiceState) -> tuple[str, ...]:
        """Return the node's limitations and problems, for reporting to the managers."""
        report = self._balancer.report
        problems = [
            f"networking is limited to published ports (userspace proxy) because {self.no_overlay_reason}"
        ]
        if report.relay_error:
            problems.append(f"cannot accept connections forwarded by other nodes: {report.relay_error}")
        conflicts = PortConflicts(in_use=dict(report.port_errors))
        return (*problems, *describe_port_conflicts(services, conflicts))

    async def get_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        """Return no counters: WireGuard requires the kernel datapath."""
        return {}

    async def list_blocked(self, task_id: Id) -> list[str]:  # noqa: ARG002 - no task has an egress list
        return []

    async def find_clients(self, address: str, ports: Collection[int]) -> None:
        """Return None: only the helper process knows its clients."""

    async def find_outgoing_port(self, source: tuple[str, int], destination: tuple[str, int]) -> None:
        """Return None: the helper process opens a connection of its own."""

    async def wait_for_pending_connections(self) -> None:
        with suppress(HelperUnavailable):  # without a helper there are no connections
            await self._balancer.wait_for_pending_connects()
