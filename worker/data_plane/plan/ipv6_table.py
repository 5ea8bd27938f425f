"""The node's IPv6 nftables table: published ports and task isolation. No I/O.

The table has a subset of the IPv4 table's chains, because DNS, HTTP ingress and loopback clients use only
IPv4. IPv6 connections that are not DNATed here reach the daemon's sockets (`kernel.port_reservations`) and
are proxied over IPv4. This applies to connections from the host itself, and to services without IPv6
addresses.
"""

from collections.abc import Iterable, Sequence

from shoal_common.api.network.addresses import derive_ipv6
from worker.data_plane.plan.isolation import build_forward_chain, build_same_bridge_set
from worker.data_plane.plan.marks import node_mark_mask, shoal_mark
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, ROUTING_MESH_IPV6_SUBNET, TABLE
from worker.data_plane.plan.published_ports import (
    PublishedPort,
    Topology,
    build_balancing_chains,
    build_balancing_maps,
    build_egress_chain,
    build_mss_clamp_chain,
    build_peer_maps,
    build_return_path_chains,
    make_map,
    make_set,
)
from worker.data_plane.plan.tables import Chain, NftSet, Table


def build_ipv6_table(
    ports: Sequence[PublishedPort],
    topology: Topology,
    *,
    bridges: Iterable[str],
    mark_base: int,
) -> Table:
    """Build the table, without the elements of the ports. The names of their sets end in 6."""
    mark = shoal_mark(mark_base)
    chains = build_return_path_chains(mark, node_mark_mask(mark_base), ip="ip6")
    chains |= _build_nat_chains(mark) | build_balancing_chains(ports, mark, ip="ip6")
    chains |= {
        "c_mss": build_mss_clamp_chain(),
        "c_forward": build_forward_chain("ip6"),
        "c_closed": _build_reject_chain(),
    }
    sets = _build_sets(ports, topology, mark_base=mark_base)
    sets["same_bridge"] = build_same_bridge_set(bridges)
    return Table(family="ip6", name=TABLE, chains=chains, sets=sets)


def _build_nat_chains(mark: int) -> dict[str, Chain]:
    """Build the DNAT and masquerade chains. See `published_ports` for the rationale."""
    return {
        "c_pre": Chain(
            hook="type nat hook prerouting priority -100",
            rules=(
                f'iifname "{ROUTING_MESH_DEVICE}" meta l4proto . th dport vmap @arrived6',
                "iifname @internal accept",
                "fib daddr type local meta l4proto . th dport vmap @published6",
            ),
        ),
        "c_post": Chain(
            hook="type nat hook postrouting priority 90",
            rules=(
                f"ct mark & {mark:#x} != 0 ct original ip6 saddr @inside masquerade",
                f'oifname "{ROUTING_MESH_DEVICE}" ip6 saddr . ip6 daddr @returning masquerade',
            ),
        ),
        "c_leave": build_egress_chain("ip6"),
    }


def _build_reject_chain() -> Chain:
    """Build the input chain that blocks internal networks from the host and rejects UDP without a backend.

    UDP must be rejected here because the sockets that reserve its ports are never read.
    """
    return Chain(
        hook="type filter hook input priority -10",
        rules=(
            "ct state new iifname @internal reject with icmpv6 type no-route",
            "ct state new meta l4proto . th dport @held6 reject",
        ),
    )


def _build_sets(ports: Sequence[PublishedPort], topology: Topology, *, mark_base: int) -> dict[str, NftSet]:
    port_type = "inet_proto . inet_service"
    # Hairpin traffic, which returns to the host that sent it. See `Peer.ipv6`.
    hairpin_pairs = []
    for mesh_address in topology.node_by_mesh_address:
        mesh_ipv6 = derive_ipv6(ROUTING_MESH_IPV6_SUBNET, mesh_address)
        hairpin_pairs += [
            f"{source} . {mesh_ipv6}"
            for source in (mesh_ipv6, *topology.node_ipv6_addresses.get(mesh_address, ()))
        ]
    return {
        **build_balancing_maps(ports, ip="ip6"),
        **build_peer_maps(topology, mark_base=mark_base),
        "inside": make_set("ipv6_addr; flags interval", topology.ipv6_subnets),
        "outbound": make_set("ipv6_addr; flags interval", topology.ipv6_egress_subnets),
        "internal": make_set("ifname", [f'"{bridge}"' for bridge in topology.internal_bridges]),
        "returning": make_set("ipv6_addr . ipv6_addr", hairpin_pairs),
        "held6": make_set(port_type),
        "published6": make_map(f"{port_type} : verdict"),
        "arrived6": make_map(f"{port_type} : verdict"),
    }
