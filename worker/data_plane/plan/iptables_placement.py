"""Positions Shoal's rules in the iptables `filter` table without overriding third-party drops. No I/O.

ACCEPT ends traversal of the table, so Shoal's accept rules live in dedicated chains that INPUT and FORWARD
jump to after every rule that can drop. Docker's chains would drop the traffic earlier, so a RETURN rule is
inserted directly before Docker's own drop rules. Only those are bypassed: an administrator's rules still
apply in DOCKER-USER, in ufw's chains, in FORWARD and even in Docker's chains, regardless of when they were
added.

Only policy-like rules may follow Shoal's jump:
- a catch-all drop after Docker's rules, which does not block Docker's published ports either;
- ufw's default policy, which ufw writes as a rule if it is `reject`;
- rules that log the packets that such a default is about to drop.

A final reject in INPUT keeps ports 80 and 443 closed. Only SHOAL-INTERNAL precedes it (see `default_deny`).

In Docker Swarm, a packet keeps its published port until it reaches `docker_gwbridge`, so DOCKER-USER rules
can match that bridge and `--dport`. In Shoal, the packet already has the task's port and bridge at that
point. To keep ports blocked after a migration from Swarm, SHOAL-USER mirrors those rules and matches the
original destination port.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from worker.data_plane.plan import default_deny, iptables_rules
from worker.data_plane.plan.marks import shoal_mark
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE
from worker.data_plane.plan.packet_filter import (
    ACCEPT,
    DROP,
    GOTO,
    JUMP,
    Firewall,
    FirewallChain,
    FirewallRule,
    Packet,
    is_unknown,
)

CHAINS = {"INPUT": "SHOAL-INPUT", "FORWARD": "SHOAL-FORWARD"}
"""Maps each built-in chain to the Shoal chain that it jumps to."""
USER_CHAIN = "DOCKER-USER"
"""The chain for administrators' rules, which Docker evaluates before its own."""
_USER_COPY_CHAIN = "SHOAL-USER"
_INTERNAL_CHAIN = "SHOAL-INTERNAL"
_MANAGED_CHAINS = (_USER_COPY_CHAIN, _INTERNAL_CHAIN, *CHAINS.values())
_UFW_REJECT_PREFIX = "ufw-reject-"
_SWARM_BRIDGE_MATCH = "-o docker_gwbridge "
_DPORT_MATCH = re.compile(
    r"(?:-m (?P<protocol>tcp|udp|sctp) )?(?P<negated>! )?--dport (?P<port>\S+) (?P<more>(?=(?:! )?--))?"
)
_MULTIPORT_MATCH = re.compile(r"-m multiport (?P<negated>! )?--dports (?P<ports>\S+) ")
_ENGINE_CHAIN_PREFIXES = ("DOCKER", "NETAVARK", "CNI-")
_DOCKER_DROP_RULE = re.compile(r"-A DOCKER\S* (! -i (\S+) -o \2|-i (\S+) -o \3|-o \S+) -j DROP")
"""Docker's drop rules for packets that enter a bridge. They cover traffic from other bridges and, since
Docker 28, everything except published ports. With ICC disabled, they also cover traffic between the bridge's
containers.
"""
_BYPASS_RULE = re.compile(r"-A DOCKER\S* -m connmark --mark ([^\s/]+)/\1 -j RETURN")
_ICC_DROP_RULE = re.compile(r"-A FORWARD -i (\S+) -o \1 -j DROP")
"""The rule that disables ICC before Docker 28. It is in FORWARD, where RETURN would end traversal."""
_INTRA_GATEWAY_MATCH = f"-A FORWARD -i {GATEWAY_BRIDGE} -o {GATEWAY_BRIDGE}"


# -- Table transformations -----------------------------------------------------------------------------------
def connmark_match(mark_base: int) -> str:
    """Return the iptables match for connections to published ports."""
    return f"-m connmark --mark {shoal_mark(mark_base):#x}/{shoal_mark(mark_base):#x}"


def remove_managed_rules(table: Firewall, mark_base: int) -> Firewall:
    """Return a copy of the table without Shoal's chains and rules."""
    chains = {}
    for name, chain in table.chains.items():
        if name not in _MANAGED_CHAINS:
            rules = tuple(rule for rule in chain.rules if not _is_managed_rule(rule, mark_base))
            # An unchanged chain keeps its index.
            chains[name] = chain if len(rules) == len(chain.rules) else replace(chain, rules=rules)
    return replace(table, chains=chains)


def bypass_docker_drops(table: Firewall, mark_base: int) -> Firewall:
    """Return a copy of the table in which Shoal's traffic bypasses Docker's drop rules."""
    mark = connmark_match(mark_base)
    chains = dict(table.chains)
    for name, chain in table.chains.items():
        if name == USER_CHAIN or not name.startswith(("DOCKER", "FORWARD")):
            continue
        position = _find_rule(chain.rules, lambda text: _DOCKER_DROP_RULE.fullmatch(text) is not None)
        if position is not None:
            chains[name] = _insert_rule(chain, position, f"-A {name} {mark} -j RETURN")
        position = _find_rule(chain.rules, lambda text: text == f"{_INTRA_GATEWAY_MATCH} -j DROP")
        if position is not None:
            chains[name] = _insert_rule(chain, position, f"{_INTRA_GATEWAY_MATCH} {mark} -j ACCEPT")
    return replace(table, chains=chains)


