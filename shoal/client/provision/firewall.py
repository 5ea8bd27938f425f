"""Plans the ufw or firewalld commands that open a node's ports. Pure.

Rules are only added, and never for a port that the administrator has restricted. firewalld gets each one both
permanently and at run time, because a reload would discard the administrator's own runtime rules.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from shoal.client.provision.firewall_restrictions import find_restriction
from shoal.client.provision.plan import JOIN_PORT_OFFSET, HostFacts
from shoal_common.api.network.wireguard import is_private_address

_WEB_PORTS = ("80/tcp", "443/tcp")


class NodePorts(NamedTuple):
    listen: int | None
    """None for a worker."""
    data_path: int
    wireguard: int | None
    """None without WireGuard."""
    address: str = ""
    data_address: str = ""


def plan_rules(facts: HostFacts, ports: NodePorts) -> list[list[str]]:
    """Return the commands for the rules that the host's active firewall lacks."""
    if not facts.firewall:
        return []
    restricted = find_restricted_ports(facts, ports)
    needed = [(port, address) for port, address in _list_ports(ports) if port not in restricted]
    iter_rules = _iter_ufw_rules if facts.firewall == "ufw" else _iter_firewalld_rules
    rules = iter_rules(facts, needed, has_wireguard=ports.wireguard is not None)
    missing = [rule.split() for rule in rules if rule not in facts.firewall_rules]
    if facts.firewall == "ufw":
        return missing
    # The facts list the runtime rules, so those come last in case the command is interrupted.
    return [*([program, "--permanent", *options] for program, *options in missing), *missing]


def find_restricted_ports(facts: HostFacts, ports: NodePorts) -> dict[str, str]:
    """Return the administrator's rule for each of the node's ports that `plan_rules` leaves as it is."""
    rules = {
        port: find_restriction(facts, port, address, _find_zone(facts, address))
        for port, address in _list_ports(ports)
    }
    return {port: rule for port, rule in rules.items() if rule}


def _list_ports(ports: NodePorts) -> list[tuple[str, str]]:
    return [*_iter_cluster_ports(ports), *((port, "") for port in _WEB_PORTS)]


def _iter_cluster_ports(ports: NodePorts) -> Iterator[tuple[str, str]]:
    """Yield each port that other nodes connect to, and its address."""
    if ports.listen is not None:
        yield f"{ports.listen + JOIN_PORT_OFFSET}/tcp", ports.address
    if ports.wireguard is not None:
        yield f"{ports.wireguard}/udp", ports.address
        return
    if ports.listen is not None:
        yield f"{ports.listen}/tcp", ports.address
    for port in (ports.data_path, ports.data_path + 1):
        yield f"{port}/udp", ports.data_address or ports.address


def _iter_ufw_rules(
    facts: HostFacts, ports: Iterable[tuple[str, str]], *, has_wireguard: bool
) -> Iterator[str]:
    for port, address in ports:
        rule = f"ufw allow {port}"
        # A cluster on a private network stays closed on the host's public address.
        is_private = not has_wireguard and address in facts.addresses and is_private_address(address)
        if is_private and rule not in facts.firewall_rules:
            rule = f"ufw allow to {address} port {port.replace('/', ' proto ')}"
        yield rule


def _find_zone(facts: HostFacts, address: str) -> str:
    """Return the `--zone` option for the interface that has this address, or else the default route."""
    interface = facts.interfaces.get(address) or facts.interfaces.get(facts.default_address)
    zones = (rule.split()[-2] for rule in facts.firewall_rules if rule.endswith(f"-interface={interface}"))
    return next(zones, f"--zone={facts.default_zone}")


def _iter_firewalld_rules(
    facts: HostFacts, ports: Iterable[tuple[str, str]], *, has_wireguard: bool
) -> Iterator[str]:
    for port, address in ports:
        yield f"firewall-cmd {_find_zone(facts, address)} --add-port={port}"
    trusted = ["shoal_link", "shoal_wg"] if has_wireguard else ["shoal_link"]
    if facts.engine not in ("", "docker"):  # Docker puts its bridges in a zone of its own
        trusted += ("sb-+", "shoal_gw")
    yield from (f"firewall-cmd --zone=trusted --add-interface={name}" for name in trusted)
