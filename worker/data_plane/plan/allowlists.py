"""Finds the host ports that an administrator allows only for some clients. No I/O.

Such a port is closed by the firewall's default, so an accept rule that comes last would still open it to
everyone. A rule that names no port, such as one that trusts a subnet, says nothing about the port. Neither
does a blocklist, which accepts nothing.
"""

from collections.abc import Iterable, Sequence
from functools import cache

from msgspec.structs import replace

from worker.data_plane.plan.address_lists import STRANGER
from worker.data_plane.plan.packet_filter import (
    ACCEPT,
    RETURN,
    Condition,
    Firewall,
    Packet,
    evaluate_packet,
    match_condition,
)


def find_allowlisted_ports(
    firewalls: Sequence[Firewall], ports: Iterable[int], *, uplink: str, ipv6: bool = False
) -> frozenset[int]:
    """Return the TCP ports that a firewall accepts by number, although it may drop an unknown client."""

    def is_allowlisted(firewall: Firewall, port: int) -> bool:
        packet = Packet(protocol="tcp", port=port, original_port=port, ipv6=ipv6)
        stranger = replace(packet, source=STRANGER, enters=uplink)
        return _accepts_by_number(firewall, packet) and evaluate_packet([firewall], "input", stranger).dropped

    return frozenset(port for port in ports if any(is_allowlisted(firewall, port) for firewall in firewalls))


def _accepts_by_number(firewall: Firewall, packet: Packet) -> bool:
    """Return True if some client can reach an accept through rules of which one names the packet's port."""

    @cache
    def search(chain: str, *, is_named: bool) -> bool:
        for rule in firewall.chains[chain].select_rules(packet):
            if any(match_condition(condition, packet, "input") is False for condition in rule.conditions):
                # The rest of a chain can be for the ports that an early return excepts.
                is_named |= rule.action == RETURN and any(
                    condition.negated and match_condition(condition, packet, "input") is False
                    for condition in filter(_tests_port, rule.conditions)
                )
                continue
            names_port = is_named or any(map(_tests_port, rule.conditions))
            if rule.action == ACCEPT and names_port:
                return True
            if rule.chain in firewall.chains and search(rule.chain, is_named=names_port):
                return True
        return False

    return any(
        search(name, is_named=False) for name, chain in firewall.chains.items() if chain.hook == "input"
    )


def _tests_port(condition: Condition) -> bool:
    return condition.field in ("port", "asked")
