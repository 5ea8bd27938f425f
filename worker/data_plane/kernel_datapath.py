"""Kernel datapath, for nodes on which the daemon may program the kernel.

The kernel forwards packets using nftables rules, VXLAN devices and routes (`kernel`). Helper processes serve
DNS (`dns`), encrypted networks (`crypt`) and IPv6 clients of IPv4 services (`userspace`). The daemon itself
proxies only loopback connections to published ports.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import filterfalse
from math import inf
from pathlib import Path
from random import sample

from shoal_common.aio.clock import Clock
from shoal_common.aio.helper_process import HelperUnavailable
from shoal_common.aio.supervise import background, wait_first
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey, Peer
from shoal_common.api.values import Value
from shoal_common.kernel.routes import Route
from worker.data_plane.bridges import BridgeManager
from worker.data_plane.crypt.driver import EncryptionController, choose_encryption_driver
from worker.data_plane.datapath import DNS_UNAVAILABLE_PREFIX, ReconcileResult
from worker.data_plane.dns.client import DnsServerClient
from worker.data_plane.kernel.change_monitor import ChangeMonitor
from worker.data_plane.kernel.conntrack import TaskClient, find_clients, find_outgoing_port
from worker.data_plane.kernel.firewall_checker import FirewallChecker
from worker.data_plane.kernel.host_firewall import HostFirewallReport
from worker.data_plane.kernel.interfaces import remove_interfaces_by_address, route_replies
from worker.data_plane.kernel.port_reservations import PortReservations
from worker.data_plane.kernel.reconcile import NODES_UNKNOWN, KernelReconciler, KernelResult
from worker.data_plane.plan.desired import EMPTY_KERNEL_PLAN, KernelPlan, build_kernel_plan
from worker.data_plane.plan.dns_names import build_zone
from worker.data_plane.plan.egress import plan_egress
from worker.data_plane.plan.full_check import FullCheckSchedule, list_differences
from worker.data_plane.plan.host_firewall import find_restriction
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.published_ports import LOOPBACK, Port, PortConflicts, PublishedPort, SshListener
from worker.data_plane.plan.service_state import ServiceState, ServiceTracker
from worker.data_plane.problem_reporter import (
    describe_lost_address,
    describe_port_conflicts,
    describe_restricted_ports,
)
from worker.data_plane.userspace.driver import Ipv6RelayDriver
from worker.data_plane.userspace.ipv6_relay import RelayPlan
from worker.data_plane.userspace.relay import Client, Relay, Target
from worker.data_plane.web.driver import lookup_proxy_user
from worker.interfaces import BridgeNetwork

log = logging.getLogger(__name__)
_HAS_IPV6_STACK = Path("/proc/net/if_inet6").exists()
ADDRESS_GRACE = 8.0
"""Seconds before a missing address is reported, which moves tasks. It may return, or be replaced."""
EXTERNAL_CHANGE_INTERVAL = 1.0
"""Minimum seconds between checks for external nftables changes, which Docker makes for every container."""


class _PortOverview(Value, frozen=True, kw_only=True, eq=False):
    """The ports that need special handling. There can be a thousand others, so this is rebuilt only when
    `ServiceState.outlines` changes, and only their outlines are current.
    """

    outlines: object = None
    ipv6: Sequence[PublishedPort] = ()
    relayed: Sequence[PublishedPort] = ()
    primary: Sequence[PublishedPort] = ()
    sticky: Sequence[PublishedPort] = ()


def _build_overview(services: ServiceState) -> _PortOverview:
    ports = services.published
    return _PortOverview(
        outlines=services.outlines,
        ipv6=[port for port in ports if port.has_ipv6],
        relayed=[port for port in ports if port.is_relayed],
        primary=[port for port in ports if port.primaries],
        sticky=[port for port in ports if port.sticky_slots],
    )


class KernelDatapath:
    """Implements `worker.data_plane.datapath.Datapath`."""

    no_overlay_reason = ""
    can_enter_namespaces = True

    def __init__(
        self,
        *,
        node_id: Id,
        runtime: Path,
        clock: Clock,
        namespace: Path | None = None,
        resolv_conf: Path = Path("/etc/resolv.conf"),
        is_behind_nat: bool = False,
        rpc_ports: Sequence[int] = (),
        address_grace: float = ADDRESS_GRACE,
    ) -> None:
        """`namespace` is the node's network namespace, if it differs from the daemon's.

        For `is_behind_nat` and `rpc_ports`, see `DatapathChoice.create_data_plane`.
        """
        self._runtime = runtime
        self._rpc_ports = rpc_ports
        self._is_behind_nat = is_behind_nat
        self._node_id = node_id
        self._clock = clock
        self._namespace = namespace
        self._services = ServiceTracker()
        self._full_checks = FullCheckSchedule()
        self._desired = EMPTY_KERNEL_PLAN
        """The previous pass's plan. Unchanged parts are reused, so they can be detected by identity."""
        self.underlay_mtu = 1500
        self._ipv6_problem: str | None = None
        """Why IPv6 forwarding cannot be enabled; empty if it is enabled, None if it is not needed."""
        self._overview = _PortOverview()
        self._reserved: tuple[_PortOverview, frozenset[SshListener], PortConflicts] | None = None
        """The inputs and the result of the last port reservation."""
        self._relayed: tuple[object, frozenset[Port]] = None, frozenset()
        """The last result of `_relayed_ports` and its firewall report. A new reservation discards it."""
        self._relays_served_for: object = None
        self._own_address = ""
        """This node's advertised address, as of the last host refresh."""
        self._address_problem = ""
        """Set if that address is no longer assigned to the host."""
        self._address_grace = address_grace
        self._address_missing_since = inf
        self._proxy_user = 0
        self._egress_error = ""
        self._worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="data-plane")
        """All kernel calls run on this thread, because they block and switch network namespaces."""
        self._kernel: KernelReconciler | None = None
        self._ports = PortReservations(namespace)
        self._ipv6_relay = Ipv6RelayDriver(runtime, namespace)
        self._ipv6_ports = frozenset[int]()
        self._ipv6_inputs: object = None
        self._ipv6_notes: tuple[str, ...] = ()
        self._loopback_relay: Relay[Port] = Relay(namespace, self._select_loopback_targets)
        self._loopback_targets: Mapping[Port, tuple[Target, ...]] = {}
        self._firewall = HostFirewallReport()
        """Host firewall state as of the start of the last pass."""
        self._applied_firewall = self._firewall
        self._checker = FirewallChecker(namespace, clock)
        self._change_monitor: ChangeMonitor | None = None
        self._dns = DnsServerClient(
            control=runtime / "dns.sock", namespace=namespace, resolv_conf=resolv_conf
        )
        self.encryption = EncryptionController(
            choose_encryption_driver(control=runtime / "crypt.sock", namespace=namespace)
        )

    # -- lifecycle -------------------------------------------------------------------------------------------
    async def open(self) -> None:
        self._change_monitor = ChangeMonitor(self._namespace)
        await self._ipv6_relay.open()
        self._ports.ipv6_listeners = self._ipv6_relay.listeners

    async def close(self) -> None:
        """Release sockets and threads. Kernel forwarding, DNS and encryption keep running."""
        await self._dns.close()
        await self._ipv6_relay.close()
        await self.encryption.close()
        if self._change_monitor is not None:
            self._change_monitor.close()
        await asyncio.get_running_loop().run_in_executor(self._worker, self._close_kernel)
        # Release last: a canceled operation may have kept running in the thread and reserved more ports.
        self._release_ports()
        self._worker.shutdown()
        await self._checker.close()

    def _close_kernel(self) -> None:
        """Runs in the worker thread after all queued operations."""
        if self._kernel is not None:
            self._kernel.close()

    async def clear(self, mark_base: int) -> None:
        await self._dns.stop()
        await self.encryption.stop()
        await self._ipv6_relay.stop()
        self._release_ports()
        self._desired = EMPTY_KERNEL_PLAN
        await self._checker.stop()
        await self._run_in_worker(lambda kernel: kernel.clear(mark_base))

    def _release_ports(self) -> None:
        """Stop the loopback relay and release the port reservations."""
        self._loopback_relay.serve({})
        self._ports.close()
        self._reserved = None

    async def run(self) -> None:
        async with background(self._ipv6_relay.run, self._loopback_relay.run):
            await asyncio.get_running_loop().create_future()

    async def wait_for_disruption(self) -> None:
        await wait_first(
            self._dns.wait_for_exit,
            self._ipv6_relay.wait_for_exit,
            self.encryption.wait_for_exit,
            self._wait_for_external_change,
            self._checker.wait_for_report,
        )

    async def wait_for_firewall(self, *, setup_only: bool) -> bool:
        await self._checker.wait(setup_only=setup_only)
        return self._checker.report is not self._applied_firewall

    async def _wait_for_external_change(self) -> None:
        """Sleep for `EXTERNAL_CHANGE_INTERVAL`, then wait until another process has changed nftables."""
        await self._clock.sleep(EXTERNAL_CHANGE_INTERVAL)
        if self._change_monitor is None:
            return
        # The kernel also reports our own transactions.
        while await self._are_own_transactions(await self._change_monitor.wait_changed()):
            pass
        # This cannot wait: a restarting engine has flushed its table and is unresponsive until it is
        # repopulated.
        if self._desired.node_table is not None:
            self._checker.had_engine_table = await self._run_in_worker(
                lambda kernel: kernel.ensure_engine_accept_rule(self._desired.mark_base)
            )

    async def _are_own_transactions(self, transactions: frozenset[int]) -> bool:
        """Return True if this daemon committed all the transactions.

        The check runs in the worker thread, so that it includes a transaction in progress.
        """
        return bool(transactions) and await self._run_in_worker(
            lambda kernel: kernel.has_committed(transactions)
        )

    async def get_host_routes(self) -> tuple[list[Route], Mapping[int, str]]:
        return await self._run_in_worker(KernelReconciler.list_host_routes)

    async def enable_ipv6_forwarding(self, subnet: str) -> str:
        return await self._run_in_worker(lambda kernel: kernel.enable_ipv6(subnet))

    async def ensure_bridge(self, desired: BridgeNetwork) -> None:
        await self._run_in_worker(lambda kernel: kernel.create_bridge(desired))

    async def remove_bridge(self, name: str) -> None:
        await self._run_in_worker(lambda kernel: kernel.remove_bridge(name))

    async def remove_interfaces(self, pid: int, addresses: Collection[str]) -> None:
        await self._run_in_worker(lambda _: remove_interfaces_by_address(pid, addresses))

    async def route_replies(self, pid: int, address: str, gateway: str) -> None:
        await self._run_in_worker(lambda _: route_replies(pid, address, gateway))

    async def set_derived_macs(self, pid: int, addresses: Collection[str]) -> None:
        await self._run_in_worker(lambda kernel: kernel.set_mac_addresses(pid, addresses))

    async def get_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        return await self._run_in_worker(KernelReconciler.read_relayed_bytes)

    async def list_blocked(self, task_id: Id) -> list[str]:
        addresses = await self._run_in_worker(lambda kernel: kernel.list_blocked(task_id))
        return [*await self._dns.list_blocked(task_id), *addresses]

    async def find_clients(self, address: str, ports: Collection[int]) -> list[TaskClient] | None:
        # A dump can be slow, and must not hold up the worker thread.
        return await asyncio.to_thread(find_clients, self._namespace, address, ports)

    async def find_outgoing_port(self, source: tuple[str, int], destination: tuple[str, int]) -> int | None:
        return await asyncio.to_thread(find_outgoing_port, self._namespace, source, destination)

    async def wait_for_pending_connections(self) -> None:
        """Return immediately. The kernel forwards a connection's handshake, so none is ever pending."""

    def _is_restricted(self, port: int) -> bool:
        """Return True if IPv4 rules close the port to the public, or have not been inspected yet."""
        restricted = self._firewall.restricted
        return restricted is None or find_restriction(restricted, port) is not None

    async def _select_loopback_targets(
        self, port: Port, _connection: socket.socket, client: Client
    ) -> tuple[Target, ...]:
        """Return the backend nodes in random order if the client is 127.0.0.1; otherwise no targets."""
        targets = self._loopback_targets.get(port, ()) if client[0] == LOOPBACK else ()
        return tuple(sample(targets, len(targets)))

    # -- reconciliation --------------------------------------------------------------------------------------
    async def apply(
        self,
        state: NodeNetworkState,
        bridges: BridgeManager,
        *,
        data_keys: tuple[DataKey, ...] | None,
        recheck: bool,
    ) -> ReconcileResult:
        """Program the kernel, then encryption, IPv6 relays and DNS. Each step depends on earlier ones."""
        if recheck:
            # Restore bridges first, because the overlay devices are attached to them.
            await self._restore_bridges(bridges)
        gateway = bridges.gateway
        self._firewall = self._checker.take_report()
        plan, services, conflicts, result = await self._run_in_worker(
            lambda kernel: self._program(kernel, state, gateway, recheck=recheck)
        )
        self._checker.request(result.traffic, recheck=recheck)
        encryption_errors = await self.encryption.apply(plan.encryption, data_keys, recheck=recheck)
        self._serve_loopback(plan)
        await self._serve_ipv6(state, recheck=recheck)
        # Update DNS after the kernel, so that names never resolve to unprogrammed VIPs.
        programmed = frozenset(plan.sandboxes.keys() - result.sandbox_errors.keys())
        dns_problems = await self._update_dns(state, services, bridges, programmed=programmed)
        if plan.node is not None and (
            plan.node.dns_port != self._dns.port or plan.node.ipv6_relayed_ports != self._relayed_ports(state)
        ):
            # Reprogram the rules: the DNS server changed ports after a conflict, or the IPv6 relay
            # has bound a port.
            plan, services, conflicts, result = await self._run_in_worker(
                lambda kernel: self._program(kernel, state, gateway, recheck=False)
            )
        self._applied_firewall = self._firewall
        host_problems = tuple(
            filter(
                None,
                (
                    self._address_problem,
                    self._ipv6_problem,
                    self._ipv6_relay.problem,
                    result.forwarding_error,
                    self._egress_error,
                ),
            )
        )
        port_problems = describe_port_conflicts(services, conflicts)
        return ReconcileResult(
            complete=result.is_complete and not encryption_errors,
            network_errors={**result.tunnel_errors, **encryption_errors},
            task_errors=result.sandbox_errors,
            egress_error=self._egress_error
            or next((text for text in dns_problems if text.startswith(DNS_UNAVAILABLE_PREFIX)), ""),
            other_errors=(result.node_error,) if result.node_error not in ("", NODES_UNKNOWN) else (),
            host_problems=(
                *host_problems,
                *self._firewall.problems,
                *self._ipv6_notes,
                *port_problems,
                *dns_problems,
                *self.encryption.problems,
            ),
            firewalled=self._firewall.firewalled or bool(result.forwarding_error),
            services=None if result.node_error else services,
            affinity_slots={
                port.port: port.sticky_slots
                for sticky in self._overview.sticky
                for port in services.list_ports((sticky.protocol, sticky.port))
                if port.sticky_slots
            },
        )

    async def _serve_ipv6(self, state: NodeNetworkState, *, recheck: bool) -> None:
        """Give the relay its ports. Until the firewall is checked, the previous daemon's verdicts apply."""
        local_peer = state.view.peers.get(self._node_id)
        has_address = bool(local_peer and local_peer.ipv6)
        ports, restricted = self._ipv6_ports, self._firewall.restricted
        if not recheck and self._ipv6_inputs == (ports, restricted, has_address):
            return
        public = None if restricted is None else frozenset(filterfalse(self._is_restricted, ports))
        await self._ipv6_relay.apply(
            RelayPlan(ports=ports, public=public), has_address=has_address, recheck=recheck
        )
        self._ipv6_inputs = ports, restricted, has_address
        self._ports.ipv6_listeners = self._ipv6_relay.listeners
        self._relayed = None, frozenset()
        self._ipv6_notes = describe_restricted_ports(ports, restricted or ()) if has_address else ()

    def _serve_loopback(self, plan: KernelPlan) -> None:
        """Relay the connections that the kernel cannot NAT: those from 127.0.0.1 to other nodes."""
        if self._relays_served_for is not self._reserved:
            self._relays_served_for = self._reserved
            self._loopback_targets = {
                port.key: tuple(
                    Target(address, port.port, primary=port.find_primary(address))
                    for address in sorted(port.non_mesh_nodes)
                )
                for port in self._overview.relayed
            }
            self._loopback_relay.serve(self._ports.loopback_listeners)
        self._loopback_relay.reset_stale(self._overview.primary, plan.lost.ports)

    async def _restore_bridges(self, bridges: BridgeManager) -> None:
        """Recreate bridge interfaces that were deleted externally."""
        networks = bridges.addressed_networks  # the event loop changes them while the worker thread runs
        try:
            for network in await self._run_in_worker(lambda kernel: kernel.find_missing_bridges(networks)):
                if await bridges.restore(network):
                    log.warning(
                        "data plane: recreated bridge %s, which was removed externally", network.bridge
                    )
        except OSError as error:
            log.warning("data plane: %s", error)

    def _program(
        self,
        kernel: KernelReconciler,
        state: NodeNetworkState,
        gateway: BridgeNetwork | None,
        *,
        recheck: bool,
    ) -> tuple[KernelPlan, ServiceState, PortConflicts, KernelResult]:
        """Compute the desired state and program the kernel. Runs in the worker thread."""
        local_peer = state.view.peers.get(self._node_id)
        # HAProxy may have been installed, the address lost or the route changed since the last refresh.
        if recheck or (local_peer is not None and local_peer.addr != self._own_address):
            self._refresh_host_info(kernel, state, local_peer)
        services = self._services.update(state, local_peer)
        if self._overview.outlines is not services.outlines:
            self._overview = _build_overview(services)
        if recheck or self._ipv6_problem is None:
            self._sync_ipv6_forwarding(kernel, state)
        # Reserve ports before the rules route to them, and listen only afterwards.
        reserved, self._reserved = self._reserved, None
        is_reserving = recheck or reserved is None or reserved[:2] != (self._overview, state.ssh_listeners)
        if reserved is None or is_reserving:
            conflicts = self._ports.apply(services.published, state.ssh_listeners, recheck=recheck)
            reserved = self._overview, state.ssh_listeners, conflicts
            self._relayed = None, frozenset()
        conflicts = reserved[2]
        build_plan = partial(
            build_kernel_plan,
            state,
            node_id=self._node_id,
            underlay_mtu=self.underlay_mtu,
            is_behind_nat=self._is_behind_nat,
            gateway=gateway,
            conflicts=conflicts,
            proxy_uid=self._proxy_user,
            dns_port=self._dns.port,
            ipv6_relayed_ports=self._relayed_ports(state),
            has_ipv6_stack=_HAS_IPV6_STACK,
        )
        plan = build_plan(services, previous=self._desired)
        if self._full_checks.claim(state, self._clock.monotonic(), recheck=recheck):
            tracker = ServiceTracker()
            full = build_plan(tracker.update(state, local_peer))
            if differences := list_differences(plan, full):
                log.warning("data plane: the full computation corrected the %s", ", ".join(differences))
                self._services, self._desired = tracker, full
                # Start over, because the port reservations also depend on the services.
                return self._program(kernel, state, gateway, recheck=recheck)
        self._desired = plan
        task_namespaces = {task.task_id: (task.pid, task.namespace) for task in state.tasks.values()}
        result = kernel.apply(plan, task_namespaces, recheck=recheck)
        if error := kernel.apply_egress(plan_egress(state)):
            error = f"cannot enforce egress lists on this node: {error}"
        self._egress_error = error
        if is_reserving:
            self._ports.listen()
            self._ipv6_ports = self._ports.list_ipv6_ports()
            self._relayed = None, frozenset()
        self._reserved = reserved
        return plan, services, conflicts, result

    def _refresh_host_info(
        self, kernel: KernelReconciler, state: NodeNetworkState, local_peer: Peer | None
    ) -> None:
        """Refresh the underlay MTU, the status of the advertised address and the proxy's UID."""
        peer_addresses = [peer.addr for peer in state.view.peers.values() if peer.node_id != self._node_id]
        self._own_address = "" if local_peer is None else local_peer.addr
        self.underlay_mtu = kernel.find_underlay(self._own_address, peer_addresses)
        self._address_problem = ""
        if local_peer is not None and not self._is_behind_nat and not kernel.has_address(local_peer.addr):
            self._address_missing_since = min(self._address_missing_since, now := self._clock.monotonic())
            if now - self._address_missing_since >= self._address_grace:
                self._address_problem = describe_lost_address(local_peer.addr)
        else:
            self._address_missing_since = inf
        self._proxy_user, _ = lookup_proxy_user()

    def _uses_ipv6(self, state: NodeNetworkState) -> bool:
        """Return True if local tasks or the backends of published ports use IPv6."""
        return bool(self._overview.ipv6) or any(network.ipv6_subnet for network in state.networks.values())

    def _sync_ipv6_forwarding(self, kernel: KernelReconciler, state: NodeNetworkState) -> None:
        """Enable IPv6 forwarding if tasks need it."""
        if not self._uses_ipv6(state):
            self._ipv6_problem = None
            return
        problem = kernel.enable_ipv6()
        self._ipv6_problem = ""
        if problem:
            self._ipv6_problem = (
                f"published ports cannot preserve IPv6 client addresses on this node: {problem}"
            )

    def _relayed_ports(self, state: NodeNetworkState) -> frozenset[Port] | None:
        """Return the ports whose IPv6 connections need the relay, or None for all ports.

        An IPv4 firewall rule may restrict a port. The kernel does not apply that rule to IPv6, but the relay
        does.
        """
        if self._ipv6_problem != "" or not self._uses_ipv6(state):
            return None
        if self._relayed[0] is self._firewall:
            return self._relayed[1]
        relayed = (
            port.key
            for port in self._overview.ipv6
            if self._is_restricted(port.port) or not self._ports.can_serve_ipv6(port)
        )
        self._relayed = self._firewall, frozenset(relayed)
        return self._relayed[1]

    async def _update_dns(
        self,
        state: NodeNetworkState,
        services: ServiceState,
        bridges: BridgeManager,
        *,
        programmed: frozenset[Id],
    ) -> tuple[str, ...]:
        """Send the zone to the DNS server, unless the node has no tasks yet. Return any DNS problems."""
        if not state.tasks and not bridges.gateways:
            return ()
        zone = build_zone(state, services, gateways=bridges.gateways, programmed=programmed)
        try:
            return tuple((await self._dns.update(zone)).values())
        except HelperUnavailable as error:
            return (f"{DNS_UNAVAILABLE_PREFIX}{error}",)

    async def _run_in_worker[T](self, operation: Callable[[KernelReconciler], T]) -> T:
        """Run `operation` in the worker thread, creating the `KernelReconciler` on first use."""

        def run_operation() -> T:
            if self._kernel is None:
                self._kernel = KernelReconciler(
                    self._namespace,
                    rpc_ports=self._rpc_ports,
                    runtime=self._runtime,
                )
                self._checker.own_port_id = self._kernel.port_id
                if self._change_monitor is not None:
                    self._change_monitor.ignore_sender(self._kernel.port_id)
            return operation(self._kernel)

        return await asyncio.get_running_loop().run_in_executor(self._worker, run_operation)
