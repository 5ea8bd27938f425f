"""Reconciles the kernel's devices, routes and nftables rules with the plan.

Contains no policy. Every step is attempted even if another fails; failures are reported and retried on the
next pass. Blocking; runs on the worker thread.
"""

import errno
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from socket import AF_INET, AF_INET6

import msgspec
from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import extract_ipv4
from shoal_common.api.values import Value
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_netns
from shoal_common.kernel.routes import Route, find_overlapping_route
from shoal_common.kernel.rtnetlink import (
    delete_link,
    find_link,
    list_ipv4_addresses,
    list_ipv6_addresses,
    list_links,
    list_routes,
    read_routing_digest,
)
from worker.data_plane import learned_addresses
from worker.data_plane.kernel.bridge_repair import VethReattacher, create_bridge, find_missing_bridges
from worker.data_plane.kernel.change_monitor import NeighborWatch
from worker.data_plane.kernel.connection_resets import ConnectionResets
from worker.data_plane.kernel.conntrack import delete_flows, dump_flows
from worker.data_plane.kernel.egress import EgressTable
from worker.data_plane.kernel.host_firewall import HostFirewall
from worker.data_plane.kernel.interfaces import ContainerInterfaces
from worker.data_plane.kernel.nft import NftError
from worker.data_plane.kernel.overlay import (
    TunnelDevices,
    Underlay,
    capture_os_error,
    configure_bridge_ports,
    configure_gateway_bridge,
    detect_underlay,
    disable_bridge_ipv6,
    enable_ipv4_forwarding,
    enable_ipv6_forwarding,
    forget_encrypted_remotes,
    is_bridge_netfilter_enabled,
)
from worker.data_plane.kernel.replica_ports import ReplicaPorts
from worker.data_plane.kernel.return_paths import ReturnPaths
from worker.data_plane.kernel.rulesets import (
    ManagedTable,
    SandboxTables,
    TableChange,
    release_sandbox,
    remove_tables,
)
from worker.data_plane.kernel.table_fingerprints import FINGERPRINTS_FILE
from worker.data_plane.plan.desired import KernelPlan
from worker.data_plane.plan.egress import TaskEgress
from worker.data_plane.plan.flows import ServedPort, build_flow_queries, is_stale_flow
from worker.data_plane.plan.host_firewall import HostTraffic, TaskBridge
from worker.data_plane.plan.isolation import RELAY_COUNTERS, parse_relayed_bytes
from worker.data_plane.plan.object_names import (
    BRIDGE_PREFIX,
    GATEWAY_BRIDGE,
    ROUTING_MESH_DEVICE,
    TABLE,
    is_network_device,
)
from worker.data_plane.plan.published_ports import Port
from worker.data_plane.plan.tables import render_anchor_table
from worker.interfaces import BridgeNetwork


class KernelResult(Value, frozen=True, kw_only=True):
    """The errors from one reconcile pass."""

    tunnel_errors: Mapping[str, str] = msgspec.field(default={}, name="Tunnels")
    sandbox_errors: Mapping[Id, str] = msgspec.field(default={}, name="Sandboxes")
    node_error: str = msgspec.field(default="", name="Node")
    forwarding_error: str = ""
    traffic: tuple[HostTraffic, ...] = ()
    """What the host firewall must allow, for each address family."""

    @property
    def is_complete(self) -> bool:
        """True if the pass succeeded. Sandbox errors are ignored: the task has exited or fails separately."""
        return not self.tunnel_errors and not self.node_error


NODES_UNKNOWN = "the node list has not been received yet"
"""Expected at startup, until the first session, so it is not reported as a problem."""


