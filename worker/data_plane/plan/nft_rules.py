"""Parses `nft -j list ruleset` output into one `Firewall` per table. No I/O.

Skips Shoal's own tables, and chains managed by iptables, which `iptables-save` shows in more detail. The `ip`
parameter selects the address family (`ip` or `ip6`); tables for the other family are ignored.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.plan.iptables_rules import NON_TERMINATING_TARGETS
from worker.data_plane.plan.object_names import ANCHOR_TABLE, EGRESS_TABLE, SHADOW_TABLE, TABLE
from worker.data_plane.plan.packet_filter import (
    ACCEPT,
    DROP,
    GOTO,
    JUMP,
    RETURN,
    UNKNOWN,
    Condition,
    Firewall,
    FirewallChain,
    FirewallRule,
)

Json = Any
_VERDICTS = {"accept": ACCEPT, "drop": DROP, "reject": DROP, "return": RETURN}
_PAYLOAD = {("ip", "saddr"): "source", ("ip", "daddr"): "target", ("ip", "protocol"): "protocol"}
_TRANSPORTS = frozenset({"tcp", "udp", "icmp", "icmpv6", "sctp", "dccp", "udplite", "esp", "ah"})
_META = {
    "iifname": "enters",
    "iif": "enters",
    "oifname": "leaves",
    "oif": "leaves",
    "l4proto": "protocol",
    "nfproto": "family",
    "pkttype": "packet type",
}
_CT = {"state": "state", "status": "state", "mark": "mark", "proto-dst": "asked", "direction": "direction"}
_FIB = {"daddr": "target type", "saddr": "source type"}
_MANAGED_TABLES = frozenset({TABLE, SHADOW_TABLE, ANCHOR_TABLE, EGRESS_TABLE})
_IPTABLES_TABLES = frozenset({"filter", "nat", "mangle", "raw", "security"})
_STATEFUL_MATCHES = frozenset({"limit", "quota", "ct count"})
"""Matches that depend on earlier packets, and so apply to only some of a series of identical packets."""
_CONDITIONAL_OR_PASSIVE = (
    _STATEFUL_MATCHES
    | {"xt", "fib", "set", "map", "meter", "counter", "log", "last", "mangle", "notrack", "flow", "dup"}
    | {"ct helper", "ct timeout", "ct expectation", "secmark", "reset", "snat", "dnat", "masquerade"}
)
"""Statements that drop nothing by themselves."""
_PASSIVE_TEXT = ("flow add ", "flow offload ", "last ")
"""Statements of that kind that some versions of nft print as text."""
_IPTABLES_CHAINS = frozenset({"INPUT", "FORWARD", "OUTPUT", "PREROUTING", "POSTROUTING"})
_OTHER = "*"
"""The catch-all element of a set or map. It also stands for a value that cannot be interpreted."""
Values = tuple[str, ...]
UNREAD = "@unread elements"
"""Stands for the addresses of a set that could not be listed. `AddressList` treats it as an ipset."""


class _NamedSets(Value, frozen=True, kw_only=True):
    """A table's named sets and verdict maps, which rules reference as `@name`."""

    sets: Mapping[str, Values] = {}
    verdict_maps: Mapping[str, Sequence[Json]] = msgspec.field(default={}, name="Verdicts")
    """(key, verdict) pairs by map name."""


def find_filter_tables(chains: str, *, iptables_chains: Collection[str], ip: str = "ip") -> Sequence[str]:
    """Return the tables, such as `ip filter`, that have a filter chain on the input or forward hook.

    `chains` is the output of `nft list chains`. Chains in `iptables_chains` are ignored.
    """
    tables: dict[str, None] = {}
    table = chain = ""
    for line in chains.splitlines():
        match line.split():
            case ["table", family, name, "{"]:
                table = f"{family} {name}" if _is_relevant_table(family, name, ip) else ""
            case ["chain", name, "{"]:
                chain = name
            case ["type", "filter", "hook", "input" | "forward", *_]:
                if table and not _is_iptables_chain(table, chain, iptables_chains):
                    tables[table] = None
            case _:
                pass
    return tuple(tables)


def _is_relevant_table(family: str, table: str, ip: str) -> bool:
    """Return True for a third-party table that sees packets of this address family."""
    return family in (ip, "inet") and table not in _MANAGED_TABLES


