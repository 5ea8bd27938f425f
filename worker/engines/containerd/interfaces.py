"""Netlink operations for bridges, container network namespaces and veth pairs.

All calls block, for one or two milliseconds per container.
"""

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path

from shoal_common.kernel import netns
from shoal_common.kernel.netlink import Netlink, NetlinkRequest
from shoal_common.kernel.rtnetlink import (
    MAIN_TABLE,
    add_address,
    add_bridge,
    add_default_route,
    add_veth,
    delete_link,
    keep_hardware_address,
    list_links,
    list_routes,
    set_bridge_port,
    set_link,
)
from worker.engines.containerd.network_plan import ContainerInterface, find_default_route_interface
from worker.interfaces import BridgeNetwork, EngineError

_LOOPBACK_INDEX = 1
"""The same in every network namespace."""
_IPV6_METRIC = 1024
"""The kernel's default metric for IPv6 routes, where 0 is not the highest priority."""
_DEFAULT_ROUTE = "0.0.0.0/0"


@contextmanager
def _open_netlink() -> Iterator[Netlink]:
    """Open a netlink socket in this thread's namespace. An OSError in the block becomes an EngineError."""
    try:
        with closing(Netlink()) as netlink:
            yield netlink
    except OSError as error:
        raise EngineError(f"cannot create the network: {error}") from error


def list_routed_subnets() -> Sequence[str]:
    """Return the destinations in the host's routing table, excluding the default route."""
    with _open_netlink() as netlink:
        return [route.destination for route in list_routes(netlink) if route.destination != _DEFAULT_ROUTE]


def interface_exists(interface: str) -> bool:
    """Return True if the interface exists.

    Avoids /sys, which reflects the network namespace in which it was mounted.
    """
    try:
        return bool(socket.if_nametoindex(interface))
    except OSError:
        return False


def enable_route_localnet(bridge: str) -> None:
    """Allow host processes to reach the bridge's containers from 127.0.0.1."""
    # By default, the kernel drops loopback-addressed packets on other interfaces.
    Path(f"/proc/sys/net/ipv4/conf/{bridge}/route_localnet").write_text("1")


def create_bridge(network: BridgeNetwork) -> None:
    """Create a bridge with its gateway address."""
    with _open_netlink() as netlink:
        netlink.execute(add_bridge(network.bridge))
        bridge = list_links(netlink)[network.bridge]
        index = bridge.index
        requests = [
            keep_hardware_address(bridge),
            add_address(index, network.gateway, _prefix_length(network)),
            set_link(index, mtu=network.mtu or None),
        ]
        if network.ipv6_subnet:
            requests.append(add_address(index, network.ipv6_gateway, _ipv6_prefix_length(network)))
        netlink.execute(*requests)


def delete_bridge(name: str) -> None:
    """Delete a bridge if it exists."""
    if interface_exists(name):
        with _open_netlink() as netlink:
            netlink.execute(delete_link(socket.if_nametoindex(name)))


def delete_veths(prefix: str) -> None:
    """Delete the veth pairs whose host-side name starts with `prefix`."""
    indexes = [index for index, name in socket.if_nameindex() if name.startswith(prefix)]
    if indexes:
        with _open_netlink() as netlink:
            netlink.execute(*map(delete_link, indexes))


def connect_namespace(name: str, interfaces: Sequence[ContainerInterface], *, create_namespace: bool) -> None:
    """Create and configure interfaces in the named network namespace. Raises EngineError."""
    with _open_netlink() as host_netlink:
        if create_namespace:
            netns.create_netns(name)
        _create_veths(host_netlink, netns.NETNS_DIR / name, interfaces)
        # A netlink socket is bound to the namespace in which it was opened.
        with netns.enter_netns(netns.NETNS_DIR / name), closing(Netlink()) as container_netlink:
            _configure_interfaces(container_netlink, interfaces)


def _create_veths(netlink: Netlink, path: Path, interfaces: Sequence[ContainerInterface]) -> None:
    """Create veth pairs with one end on the bridge and the other in the namespace."""
    namespace = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        netlink.execute(*(_build_veth_request(interface, namespace) for interface in interfaces))
    finally:
        os.close(namespace)
    # A bridge does not forward between isolated ports.
    isolated = [
        socket.if_nametoindex(interface.host_ifname) for interface in interfaces if interface.network.isolated
    ]
    netlink.execute(*(set_bridge_port(index, hairpin=False, isolated=True) for index in isolated))


def _build_veth_request(interface: ContainerInterface, namespace: int) -> NetlinkRequest:
    master, mtu = socket.if_nametoindex(interface.network.bridge), interface.network.mtu
    return add_veth(
        interface.host_ifname,
        master=master,
        mtu=mtu,
        peer=interface.name,
        peer_mac=interface.mac,
        namespace_fd=namespace,
    )


def _configure_interfaces(netlink: Netlink, interfaces: Sequence[ContainerInterface]) -> None:
    """Set addresses and the default route inside the namespace."""
    # Loopback starts out down in a new namespace.
    requests = [set_link(_LOOPBACK_INDEX)]
    for interface in interfaces:
        index = socket.if_nametoindex(interface.name)
        requests += [
            add_address(index, interface.address, _prefix_length(interface.network)),
            set_link(index),
        ]
        if interface.ipv6:
            requests.append(add_address(index, interface.ipv6, _ipv6_prefix_length(interface.network)))
    if (
        default := find_default_route_interface(interfaces)
    ) is not None:  # networks joined later get a higher metric, so the existing route keeps priority
        index = socket.if_nametoindex(default.name)
        requests.append(
            add_default_route(MAIN_TABLE, gateway=default.network.gateway, device=index, metric=default.index)
        )
    ipv6_default = find_default_route_interface([interface for interface in interfaces if interface.ipv6])
    if ipv6_default is not None:
        index, gateway = socket.if_nametoindex(ipv6_default.name), ipv6_default.network.ipv6_gateway
        metric = _IPV6_METRIC + ipv6_default.index
        requests.append(add_default_route(MAIN_TABLE, gateway=gateway, device=index, metric=metric))
    netlink.execute(*requests)


def _prefix_length(network: BridgeNetwork) -> int:
    return IPv4Network(network.subnet).prefixlen


def _ipv6_prefix_length(network: BridgeNetwork) -> int:
    return IPv6Network(network.ipv6_subnet).prefixlen
