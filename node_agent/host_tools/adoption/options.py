"""Options shared by the `adopt` subcommands."""

import click

from node_agent.host_tools.adoption.hosts import SSH_COMMAND

FROM_OPTION = click.option(
    "--from",
    "address",
    metavar="ADDRESS",
    default="unix:///var/run/docker.sock",
    show_default=True,
    help="Address of the local Docker engine, which must be a manager of the swarm to migrate",
)
REMOTE_SHELL_OPTION = click.option(
    "--remote-shell",
    metavar="COMMAND",
    default=SSH_COMMAND,
    show_default=True,
    help="Command prefix for running commands on other hosts; supports the {name} and {address} placeholders",
)


def get_config_file(context: click.Context) -> str:
    """Return the configuration file passed to shoald, or an empty string for the default."""
    return str(context.find_root().params.get("config_file") or "")
