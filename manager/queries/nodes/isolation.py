"""Nodes that reach the managers, but that other nodes can't reach. Pure.

Only a node's own report counts. Probes between nodes don't tell which side is at fault, and moving a task for
that reason could take it away from the one node that its visitors use.
"""

from manager.queries.nodes.messages import Message
from shoal_common.api.objects import Node


def is_isolated(node: Node | None) -> bool:
    """Return True if the node has lost the address at which other nodes look for its tasks."""
    return node is not None and bool(Message.LOST_ADDRESS.find_all(node))
