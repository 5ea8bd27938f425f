"""Reconciles the node's tunnel devices and interface settings with the plan, and detects the underlay.

A recheck reads the actual state back from the kernel, so one code path recovers from a deleted device, a
deleted entry and a daemon that was killed mid-update. Blocking; runs on the worker thread.
"""

import errno
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from socket import AF_INET6
from typing import NamedTuple

from msgspec.structs import replace

from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.kernel.netlink import Netlink, NetlinkError
from shoal_common.kernel.routes import find_overlapping_route
from shoal_common.kernel.rtnetlink import (
    Link,
    add_address,
    add_vxlan,
    delete_link,
    find_autoconfigured_links,
    find_link,
    get_link,
    list_ipv4_addresses,
    list_links,
    list_routes,
    lookup_route,
    set_bridge_port,
    set_link,
    set_vxlan_local,
    unpin_bridge_mac,
)
from worker.data_plane.kernel import tap
from worker.data_plane.kernel.change_monitor import NeighborWatch
from worker.data_plane.kernel.forwarding import ForwardingEntries
from worker.data_plane.plan.desired import Tunnel
from worker.data_plane.plan.object_names import (
    BRIDGE_PREFIX,
    ENCRYPTED_PREFIX,
    GATEWAY_BRIDGE,
    ROUTING_MESH_DEVICE,
    VXLAN_PREFIX,
    WIREGUARD_DEVICE,
    derive_mac,
    is_network_device,
)

log = logging.getLogger(__name__)
_IPV4_CONF, _IPV6_CONF = Path("/proc/sys/net/ipv4/conf"), Path("/proc/sys/net/ipv6/conf")
_ROUTING_MESH_IPV6_PREFIX = 96
"""The low 32 bits of a routing mesh IPv6 address are the node's IPv4 mesh address."""
_DEFAULT_ROUTE_PROBE = "192.0.2.1"
"""An unused address, so a route lookup returns the default route."""
_BRIDGE_SYSCTLS = Path("/proc/sys/net/bridge")


