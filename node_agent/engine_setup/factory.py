"""Factory for the configured container engine: dockerd, a Docker-compatible engine, or containerd."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from random import Random

from node_agent.config import Config
from node_agent.engine_setup.components import EngineComponents, build_engine_config, is_containerd
from node_agent.engine_setup.partial_export import PartialExportStore
from node_agent.host.dockerd_dns import DockerdDnsReader
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import cancel_and_wait
from worker.engines.discovery import open_engine
from worker.engines.docker.client import EngineClient
from worker.engines.docker.networks import DockerNetworks
lazy from node_agent.engine_setup.containerd import open_containerd


@asynccontextmanager
async def open_engine_components(
    config: Config, *, clock: Clock, rng: Random
) -> AsyncIterator[EngineComponents]:
    """Open the engine and yield its components.

    Raises ShoalError with a one-line message if the engine is unusable.
    """
    if is_containerd(config):
        async with open_containerd(config, clock=clock) as components:
            yield components
        return
    async with open_engine(build_engine_config(config), clock=clock, rng=rng) as engine:
        with (
            closing(EngineClient(engine.address)) as client,
            # No timeout, because saving or loading an image can stall for a long time.
            closing(EngineClient(engine.address, liveness_timeout=None)) as transfer_client,
        ):
            networks = DockerNetworks(client, read_engine_dns=DockerdDnsReader())
            images = PartialExportStore(transfer_client, clock)
            preparation = asyncio.ensure_future(images.prepare())  # the engine may not answer yet
            try:
                yield EngineComponents(engine=engine, images=images, networks=networks, api=client)
            finally:
                await cancel_and_wait(preparation)