def _find_rule(rules: Iterable[FirewallRule], matches: Callable[[str], bool]) -> int | None:
    """Return the index of the first rule whose text matches."""
    return next((position for position, rule in enumerate(rules) if matches(rule.text)), None)


def mirror_docker_user_chain(table: Firewall, mark_base: int, previous: Firewall) -> Firewall:
    """Return a copy of the table in which SHOAL-USER mirrors DOCKER-USER for published ports.

    The table is unchanged if DOCKER-USER has no Swarm-specific rules. Copies in `previous` are reused.
    """
    user_chain, forward = table.chains.get(USER_CHAIN), table.chains.get("FORWARD")
    if user_chain is None or forward is None:
        return table
    jumps = [position for position, rule in enumerate(forward.rules) if rule.chain == USER_CHAIN]
    if not jumps or not any(
        "--dport" in rule.text or _SWARM_BRIDGE_MATCH in rule.text for rule in user_chain.rules
    ):
        return table
    lines = [
        iptables_rules.strip_comments(rule.text).replace(f"-A {USER_CHAIN}", f"-A {_USER_COPY_CHAIN}", 1)
        for rule in user_chain.rules
        if rule.action
    ]
    copied = [copy for line in lines for copy in _rewrite_for_original_port(line)]
    if copied == lines:
        return table
    # Original direction only: in Swarm, `--dport` rules never matched replies.
    jump = f"-A FORWARD {connmark_match(mark_base)} -m conntrack --ctdir ORIGINAL -j {_USER_COPY_CHAIN}"
    known = {rule.text: rule for rule in previous.chains.get(_USER_COPY_CHAIN, FirewallChain()).rules}
    chains = {
        **table.chains,
        "FORWARD": _insert_rule(forward, jumps[0] + 1, jump),
        _USER_COPY_CHAIN: FirewallChain(
            rules=tuple(known.get(line) or iptables_rules.parse_rule(line) for line in copied)
        ),
    }
    return replace(table, chains=chains)


def _rewrite_for_original_port(line: str) -> Iterator[str]:
    """Rewrite a rule to match the pre-DNAT destination port.

    A port list yields one rule per port, but a negated list yields a single rule.
    """
    line = line.replace(_SWARM_BRIDGE_MATCH, "")
    if "--dport" not in line:
        yield line
    elif match := _MULTIPORT_MATCH.search(line):
        negation = match["negated"] or ""
        conditions = [f"-m conntrack {negation}--ctorigdstport {port} " for port in match["ports"].split(",")]
        if negation:
            conditions = ["".join(conditions)]
        for condition in conditions:
            yield line.replace(match[0], condition)
    elif match := _DPORT_MATCH.search(line):
        negation = match["negated"] or ""
        # Keep the protocol's match module if other options still need it.
        module = ""
        if match["protocol"] and match["more"] is not None:
            module = f"-m {match['protocol']} "
        yield line.replace(match[0], f"-m conntrack {negation}--ctorigdstport {match['port']} {module}")
    else:
        yield line


def add_accept_chains(table: Firewall, accepts: Mapping[str, Sequence[str]]) -> Firewall:
    """Return a copy of the table with Shoal's accept chains and the jumps to them.

    `accepts` maps each built-in chain to its accept rules, in iptables-save syntax.
    """
    chains = dict(table.chains)
    for hook, rules in accepts.items():
        if not rules or hook not in chains:
            continue
        managed_chain = CHAINS[hook]
        chains[managed_chain] = FirewallChain(
            rules=tuple(iptables_rules.parse_rule(f"-A {managed_chain} {rule}") for rule in rules)
        )
        position = _find_jump_position(table, chains[hook].rules)
        chains[hook] = _insert_rule(chains[hook], position, f"-A {hook} -j {managed_chain}")
    return replace(table, chains=chains)


def add_internal_chain(table: Firewall, packets: Sequence[Packet]) -> Firewall:
    """Return a copy of the table in which these packets pass the catch-all rules of INPUT."""
    chain = table.chains.get("INPUT", FirewallChain())
    position = default_deny.find_accept_position(table, chain, packets)
    if position is None:
        return table
    lines = (f"-A {_INTERNAL_CHAIN} {default_deny.format_iptables_rule(packet)}" for packet in packets)
    chains = {
        **table.chains,
        "INPUT": _insert_rule(chain, position, f"-A INPUT -j {_INTERNAL_CHAIN}"),
        _INTERNAL_CHAIN: FirewallChain(rules=tuple(map(iptables_rules.parse_rule, lines))),
    }
    return replace(table, chains=chains)


