"""Simulates a packet's traversal of firewall rules. No I/O.

If a condition is unsupported or depends on an unknown packet field, both outcomes are explored. A drop is
certain only if every path ends in a drop. In particular, an accept, return or jump that may or may not match
makes later drops uncertain.
"""

from collections.abc import Mapping, Sequence
from ipaddress import ip_address, ip_network

import msgspec

from shoal_common.api.values import Value

ACCEPT, DROP, RETURN, JUMP, GOTO = "accept", "drop", "return", "jump", "goto"
UNKNOWN = "unknown"
"""The action of a rule that Shoal cannot interpret. It may accept the packet, drop it or do nothing."""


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


class Condition(Value, frozen=True, kw_only=True):
    """One match condition of a rule."""

    field: str
    """The packet property to test. `_match_condition` lists the supported names; others are uncertain."""
    values: tuple[str, ...] = ()
    """Alternatives, any of which can match: addresses or CIDRs, ports such as `80` or `80-90`, interface
    names with an optional trailing `*`, or marks as `value/mask`.
    """
    negated: bool = False


class FirewallRule(Value, frozen=True, kw_only=True):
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


class FirewallChain(Value, frozen=True, kw_only=True):
    """A chain. Base chains have a hook and a policy."""

    rules: tuple[FirewallRule, ...] = ()
    hook: str = ""
    policy: str = ACCEPT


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
    outcomes = _evaluate_chain(firewall, chain, packet, chain.hook)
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
    firewall: Firewall, chain: FirewallChain, packet: Packet, hook: str, depth: int = 0
) -> dict[str, str]:
    """Map each possible outcome for the packet in this chain to a rule that causes it.

    RETURN means that evaluation continues in the calling chain. If several rules can drop the packet, the one
    that matches for certain is reported.
    """
    outcomes: dict[str, str] = {}
    for rule in chain.rules:
        if not rule.action:
            continue
        matches = [_match_condition(condition, packet, hook) for condition in rule.conditions]
        if False in matches:
            continue
        is_certain = None not in matches

        results = {rule.action: rule.text}
        returns = False
        if rule.action == UNKNOWN:
            results, returns = {ACCEPT: rule.text, DROP: rule.text}, True
        elif rule.action in (JUMP, GOTO):
            results = _evaluate_target(firewall, rule, packet, hook, depth)
            # A jump can return to the next rule, but a goto cannot.
            returns = rule.action == JUMP and results.pop(RETURN, None) is not None
        if is_certain and not returns:
            return outcomes | results
        outcomes = results | outcomes
    return {RETURN: "", **outcomes}


def _evaluate_target(
    firewall: Firewall, rule: FirewallRule, packet: Packet, hook: str, depth: int
) -> dict[str, str]:
    """Evaluate the chain that a rule jumps to. An unknown chain is treated as empty."""
    target = firewall.chains.get(rule.chain)
    if target is None or depth > 30:
        return {RETURN: ""}
    return _evaluate_chain(firewall, target, packet, hook, depth + 1)


# -- Conditions ----------------------------------------------------------------------------------------------
def _match_condition(condition: Condition, packet: Packet, hook: str) -> bool | None:
    """Return whether the packet matches the condition, or None if that cannot be determined."""
    values = condition.values
    matched: bool | None
    match condition.field:
        # `nft_rules` represents a match on IPv6 header fields as protocol "ip6".
        case "protocol" if packet.ipv6 and "ip6" in values:
            return None
        case "protocol":
            matched = packet.protocol in values or "all" in values
        case "port":
            matched = _match_port(packet.port, values)
        case "source" | "target":
            matched = _match_address(getattr(packet, condition.field), values)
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
    if not port:
        return None
    for value in values:
        first, _, last = value.partition("-")
        if first.isdigit() and int(first) <= port <= int(last or first):
            return True
    return False


def _match_address(address: str, values: Sequence[str]) -> bool | None:
    if not address:
        return None
    parsed_address = ip_address(address)
    try:
        return any(parsed_address in ip_network(value, strict=False) for value in values)
    except ValueError:
        return None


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
