"""The `unplace` step: removes the new cluster's state from this host. Runs after `engine-back`."""

import asyncio
import shutil
from collections.abc import Mapping
from typing import Any

from node_agent.config import Config
from node_agent.host_tools.doctor.gather import gather_facts
from node_agent.host_tools.find_daemon import find_running_daemons
from node_agent.host_tools.purge.removal import clear_host
from node_agent.state.directory import StateDirectory
from worker.tasks.secrets_configs import remove_tmpfs


# required by the step signature
def unplace(config: Config, request: Mapping[str, Any]) -> list[str]:  # noqa: ARG001
    """Remove the cluster state and return a message for each item that could not be removed.

    Containers already belong to the old swarm and are left alone.
    """
    messages = clear_networks(config)
    remove_tmpfs(config.runtime / "secrets")
    shutil.rmtree(config.runtime / "network", ignore_errors=True)
    state = StateDirectory(config.data)
    try:
        state.remove_swarm_state()
        # The daemon's task journal. Its tasks have all stopped.
        shutil.rmtree(config.data / "worker", ignore_errors=True)
    finally:
        state.close()
    return messages


def clear_networks(config: Config) -> list[str]:
    """Remove leftover data plane state and return a message for each failure."""
    messages: list[str] = []
    asyncio.run(clear_host(config, gather_facts(config, find_running_daemons()), messages.append))
    return messages
