"""Cleanup of local swarm resources after a node leaves. Does not require a running worker."""

import asyncio
import shutil

from node_agent.dependencies import NodeDependencies
from node_agent.membership.container_cleanup import remove_task_containers
from shoal_common.api.ids import Id
from worker.data_plane.runtime_files import STATE_FILE
from worker.data_plane.wireguard.device import WireGuardInterface
from worker.tasks.secrets_configs import remove_tmpfs


async def clean_up_after_leave(dependencies: NodeDependencies, cluster_id: Id) -> None:
    """Remove the swarm's secrets, containers and networks, and the worker's journal.

    Raises EngineError or OSError.
    """
    remove_tmpfs(dependencies.runtime / "secrets")
    shutil.rmtree(dependencies.state.root / "worker", ignore_errors=True)
    await remove_task_containers(dependencies.engine, cluster_id)
    await asyncio.to_thread(WireGuardInterface(dependencies.runtime / "wireguard").remove)
    network_dir = dependencies.runtime / "network"
    if (network_dir / STATE_FILE).exists():  # a clean data plane shutdown removes this file
        async with dependencies.data_plane.create_data_plane(
            node_id="", runtime=network_dir, engine=dependencies.networks, clock=dependencies.clock
        ) as plane:
            await plane.clear()
