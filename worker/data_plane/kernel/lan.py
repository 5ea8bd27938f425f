"""The kernel's side of LAN networks: probes for an address, routes and announcements. Blocking.

A macvlan interface and its parent can't exchange frames. A task and its own host therefore reach each other
through the gateway bridge, and probes are sent from a macvlan interface of their own.
"""

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.kernel import arp
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import (
    CURRENT_NETNS,
    enter_netns,
    enter_new_netns,
    get_netns_path,
    read_netns_inode,
)
from shoal_common.kernel.rtnetlink import (
    MAIN_TABLE,
    Link,
    add_default_route,
    add_macvlan,
    add_route,
    add_source_rule,
    delete_link,
    delete_route,
    find_link,
    get_link,
    list_ipv4_addresses,
    list_links,
    list_routes,
    set_link,
)
from worker.data_plane.plan.node_state import LocalTask
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE

_PROBE_DEVICE = "probe"
_REPLY_TABLES, _REPLY_PRIORITY = 0x53490000, 5347
"""In a task's namespace. Each interface has the table of its index above the first."""
_CONTAINER_DEVICES = re.compile(r"lo|(shoal|docker|veth|s[bvc]-).*|br-[0-9a-f]{12}")


def list_parents() -> dict[str, tuple[str, ...]]:
    """Return the host's interfaces that can be a parent, with their addresses. A bridge's ports can't."""
    with closing(Netlink()) as netlink:
        links, addresses = list_links(netlink), list_ipv4_addresses(netlink)
    return {
        name: tuple(f"{address}/{length}" for index, address, length in addresses if index == link.index)
        for name, link in sorted(links.items())
        if link.mac.count(":") == 5 and not link.master and not _CONTAINER_DEVICES.fullmatch(name)
    }


def find_holder(parent: str, address: str) -> str:
    """Return the MAC address of whatever has the address, on the LAN or on this host, or "".

    The probing interface has its own namespace, or it would answer for the host's addresses.
    """
    with closing(Netlink()) as host:
        link = get_link(host, parent)
        if any(own == address for _, own, _ in list_ipv4_addresses(host)):
            return link.mac
        # The same one each time, so that a long wait doesn't fill the tables of switches.
        mac = "02:53:" + hashlib.sha256(f"{link.mac} {address}".encode()).digest()[:4].hex(":")
        with enter_new_netns(), closing(Netlink()) as netlink, open(CURRENT_NETNS, "rb") as namespace:
            with suppress(FileNotFoundError):
                Path("/proc/sys/net/ipv6/conf/default/disable_ipv6").write_text("1")
            host.execute(
                add_macvlan(_PROBE_DEVICE, parent=link.index, mac=mac, namespace_fd=namespace.fileno())
            )
            index = get_link(netlink, _PROBE_DEVICE).index
            try:
                netlink.execute(set_link(index))
                return arp.find_holder(_PROBE_DEVICE, address)
            finally:
                netlink.execute(
                    delete_link(index)
                )  # the namespace's own cleanup may lag behind the next probe


def route_task(task: LocalTask, networks: Mapping[Id, OverlayNetwork], gateways: Mapping[Id, str]) -> None:
    """Send the task's own traffic through its first LAN, and its replies back the way that requests came.

    `gateways` has the node's address on each bridge. Raises OSError.
    """
    subnets = [IPv4Network(networks[key].subnet) for key in task.lan_addresses]
    with closing(Netlink()) as netlink:
        host_addresses = [address for _, address, _ in list_ipv4_addresses(netlink)]
    with _enter(task) as (netlink, links):
        for key, address in {**task.addresses, GATEWAY_BRIDGE: task.gateway_address}.items():
            link, subnet = links[address]
            table = _REPLY_TABLES + link.index
            netlink.execute(
                add_route(subnet, device=link.index, table=table),
                add_default_route(table, gateway=gateways[key], device=link.index),
                add_source_rule(address, table=table, priority=_REPLY_PRIORITY),
            )
        to_host, device = gateways[GATEWAY_BRIDGE], links[task.gateway_address][0].index
        for address in host_addresses:
            if any(IPv4Address(address) in subnet for subnet in subnets):
                netlink.execute(add_route(f"{address}/32", device=device, gateway=to_host))
        # Before version 28, Docker chooses the default route by the names of the networks.
        key, address = next(iter(task.lan_addresses.items()))
        if networks[key].gateway in host_addresses:
            netlink.execute(add_default_route(MAIN_TABLE, gateway=to_host, device=device))
        else:
            netlink.execute(
                add_default_route(MAIN_TABLE, gateway=networks[key].gateway, device=links[address][0].index)
            )


def sync_host_routes(tasks: Iterable[LocalTask]) -> None:
    """Route the LAN addresses of running tasks, and no others, through the gateway bridge. Raises OSError."""
    desired = {
        f"{address}/32": task.gateway_address
        for task in tasks
        if is_running(task)
        for address in task.lan_addresses.values()
    }
    with closing(Netlink()) as netlink:
        if (bridge := find_link(netlink, GATEWAY_BRIDGE)) is None:
            return
        actual = {
            route.destination: route.gateway
            for route in list_routes(netlink)
            if route.device == bridge.index and route.gateway and route.destination.endswith("/32")
        }
        for destination in actual.keys() - desired.keys():
            netlink.execute(delete_route(destination, device=bridge.index))
        for destination, gateway in desired.items() - actual.items():
            netlink.execute(add_route(destination, device=bridge.index, gateway=gateway))


def announce(tasks: Collection[LocalTask]) -> None:
    for task in tasks:
        with suppress(OSError), _enter(task) as (_, links):  # the container may exit at any time
            for address in task.lan_addresses.values():
                arp.announce(links[address][0].name, address)


def is_running(task: LocalTask) -> bool:
    return bool(task.pid) and read_netns_inode(get_netns_path(task.pid)) == task.namespace != 0


class _Links(dict[str, tuple[Link, str]]):
    """The interface and the subnet of each address."""

    def __missing__(self, address: str) -> tuple[Link, str]:
        raise OSError(f"no interface has address {address}")


@contextmanager
def _enter(task: LocalTask) -> Iterator[tuple[Netlink, _Links]]:
    with enter_netns(get_netns_path(task.pid)), closing(Netlink()) as netlink:
        if read_netns_inode(CURRENT_NETNS) != task.namespace:  # the PID was reused
            raise ProcessLookupError(task.pid)
        addresses = list_ipv4_addresses(netlink)
        by_index = {link.index: link for link in list_links(netlink).values()}
        yield (
            netlink,
            _Links(
                (address, (by_index[index], str(IPv4Network((address, length), strict=False))))
                for index, address, length in addresses
                if index in by_index
            ),
        )
