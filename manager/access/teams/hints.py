"""Diagnostic messages for team members. Pure.

Problem reports and explanations are written for administrators. If a member cannot run a suggested command,
they are told whom to ask. Node details are removed, because they reveal other teams' workloads.
"""

import re
from collections.abc import Collection, Sequence

from manager.access.teams.admission import redact_message
from manager.access.teams.scope import Scope
from manager.scheduler.explain import NODE_DETAIL
from manager.store.snapshot import Snapshot
from shoal_common.text.suggestion import Reader, Suggestion, get_reader

_NODE_DETAIL_PATTERN = re.compile(NODE_DETAIL.format(node=r"(\S+)", detail="[^;]*"))
"""Matches the label or free capacity at the end of a node's scheduling failure."""
_VIEW_COMMANDS = re.compile(
    "status|whoami|node ls|(project|service|stack|task|volume) (backups|history|logs|ls|ps|status|why)"
)
_DEPLOY_COMMANDS = re.compile(
    "up|down|rollback|port-forward|(config|network|project|secret|service) .+|stack (deploy|rm|rollback)"
    "|volume (backup|restore|rm)"
)
"""The paths of the suggestions that each role can follow. Any other needs an administrator."""
_SEPARATOR = "\0"


class MemberReader(Reader):
    """The current reader, with the rights of a team member. `snapshot` must be unfiltered."""

    def __init__(self, snapshot: Snapshot, scope: Scope) -> None:
        super().__init__(*get_reader().selection)
        self._snapshot, self._scope, self.own_phrases = snapshot, scope, get_reader().own_phrases

    def find_contact(self, command: Suggestion | str) -> str:
        """Return whom to ask, or "" if the member can run the command. Text is a command for a host."""
        if isinstance(command, str) or "--git" in command.words:
            return "an administrator" if command else ""
        path, names = " ".join(command.path), " ".join(command.arguments)
        if names and redact_message(self._snapshot, self._scope, names) != names:
            return "an administrator"
        if _DEPLOY_COMMANDS.fullmatch(path) and not _VIEW_COMMANDS.fullmatch(path):
            return "" if self._scope.deploy_teams else "a team member with the deploy role"
        return "" if _VIEW_COMMANDS.fullmatch(path) else "an administrator"

    def format(self, suggestion: Suggestion) -> str:
        if contact := self.find_contact(suggestion):
            # The arguments may name what the member cannot see.
            return f"shoal {' '.join(suggestion.path)} ... (ask {contact})"
        return super().format(suggestion)


def redact_hints(snapshot: Snapshot, scope: Scope, texts: Sequence[str]) -> list[str]:
    """Redact cluster-wide diagnostic messages for a user. `snapshot` must be unfiltered."""
    if not texts:
        return []
    # Redact all messages in one call, because searching for hidden names is expensive.
    redacted = redact_message(snapshot, scope, _SEPARATOR.join(texts)).split(_SEPARATOR)
    node_names = {node.called for node in snapshot.nodes.values()}
    return [redact_node_details(text, node_names) for text in redacted]


def redact_node_details(text: str, node_names: Collection[str]) -> str:
    """Remove node labels and free capacity from a task's pending reason."""

    def redact(match: re.Match[str]) -> str:
        if match[1] not in node_names:
            return match[0]
        return f"; {match[1]} does not meet this requirement"

    return _NODE_DETAIL_PATTERN.sub(redact, text)