def _is_iptables_chain(table: str, chain: str, iptables_chains: Collection[str]) -> bool:
    """Return True if `iptables-save` already covers this chain."""
    family, _, name = table.partition(" ")
    return family in ("ip", "ip6") and name in _IPTABLES_TABLES and chain in iptables_chains


def parse_ruleset(
    ruleset_json: bytes, *, iptables_chains: Collection[str] = _IPTABLES_CHAINS, ip: str = "ip"
) -> Sequence[Firewall]:
    """Parse the third-party tables that have base chains. Invalid input yields an empty list.

    `iptables_chains` names the chains that `iptables-save` already covers.
    """
    items = _decode_objects(ruleset_json)
    tables: dict[tuple[str, str], dict[str, FirewallChain]] = {}
    for chain in _filter_by_kind(items, "chain"):
        table_key, name = _get_table_key(chain), chain["name"]
        hook = "" if _is_iptables_chain(" ".join(table_key), name, iptables_chains) else chain.get("hook", "")
        policy = _VERDICTS.get(chain.get("policy", ""), ACCEPT)
        tables.setdefault(table_key, {})[name] = FirewallChain(hook=hook, policy=policy)

    named_sets = {table_key: _collect_named_sets(items, table_key) for table_key in tables}
    rules = defaultdict[tuple[tuple[str, str], str], list[FirewallRule]](list)
    for rule in _filter_by_kind(items, "rule"):
        table_key = _get_table_key(rule)
        rules[table_key, rule["chain"]] += _parse_rule(rule, named_sets.get(table_key, _NamedSets()))
    for table_key, chains in tables.items():
        for name, empty in chains.items():
            chains[name] = msgspec.structs.replace(empty, rules=tuple(rules[table_key, name]))

    return [
        Firewall(name=f"nft table {family} {name}", table=f"{family} {name}", chains=chains)
        for (family, name), chains in tables.items()
        if _is_relevant_table(family, name, ip) and any(chain.hook for chain in chains.values())
    ]


def assemble_table(terse_json: bytes, table: str, list_set: Callable[[str, str, bool], bytes]) -> bytes:
    """Return a table's listing, built from a terse ruleset and its sets, or empty bytes if that fails.

    `list_set` takes the kind, the full name, and whether the analysis can do without the elements.
    """
    items: list[Mapping[str, Json]] = []
    objects = _decode_objects(terse_json)
    for kind in ("chain", "rule", "set", "map"):
        for value in _filter_by_kind(objects, kind):
            if " ".join(_get_table_key(value)) != table:
                continue
            is_optional = kind == "set" and value.get("type") in ("ipv4_addr", "ipv6_addr")
            if kind in ("chain", "rule"):
                items.append({kind: value})
            elif listed := _decode_objects(list_set(kind, f"{table} {value['name']}", is_optional)):
                items += listed
            elif is_optional:
                items.append({kind: {**value, "elem": [UNREAD]}})
            else:
                return b""
    return msgspec.json.encode({"nftables": items})


def build_unknown_table(table: str) -> Firewall:
    """Return a stand-in for a table that cannot be listed. Shoal changes nothing in it."""
    rules = (FirewallRule(text="cannot be listed", action=UNKNOWN),)
    chains = {hook: FirewallChain(rules=rules, hook=hook) for hook in ("input", "forward")}
    return Firewall(name=f"nft table {table}", chains=chains)


def find_rule_handles(ruleset_json: bytes, comment_prefix: str) -> Iterator[tuple[str, int]]:
    """Return the chain and handle of each rule whose comment starts with the prefix."""
    return (
        (rule["chain"], rule["handle"])
        for rule in _filter_by_kind(_decode_objects(ruleset_json), "rule")
        if rule.get("comment", "").startswith(comment_prefix)
    )


# -- JSON objects --------------------------------------------------------------------------------------------
def _decode_objects(ruleset_json: bytes) -> Sequence[Mapping[str, Json]]:
    """Return the top-level objects in nft's JSON output, or an empty list if it is invalid."""
    try:
        items: list[dict[str, Json]] = msgspec.json.decode(ruleset_json, type=dict[str, Any]).get(
            "nftables", []
        )
    except msgspec.DecodeError, msgspec.ValidationError:
        return []
    return items


