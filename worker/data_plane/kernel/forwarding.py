"""Reconciles the FDB and neighbor entries of the node's VXLAN devices.

A large cluster has tens of thousands of entries, so they are cached. A recheck compares the kernel's events
with the cache, and reads the entries back only if an event disagrees or events were lost. Blocking; runs on
the worker thread.
"""

import socket
from collections.abc import Iterable, Mapping
from contextlib import suppress
from socket import AF_INET, AF_INET6

from shoal_common.api.network.addresses import derive_ipv6, extract_ipv4
from shoal_common.kernel.netlink import Netlink, NetlinkRequest
from shoal_common.kernel.rtnetlink import (
    AF_BRIDGE,
    Neighbor,
    delete_fdb_entry,
    delete_neighbor,
    list_neighbors,
    set_fdb_entry,
    set_neighbor,
    unpin_bridge_mac,
)
from worker.data_plane.kernel.change_monitor import NeighborWatch
from worker.data_plane.plan.desired import Tunnel
from worker.data_plane.plan.object_names import derive_mac
from worker.data_plane.plan.shards import diff_maps


class _Device:
    """What the kernel has for one device."""

    def __init__(self, ipv6_subnet: str) -> None:
        self.ipv6_subnet = ipv6_subnet
        self.entries: Mapping[str, str] = {}
        """Node address by remote address. It is empty for an incomplete entry."""

    def get_expected_value(self, entry: Neighbor) -> str:
        """Return the value that an entry with this key should have, or "" if there should be none."""
        if entry.family == AF_BRIDGE:
            address = socket.inet_ntoa(bytes.fromhex(entry.key.replace(":", ""))[-4:])
            return self.entries.get(address, "") if derive_mac(address) == entry.key else ""
        address = entry.key
        if entry.family == AF_INET6:
            address = extract_ipv4(entry.key)
            if not self.ipv6_subnet or derive_ipv6(self.ipv6_subnet, address) != entry.key:
                return ""
        return derive_mac(address) if address in self.entries else ""


class ForwardingEntries:
    """Programs the entries of devices, which are identified by interface index.

    Without a `watch`, every recheck reads the entries back.
    """

    def __init__(self, netlink: Netlink, watch: NeighborWatch | None) -> None:
        self._netlink = netlink
        self._watch = watch
        self._devices: dict[int, _Device] = {}

    def refresh(self, tunnels: Mapping[int, Tunnel], *, recheck: bool) -> None:
        """Forget all other devices, and read the entries of those that are new or damaged. Raises OSError."""
        self._devices = {
            index: device
            for index, device in self._devices.items()
            if index in tunnels and tunnels[index].ipv6_subnet == device.ipv6_subnet
        }
        if recheck:
            for index in self._find_damaged():
                del self._devices[index]
        unknown = {
            index: tunnel.ipv6_subnet for index, tunnel in tunnels.items() if index not in self._devices
        }
        if unknown:
            self._devices |= self._read(unknown)

    def _find_damaged(self) -> Iterable[int]:
        changes = None if self._watch is None else self._watch.read_changes(self._devices.keys())
        if changes is None:
            return list(self._devices)
        return {
            entry.device
            for entry in changes
            if entry.value != self._devices[entry.device].get_expected_value(entry)
        }

    def _read(self, subnets: Mapping[int, str]) -> dict[int, _Device]:
        """Read the entries of devices, given their IPv6 subnets, and delete the orphaned ones."""

        def list_values(family: int) -> dict[tuple[int, str], str]:
            entries = list_neighbors(self._netlink, subnets.keys(), family)
            return {(entry.device, entry.key): entry.value for entry in entries}

        nodes = list_values(AF_BRIDGE)
        ipv6_macs = list_values(AF_INET6) if any(subnets.values()) else {}
        found: dict[int, dict[str, str]] = {index: {} for index in subnets}
        for (index, address), mac in list_values(AF_INET).items():
            node, subnet = nodes.pop((index, mac), ""), subnets[index]
            ipv6_mac = ipv6_macs.pop((index, derive_ipv6(subnet, address)), "") if subnet else mac
            found[index][address] = node if mac == ipv6_mac == derive_mac(address) else ""
        self._netlink.execute(
            *(delete_fdb_entry(index, mac) for index, mac in nodes),
            *(delete_neighbor(index, address) for index, address in ipv6_macs),
        )
        devices = {index: _Device(subnet) for index, subnet in subnets.items()}
        for index, device in devices.items():
            device.entries = found[index]
        return devices

    def apply(self, index: int, desired: Mapping[str, str]) -> None:
        """Program a device that was passed to `refresh`. After an OSError, `refresh` reads it back."""
        if self._devices[index].entries is desired:
            return
        device = self._devices.pop(index)
        subnet, current = device.ipv6_subnet, device.entries
        changed, removed = diff_maps(current, desired)
        requests: list[NetlinkRequest] = []
        for address in removed:
            requests += (delete_neighbor(index, address), delete_fdb_entry(index, derive_mac(address)))
            if subnet:
                requests.append(delete_neighbor(index, derive_ipv6(subnet, address)))
        for address, node in changed.items():
            if current.get(address) != node:
                mac = derive_mac(address)
                # Add the FDB entry first: the device drops frames for unknown MAC addresses.
                requests += (set_fdb_entry(index, mac, node), set_neighbor(index, address, mac))
                if subnet:
                    requests.append(set_neighbor(index, derive_ipv6(subnet, address), mac))
        self._netlink.execute(*requests)
        # The bridge has learned that these addresses are behind the tunnel. If a local container gets one and
        # only listens, its frames would be dropped until that entry expires, after five minutes.
        if removed:
            with suppress(OSError):  # The routing mesh has no bridge.
                self._netlink.execute(*(unpin_bridge_mac(index, derive_mac(address)) for address in removed))
        device.entries = desired
        self._devices[index] = device
