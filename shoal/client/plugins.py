"""Finds and runs Docker CLI plugins such as `buildx`.

A plugin is a `docker-NAME` executable in one of the plugin directories.
"""

import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import nullcontext

from shoal.client.connection.docker_config import read_config
from shoal.client.connection.endpoint import Endpoint, check_token_transport
from shoal.client.context import ClientContext
lazy from shoal.client.connection.plugin_socket import forward_local_socket

SYSTEM_PLUGIN_DIRS = tuple(
    f"/usr/{place}/docker/cli-plugins" for place in ("local/lib", "local/libexec", "lib", "libexec")
)
"""System-wide plugin directories, searched after the user's."""


PLUGIN_PACKAGES = {
    "buildx": "docker-buildx (Debian 13, Ubuntu) or docker-buildx-plugin (Docker's repository)",
    "compose": (
        "docker-compose (Debian 13), docker-compose-v2 (Ubuntu) or docker-compose-plugin (Docker's "
        "repository)"
    ),
}
"""Packages that provide the most common plugins, for installation hints."""


def run_plugin(
    session: ClientContext, args: Sequence[str], env: Mapping[str, str], *, capture: bool = False
) -> subprocess.CompletedProcess[bytes]:
    """Run an installed plugin as a child process. `capture` collects its output and detaches its stdin."""
    plugin_path, daemon = find_plugin(session.config_dir, args[0]), session.endpoint
    check_token_transport(daemon)
    with (
        nullcontext(daemon) if daemon.is_usable_by_plugins else forward_local_socket(daemon) as endpoint,
        subprocess.Popen(
            build_plugin_argv(plugin_path, str(session.config_dir), endpoint, args),
            env=build_plugin_env(env, sys.argv[0]),
            stdin=subprocess.DEVNULL if capture else None,
            stdout=subprocess.PIPE if capture else None,
            stderr=subprocess.STDOUT if capture else None,
        ) as plugin,
    ):
        try:
            output, _ = plugin.communicate()
        except KeyboardInterrupt:
            # On a terminal, the plugin also received Ctrl+C, and a second signal would skip its cleanup.
            if not session.is_interactive:
                plugin.terminate()
            plugin.communicate()
            raise
    code = plugin.returncode
    return subprocess.CompletedProcess(plugin.args, 128 - code if code < 0 else code, output)


def build_plugin_argv(plugin_path: str, config_dir: str, daemon: Endpoint, args: Sequence[str]) -> list[str]:
    """Build the plugin's argv: global flags that select the same daemon, followed by `args`."""
    argv = [plugin_path, "--config", config_dir, "--host", daemon.address]
    if tls := daemon.tls:
        argv += ["--tlsverify" if tls.verify else "--tls", "--tlscacert", tls.ca]
        argv += ["--tlscert", tls.cert, "--tlskey", tls.key] if tls.cert else []
    return [*argv, *args]


def build_plugin_env(env: Mapping[str, str], cli_command: str) -> dict[str, str]:
    """Build the plugin's environment, marking it as invoked by `cli_command`.

    DOCKER_HOST and DOCKER_CONTEXT are removed, because the daemon is passed on the command line.
    """
    filtered = {name: value for name, value in env.items() if name not in ("DOCKER_HOST", "DOCKER_CONTEXT")}
    return {**filtered, "DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND": cli_command}


def find_plugin(config_dir: str | os.PathLike[str], name: str) -> str:
    """Return the plugin's path, or an empty string if it is not installed."""
    # Docker's plugin naming rule, which also prevents path traversal.
    if not re.fullmatch("[a-z][a-z0-9]*", name):
        return ""
    extra_dirs = read_config(config_dir).get("cliPluginsExtraDirs") or ()
    # Same search order as the Docker CLI.
    paths = (
        os.path.join(directory, f"docker-{name}")
        for directory in (*extra_dirs, os.path.join(config_dir, "cli-plugins"), *SYSTEM_PLUGIN_DIRS)
    )
    return next((path for path in paths if os.access(path, os.X_OK) and not os.path.isdir(path)), "")
