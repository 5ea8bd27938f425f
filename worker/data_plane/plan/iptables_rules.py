"""Parses `iptables-save` and `iptables-legacy-save` output into a `Firewall`. No I/O."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from worker.data_plane.plan.packet_filter import (
    ACCEPT,
    DROP,
    GOTO,
    JUMP,
    RETURN,
    Condition,
    Firewall,
    FirewallChain,
    FirewallRule,
)

_FIELDS = {
    "-p": "protocol",
    "-s": "source",
    "-d": "target",
    "--src-range": "source",
    "--dst-range": "target",
    "-i": "enters",
    "-o": "leaves",
    "--dport": "port",
    "--dports": "port",
    "--ports": "port",  # also matches the source port, which a client chooses at random
    "--ctstate": "state",
    "--state": "state",
    "--ctorigdstport": "asked",
    "--ctdir": "direction",
    "--dst-type": "target type",
    "--src-type": "source type",
}
_TARGETS = {"ACCEPT": ACCEPT, "DROP": DROP, "REJECT": DROP, "RETURN": RETURN}
NON_TERMINATING_TARGETS = frozenset(
    {"LOG", "NFLOG", "MARK", "CONNMARK", "TRACE", "TCPMSS", "CT", "CHECKSUM", "DSCP", "ULOG", "CLASSIFY"}
    | {"SET", "AUDIT", "TEE", "TOS", "TTL", "HL", "HMARK", "RATEEST", "IDLETIMER", "SECMARK", "CONNSECMARK"}
)
_LOG_TARGETS = frozenset({"LOG", "NFLOG", "ULOG"})
_SYN_MATCH = ["--tcp-flags", "FIN,SYN,RST,ACK", "SYN"]
"""The saved form of `--syn`."""
_QUOTED = r'"(?:[^"\\]|\\.)*"'
_QUOTED_OPTION = re.compile(rf" --[\w-]+ {_QUOTED}", re.DOTALL)
"""Only the values of long options are quoted. A quote in a chain's or an interface's name means nothing."""
_COMMENT_OR_QUOTED = re.compile(rf" -m comment --comment (?:{_QUOTED}|[^ ]+)|({_QUOTED_OPTION.pattern})")
_TOKEN = re.compile(rf"--[\w-]+ {_QUOTED}|[^ ]+")
_HOOKS = {"INPUT": "input", "FORWARD": "forward"}


class SavedTable(NamedTuple):
    """A table in the output of `iptables-save`."""

    name: str
    policies: dict[str, str]
    """The policy of each chain; `-` for user-defined chains."""
    rules: list[str]
    """Rule lines, each starting with `-A CHAIN`."""


def parse_tables(saved: str) -> list[SavedTable]:
    """Split `iptables-save` output into tables."""
    tables: list[SavedTable] = []
    # A comment can contain line breaks.
    saved = _QUOTED_OPTION.sub(lambda match: match[0].replace("\n", " ").replace("\r", " "), saved)
    for line in saved.split("\n"):
        if line.startswith("*"):
            tables.append(SavedTable(line[1:].strip(), {}, []))
        elif line.startswith(":"):
            chain, policy, *_ = line[1:].split(" ")
            tables[-1].policies[chain] = policy
        elif line.startswith("-A "):
            tables[-1].rules.append(line)
    return tables


def parse_chain_names(saved: str) -> frozenset[str]:
    """Return the names of the chains in all tables."""
    return frozenset(chain for table in parse_tables(saved) for chain in table.policies)


def parse_filter_table(saved: str, *, tool: str, previous: Firewall | None = None) -> Firewall:
    """Parse the `filter` table, the only one intended to drop packets. `tool` names it in messages.

    Rules and chains that are also in `previous` are reused, because parsing a blocklist is slow.
    """
    table = next((table for table in parse_tables(saved) if table.name == "filter"), SavedTable("", {}, []))
    lines: dict[str, list[str]] = {chain: [] for chain in table.policies}
    for line in table.rules:
        lines[line.split(" ", 2)[1]].append(line)
    chains = {}
    for name, policy in table.policies.items():
        old = (previous.chains if previous else {}).get(name, FirewallChain())
        known = {rule.text: rule for rule in old.rules}
        new = FirewallChain(
            rules=tuple(known.get(line) or parse_rule(line) for line in lines[name]),
            hook=_HOOKS.get(name, ""),
            policy=_TARGETS.get(policy, ACCEPT),
        )
        chains[name] = old if new == old else new
    return Firewall(name=tool, chains=chains)


def strip_comments(line: str) -> str:
    """Return the rule without its comments, which can look like options."""
    return _COMMENT_OR_QUOTED.sub(lambda match: match[1] or "", line) if " --comment " in line else line


def parse_rule(line: str) -> FirewallRule:
    """Parse one `-A` line."""
    conditions = _TOKEN.findall(strip_comments(line))[2:]
    action = chain = ""
    logs = False
    for flag, kind in (("-j", JUMP), ("-g", GOTO)):
        if flag not in conditions[:-1]:
            continue
        position = conditions.index(flag)
        target = conditions[position + 1]
        conditions = conditions[:position]
        logs = target in _LOG_TARGETS
        if target in _TARGETS:
            action = _TARGETS[target]
        elif target not in NON_TERMINATING_TARGETS:
            action, chain = kind, target
    return FirewallRule(
        text=line, conditions=tuple(_parse_conditions(conditions)), action=action, chain=chain, logs=logs
    )


def _parse_conditions(tokens: list[str]) -> Iterator[Condition]:
    """Parse the match options that precede a rule's target."""
    negated, index = False, 0
    module = ""
    while index < len(tokens):
        option = tokens[index]
        if option == "!":
            negated, index = True, index + 1
            continue
        if tokens[index : index + 3] == _SYN_MATCH:
            yield Condition(field="state", values=("new",), negated=negated)
            negated, index = False, index + 3
            continue
        if option == "--match-set" and tokens[index + 2 : index + 3] == ["src"]:
            yield Condition(field="source", values=(f"@{tokens[index + 1]}",), negated=negated)
            negated, index = False, index + 3
            continue
        if option == "--match-set" and "dst" in "".join(tokens[index + 2 : index + 3]).split(","):
            # The set may hold ports. Its name makes the match uncertain.
            yield Condition(field="port", values=(f"@{tokens[index + 1]}",), negated=negated)
            negated, index = False, index + 3
            continue
        value = tokens[index + 1] if index + 1 < len(tokens) else ""
        takes_value = bool(value) and value != "!" and not value.startswith("-")
        if option == "-m":
            module = value
        else:
            yield _parse_condition(option, value if takes_value else "", module, negated=negated)
        negated, index = False, index + 1 + takes_value


def _parse_condition(option: str, value: str, module: str, *, negated: bool) -> Condition:
    field = _FIELDS.get(option, option)
    if option == "--mark" and module == "connmark":
        field = "mark"
    values: tuple[str, ...]
    if field in ("enters", "leaves"):
        # A trailing `+` is the iptables wildcard for interface names.
        values = (value[:-1] + "*" if value.endswith("+") else value,)
    elif field in ("port", "asked"):
        values = tuple(value.replace(":", "-").split(","))
    else:
        values = tuple(value.lower().split(","))
    return Condition(field=field, values=values, negated=negated)
