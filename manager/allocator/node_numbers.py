"""Allocation of permanent node numbers (1 to 4094). Pure.

The number identifies a node in the routing mesh and in packet marks.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from manager.queries.nodes.peers import iter_free_node_numbers
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.ids import Id


def plan(snapshot: Snapshot, nodes: Iterable[Id]) -> list[Change]:
    """Assign the lowest free numbers to nodes that have none."""
    unnumbered = []
    for node_id in sorted(nodes):
        node = snapshot.nodes.get(node_id)
        if node is not None and not node.number:
            unnumbered.append(node)
    if not unnumbered:
        return []
    numbered = zip(
        unnumbered, iter_free_node_numbers(snapshot), strict=False
    )  # `manager.ca.join` caps the node count
    return [Put(object=replace(node, number=number), base=node.version) for node, number in numbered]