class KernelReconciler:
    """Programs the network namespaces of the node and its tasks."""

    def __init__(
        self,
        namespace: Path | None,
        *,
        rpc_ports: Sequence[int] = (),
        runtime: Path | None = None,
    ) -> None:
        """For `rpc_ports`, see `DatapathChoice.create_data_plane`."""
        self._namespace = namespace
        self._rpc_ports = rpc_ports
        self._netlink = Netlink(namespace=namespace)
        self._neighbor_watch = NeighborWatch(namespace)
        self._devices = TunnelDevices(self._netlink, self._neighbor_watch)
        self._return_paths = ReturnPaths(self._netlink)
        self._veth_reattacher = VethReattacher(self._netlink)
        self._node_table = ManagedTable(
            None if namespace is None else str(namespace), history_size=1000, is_shared=True
        )
        self._sandboxes = SandboxTables(runtime and runtime / FINGERPRINTS_FILE)
        self._egress = EgressTable(
            self._node_table,
            lambda task_id: (
                learned_addresses.read(runtime / learned_addresses.TASKS_DIRECTORY / task_id)
                if runtime
                else ()
            ),
        )
        self._is_node_table_intact = False
        """False if the last pass found that another program may have changed Shoal's tables."""
        self._resets = ConnectionResets(namespace)
        self._interfaces = ContainerInterfaces()
        self._replica_ports = ReplicaPorts(self._netlink)
        self._firewall = HostFirewall(namespace)
        self._ipv6_firewall = HostFirewall(namespace, ip="ip6")
        self._has_ipv6 = False
        self._supports_ipv6_nft = False
        """True once the kernel has accepted an ip6 table."""
        self._forwarding_error = ""
        self._traffic: tuple[HostTraffic, ...] = ()
        self._underlay = Underlay(0, "")
        self._underlay_inputs: tuple[object, ...] = ()
        self._device_names: tuple[frozenset[str], tuple[TaskBridge, ...]] = frozenset(), ()
        self._namespaces: Mapping[Id, tuple[int, int]] = {}
        self._addresses: Mapping[Id, Collection[str]] = {}
        """Overlay addresses of the containers whose rules are programmed."""
        self._served_ports: Mapping[Port, ServedPort] | None = None

    def close(self) -> None:
        """Close all handles, leaving the kernel's forwarding state in place."""
        self._neighbor_watch.close()
        self._sandboxes.close()
        self._node_table.close()
        self._netlink.close()

    def apply(
        self, plan: KernelPlan, namespaces: Mapping[Id, tuple[int, int]], *, recheck: bool
    ) -> KernelResult:
        """Run one reconcile pass. `namespaces` maps each task to its PID and network namespace inode."""
        self._is_node_table_intact = False
        if plan.node_table is None:
            return KernelResult(node_error=NODES_UNKNOWN)
        has_new_tasks = bool(namespaces.items() - self._namespaces.items())
        self._namespaces = namespaces
        with enter_netns(self._namespace):
            problems = self._apply_devices(plan, recheck=recheck)
            # The engine adds a bridge port for each container that starts.
            if recheck or has_new_tasks:
                configure_bridge_ports(self._netlink)
        added = [ip for key, ips in plan.addresses.items() if ips != self._addresses.get(key) for ip in ips]
        forget_encrypted_remotes(self._netlink, plan.tunnels.values(), added)
        self._replica_ports.apply(plan.replica_addresses, namespaces, recheck=recheck)
        # Program the sandboxes first, so that published ports never forward to an unprogrammed task.
        sandbox_errors = self._sandboxes.apply(plan.sandboxes, namespaces, recheck=recheck)
        self._addresses = {key: ips for key, ips in plan.addresses.items() if key not in sandbox_errors}
        self._interfaces.apply(self._addresses, namespaces, force=plan.attached if recheck else ())
        node_error = self._apply_node(plan, recheck=recheck)
        self._resets.apply(plan, namespaces)
        return KernelResult(
            tunnel_errors=problems,
            sandbox_errors=sandbox_errors,
            node_error=node_error,
            forwarding_error=self._forwarding_error,
            traffic=self._traffic,
        )

    def apply_egress(self, desired: Mapping[str, TaskEgress]) -> str:
        """Reconcile the egress table, after `apply`. Return an error message, or ""."""
        try:
            self._egress.apply(desired, may_have_drifted=not self._is_node_table_intact)
        except NftError as error:
            return " ".join(str(error).splitlines()[:1])
        return ""

    def list_blocked(self, task_id: Id) -> list[str]:
        return self._egress.list_blocked(task_id)

    def _apply_devices(self, plan: KernelPlan, *, recheck: bool) -> dict[str, str]:
        """Reconcile devices and routing rules. Return errors by tunnel key."""
        has_ipv6 = plan.forwards_ipv6
        device_names = (frozenset(plan.tunnels), plan.bridges)
        has_new_devices = (device_names, has_ipv6) != (self._device_names, self._has_ipv6)
        self._device_names, self._has_ipv6 = device_names, has_ipv6
        problems = self._devices.apply(plan.tunnels, recheck=recheck)
        problem = capture_os_error(
            lambda: self._return_paths.apply(
                plan.return_paths,
                mark_base=plan.mark_base,
                recheck=recheck,
                has_ipv6=has_ipv6,
            )
        )
        if problem:
            problems.setdefault(ROUTING_MESH_DEVICE, problem)

        if recheck or has_new_devices:
            self._forwarding_error = enable_ipv4_forwarding()
            configure_gateway_bridge(GATEWAY_BRIDGE)
            disable_bridge_ipv6(bridge.name for bridge in plan.bridges if not bridge.has_egress)
            self._traffic = self._describe_traffic(plan)

        if recheck:
            pids = [pid for pid, _ in self._namespaces.values()]
            problem = capture_os_error(lambda: self._veth_reattacher.reattach(pids, self._underlay.uplink))
            if problem:
                problems.setdefault(GATEWAY_BRIDGE, problem)
        return problems

    def _apply_node(self, plan: KernelPlan, *, recheck: bool) -> str:
        """Reconcile the node's nftables table. Return an error message, or ""."""
        if plan.node_table is None:
            return ""
        try:
            table_change = self._node_table.apply(plan.node_table, recheck=recheck)
        except NftError as error:
            return str(error)
        self._is_node_table_intact = table_change is TableChange.INCREMENTAL
        before, self._served_ports = self._served_ports, plan.served_ports
        self._delete_stale_flows(None if table_change is TableChange.CREATED else before, plan.served_ports)
        return ""

    def _delete_stale_flows(
        self, before: Mapping[Port, ServedPort] | None, after: Mapping[Port, ServedPort]
    ) -> None:
        """Delete stale conntrack entries for published ports. `before` is None if the table is new."""
        queries = () if before is after else build_flow_queries(before, after)
        if not queries:
            return
        local_addresses = {
            AF_INET: frozenset(address for _, address, _ in list_ipv4_addresses(self._netlink))
        }
        if self._has_ipv6:
            local_addresses[AF_INET6] = frozenset(
                extract_ipv4(address) for _, address, _ in list_ipv6_addresses(self._netlink)
            )
        netlink = self._node_table.netlink
        for query in queries:
            for family, ips in local_addresses.items():
                connections = dump_flows(netlink, query, family)
                delete_flows(
                    netlink, [flow for flow in connections if is_stale_flow(flow, before or {}, after, ips)]
                )

    def _describe_traffic(self, plan: KernelPlan) -> tuple[HostTraffic, ...]:
        traffic = HostTraffic(
            bridges=plan.bridges,
            uplink=self._underlay.uplink,
            mark_base=plan.mark_base,
            bridge_netfilter=is_bridge_netfilter_enabled(),
            has_http_ingress=plan.has_http_ingress,
            wireguard_ports=self._list_wireguard_ports(plan),
        )
        if not self._has_ipv6:
            return (traffic,)
        return traffic, replace(traffic, ipv6=True, bridge_netfilter=is_bridge_netfilter_enabled("ip6"))

    def _list_wireguard_ports(self, plan: KernelPlan) -> tuple[tuple[str, int], ...]:
        """Return the (protocol, port) pairs that the host firewall must allow on the WireGuard device."""
        if plan.node is None or not plan.node.has_wireguard:
            return ()
        udp_ports = tuple(("udp", port) for port in (plan.node.vxlan_port, plan.node.crypt_port) if port)
        return udp_ports + tuple(("tcp", port) for port in self._rpc_ports)

    @property
    def port_id(self) -> int:
        """Identifies the socket that sends element changes to the node's table."""
        return self._node_table.netlink.port_id

    def has_committed(self, generations: Collection[int]) -> bool:
        """Return True if this reconciler committed all of these transactions in the node's namespace."""
        return self._node_table.has_committed(generations)

    def ensure_engine_accept_rule(self, mark_base: int) -> bool:
        """Return True if any call has found Docker's nftables table."""
        self._firewall.ensure_engine_accept_rule(self._node_table.ruleset, mark_base)
        if self._has_ipv6:
            self._ipv6_firewall.ensure_engine_accept_rule(self._node_table.ruleset, mark_base)
        return self._firewall.had_engine_rules

    def find_missing_bridges(self, bridges: Sequence[BridgeNetwork]) -> list[BridgeNetwork]:
        """Return the engine networks whose bridge interface was deleted."""
        return find_missing_bridges(self._netlink, bridges)

    def create_bridge(self, network: BridgeNetwork) -> None:
        with enter_netns(self._namespace):
            create_bridge(self._netlink, network)

    def read_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        """Return the bytes that this node has relayed in the WireGuard mesh, by (sender, receiver)."""
        try:
            return parse_relayed_bytes(self._node_table.run(f"list set ip {TABLE} {RELAY_COUNTERS}"))
        except NftError:  # The set exists only with WireGuard.
            return {}

    def enable_ipv6(self, subnet: str = "") -> str:
        """Enable IPv6 forwarding and filtering. Return the reason if that is unsafe or fails, otherwise "".

        `subnet` is the IPv6 subnet of a new bridge, which must not overlap a host route.
        """
        if subnet:
            route = find_overlapping_route(subnet, list_routes(self._netlink, AF_INET6), ())
            if route is not None:
                return (
                    f"subnet {subnet} overlaps host route {route.destination} and would disconnect the "
                    "node. Recreate the network with a different --subnet"
                )
        with enter_netns(self._namespace):
            problem = enable_ipv6_forwarding(self._netlink)
        if problem or self._supports_ipv6_nft:
            return problem
        try:
            # Probe separately, because a rejected node table would also break IPv4.
            self._node_table.commit_commands(render_anchor_table("ip6"))
        except NftError as error:
            return f"the kernel does not support nftables for IPv6: {error}"
        self._supports_ipv6_nft = True
        return ""

    def set_mac_addresses(self, pid: int, ips: Collection[str]) -> None:
        self._interfaces.set_mac_addresses(pid, ips)

    # -- Queries ---------------------------------------------------------------------------------------------
    def find_underlay(self, local_address: str, peer_addresses: Iterable[str]) -> int:
        """Detect the uplink to the other nodes, and return the underlay MTU."""
        peers = list(peer_addresses)
        # Detection looks up the route to every peer, so it is repeated only if the result can differ.
        inputs = (
            local_address,
            peers,
            list_links(self._netlink),
            list_ipv4_addresses(self._netlink),
            read_routing_digest(self._netlink),
        )
        if inputs != self._underlay_inputs:
            self._underlay = detect_underlay(self._netlink, local_address, peers)
            self._underlay_inputs = inputs
        return self._underlay.mtu

    def has_address(self, address: str) -> bool:
        return any(local_address == address for _, local_address, _ in list_ipv4_addresses(self._netlink))

    def list_host_routes(self) -> tuple[list[Route], dict[int, str]]:
        """Return the routes of the main table, and the interface names by index."""
        return list_routes(self._netlink), {
            link.index: link.name for link in list_links(self._netlink).values()
        }

    # -- Teardown --------------------------------------------------------------------------------------------
    def clear(self, mark_base: int) -> None:
        """Remove Shoal's devices, routing rules and tables from the node's namespace. Raises OSError.

        Also cleans up the namespaces of attached containers. Task namespaces are destroyed with their tasks.
        """
        for key, ips in self._addresses.items():
            release_sandbox(*self._namespaces[key], ips)
        with enter_netns(self._namespace):
            self._devices.apply({}, recheck=True)
            with suppress(OSError):
                self._return_paths.apply({}, mark_base=mark_base, recheck=True)
        self._firewall.clear(mark_base)
        if f"table ip6 {TABLE}" in self._node_table.run("list tables"):
            self._ipv6_firewall.clear(mark_base)
        try:
            self._egress.apply({}, may_have_drifted=True)
            remove_tables(self._node_table.ruleset)
        except NftError as error:
            raise OSError(errno.EBUSY, str(error)) from error

    def remove_bridge(self, name: str) -> None:
        bridge = find_link(self._netlink, name)
        if bridge is not None:
            self._netlink.execute(delete_link(bridge.index))

    def remove_bridges(self) -> None:
        """Delete Shoal's bridges after the engine has stopped tracking them."""
        managed_bridges = [
            link
            for name, link in list_links(self._netlink).items()
            if name == GATEWAY_BRIDGE or is_network_device(name, BRIDGE_PREFIX)
        ]
        self._netlink.execute(*(delete_link(link.index) for link in managed_bridges))
