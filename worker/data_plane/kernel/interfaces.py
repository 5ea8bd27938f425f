"""Configures the MAC address and `route_localnet` on containers' overlay interfaces.

Other nodes derive a container's MAC address from its IP address. Task containers are created with that MAC
address. A container that is connected while running gets a random one (Docker 28 and later), which changes on
every restart. `route_localnet` admits replies to 127.0.0.1 (see `plan/vip.py`).

Blocking; runs on the worker thread.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from shoal_common.api.ids import Id
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_netns, get_netns_path, read_netns_inode
from shoal_common.kernel.rtnetlink import (
    Link,
    add_default_route,
    add_source_rule,
    delete_link,
    list_ipv4_addresses,
    list_links,
    set_hardware_address,
)
from worker.data_plane.plan.object_names import derive_mac

_REPLY_TABLE, _REPLY_PRIORITY = 0x53480000, 5348
"""The routing table and rule priority of `route_replies`, inside a task's namespace."""
_IPV4_CONF, _IPV6_CONF = Path("/proc/sys/net/ipv4/conf"), Path("/proc/sys/net/ipv6/conf")


class ContainerInterfaces:
    """Configures container interfaces, skipping containers that have not changed."""

    def __init__(self) -> None:
        self._configured: dict[Id, tuple[int, Collection[str]]] = {}
        """The namespace inode and IP addresses of each configured container."""

    def apply(
        self,
        desired: Mapping[Id, Collection[str]],
        namespaces: Mapping[Id, tuple[int, int]],
        *,
        force: Collection[Id],
    ) -> None:
        """Configure the interfaces with the `desired` addresses. Containers in `force` are never skipped."""
        before, self._configured = self._configured, {}
        for key, ips in desired.items():
            pid, namespace = namespaces[key]
            if key not in force and before.get(key) == (namespace, ips):
                self._configured[key] = before[key]
                continue
            with suppress(OSError):  # The container has exited.
                if read_netns_inode(get_netns_path(pid)) == namespace and _for_each_interface(
                    pid, ips, _configure
                ) == len(ips):
                    self._configured[key] = namespace, ips

    def set_mac_addresses(self, pid: int, ips: Collection[str]) -> None:
        """Set the MAC addresses of a process's new interfaces, derived from their IP addresses.

        The next reconcile pass applies the other settings, after the container's rules. Raises OSError.
        """
        namespace = read_netns_inode(get_netns_path(pid))
        # Force the next pass to reconfigure this container.
        self._configured = {key: entry for key, entry in self._configured.items() if entry[0] != namespace}
        _for_each_interface(pid, ips, _set_derived_mac)


def disable_route_localnet(pid: int, ips: Collection[str]) -> None:
    """Reset `route_localnet` to the engine's default. Raises OSError."""
    _for_each_interface(pid, ips, _clear_route_localnet)


def remove_interfaces_by_address(pid: int, ips: Collection[str]) -> None:
    """Delete the interfaces with these IP addresses from the process's namespace. Raises OSError."""
    _for_each_interface(pid, ips, _remove)


def route_replies(pid: int, ip: str, gateway: str) -> None:
    """Send the packets from `ip` through `gateway`, whatever the default route is. Raises OSError."""

    def add_route(netlink: Netlink, link: Link, address: str) -> None:
        netlink.execute(
            add_default_route(_REPLY_TABLE, gateway=gateway, device=link.index),
            add_source_rule(address, table=_REPLY_TABLE, priority=_REPLY_PRIORITY),
        )

    _for_each_interface(pid, (ip,), add_route)


def _for_each_interface(pid: int, ips: Collection[str], action: Callable[[Netlink, Link, str], None]) -> int:
    """Call `action` for each interface that has one of `ips`. Return the number of matches."""
    with enter_netns(get_netns_path(pid)):
        netlink = Netlink()
        try:
            by_index = {link.index: link for link in list_links(netlink).values()}
            matching = [
                (by_index[index], address)
                for index, address, _ in list_ipv4_addresses(netlink)
                if address in ips
            ]
            for link, address in matching:
                action(netlink, link, address)
        finally:
            netlink.close()
    return len(matching)


def _configure(netlink: Netlink, link: Link, address: str) -> None:
    (_IPV4_CONF / link.name / "route_localnet").write_text("1")
    _set_derived_mac(netlink, link, address)


def _set_derived_mac(netlink: Netlink, link: Link, address: str) -> None:
    if link.mac != derive_mac(address):
        # Neighbors may have cached the old MAC address.
        (_IPV4_CONF / link.name / "arp_notify").write_text("1")
        ndisc_notify = _IPV6_CONF / link.name / "ndisc_notify"
        if ndisc_notify.exists():
            ndisc_notify.write_text("1")
        netlink.execute(set_hardware_address(link.index, derive_mac(address)))


def _clear_route_localnet(_: Netlink, link: Link, __: str) -> None:
    (_IPV4_CONF / link.name / "route_localnet").write_text("0")


def _remove(netlink: Netlink, link: Link, _: str) -> None:
    netlink.execute(delete_link(link.index))
