"""Confirmation before a project's volumes are deleted."""

from __future__ import annotations

from collections.abc import Sequence

from cli.cmdutil.prune import confirm_destructive_action
from cli.session import Session
from client.util import humanize
from cluster.text.escape import escape_control_chars
from deploy.project.removal import NodeVolume, check_replicas_reachable


def confirm_data_loss(session: Session, volumes: Sequence[NodeVolume], *, assume_yes: bool) -> None:
    """Prompt before deleting non-empty volumes. Raises CliError if declined or there is no terminal."""
    check_replicas_reachable(session, volumes)
    if assume_yes or not any(volume.size for volume in volumes):
        return
    descriptions = []
    for volume in volumes:
        size = humanize.format_decimal_size(max(volume.size, 0), digits=3)
        source = f", the cluster's only copy of {volume.source}" if volume.source else ""
        descriptions.append(escape_control_chars(f"{volume.name} ({size} on {volume.node}{source})"))
    summary = ", ".join(descriptions)
    confirm_destructive_action(
        session,
        f"This will delete all data in {summary}",
        "Continue?",
        non_interactive_hint="use --yes to confirm",
    )
