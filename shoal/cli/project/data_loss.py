"""Confirmation before a project's volumes are deleted."""

from collections.abc import Sequence

from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.util import humanize
from shoal.deploy.project.removal import NodeVolume, check_replicas_reachable
from shoal_common.text.escape import escape_control_chars


def confirm_data_loss(
    session: Session, volumes: Sequence[NodeVolume], *, assume_yes: bool, stored: Sequence[str] = ()
) -> None:
    """Prompt before deleting data or variables. Raises CliError if declined or there is no terminal."""
    check_replicas_reachable(session, volumes)
    losses = [f"all data in {describe_volumes(volumes)}"] if any(volume.size for volume in volumes) else []
    if stored:
        losses.append(escape_control_chars(f"the stored variables {', '.join(stored)}"))
    if losses and not assume_yes:
        confirm_destructive_action(session, f"This will delete {', and '.join(losses)}", "Continue?")


def describe_volumes(volumes: Sequence[NodeVolume]) -> str:
    """List each volume once, with its copies and the project files that it holds."""
    descriptions = []
    for name in dict.fromkeys(volume.name for volume in volumes):
        copies = [volume for volume in volumes if volume.name == name]
        text = " and ".join(
            f"{humanize.format_decimal_size(max(copy.size, 0), digits=3)} on {copy.node}" for copy in copies
        )
        if files := next((copy for copy in copies if copy.source), None):
            text += f", the cluster's only {'copy' if len(copies) == 1 else 'copies'} of {files.source}"
            text += f", including {', '.join(files.nested)}" if files.nested else ""
        descriptions.append(escape_control_chars(f"{name} ({text})"))
    return ", ".join(descriptions)
