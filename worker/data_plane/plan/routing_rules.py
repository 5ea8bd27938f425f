"""The routing rules that send a marked reply to the routing table of the node in its mark. No I/O.

Each node has a rule at priority 5348, and these rules are all that routing needs. But the kernel tries rules
one by one, for every route lookup of the host. Large clusters therefore add shortcuts around them:

    5281         no node in the mark: go to 5349
    5282, 5283   one rule for each block of 32 nodes: go to the block
    5284-5347    the blocks, with copies of the nodes' rules
    5348         the rule of each node, which a packet reaches only if its block lacks the copy
    5349         no action

Any shortcut can be missing without changing a route, provided that they are added from the last to the first
and deleted from the first to the last.
"""

from collections.abc import Iterable

from shoal_common.kernel.rtnetlink import RTPROT_KERNEL, RoutingRule, RuleAction
from worker.data_plane.plan.marks import (
    ROUTING_PRIORITY,
    node_mark,
    node_mark_mask,
    node_number_for_table,
    routing_table_id,
)

BLOCK_SIZE = 32
"""Also the number of nodes up to which shortcuts gain nothing."""
_BLOCK_PRIORITIES = 64
"""Blocks share priorities from node 2048 on, to stay clear of Tailscale's rules, which end at 5270."""
_FIRST_BLOCK = ROUTING_PRIORITY - _BLOCK_PRIORITIES
_START, _END = _FIRST_BLOCK - 3, ROUTING_PRIORITY + 1
PRIORITIES = range(_START, _END + 1)
"""The shortcuts would skip a foreign rule with one of these priorities."""


def _get_block_priority(block: int) -> int:
    return _FIRST_BLOCK + block % _BLOCK_PRIORITIES


def build_node_rules(
    numbers: Iterable[int], mark_base: int, family: int, *, has_shortcuts: bool
) -> set[RoutingRule]:
    """Return the rules that belong to individual nodes."""
    mask = node_mark_mask(mark_base)
    return {
        RoutingRule(
            priority=priority,
            mark=node_mark(mark_base, number),
            mask=mask,
            table=routing_table_id(number),
            family=family,
        )
        for number in numbers
        for priority in (
            ROUTING_PRIORITY,
            *([_get_block_priority(number // BLOCK_SIZE)] if has_shortcuts else ()),
        )
    }


def build_jump_rules(numbers: Iterable[int], mark_base: int, family: int) -> set[RoutingRule]:
    """Return the shortcuts that nodes share."""
    mask = node_mark_mask(mark_base)

    def jump(priority: int, mark: int, mask: int, target: int) -> RoutingRule:
        return RoutingRule(
            priority=priority, mark=mark, mask=mask, action=RuleAction.GOTO, target=target, family=family
        )

    block_mask = mask & ~node_mark(mark_base, BLOCK_SIZE - 1)
    return {
        jump(_START, 0, mask, _END),
        # In a request to delete a rule, the mark 0 matches any mark. The first block thus needs its own
        # priority.
        *(
            jump(
                _START + (2 if block else 1),
                node_mark(mark_base, block * BLOCK_SIZE),
                block_mask,
                _get_block_priority(block),
            )
            for block in {number // BLOCK_SIZE for number in numbers}
        ),
        RoutingRule(priority=_END, action=RuleAction.NOP, family=family),
    }


def is_own_rule(rule: RoutingRule) -> bool:
    """Return True if any version of Shoal has created the rule."""
    if rule.priority not in PRIORITIES:
        return False
    if rule.action == RuleAction.LOOKUP:
        return bool(node_number_for_table(rule.table))
    return rule.protocol == RTPROT_KERNEL and (
        rule.target in PRIORITIES if rule.action == RuleAction.GOTO else rule.action == RuleAction.NOP
    )
