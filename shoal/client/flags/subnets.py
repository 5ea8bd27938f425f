"""IPAM pool configuration for `network create`.

--subnet, --ip-range, --gateway and --aux-address are all repeatable. Values are grouped into pools by the
subnet that contains them.
"""

import ipaddress
from collections.abc import Mapping, Sequence
from typing import Any

Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network


def build_ipam_pools(
    subnets: Sequence[str], ranges: Sequence[str], gateways: Sequence[str], auxiliary: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Build one IPAM pool per subnet.

    Each subnet allows at most one range and one gateway. Raises ValueError for an address outside every
    subnet.
    """
    if len(subnets) < max(len(ranges), len(gateways)):
        raise ValueError("every ip-range or gateway must have a corresponding subnet")
    nets = _parse_disjoint_subnets(subnets)
    by_subnet: dict[str, dict[str, Any]] = {text: {"Subnet": text} for text in subnets}
    for kind, field, texts in (("range", "IPRange", ranges), ("gateway", "Gateway", gateways)):
        for text in texts:
            pool = by_subnet[_find_containing_subnet(nets, kind, text)]
            if field in pool:
                raise ValueError(
                    f"cannot configure multiple {kind}s ({text}, {pool[field]}) on the same subnet "
                    f"({pool['Subnet']})"
                )
            pool[field] = text
    for name, text in auxiliary.items():
        pool = by_subnet[_find_containing_subnet(nets, "aux-address", text)]
        pool.setdefault("AuxiliaryAddresses", {})[name] = text
    return list(by_subnet.values())


def _parse_disjoint_subnets(subnets: Sequence[str]) -> dict[str, Subnet]:
    """Parse the subnets. Raises ValueError if any of them overlap."""
    nets: dict[str, Subnet] = {}
    for text in subnets:
        try:
            net = ipaddress.ip_network(text, strict=False)
        except ValueError:
            raise ValueError(f"invalid subnet {text}: expected CIDR notation, such as 10.1.2.0/24") from None
        if any(net.version == other.version and net.overlaps(other) for other in nets.values()):
            raise ValueError("multiple overlapping subnet configuration is not supported")
        nets[text] = net
    return nets


def _find_containing_subnet(nets: Mapping[str, Subnet], kind: str, text: str) -> str:
    """Return the subnet that contains an address or range. `kind` names the flag in error messages."""
    try:
        address = ipaddress.ip_interface(text).ip
    except ValueError:
        raise ValueError(f"invalid {kind} {text}: expected an IP address") from None
    for subnet, net in nets.items():
        if address in net:
            return subnet
    raise ValueError(f"no matching subnet for {kind} {text}")
