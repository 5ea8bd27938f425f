"""Collection of engine facts on nodes that use containerd."""

import asyncio

from node_agent.config import Config
from node_agent.engine_setup.containerd import ContainerdMissing, build_containerd_config
from node_agent.host_tools.doctor.facts import EngineFacts
from node_agent.process.system import generate_container_id
from shoal_common.aio.clock import SystemClock
from worker.data_plane.plan.object_names import NETWORK_LABEL
from worker.engines.containerd.engine import ContainerdConfig, ContainerdEngine
from worker.interfaces import CLUSTER_LABEL, EngineError


def inspect_containerd(config: Config) -> EngineFacts:
    try:
        settings = build_containerd_config(config)
    except ContainerdMissing:
        return EngineFacts()
    try:
        return asyncio.run(_query_containerd(settings))
    except EngineError as error:
        return EngineFacts(
            address=f"containerd://{settings.socket}", problem=str(error), log="journalctl -u containerd"
        )


async def _query_containerd(settings: ContainerdConfig) -> EngineFacts:
    engine = ContainerdEngine(settings, clock=SystemClock(), generate_id=generate_container_id)
    try:
        info = await engine.info()
        containers = await engine.list_container_labels()
        networks = await engine.networks.list_networks(NETWORK_LABEL)
    finally:
        await engine.close()
    return EngineFacts(
        address=f"containerd://{settings.socket}",
        engine_id=info.id,
        data_root=info.data_root,
        version=info.version,
        live_restore=True,  # containerd tasks always survive a containerd restart
        networks={network.name: network.labels[NETWORK_LABEL] for network in networks},
        task_containers={
            name: labels[CLUSTER_LABEL] for name, labels in containers.items() if CLUSTER_LABEL in labels
        },
    )
