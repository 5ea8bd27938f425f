"""Runs a Docker CLI plugin as a subcommand.

`shoal compose up` runs the same plugin as `docker compose up`, pointed at the Shoal daemon.
"""

import os
import shlex
import signal
import sys
from collections.abc import Sequence

from shoal.cli.project_directory import is_in_project
from shoal.cli.session import Session
from shoal.client.errors import CliError, SilentExit
from shoal.client.plugins import (
    PLUGIN_PACKAGES,
    build_plugin_argv,
    build_plugin_env,
    find_plugin,
    run_plugin,
)


def exec_plugin(session: Session, args: Sequence[str]) -> None:
    """Replace this process with the plugin named by `args[0]`.

    The plugin then receives signals directly and determines the exit code. Returns if there is no such
    plugin. Raises CliError if a well-known plugin is not installed.
    """
    plugin_path = find_plugin(session.config_dir, args[0])
    if not plugin_path:
        package = PLUGIN_PACKAGES.get(args[0])
        if package is None:
            return
        raise CliError(
            f"Docker CLI plugin `{args[0]}` is not installed. Install {package}{_format_swarm_hint(args)}"
        )
    if args[0] == "compose" and session.is_interactive and is_in_project(session):
        session.warn(f"Docker Compose manages containers on one node only{_format_swarm_hint(args)}")
    session.out.flush()  # exec discards buffered output
    if not session.endpoint.is_usable_by_plugins:
        # Cannot exec, because this process forwards the plugin's connections.
        raise SilentExit(run_plugin(session, args, session.env).returncode)
    # Python ignores SIGPIPE, and the plugin would inherit that disposition.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execve(
        plugin_path,
        build_plugin_argv(plugin_path, str(session.config_dir), session.endpoint, args),
        build_plugin_env(session.env, sys.argv[0]),
    )


def _format_swarm_hint(args: Sequence[str]) -> str:
    """Suggest the Shoal equivalent of a `compose` command. Return an empty string for other plugins."""
    if args[0] != "compose":
        return ""
    compose_args = args[1:] or ("up",)
    # `up` and `down` are top-level commands.
    group = () if compose_args[0] in ("up", "down") else ("project",)
    return f". To use the project on the swarm instead, run `{shlex.join(('shoal', *group, *compose_args))}`"