# -- Diffing -------------------------------------------------------------------------------------------------
def render_restore_input(current: Firewall, desired: Firewall, mark_base: int) -> str:
    """Return the `iptables-restore --noflush` input that turns `current` into `desired`, or "".

    The two tables must differ only in Shoal's rules.
    """
    commands: list[str] = []
    # Declare Shoal's chains first, because they are jump targets.
    for name in _MANAGED_CHAINS:
        if name in desired.chains and current.chains.get(name) != desired.chains[name]:
            commands += [f":{name} - [0:0]", *(rule.text for rule in desired.chains[name].rules)]
    for name, chain in current.chains.items():
        if name in _MANAGED_CHAINS or chain == desired.chains[name]:
            continue
        commands += [
            rule.text.replace("-A", "-D", 1) for rule in chain.rules if _is_managed_rule(rule, mark_base)
        ]
        # Positions are 1-based. Inserting in ascending order keeps each position valid.
        for position, rule in enumerate(desired.chains[name].rules, start=1):
            if _is_managed_rule(rule, mark_base):
                commands.append(rule.text.replace(f"-A {name}", f"-I {name} {position}", 1))
    # Flush all unused chains before deleting any, because they may reference each other.
    unused = [name for name in _MANAGED_CHAINS if name in current.chains and name not in desired.chains]
    commands += [f"-F {name}" for name in unused]
    commands += [f"-X {name}" for name in unused]
    if not commands:
        return ""
    return "\n".join(("*filter", *commands, "COMMIT", ""))


def find_modified_chains(table: Firewall, mark_base: int) -> list[str]:
    """Return the names of Shoal's chains and of the other chains that contain a Shoal rule."""
    return [
        name
        for name, chain in table.chains.items()
        if name in _MANAGED_CHAINS or any(_is_managed_rule(rule, mark_base) for rule in chain.rules)
    ]


def _is_managed_rule(rule: FirewallRule, mark_base: int) -> bool:
    """Return True if this or an earlier version of Shoal added the rule."""
    if rule.chain in _MANAGED_CHAINS:
        return True
    if " -m connmark " not in rule.text:
        return False
    chain = rule.text.split(maxsplit=2)[1]
    if chain == USER_CHAIN:  # Builds before 1.0 put the accept rule here.
        return rule.text == f"-A {chain} {connmark_match(mark_base)} -j ACCEPT"
    # Match any mark, because the cluster's mark base may have changed.
    if chain == "FORWARD":
        return rule.text.startswith(f"{_INTRA_GATEWAY_MATCH} -m connmark ")
    return chain.startswith("DOCKER") and _BYPASS_RULE.fullmatch(rule.text) is not None


def _insert_rule(chain: FirewallChain, position: int, line: str) -> FirewallChain:
    """Return a copy of the chain with the rule inserted at `position`."""
    rules = (*chain.rules[:position], iptables_rules.parse_rule(line), *chain.rules[position:])
    return replace(chain, rules=rules)


# -- Jump placement ------------------------------------------------------------------------------------------
def _find_jump_position(table: Firewall, rules: Sequence[FirewallRule]) -> int:
    """Return the index for Shoal's jump in a built-in chain.

    The jump goes as late as possible, so that third-party rules added later also precede it.
    """
    last_engine_jump = None
    for index, rule in enumerate(rules):
        if rule.chain.startswith(_ENGINE_CHAIN_PREFIXES) and rule.chain != USER_CHAIN:
            last_engine_jump = index

    # Insert before the first policy-like rule, or else at the end.
    position = len(rules)
    for index, rule in enumerate(rules):
        is_after_engine = last_engine_jump is not None and index > last_engine_jump
        is_policy = is_after_engine or rule.chain.startswith(_UFW_REJECT_PREFIX)
        if is_policy and _is_unconditional_drop(table, rule):
            position = index
            break

    # Move ahead of the rules that log what the policy is about to drop.
    for index in reversed(range(position)):
        if not _is_non_terminating(table, rules[index]) and not _ICC_DROP_RULE.fullmatch(rules[index].text):
            break
        if _is_logging_rule(table, rules[index]):
            position = index
    return position


def _get_target_rules(table: Firewall, rule: FirewallRule) -> Sequence[FirewallRule]:
    """Return the rules of the chain that this rule jumps to."""
    target = table.chains.get(rule.chain)
    return () if target is None else target.rules


def _is_unconditional_drop(table: Firewall, rule: FirewallRule) -> bool:
    if rule.conditions:
        return False
    if rule.action in (JUMP, GOTO):
        rules = _get_target_rules(table, rule)
        return len(rules) == 1 and _is_unconditional_drop(table, rules[0])
    return rule.action == DROP


def _is_non_terminating(table: Firewall, rule: FirewallRule) -> bool:
    """Return True if neither the rule nor its target chain can accept or drop a packet."""
    if rule.action in (ACCEPT, DROP) or is_unknown(table, rule):
        return False
    return all(_is_non_terminating(table, inner) for inner in _get_target_rules(table, rule))


def _is_logging_rule(table: Firewall, rule: FirewallRule) -> bool:
    return rule.logs or any(_is_logging_rule(table, inner) for inner in _get_target_rules(table, rule))