class TunnelDevices:
    """Reconciles VXLAN and TAP devices, and their entries."""

    def __init__(self, netlink: Netlink, watch: NeighborWatch | None = None) -> None:
        self._netlink = netlink
        self._entries = ForwardingEntries(netlink, watch)
        self._applied: Mapping[str, Tunnel] | None = None
        self._indexes: Mapping[str, int] = {}
        """The interface indexes of the applied devices that have entries, by name."""

    def apply(self, tunnels: Mapping[str, Tunnel], *, recheck: bool) -> dict[str, str]:
        """Reconcile the devices. Return error messages, keyed by `Tunnel.key`."""
        if not recheck and self._try_sync_only_entries(tunnels):
            return {}
        # After a failure, retry on the next pass even if the plan is unchanged.
        self._applied = None
        existing_links = list_links(self._netlink)
        unused = [
            link for name, link in existing_links.items() if _is_managed_device(name) and name not in tunnels
        ]
        self._netlink.execute(*(delete_link(link.index) for link in unused))

        problems = {}
        for tunnel in tunnels.values():
            problem = capture_os_error(partial(self._sync_device, tunnel, existing_links))
            if problem:
                problems[tunnel.key] = problem

        # Look the devices up again, because some may be new. Encrypted devices need no entries, because
        # the encryption helper forwards their frames.
        by_index = {
            link.index: tunnel
            for name, tunnel in tunnels.items()
            if not tunnel.encrypted and (link := find_link(self._netlink, name)) is not None
        }
        self._entries.refresh(by_index, recheck=recheck)
        for index, tunnel in by_index.items():
            problem = capture_os_error(partial(self._entries.apply, index, tunnel.entries))
            if problem:
                problems.setdefault(tunnel.key, problem)
        self._applied = None if problems else tunnels
        self._indexes = {tunnel.device: index for index, tunnel in by_index.items()}
        return problems

    def _try_sync_only_entries(self, tunnels: Mapping[str, Tunnel]) -> bool:
        """Handle the most common change, a remote task or node, without listing the host's interfaces."""
        if self._applied is None or _strip_entries(self._applied) != _strip_entries(tunnels):
            return False
        try:
            for name, index in self._indexes.items():
                self._entries.apply(index, tunnels[name].entries)
        except OSError:  # A device may have been deleted.
            return False
        self._applied = tunnels
        return True

    def _sync_device(self, tunnel: Tunnel, existing_links: Mapping[str, Link]) -> None:
        """Reconcile one device, recreating it if an immutable attribute differs. Raises OSError."""
        bridge = existing_links.get(tunnel.bridge)
        if tunnel.bridge and bridge is None:
            raise NetlinkError(errno.ENODEV, f"cannot find engine bridge {tunnel.bridge}")
        link = existing_links.get(tunnel.device)
        if link is not None and self._should_recreate(link, tunnel):
            self._netlink.execute(delete_link(link.index))
            link = None
        if link is None:
            self._check_route_overlap(tunnel)
            link = self._create_device(tunnel)
        if not tunnel.encrypted and link.local != tunnel.local:
            self._netlink.execute(set_vxlan_local(link.index, tunnel.local))
        # The routing mesh device is not attached to a bridge.
        master = 0 if bridge is None else bridge.index
        if (link.master, link.mtu, link.up) != (master, tunnel.mtu, True):
            self._netlink.execute(set_link(link.index, master=master, mtu=tunnel.mtu))
        if tunnel.address:
            self._netlink.execute(add_address(link.index, tunnel.address, tunnel.prefix))
            if tunnel.ipv6_subnet:
                ipv6_address = derive_ipv6(tunnel.ipv6_subnet, tunnel.address)
                self._netlink.execute(add_address(link.index, ipv6_address, _ROUTING_MESH_IPV6_PREFIX))
        _set_reply_sysctls(tunnel.bridge or tunnel.device)

    def _should_recreate(self, link: Link, tunnel: Tunnel) -> bool:
        current, desired = (link.vni, link.port), (tunnel.vni, tunnel.port)
        # The kernel can change a VXLAN device's local address, but cannot add or remove it.
        local_mode_changed = bool(link.local) is not bool(tunnel.local)
        if not tunnel.encrypted and (current != desired or local_mode_changed):
            return True
        if not tunnel.address:
            return False
        # A recovered cluster may renumber its nodes. The MAC address also encodes the node number.
        current_addresses = {
            address for index, address, _ in list_ipv4_addresses(self._netlink) if index == link.index
        }
        return bool(current_addresses - {tunnel.address})

    def _check_route_overlap(self, tunnel: Tunnel) -> None:
        """Raise OSError if the routing mesh subnet overlaps a host route.

        Overlay subnets are checked earlier, before their bridge is created.
        """
        if not tunnel.address:
            return
        subnet = f"{tunnel.address}/{tunnel.prefix}"
        route = find_overlapping_route(subnet, list_routes(self._netlink), ())
        if route is None:
            return
        cause = f"routing mesh subnet {subnet} overlaps host route {route.destination}"
        hint = (
            "published ports can reach only local tasks. Change the route or the swarm's --default-addr-pool"
        )
        raise OSError(errno.EADDRNOTAVAIL, f"{cause}: {hint}")

    def _create_device(self, tunnel: Tunnel) -> Link:
        if tunnel.encrypted:
            tap.create_persistent(tunnel.device)
            return get_link(self._netlink, tunnel.device)
        mac = derive_mac(tunnel.address) if tunnel.address else ""
        self._netlink.execute(
            add_vxlan(
                tunnel.device, vni=tunnel.vni, local=tunnel.local, port=tunnel.port, mtu=tunnel.mtu, mac=mac
            )
        )
        return get_link(self._netlink, tunnel.device)


def forget_encrypted_remotes(netlink: Netlink, tunnels: Iterable[Tunnel], addresses: Collection[str]) -> None:
    """Make the bridges forget that these local addresses were behind an encrypted tunnel.

    `ForwardingEntries` does so for VXLAN when an address is released. That would be too early here: the
    encryption helper learns of it later, and the bridge relearns the address from the helper's ARP replies.
    """
    for tunnel in tunnels if addresses else ():
        with suppress(OSError):  # The device was detached, which also deleted its entries.
            if tunnel.encrypted and (link := find_link(netlink, tunnel.device)) is not None:
                netlink.execute(*(unpin_bridge_mac(link.index, derive_mac(address)) for address in addresses))


def _strip_entries(tunnels: Mapping[str, Tunnel]) -> dict[str, Tunnel]:
    return {name: replace(tunnel, entries={}) for name, tunnel in tunnels.items()}


