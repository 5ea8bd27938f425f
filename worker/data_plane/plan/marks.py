"""Layout of Shoal's bits in packet and connection marks. No I/O.

The 12 bits starting at `mark_base` hold the number of the node where the connection entered the cluster; 0
means this node. The next lower bit identifies Shoal's connections, so that they pass Docker's firewall.
`mark_base` is cluster-wide, and can be changed if other software on the hosts uses these bits. If other
software clears them, replies to clients of other nodes are misrouted and lost.
"""

NODE_NUMBER_MASK = 0xFFF
ROUTING_PRIORITY = 5348
"""Priority of Shoal's `ip rule` entries: after the local table and before the main table."""
_ROUTING_TABLE_BASE = 0x5348_0000


def node_mark_mask(base: int) -> int:
    return NODE_NUMBER_MASK << base & 0xFFFF_FFFF


def node_mark(base: int, number: int) -> int:
    return number << base


def shoal_mark(base: int) -> int:
    return 1 << base - 1


def routing_table_id(number: int) -> int:
    """Return the ID of the routing table whose only route points to this node over the routing mesh."""
    return _ROUTING_TABLE_BASE | number


def node_number_for_table(table: int) -> int:
    """Return the node number for a Shoal routing table ID, or 0 for any other table."""
    return table & NODE_NUMBER_MASK if table & ~NODE_NUMBER_MASK == _ROUTING_TABLE_BASE else 0
