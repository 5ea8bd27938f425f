"""Cluster settings as users enter them, for unit tests of the managers."""

from shoal.cli.commands.cluster.swarm import group
from shoal.cli.framework.command import Command, resolve_command
from shoal.client.flags.swarm import merge_swarm_flags


def labels_after(line: str) -> dict[str, str]:
    """Return the cluster labels that a command such as `swarm update --image-gc` sets."""
    name, *words = line.split()
    call = resolve_command(group, name, words)
    assert isinstance(call.command, Command)
    return {**merge_swarm_flags({}, call.command.parse(call.args).flags).get("Labels", {})}
