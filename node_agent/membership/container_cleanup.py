"""Removal of task containers when the node leaves a cluster. Works without a running daemon."""

import logging

from shoal_common.api.ids import Id
from worker.interfaces import CLUSTER_LABEL, Engine

log = logging.getLogger(__name__)


async def remove_task_containers(engine: Engine, cluster_id: Id) -> None:
    """Kill and remove all of the cluster's task containers. Raises EngineError."""
    for container in await engine.list({CLUSTER_LABEL: cluster_id}):
        log.info("leaving the swarm: removing task container %s", container.name)
        await engine.stop(container.id, grace=0, signal="")
        await engine.remove(container.id)
