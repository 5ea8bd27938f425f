"""Repair of engine bridges that another process deleted while tasks were running.

Recreates the bridge and reattaches the containers' veth interfaces. The engine recreates a missing bridge
only at startup and does not reattach running containers, so traffic to their tasks would be blackholed.
Blocking; runs on the worker thread.
"""

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Network
from pathlib import Path

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import get_netns_path
from shoal_common.kernel.rtnetlink import (
    Link,
    add_address,
    add_bridge,
    find_link,
    get_link,
    keep_hardware_address,
    list_ipv4_addresses,
    list_links,
    set_hardware_address,
    set_link,
)
from worker.data_plane.plan.object_names import BRIDGE_PREFIX, GATEWAY_BRIDGE
from worker.interfaces import BridgeNetwork

_IPV4_CONF = Path("/proc/sys/net/ipv4/conf")

log = logging.getLogger(__name__)


def find_missing_bridges(netlink: Netlink, bridges: Iterable[BridgeNetwork]) -> list[BridgeNetwork]:
    """Return the networks whose bridge interface does not exist."""
    return [network for network in bridges if find_link(netlink, network.bridge) is None]


def create_bridge(netlink: Netlink, network: BridgeNetwork) -> None:
    """Create a missing bridge with the engine's name, address and MTU.

    The engine's firewall rules refer to the bridge by name.
    """
    if find_link(netlink, network.bridge) is not None:
        return
    netlink.execute(add_bridge(network.bridge))
    link = get_link(netlink, network.bridge)
    netlink.execute(
        keep_hardware_address(link),
        add_address(link.index, network.gateway, IPv4Network(network.subnet).prefixlen),
        set_link(link.index, mtu=network.mtu or None),
    )
    if network.ipv6_subnet:
        prefix = IPv6Network(network.ipv6_subnet).prefixlen
        netlink.execute(add_address(link.index, network.ipv6_gateway, prefix))


class VethReattacher:
    """Reattaches host-side veth interfaces that have lost their bridge."""

    def __init__(self, netlink: Netlink) -> None:
        self._netlink = netlink
        self._last_miss: tuple[Collection[int], Collection[int]] = (), ()
        """The detached veths and PIDs of the last scan that found no match. Hosts can have unrelated detached
        veths, and scanning namespaces is slow.
        """

    def reattach(self, pids: Collection[int], uplink: str) -> None:
        """Reattach each detached veth whose peer is in the namespace of one of `pids`.

        The container's address determines the bridge. The `uplink` is a veth if the host is a container.
        """
        links_by_name = list_links(self._netlink)
        detached = {
            link.index: link
            for link in links_by_name.values()
            if link.kind == "veth" and not link.master and link.name != uplink
        }
        if not detached or self._last_miss == (detached.keys(), set(pids)):
            return
        bridges = {
            link.index: name
            for name, link in links_by_name.items()
            if name.startswith(BRIDGE_PREFIX) or name == GATEWAY_BRIDGE
        }
        subnets = {
            IPv4Interface(f"{address}/{prefix}").network: index
            for index, address, prefix in list_ipv4_addresses(self._netlink)
            if index in bridges
        }
        bridge_by_veth: dict[int, int] = {}
        for pid in pids:
            with suppress(OSError):  # The process has exited.
                bridge_by_veth.update(_find_veth_bridges(pid, detached, subnets))
        if bridge_by_veth:
            self._last_miss = ((), ())
        else:
            self._last_miss = (detached.keys(), set(pids))
        self._attach(
            {veth: bridge for veth, bridge in bridge_by_veth.items() if bridge}, bridges, links_by_name
        )

    def _attach(
        self, bridge_by_veth: Mapping[int, int], names: Mapping[int, str], links_by_name: Mapping[str, Link]
    ) -> None:
        self._netlink.execute(*(set_link(veth, master=bridge) for veth, bridge in bridge_by_veth.items()))
        for bridge in set(bridge_by_veth.values()):
            name = names[bridge]
            # Containers have cached the bridge's old MAC address, so send a gratuitous ARP.
            (_IPV4_CONF / name / "arp_notify").write_text("1")
            self._netlink.execute(set_hardware_address(bridge, links_by_name[name].mac))
            log.warning("data plane: reattached disconnected tasks to bridge %s", name)


def _find_veth_bridges(
    pid: int, detached: Mapping[int, Link], subnets: Mapping[IPv4Network, int]
) -> Iterator[tuple[int, int]]:
    """Yield (veth index, bridge index) for detached veths whose peer is in the process's namespace.

    The bridge index is 0 if the bridge is missing.
    """
    netlink = Netlink(namespace=get_netns_path(pid))
    try:
        host_veths = {}
        for link in list_links(netlink).values():
            # Interface indexes are per namespace, so check the peer index in both directions.
            if link.peer in detached and detached[link.peer].peer == link.index:
                host_veths[link.index] = link.peer
                yield link.peer, 0
        if not host_veths:
            return
        for index, address, _ in list_ipv4_addresses(netlink):
            if index not in host_veths:
                continue
            for subnet, bridge in subnets.items():
                if IPv4Address(address) in subnet:
                    yield host_veths[index], bridge
                    break
    finally:
        netlink.close()
