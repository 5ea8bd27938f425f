"""Lets the cluster's internal traffic pass a host firewall that denies input by default. No I/O.

Docker answers DNS queries inside each container, so no input rule can break name resolution. Shoal answers
them on the host. They must therefore pass every form of default: a chain's policy, a final reject, or one
reject for each protocol. A rule that names an interface, an address or a port is deliberate, and still wins.

These rules accept only packets from task bridges and from the tunnels between nodes.
"""

import zlib
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cache
from itertools import takewhile

from msgspec.structs import replace

from worker.data_plane.plan.packet_filter import (
    DROP,
    Firewall,
    FirewallChain,
    FirewallRule,
    Packet,
    evaluate_packet,
    is_unknown,
)

_COMMENT_PREFIX = "shoal internal "
_GENERAL_FIELDS = frozenset({"protocol", "family", "state", "limit", "packet type"})


class _Drops(IntEnum):
    NEVER = 0
    BY_DEFAULT = 1
    DELIBERATELY = 2


def find_accept_position(table: Firewall, chain: FirewallChain, packets: Sequence[Packet]) -> int | None:
    """Return the index after the last deliberate drop, or None if no default would drop the packets."""
    targets = {name: target for name, target in table.chains.items() if not target.hook}

    def filter_dropped(candidates: Sequence[Packet], rules: FirewallChain) -> list[Packet]:
        tables = [replace(table, chains={**targets, "": rules})]
        return [packet for packet in candidates if evaluate_packet(tables, "input", packet).dropped]

    dropped = filter_dropped(packets, chain)
    if not dropped:
        return None
    position = _find_end_of_deliberate_drops(table, chain)
    return position if filter_dropped(dropped, replace(chain, rules=chain.rules[position:])) else None


def _find_end_of_deliberate_drops(table: Firewall, chain: FirewallChain) -> int:
    """Return the index after the last rule that leads to a drop by testing more than the general fields."""

    @cache
    def classify_chain(name: str) -> _Drops:
        return max(map(classify, table.chains[name].list_distinct_rules()), default=_Drops.NEVER)

    def classify(rule: FirewallRule) -> _Drops:
        drops = _Drops.BY_DEFAULT
        if rule.action != DROP and not is_unknown(table, rule):
            drops = classify_chain(rule.chain) if rule.chain else _Drops.NEVER
        is_specific = any(condition.field not in _GENERAL_FIELDS for condition in rule.conditions)
        return _Drops.DELIBERATELY if drops and is_specific else drops

    reachable = list(takewhile(lambda rule: rule.action != DROP or rule.conditions, chain.rules))
    while reachable and classify(reachable[-1]) is not _Drops.DELIBERATELY:
        reachable.pop()
    return len(reachable)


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
    position = find_accept_position(table, replace(chain, rules=others) if own else chain, packets)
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
