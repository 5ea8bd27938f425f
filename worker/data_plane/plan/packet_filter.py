"""Simulates a packet's traversal of firewall rules. No I/O.

If a condition is unsupported or depends on an unknown packet field, both outcomes are explored. A drop is
certain only if every path ends in a drop. In particular, an accept, return or jump that may or may not match
makes later drops uncertain.

The cost is bounded. Each chain is indexed by the addresses and interfaces that its rules name, so a packet
meets neither a blocklist nor the rules for other bridges. After `MAX_STEPS` rules, the result is uncertain.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cached_property

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.plan.address_lists import AddressList, is_specific, list_spellings

ACCEPT, DROP, RETURN, JUMP, GOTO = "accept", "drop", "return", "jump", "goto"
UNKNOWN = "unknown"
"""The action of a rule that Shoal cannot interpret. It may accept the packet, drop it or do nothing."""
MAX_STEPS = 2000
_MAX_DEPTH = 30
_PROTOCOLS = {"icmp": "1", "tcp": "6", "udp": "17"}
"""nft prints numbers on a host without /etc/protocols."""
_ADDRESS_FIELDS, _INTERFACE_FIELDS = ("source", "target"), ("enters", "leaves")


class Packet(Value, frozen=True, kw_only=True):
    """The first packet of a connection."""

    protocol: str
    port: int
    """0 if unknown."""
    source: str = ""
    target: str = ""
    enters: str = ""
    """The input interface. Empty means unknown, which makes interface matches uncertain."""
    leaves: str = ""
    mark: int = 0
    """The connection mark."""
    translated: bool = False
    """True if the connection was DNATed."""
    original_port: int = msgspec.field(default=0, name="Asked")
    """The destination port before DNAT, or 0 if unknown."""
    ipv6: bool = False


class Condition(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """One match condition of a rule."""

    field: str
    """The packet property to test. `match_condition` lists the supported names; others are uncertain."""
    values: tuple[str, ...] = ()
    """Alternatives, any of which can match: addresses or CIDRs, ports such as `80` or `80-90`, interface
    names with an optional trailing `*`, or marks as `value/mask`.
    """
    negated: bool = False

    @cached_property
    def addresses(self) -> AddressList:
        return AddressList(self.values)


class FirewallRule(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A parsed rule. `text` identifies it in messages."""

    text: str
    conditions: tuple[Condition, ...] = ()
    action: str = ""
    """Empty if the rule only counts, logs or marks packets."""
    chain: str = ""
    """The target of a jump or goto."""
    logs: bool = False
    handle: int = 0
    """Identifies a rule of a native nftables table."""

    @cached_property
    def key(self) -> tuple[str, str, object]:
        """The field and the one address or interface that the rule applies to, and the rest of the rule.

        All three are empty if it names none.
        """
        for field in (*_ADDRESS_FIELDS, *_INTERFACE_FIELDS):
            for condition in self.conditions:
                if condition.field != field or condition.negated or len(condition.values) != 1:
                    continue
                (value,) = condition.values
                if is_specific(value) if field in _ADDRESS_FIELDS else not value.endswith("*"):
                    rest = (other for other in self.conditions if other is not condition)
                    return field, value, (self.action, self.chain, *rest)
        return "", "", ()


