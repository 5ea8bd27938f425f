"""The remedy of removing a down node. Pure."""

from manager.diagnostics.admission import can_change_role, can_remove_node
from manager.diagnostics.problem import Remediation
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node
from shoal_common.api.states import Role
from shoal_common.text.suggestion import Suggestion


def suggest_removal(snapshot: Snapshot, node: Node, text: str, *, fallback: str) -> Remediation:
    """Suggest removing a down node. A manager must be demoted first.

    `fallback` replaces `text` if the node can be neither removed nor demoted, as when the quorum is at risk.
    """
    reference = format_node_ref(snapshot, node)
    if can_remove_node(snapshot, node, force=True):
        return Remediation(
            code="remove_node",
            text=text,
            command=Suggestion("node rm --force", reference),
            details={"node": reference},
        )
    if not can_change_role(snapshot, node, Role.WORKER):
        return Remediation(code="start_node", text=fallback)
    return Remediation(
        code="demote_node",
        text=f"{text}. A manager must be demoted before removal",
        command=Suggestion("node demote", reference),
        details={"node": reference},
    )


def format_node_ref(snapshot: Snapshot, node: Node) -> str:
    """Return the node's hostname for use in a command, or its ID if the hostname is ambiguous.

    A host that left and rejoined the cluster appears twice.
    """
    name = node.description.hostname
    is_unique = sum(other.description.hostname == name for other in snapshot.nodes.values()) == 1
    return name if name and is_unique else node.id
