"""Plans the removal of a stopped dockerd's iptables rules, preserving all other rules.

dockerd sets the FORWARD policy to DROP if and only if it had to enable `ip_forward`. A DROP policy with no
foreign rules in that chain thus means that forwarding was off before, and that nothing else depends on it.
The policy is only reset to ACCEPT if the table has no foreign rules.
"""

import re
import shlex
from collections.abc import Collection
from itertools import pairwise

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.plan.iptables_rules import SavedTable, parse_tables

_USER_CHAIN = "DOCKER-USER"
"""Chain for operator-defined rules."""
_DOCKER_RULE = re.compile(
    r"-A (FORWARD (-i \S+ )?(! )?-o \S+ (-m conntrack --ctstate RELATED,ESTABLISHED )?-j (ACCEPT|DROP|DOCKER)"
    r"|POSTROUTING (-s \S+ )?(! )?-o \S+ (-m addrtype --src-type LOCAL )?-j MASQUERADE"
    r"|PREROUTING -d \S+ ! -i \S+ -j DROP)"
)
"""Matches the rules that dockerd adds to built-in chains."""


_FORWARDING_SYSCTL = re.compile(
    r"^[^\S\n]*-?net[./]ipv4[./](ip_forward|conf[./]all[./]forwarding)\s*=\s*1\s*$", re.MULTILINE
)


class CleanupPlan(Value, frozen=True, kw_only=True):
    """The iptables changes to apply, and the resulting state."""

    restore_input: str = msgspec.field(name="Restore")
    """Input for `iptables-restore --noflush`. Empty if there is nothing to change."""
    emptied_tables: tuple[str, ...] = msgspec.field(name="Emptied")
    """Tables left with no rules and only ACCEPT policies."""
    forwarding_was_off: bool
    foreign_rules: tuple[str, ...] = msgspec.field(name="Others")
    """Rules that remain in the tables that dockerd used."""


def is_forwarding_configured(sysctl_config: str) -> bool:
    """Return True if the host's sysctl configuration enables IPv4 forwarding.

    A router or VPN installed after the engine may depend on that setting.
    """
    return _FORWARDING_SYSCTL.search(sysctl_config) is not None


def plan_rule_cleanup(dump: str, *, bridges: Collection[str]) -> CleanupPlan:
    """Plan the cleanup from `iptables-save` output. `bridges` are the engine's bridge interfaces."""
    lines: list[str] = []
    emptied: list[str] = []
    foreign_rules: list[str] = []
    was_off = False
    for table in parse_tables(dump):
        docker_chains = _find_docker_chains(table)
        removed = [rule for rule in table.rules if _is_docker_rule(rule, docker_chains, bridges)]
        remaining = [rule for rule in table.rules if rule not in removed]

        # Reset a DROP policy only if the table has no foreign rules.
        drop_chains = [chain for chain, policy in table.policies.items() if policy == "DROP"]
        is_only_forward = table.name == "filter" and drop_chains == ["FORWARD"]
        # Otherwise the operator may rely on the policy.
        chains_to_reset = drop_chains if is_only_forward and not remaining else []
        if removed or docker_chains:
            lines.append(f"*{table.name}")
            lines += [f":{chain} ACCEPT [0:0]" for chain in chains_to_reset]
            lines += [f"-D{rule[2:]}" for rule in removed if _chain_name(rule) not in docker_chains]
            # Chains reference each other, so flush them all before deleting any.
            lines += [f"-F {chain}" for chain in sorted(docker_chains)]
            lines += [f"-X {chain}" for chain in sorted(docker_chains)]
            lines.append("COMMIT")
            foreign_rules += remaining
        if table.name == "filter" and "FORWARD" in drop_chains and docker_chains:
            was_off |= all(_chain_name(rule) != "FORWARD" for rule in remaining)
        has_other_chains = any(
            policy == "-" and chain not in docker_chains for chain, policy in table.policies.items()
        )
        if not remaining and drop_chains == chains_to_reset and not has_other_chains:
            emptied.append(table.name)
    restore = "".join(f"{line}\n" for line in lines)
    return CleanupPlan(
        restore_input=restore,
        emptied_tables=tuple(emptied),
        forwarding_was_off=was_off,
        foreign_rules=tuple(foreign_rules),
    )


def _find_docker_chains(table: SavedTable) -> set[str]:
    """Return dockerd's chains, excluding DOCKER-USER if it has operator rules."""
    docker_chains = {chain for chain in table.policies if chain == "DOCKER" or chain.startswith("DOCKER-")}
    # The RETURN rule is the only one that Docker adds to this chain.
    if any(
        _chain_name(rule) == _USER_CHAIN and rule != f"-A {_USER_CHAIN} -j RETURN" for rule in table.rules
    ):
        docker_chains.discard(_USER_CHAIN)
    return docker_chains


def _chain_name(rule: str) -> str:
    return rule.split(maxsplit=2)[1]


def _is_docker_rule(rule: str, docker_chains: Collection[str], bridges: Collection[str]) -> bool:
    """Return True if the rule is in a Docker chain, jumps to one, or is Docker's rule for a bridge."""
    pairs = list(pairwise(shlex.split(rule)))
    if _chain_name(rule) in docker_chains or any(
        flag in ("-j", "-g") and value in docker_chains for flag, value in pairs
    ):
        return True
    matches_bridge = any(flag in ("-i", "-o") and value in bridges for flag, value in pairs)
    return matches_bridge and _DOCKER_RULE.fullmatch(rule) is not None