class FirewallChain(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """A chain. Base chains have a hook and a policy."""

    rules: tuple[FirewallRule, ...] = ()
    hook: str = ""
    policy: str = ACCEPT

    @cached_property
    def _index(self) -> Mapping[str, tuple[dict[str, list[int]], dict[object, int]]]:
        """For each field of `FirewallRule.key`, the positions by value, and each kind of rule's first."""
        index = defaultdict[str, tuple[dict[str, list[int]], dict[object, int]]](lambda: ({}, {}))
        for position, rule in enumerate(self.rules):
            if rule.action:
                field, value, rest = rule.key
                by_value, firsts = index[field]
                by_value.setdefault(value, []).append(position)
                firsts.setdefault(rest, position)
        return index

    @cached_property
    def _firsts_for_any_port(self) -> Mapping[str, Collection[int]]:
        """Also merges rules that differ in their port. Docker adds one for each port of a published range."""
        merged = defaultdict[str, dict[object, int]](dict)
        for field, (_, firsts) in self._index.items():
            for position in firsts.values():
                rule = self.rules[position]
                rest = (item.field if item.field in (field, "port") else item for item in rule.conditions)
                merged[field].setdefault((rule.action, rule.chain, *rest), position)
        return {field: firsts.values() for field, firsts in merged.items()}

    def select_rules(self, packet: Packet) -> Iterator[FirewallRule]:
        """Return the rules that can affect the packet, in order."""
        positions: list[int] = []
        for field, (by_value, firsts) in self._index.items():
            value = getattr(packet, field, "")
            if field and not value:
                # Each of these rules may match, and those that differ only in this field add no outcome.
                positions += firsts.values() if packet.port else self._firsts_for_any_port[field]
            elif field in _ADDRESS_FIELDS:
                for spelling in by_value.keys() & list_spellings(value):
                    positions += by_value[spelling]
            else:
                positions += by_value.get(value, ())
        return map(self.rules.__getitem__, sorted(positions))

    def list_distinct_rules(self) -> Iterator[FirewallRule]:
        """Return the rules that have an action, with one of those that differ only in key and port."""
        return self.select_rules(Packet(protocol="", port=0))


class Firewall(Value, frozen=True, kw_only=True):
    """A firewall table: a set of chains that can jump to each other."""

    name: str
    table: str = ""
    """The nftables family and table name. Empty for iptables."""
    chains: Mapping[str, FirewallChain] = {}


class PacketVerdict(Value, frozen=True, kw_only=True):
    """The result of evaluating a packet, and the rule responsible."""

    dropped: bool = False
    certain: bool = True
    cause: str = msgspec.field(default="", name="By")
    tool: str = ""
    """The tool that manages the rule: ufw, firewalld, nft or an iptables variant."""
    chain: str = ""
    """The chain to pass to `nft insert rule` to accept the packet. Empty for iptables."""


ACCEPTED = PacketVerdict()


# -- Verdicts ------------------------------------------------------------------------------------------------
def evaluate_packet(firewalls: Sequence[Firewall], hook: str, packet: Packet) -> PacketVerdict:
    """Evaluate a packet against all firewalls. An accept ends only its base chain, but a drop is final."""
    worst = ACCEPTED
    for firewall in firewalls:
        for name, chain in firewall.chains.items():
            if chain.hook != hook:
                continue
            verdict = _evaluate_base_chain(firewall, name, chain, packet)
            if verdict.dropped and verdict.certain:
                return verdict
            # Continue after an uncertain drop, because another chain may drop the packet for certain.
            worst = verdict if verdict.dropped else worst
    return worst


def _evaluate_base_chain(
    firewall: Firewall, name: str, chain: FirewallChain, packet: Packet
) -> PacketVerdict:
    """Evaluate a base chain, including its policy."""
    outcomes = _evaluate_chain(firewall, chain, packet, chain.hook, steps=iter(range(MAX_STEPS)))
    if RETURN in outcomes:
        # The packet can reach the end of the chain, where the policy applies.
        outcomes[chain.policy] = f"drop policy of chain {name}"
    if DROP not in outcomes:
        return ACCEPTED
    return PacketVerdict(
        dropped=True,
        certain=ACCEPT not in outcomes,
        cause=f"{firewall.name}: {outcomes[DROP]}",
        tool=_detect_tool(firewall, outcomes[DROP]),
        chain=f"{firewall.table} {name}" if firewall.table else "",
    )


def _detect_tool(firewall: Firewall, rule: str) -> str:
    """Return the tool that manages the rule.

    ufw and firewalld's iptables backend are recognized by their chain names.
    """
    if firewall.table:
        return "firewalld" if firewall.table.endswith(" firewalld") else "nft"
    is_final = not rule.startswith("-A ") or rule.startswith("-A INPUT -j ")
    if rule.startswith("-A ufw-") or (is_final and "ufw-user-input" in firewall.chains):
        return "ufw"
    if rule.startswith(("-A IN_", "-A FWD")) or (is_final and "INPUT_ZONES" in firewall.chains):
        return "firewalld"
    return firewall.name


def _evaluate_chain(
    firewall: Firewall,
    chain: FirewallChain,
    packet: Packet,
    hook: str,
    *,
    steps: Iterator[int],
    depth: int = 0,
) -> dict[str, str]:
    """Map each possible outcome for the packet in this chain to a rule that causes it.

    RETURN means that evaluation continues in the calling chain. If several rules can drop the packet, the one
    that matches for certain is reported.
    """
    outcomes: dict[str, str] = {}
    for rule in chain.select_rules(packet):
        if next(steps, None) is None or depth > _MAX_DEPTH:
            return dict.fromkeys((ACCEPT, DROP), "too many rules to evaluate") | outcomes
        matches = [match_condition(condition, packet, hook) for condition in rule.conditions]
        if False in matches:
            continue
        is_certain = None not in matches

        results = {rule.action: rule.text}
        returns = False
        if is_unknown(firewall, rule):
            results, returns = {ACCEPT: rule.text, DROP: rule.text}, True
        elif rule.action in (JUMP, GOTO):
            results = _evaluate_chain(
                firewall, firewall.chains[rule.chain], packet, hook, steps=steps, depth=depth + 1
            )
            # A jump can return to the next rule, but a goto cannot.
            returns = rule.action == JUMP and results.pop(RETURN, None) is not None
        if is_certain and not returns:
            return outcomes | results
        outcomes = results | outcomes
    return {RETURN: "", **outcomes}


def is_unknown(firewall: Firewall, rule: FirewallRule) -> bool:
    """Return True if the rule's effect is unknown. iptables prints a target such as NFQUEUE like a chain."""
    return rule.action == UNKNOWN or (bool(rule.chain) and rule.chain not in firewall.chains)


def list_unknown_rules(firewalls: Sequence[Firewall]) -> list[str]:
    """Describe the rules with an unknown effect that incoming or forwarded packets can meet."""
    found = []
    for firewall in firewalls:
        pending = [name for name, chain in firewall.chains.items() if chain.hook in ("input", "forward")]
        seen = set(pending)
        while pending:
            for rule in firewall.chains[pending.pop()].list_distinct_rules():
                if is_unknown(firewall, rule):
                    found.append(f"{firewall.name}: {rule.text}")
                elif rule.chain and rule.chain not in seen:
                    seen.add(rule.chain)
                    pending.append(rule.chain)
    return sorted(set(found))


# -- Conditions ----------------------------------------------------------------------------------------------
def match_condition(condition: Condition, packet: Packet, hook: str) -> bool | None:
    """Return whether the packet matches the condition, or None if that cannot be determined."""
    values = condition.values
    matched: bool | None
    match condition.field:
        # `nft_rules` represents a match on IPv6 header fields as protocol "ip6".
        case "protocol" if packet.ipv6 and "ip6" in values:
            return None
        case "protocol":
            matched = any(
                name in values for name in (packet.protocol, _PROTOCOLS.get(packet.protocol), "all")
            )
        case "port":
            matched = _match_port(packet.port, values)
        case "source" | "target":
            address = getattr(packet, condition.field)
            matched = condition.addresses.match(address) if address else None
        case "enters" | "leaves":
            matched = _match_interface(getattr(packet, condition.field), values)
        case "state":
            matched = "new" in values or (packet.translated and "dnat" in values)
        case "asked":
            matched = _match_port(packet.original_port, values)
        case "family":
            matched = ("ipv6" if packet.ipv6 else "ipv4") in values
        case "direction":
            matched = "original" in values
        case "target type":  # INPUT sees local destinations, and FORWARD sees remote ones.
            matched = ("local" if hook == "input" else "unicast") in values
        case "source type" if packet.enters:
            matched = ("local" if packet.enters == "lo" else "unicast") in values
        case "mark":
            matched = _match_mark(packet.mark, values)
        case _:
            return None
    return None if matched is None else matched is not condition.negated


def _match_port(port: int, values: Sequence[str]) -> bool | None:
    if not port or len(values) > MAX_STEPS:
        return None
    for value in values:
        first, _, last = value.partition("-")
        if not (first + last).isdecimal():  # A service name.
            return None
        if int(first or 0) <= port <= int(last or first):
            return True
    return False


def _match_interface(interface: str, values: Sequence[str]) -> bool | None:
    if not interface:
        return None
    for value in values:
        if value == interface or (value.endswith("*") and interface.startswith(value[:-1])):
            return True
    return False


def _match_mark(mark: int, values: Sequence[str]) -> bool | None:
    matched = False
    for value in values:
        expected, _, mask = value.partition("/")
        try:
            matched |= mark & int(mask or "0xffffffff", 0) == int(expected, 0)
        except ValueError:  # A range or a symbolic name.
            return None
    return matched