def _is_managed_device(name: str) -> bool:
    return name == ROUTING_MESH_DEVICE or is_network_device(name, VXLAN_PREFIX, ENCRYPTED_PREFIX)


def capture_os_error(action: Callable[[], None]) -> str:
    """Run `action`. Return the message of any OSError, or "", so that the caller can continue."""
    try:
        action()
    except OSError as error:
        return error.strerror or str(error)
    return ""


# -- Interface settings --------------------------------------------------------------------------------------
def _set_reply_sysctls(interface: str) -> None:
    """Let an interface accept replies to 127.0.0.1, and replies routed through another task network."""
    # The `c_raw` chain drops the spoofed packets that this setting would admit.
    (_IPV4_CONF / interface / "route_localnet").write_text("1")
    # Strict reverse path filtering would drop asymmetric replies. Loose mode (2) overrides a host-wide 1.
    (_IPV4_CONF / interface / "rp_filter").write_text("2")


def configure_gateway_bridge(name: str) -> None:
    """Apply `_set_reply_sysctls` to the local gateway bridge, if it exists."""
    if (_IPV4_CONF / name).exists():
        _set_reply_sysctls(name)


def disable_bridge_ipv6(bridges: Iterable[str]) -> None:
    """Disable IPv6 on the host side of these bridges.

    Their rules cover only IPv4, and not every engine disables IPv6 in its containers.
    """
    for name in bridges:
        sysctl = _IPV6_CONF / name / "disable_ipv6"
        if sysctl.exists() and sysctl.read_text().strip() != "1":
            sysctl.write_text("1")


def is_bridge_netfilter_enabled(ip: str = "ip") -> bool:
    """Return True if bridged frames traverse iptables, or ip6tables if `ip` is `ip6`."""
    sysctl = _BRIDGE_SYSCTLS / f"bridge-nf-call-{ip}tables"
    return sysctl.exists() and sysctl.read_text().strip() == "1"


def configure_bridge_ports(netlink: Netlink) -> None:
    """Set hairpin mode and port isolation on the container ports of Shoal's bridges.

    With bridge-nf-call-iptables on, a DNATed frame stays on its bridge, so a task needs hairpin mode to reach
    its own published port. With it off, netfilter does not see frames within the gateway bridge, so port
    isolation separates the tasks on that bridge.
    """
    existing_links = list_links(netlink)
    names = {link.index: name for name, link in existing_links.items()}
    has_filter = is_bridge_netfilter_enabled()
    for link in existing_links.values():
        bridge = names.get(link.master, "")
        if link.kind != "veth" or not (bridge.startswith(BRIDGE_PREFIX) or bridge == GATEWAY_BRIDGE):
            continue
        isolated = bridge == GATEWAY_BRIDGE and not has_filter
        if (link.hairpin, link.isolated) != (True, isolated):
            netlink.execute(set_bridge_port(link.index, hairpin=True, isolated=isolated))


# -- Underlay network ----------------------------------------------------------------------------------------
class Underlay(NamedTuple):
    """The network path to the other nodes."""

    mtu: int
    """The smallest MTU of the routes to the other nodes."""
    uplink: str
    """The interface that routes to the most nodes. With WireGuard, the external interface."""
    wireguard_device: str = ""
    """The WireGuard device, if the nodes are reached through it."""

    @property
    def device(self) -> str:
        """The interface that receives packets from other nodes."""
        return self.wireguard_device or self.uplink


def detect_underlay(netlink: Netlink, local_address: str, peer_addresses: Iterable[str]) -> Underlay:
    """Detect the interface and MTU used to reach the other nodes.

    `local_address` is this node's address, which need not be on the egress interface. Without peers, use the
    interface that has this address. If that interface is `lo` or does not exist, use the default route.
    """
    by_index = {link.index: link for link in list_links(netlink).values()}
    index_by_address = {address: index for index, address, _ in list_ipv4_addresses(netlink)}
    # Behind one-to-one NAT, the advertised address is not on any interface.
    source = local_address if local_address in index_by_address else ""
    lookups = [lookup_route(netlink, address, source=source) for address in peer_addresses]
    resolved = [lookup for lookup in lookups if lookup is not None and lookup.device in by_index]
    if not resolved:
        link = by_index.get(index_by_address.get(local_address, 0))
        # BGP hosts assign their address to lo, whose MTU is irrelevant.
        if link is not None and link.name != "lo":
            return _resolve_wireguard_uplink(netlink, by_index, Underlay(link.mtu, link.name))
        default_route = lookup_route(netlink, _DEFAULT_ROUTE_PROBE, source=source)
        if default_route is None or default_route.device not in by_index:
            return Underlay(_min_host_mtu(by_index.values()), "")
        resolved = [default_route]
    most_used, _ = Counter(lookup.device for lookup in resolved).most_common(1)[0]
    mtu = min(lookup.mtu or by_index[lookup.device].mtu for lookup in resolved)
    return _resolve_wireguard_uplink(netlink, by_index, Underlay(mtu, by_index[most_used].name))


