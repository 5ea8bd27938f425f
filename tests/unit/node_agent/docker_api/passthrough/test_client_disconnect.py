"""Nothing continues for a client that has left, also while the connection to an engine is still being
made.
"""

import asyncio
from pathlib import Path

from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from shoal_common.aio.supervise import background
from shoal_common.http.connection import AsyncConnection
from worker.engines.docker.address import EngineAddress
from worker.engines.docker.client import EngineClient
from worker.engines.docker.versions import MAX_API_VERSION, MIN_API_VERSION, EngineVersions


class FarEngine(EngineClient):
    """An engine of another node, which does not answer."""

    def __init__(self) -> None:
        super().__init__(EngineAddress("far"))
        self.asked, self.given_up = asyncio.Event(), asyncio.Event()

    async def get_versions(self) -> EngineVersions:
        return EngineVersions(max_api_version=MAX_API_VERSION, min_api_version=MIN_API_VERSION)

    async def connect(self) -> AsyncConnection:
        self.asked.set()
        never: asyncio.Future[AsyncConnection] = asyncio.get_running_loop().create_future()
        try:
            return await never
        finally:
            self.given_up.set()


async def test_a_connection_to_another_node_is_given_up(tmp_path: Path) -> None:
    engine = FarEngine()
    server = ApiServer((), EngineProxy(engine))
    sockets = [bind_unix(str(tmp_path / "ours"))]
    async with background(lambda: server.run(sockets)):
        _, client = await asyncio.open_unix_connection(tmp_path / "ours")
        client.write(b"GET /containers/box/json HTTP/1.1\r\nHost: docker\r\n\r\n")
        await engine.asked.wait()
        client.close()
        async with asyncio.timeout(30):
            await engine.given_up.wait()
