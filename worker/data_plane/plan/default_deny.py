"""Lets the cluster's internal traffic pass a host firewall that denies input by default. No I/O.

Docker answers DNS queries inside each container, so no input rule can break name resolution. Shoal answers
them on the host. They must therefore pass every form of default: a chain's policy, a final reject, or one
reject for each protocol. A rule that names an interface, an address or a port is deliberate, and still wins.

These rules accept only packets from task bridges and from the tunnels between nodes.
"""

import zlib
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from worker.data_plane.plan.packet_filter import (
    DROP,
    UNKNOWN,
    Firewall,
    FirewallChain,
    FirewallRule,
    Packet,
    evaluate_packet,
)

_COMMENT_PREFIX = "shoal internal "
_GENERAL_FIELDS = frozenset({"protocol", "family", "state", "limit", "packet type"})


def find_accept_position(table: Firewall, chain: FirewallChain, packets: Sequence[Packet]) -> int | None:
    """Return the index after the last deliberate drop, or None if no default would drop the packets."""
    position = 0
    for index, rule in enumerate(chain.rules):
        if rule.action == DROP and not rule.conditions:
            break
        if any(fields - _GENERAL_FIELDS for fields in _iter_drop_fields(table, rule)):
            position = index + 1
    targets = {name: target for name, target in table.chains.items() if not target.hook}

    def is_dropped(packet: Packet, start: int) -> bool:
        rest = replace(table, chains={**targets, "": replace(chain, rules=chain.rules[start:])})
        return evaluate_packet([rest], "input", packet).dropped

    is_needed = any(is_dropped(packet, 0) and is_dropped(packet, position) for packet in packets)
    return position if is_needed else None


def _iter_drop_fields(table: Firewall, rule: FirewallRule) -> Iterator[set[str]]:
    """Yield the packet fields that are tested on each path from the rule to a drop."""
    fields = {condition.field for condition in rule.conditions}
    if rule.action in (DROP, UNKNOWN):
        yield fields
    for inner in table.chains.get(rule.chain, FirewallChain()).rules:
        yield from (fields | more for more in _iter_drop_fields(table, inner))


def format_iptables_rule(packet: Packet) -> str:
    """Return the rule that accepts such packets, as `iptables-save` prints it."""
    target = f"-d {packet.target}/32 " if packet.target else ""
    port = f" -m {packet.protocol} --dport {packet.port}" if packet.port else ""
    return f"{target}-i {packet.enters} -p {packet.protocol}{port} -j ACCEPT"


def _format_nft_rule(packet: Packet) -> str:
    target = f"ip daddr {packet.target} " if packet.target else ""
    match = f"{packet.protocol} dport {packet.port}" if packet.port else f"meta l4proto {packet.protocol}"
    return f'iifname "{packet.enters}" {target}{match} accept'


def render_nft_changes(table: Firewall, packets: Sequence[Packet]) -> str:
    """Return the `nft` commands that update Shoal's rules in a table. Without packets, they remove the rules.

    An accept in another table would have no effect. firewalld owns its table, and has zones for this.
    """
    if not table.table or table.table.endswith(" firewalld"):
        return ""
    chains = (name for name, chain in table.chains.items() if chain.hook == "input")
    return "".join(f"{command}\n" for name in chains for command in _iter_nft_changes(table, name, packets))


def _iter_nft_changes(table: Firewall, name: str, packets: Sequence[Packet]) -> Iterator[str]:
    chain, target = table.chains[name], f"rule {table.table} {name}"
    prefix = f"{name}: {_COMMENT_PREFIX}"
    own = {index: rule for index, rule in enumerate(chain.rules) if rule.text.startswith(prefix)}
    others = tuple(rule for index, rule in enumerate(chain.rules) if index not in own)
    position = find_accept_position(table, replace(chain, rules=others), packets)
    # A verdict map is parsed as several rules, but nothing can be inserted between them.
    while position and position < len(others) and others[position].handle == others[position - 1].handle:
        position += 1
    rules = [] if position is None else [*map(_format_nft_rule, packets)]
    digest = f"{zlib.crc32(''.join(rules).encode()):08x}"
    desired = {index: prefix + digest for index, _ in enumerate(rules, position or 0)}
    if desired == {index: rule.text for index, rule in own.items()}:
        return
    yield from (f"delete {target} handle {rule.handle}" for rule in own.values())
    command = f"add {target} position {others[position - 1].handle}" if position else f"insert {target}"
    yield from (f'{command} {rule} comment "{_COMMENT_PREFIX}{digest}"' for rule in rules)