def _filter_by_kind(items: Iterable[Mapping[str, Json]], kind: str) -> Iterator[Mapping[str, Json]]:
    return (item[kind] for item in items if kind in item)


def _get_table_key(value: Mapping[str, Json]) -> tuple[str, str]:
    """Return the (family, name) of the table that contains an object."""
    return value["family"], value["table"]


def _collect_named_sets(items: Sequence[Mapping[str, Json]], table_key: tuple[str, str]) -> _NamedSets:
    """Return the sets and verdict maps of a table."""
    sets = [item for item in _filter_by_kind(items, "set") if _get_table_key(item) == table_key]
    # Only verdict maps affect filtering.
    maps = [
        item
        for item in _filter_by_kind(items, "map")
        if _get_table_key(item) == table_key and item.get("map") == "verdict"
    ]
    return _NamedSets(
        sets={item["name"]: tuple(_flatten_values(item.get("elem", []))) for item in sets},
        verdict_maps={item["name"]: item.get("elem", []) for item in maps},
    )


# -- Rules ---------------------------------------------------------------------------------------------------
def _parse_rule(rule: Mapping[str, Json], named_sets: _NamedSets) -> Iterator[FirewallRule]:
    """Yield the parsed rule, or one rule per element if it uses a verdict map."""
    conditions: list[Condition] = []
    text = f"{rule['chain']}: {rule.get('comment') or _format_rule(rule['expr'])}"
    handle = rule.get("handle", 0)
    for statement in rule["expr"]:
        match statement:
            case {"match": value}:
                conditions += _parse_conditions(value, named_sets)
            case {"vmap": value}:
                yield from _expand_verdict_map(text, handle, tuple(conditions), value, named_sets)
            case dict() if _CONDITIONAL_OR_PASSIVE.issuperset(statement) and not _is_xt_target(statement):
                conditions += (
                    Condition(field=kind) for kind in statement if _is_uncertain(kind, statement[kind])
                )
            case _:
                action, chain = _parse_verdict(statement)
                yield FirewallRule(
                    text=text, conditions=tuple(conditions), action=action, chain=chain, handle=handle
                )


def _parse_verdict(statement: Json) -> tuple[str, str]:
    """Return the action and its target chain. nft prints some statements, such as `jump { ... }`, as text."""
    match statement:
        case {"jump": {"target": str(chain)}}:
            return JUMP, chain
        case {"goto": {"target": str(chain)}}:
            return GOTO, chain
        case {"continue": _}:
            return "", ""
        case str() if statement.startswith(_PASSIVE_TEXT):
            return "", ""
        case dict() if len(statement) == 1:
            return _VERDICTS.get(next(iter(statement)), UNKNOWN), ""
        case _:
            return UNKNOWN, ""


def _is_xt_target(statement: Mapping[str, Json]) -> bool:
    """Return True for an iptables target that may decide a packet's fate, such as REJECT."""
    match statement:
        case {"xt": {"type": "target", "name": name}}:
            return name not in NON_TERMINATING_TARGETS
        case _:
            return False


def _is_uncertain(kind: str, value: Json) -> bool:
    """Return True if the statement matches only some packets and cannot be evaluated statically."""
    if kind in _STATEFUL_MATCHES or kind in ("xt", "fib"):
        return True
    return kind in ("set", "meter") and _has_stateful_statement(value)


def _has_stateful_statement(set_statement: Mapping[str, Json]) -> bool:
    """Return True if a set or meter statement has a per-element limit, quota or connection count.

    Example: `add @flood { ip saddr limit rate over 10/second } drop`.
    """
    statements = set_statement.get("stmt") or ()
    if isinstance(statements, dict):
        statements = [statements]
    return any(not _STATEFUL_MATCHES.isdisjoint(statement) for statement in statements)


def _expand_verdict_map(
    text: str,
    handle: int,
    conditions: tuple[Condition, ...],
    value: Mapping[str, Json],
    named_sets: _NamedSets,
) -> Iterator[FirewallRule]:
    """Yield one rule per element of a verdict map."""
    for element, verdict in _get_verdict_pairs(value.get("data"), named_sets):
        action, chain = _parse_verdict(verdict)
        match = {"op": "==", "left": value["key"], "right": element}
        yield FirewallRule(
            text=text,
            conditions=(*conditions, *_parse_conditions(match, named_sets)),
            action=action,
            chain=chain,
            handle=handle,
        )


