"""Moves a worker to its host's new address, for example after DHCP has assigned another one.

The worker records the interface of each address that it advertises. Once an address has left the host, the
worker takes its source address toward the managers instead, if that is on the same interface. Another
interface may lead to a network that the administrator never meant to use.

Managers don't follow, because other nodes have stored their addresses and would have to find them.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from ipaddress import IPv4Address

from msgspec.structs import replace

from node_agent.host.addresses import find_source_address, read_address_interfaces, split_port
from node_agent.state.directory import NodeMetadata
from shoal_common.aio.clock import Clock
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import is_mesh_address, is_public_address
from worker.data_plane.kernel.change_monitor import AddressMonitor

log = logging.getLogger(__name__)

POLL_INTERVAL = 2.0
"""Seconds between checks while an address is missing. Its replacement may get a route only later."""


def record_interfaces(node: NodeMetadata, assigned: Mapping[str, str]) -> NodeMetadata:
    """Return the metadata with the interface of each advertised address that the host has or had.

    `assigned` maps the host's addresses to their interfaces. An address behind NAT is never among them.
    """
    known = {**node.interfaces, **assigned}
    return replace(node, interfaces={host: known[host] for host in _list_hosts(node) if host in known})


def _list_hosts(node: NodeMetadata) -> list[str]:
    """Return the addresses outside the WireGuard mesh at which other nodes look for this one."""
    hosts = [split_port(node.advertise_addr)[0], node.data_path_addr]
    if (tunnel := node.tunnel) is None:
        return hosts
    hosts = [host for host in hosts if not is_mesh_address(host, tunnel.subnet)]
    hosts += (split_port(endpoint)[0] for endpoint in tunnel.configured_endpoints)
    return [*hosts, tunnel.previous_address, tunnel.data_path_address]


def follow_addresses(node: NodeMetadata, assigned: Mapping[str, str], sources: Sequence[str]) -> NodeMetadata:
    """Replace each lost address with the first of the source addresses that may take its place."""
    for lost, interface in node.interfaces.items():
        candidates = (
            source
            for source in sources
            if assigned.get(source) == interface
            # A host assigns itself a link-local address while DHCP fails.
            and not IPv4Address(source).is_link_local
            # With WireGuard, the data path address is in the mesh, and is never lost.
            and not (lost == node.data_path_addr and is_public_address(source))
        )
        if lost not in assigned and (source := next(candidates, "")):
            node = _replace_host(node, lost, source)
    return record_interfaces(node, assigned)


def _replace_host(node: NodeMetadata, old: str, new: str) -> NodeMetadata:
    def move_host(host: str) -> str:
        return new if host == old else host

    def move(address: str) -> str:
        host, port = split_port(address)
        return join_host_port(new, port) if host == old else address

    tunnel = node.tunnel and replace(
        node.tunnel,
        configured_endpoints=tuple(map(move, node.tunnel.configured_endpoints)),
        previous_address=move_host(node.tunnel.previous_address),
        data_path_address=move_host(node.tunnel.data_path_address),
    )
    return replace(
        node,
        listen_addr=move(node.listen_addr),
        advertise_addr=move(node.advertise_addr),
        data_path_addr=move_host(node.data_path_addr),
        tunnel=tunnel,
    )


def _list_manager_hosts(node: NodeMetadata, peers: Mapping[Id, Peer]) -> Collection[str]:
    """Return the managers' addresses on every network, because task traffic may have its own."""
    addresses = [manager.addr for manager in node.managers]
    for peer in filter(None, (peers.get(manager.node_id) for manager in node.managers)):
        addresses += (peer.addr,) if peer.wireguard is None else (peer.addr, *peer.wireguard.endpoints)
    if node.tunnel is not None:
        addresses += node.tunnel.join_addresses
    return dict.fromkeys(split_port(address)[0] for address in addresses)


async def wait_for_new_address(
    get_metadata: Callable[[], NodeMetadata],
    save: Callable[[NodeMetadata], None],
    get_peers: Callable[[], Mapping[Id, Peer]],
    clock: Clock,
) -> None:
    """Keep the recorded interfaces current, and return once a new address has been saved."""
    with closing(AddressMonitor()) as monitor:
        while True:
            assigned = read_address_interfaces()
            save(record_interfaces(get_metadata(), assigned))
            if get_metadata().interfaces.keys() <= assigned.keys():
                await monitor.wait_changed()
                continue
            # An interface that is reconfigured often gets the same address back.
            await clock.sleep(POLL_INTERVAL)
            hosts = _list_manager_hosts(get_metadata(), get_peers())
            sources = [await asyncio.to_thread(find_source_address, host) for host in hosts]
            before = get_metadata().interfaces.keys()
            save(follow_addresses(get_metadata(), read_address_interfaces(), sources))
            if lost := before - get_metadata().interfaces.keys():
                log.warning("this host no longer has %s: using its new address", ", ".join(sorted(lost)))
                return
