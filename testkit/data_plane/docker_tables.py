"""Reproduces the nftables table of dockerd with `--firewall-backend=nftables` (Docker 29), rule for rule.

Lets tests run on engines that cannot create this table; such an engine runs with `--iptables=false`. IPv4
only, and without host-mode ports.
"""

from collections.abc import Iterable, Iterator

from worker.interfaces import BridgeNetwork

TABLE = "docker-bridges"
_JUMPS = {
    "filter-forward-in": "chain filter-FORWARD { type filter hook forward priority filter; policy accept; oifname",
    "filter-forward-out": "chain filter-FORWARD { iifname",
    "nat-postrouting-out": "chain nat-POSTROUTING { type nat hook postrouting priority srcnat; policy accept; iifname",
    "nat-postrouting-in": "chain nat-POSTROUTING { oifname",
}
"""Base chain and interface match that dispatch to each type of per-bridge chain."""


def docker_table(networks: Iterable[BridgeNetwork]) -> str:
    """Return an `nft -f` script that replaces the table, as dockerd does on every start."""
    networks = tuple(networks)
    lines = [f"table ip {TABLE} {{}}", f"delete table ip {TABLE}", f"table ip {TABLE} {{"]
    for kind, base in _JUMPS.items():
        elements = ", ".join(f'"{network.bridge}" : jump {kind}__{network.bridge}' for network in networks)
        lines.append(
            f"map {kind}-jumps {{ type ifname : verdict; "
            f"{f'elements = {{ {elements} }};' if elements else ''} }}"
        )
        lines.append(f"{base} vmap @{kind}-jumps; }}")
    for network in networks:
        lines += _chains(network)
    return "\n".join((*lines, "}", ""))


def _chains(network: BridgeNetwork) -> Iterator[str]:
    name = f'"{network.bridge}"'
    established, icc = "ct state established,related counter accept", "drop" if network.isolated else "accept"
    if network.internal:
        inbound = (
            f'iifname != {name} counter drop comment "INTERNAL NETWORK INGRESS"; counter {icc} comment "ICC"'
        )
        outbound = f'oifname != {name} counter drop comment "INTERNAL NETWORK EGRESS"'
        masquerade = ""
    else:
        inbound = f'iifname {name} counter {icc} comment "ICC"; counter drop comment "UNPUBLISHED PORT DROP"'
        outbound = 'counter accept comment "OUTGOING"'
        masquerade = f'oifname != {name} ip saddr {network.subnet} counter masquerade comment "MASQUERADE";'
    yield f"chain filter-forward-in__{network.bridge} {{ {established}; {inbound}; }}"
    yield f"chain filter-forward-out__{network.bridge} {{ {established}; {outbound}; }}"
    yield f"chain nat-postrouting-out__{network.bridge} {{ {masquerade} }}"
    yield f"chain nat-postrouting-in__{network.bridge} {{ }}"