def _get_verdict_pairs(data: Json, named_sets: _NamedSets) -> Sequence[Json]:
    """Return the elements of a named or anonymous verdict map."""
    if isinstance(data, str):
        return named_sets.verdict_maps.get(data[1:], ())
    if isinstance(data, dict):
        pairs: Sequence[Json] = data.get("set", ())
        return pairs
    return ()


# -- Conditions ----------------------------------------------------------------------------------------------
def _parse_conditions(match: Mapping[str, Json], named_sets: _NamedSets) -> Iterator[Condition]:
    """Yield the conditions of a match, including implied ones: `tcp dport 80` implies protocol TCP.

    An unsupported expression becomes a condition on an unknown field, which makes the rule's result
    uncertain.
    """
    right, op = match["right"], match["op"]
    left, mask = _split_mask(match["left"])
    field, protocol = _parse_field(left)
    if protocol:
        yield Condition(field="protocol", values=(protocol,))

    is_supported = field and op in ("==", "!=", "in")
    if isinstance(right, str) and right.startswith("@"):
        values = named_sets.sets.get(right[1:], ())
        is_supported = is_supported and right[1:] in named_sets.sets
    else:
        values = tuple(f"{value}{mask}" for value in _flatten_values(right))
    is_supported = is_supported and _OTHER not in values
    yield Condition(field=field if is_supported else "unknown", values=values, negated=op == "!=")


def _split_mask(left: Json) -> tuple[Json, str]:
    """Split an expression such as `mark & 0xff` into its operand and a `/mask` suffix."""
    bits = left.get("&") if isinstance(left, dict) else None
    if isinstance(bits, list) and _parse_field(bits[0])[0] == "mark" and isinstance(bits[1], int):
        return bits[0], f"/{bits[1]:#x}"
    return left, ""


def _parse_field(left: Json) -> tuple[str, str]:
    """Return the packet field that an expression reads, and the protocol that it implies."""
    if not isinstance(left, dict):
        return "", ""
    payload = left.get("payload")
    if payload and "field" in payload:
        return _parse_payload_field(payload.get("protocol", ""), payload["field"])
    if meta := left.get("meta"):
        return _META.get(meta.get("key", ""), ""), ""
    if ct := left.get("ct"):
        return _CT.get(ct.get("key", ""), ""), ""
    fib = left.get("fib")
    if fib and fib.get("result") == "type":
        return _FIB.get(" ".join(_flatten_values(fib.get("flags"))), ""), ""
    return "", ""


def _parse_payload_field(protocol: str, field: str) -> tuple[str, str]:
    if protocol == "ip6":
        return "", protocol
    implied = protocol if protocol in _TRANSPORTS else ""
    if field == "dport":
        return "port", implied
    return _PAYLOAD.get((protocol, field), ""), implied


def _flatten_values(right: Json) -> Iterator[str]:
    """Yield an expression's values as strings, flattening sets and formatting ranges and prefixes."""
    match right:
        case str():
            yield right
        case list():
            for value in right:
                yield from _flatten_values(value)
        case {"set": values} | {"|": values}:
            yield from _flatten_values(values)
        case {"range": bounds}:
            yield "-".join(map(str, bounds))
        case {"prefix": prefix}:
            yield f"{prefix['addr']}/{prefix['len']}"
        case {"elem": element}:
            yield from _flatten_values(element.get("val"))
        case dict():
            yield _OTHER
        case _:
            yield str(right)


def _format_rule(expressions: Sequence[Json]) -> str:
    """Format a rule that has no comment: its verdict if it is unconditional, otherwise truncated JSON."""
    # Counters would make every report differ from the last.
    expressions = [item for item in expressions if isinstance(item, str) or "counter" not in item]
    if len(expressions) == 1:
        verdict = str(next(iter(expressions[0]), ""))
        if verdict in _VERDICTS:
            return verdict
    return msgspec.json.encode(expressions).decode()[:120]