def _resolve_wireguard_uplink(netlink: Netlink, by_index: Mapping[int, Link], underlay: Underlay) -> Underlay:
    """If the uplink is the WireGuard device, replace it with the external interface that clients use."""
    if underlay.uplink != WIREGUARD_DEVICE:
        return underlay
    lookup = lookup_route(netlink, _DEFAULT_ROUTE_PROBE)
    # With WireGuard, the external network may be IPv6-only.
    ipv6_default_devices = (
        route.device for route in list_routes(netlink, AF_INET6) if route.destination == "::/0"
    )
    index = next(ipv6_default_devices, 0) if lookup is None else lookup.device
    return Underlay(underlay.mtu, by_index[index].name if index in by_index else "", WIREGUARD_DEVICE)


def _min_host_mtu(existing_links: Iterable[Link]) -> int:
    """Return the smallest MTU among the host interfaces that are up, excluding `lo` and Shoal's devices."""
    managed_prefixes = (
        BRIDGE_PREFIX,
        VXLAN_PREFIX,
        ENCRYPTED_PREFIX,
        GATEWAY_BRIDGE,
        ROUTING_MESH_DEVICE,
        WIREGUARD_DEVICE,
    )
    host_links = [
        link for link in existing_links if link.name != "lo" and not link.name.startswith(managed_prefixes)
    ]
    return min((link.mtu for link in host_links if link.up), default=1500)


def enable_ipv4_forwarding() -> str:
    """Enable net.ipv4.ip_forward, the only host-wide IPv4 setting changed. Return an error message, or ""."""
    sysctl = Path("/proc/sys/net/ipv4/ip_forward")
    # Most engines enable forwarding. Docker 29 with the nftables backend does not.
    if sysctl.read_text().strip() != "0":
        return ""
    try:
        sysctl.write_text("1")
    except OSError as error:
        return (
            f"tasks are unreachable: cannot enable net.ipv4.ip_forward ({error.strerror}). Set it to 1 on "
            "this host"
        )
    log.warning(
        "enabled net.ipv4.ip_forward: this host now forwards packets between its interfaces, subject to "
        "its firewall rules"
    )
    return ""


def enable_ipv6_forwarding(netlink: Netlink) -> str:
    """Enable IPv6 forwarding. Return the reason if that is unsafe or fails, otherwise "".

    A forwarding host ignores router advertisements (RFC 4861) unless accept_ra is 2, so it would lose its
    autoconfigured address and default route.
    """
    sysctl = _IPV6_CONF / "all" / "forwarding"
    if not sysctl.exists():
        return "IPv6 is disabled in the host kernel (ipv6.disable=1)"
    if sysctl.read_text().strip() != "0":
        return ""
    autoconfigured = find_autoconfigured_links(netlink)
    for name, link in list_links(netlink).items():
        accept_ra = _IPV6_CONF / name / "accept_ra"
        if link.index in autoconfigured and accept_ra.exists() and accept_ra.read_text().strip() == "1":
            # sysctl keys escape a dot in an interface name as a slash.
            setting = f"net.ipv6.conf.{name.replace('.', '/')}.accept_ra=2"
            return (
                "IPv6 forwarding would cause the host to lose its autoconfigured (SLAAC) address on "
                f"{name}. Run `sysctl -w {setting}` on the host, and persist the setting in /etc/sysctl.d/"
            )
    try:
        sysctl.write_text("1")
    except OSError as error:
        return f"failed to enable IPv6 forwarding ({error.strerror}). Set net.ipv6.conf.all.forwarding to 1"
    log.warning(
        "enabled net.ipv6.conf.all.forwarding: this host now forwards IPv6 packets between its interfaces, "
        "subject to its firewall rules"
    )
    return ""
