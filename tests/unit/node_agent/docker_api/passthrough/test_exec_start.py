"""`docker exec` waits while its container stands still for a copy of its volume."""

import asyncio
import json
from pathlib import Path

from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from shoal_common.aio.supervise import background
from testkit.api_client import send_request
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient


class Copying:
    """Standstills that end when the test says so."""

    is_active = True

    def __init__(self) -> None:
        self.asked = asyncio.Event()
        self.ends = asyncio.Event()

    async def wait_thawed(self, container: str) -> None:
        assert container == "c1"
        self.asked.set()
        await self.ends.wait()


async def test_it_waits_until_the_container_goes_on(tmp_path: Path) -> None:
    heard = list[str]()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            rest = await reader.readuntil(b"\r\n\r\n")
            if b"content-length: 2" in rest.lower():
                await reader.readexactly(2)
            heard.append(line.decode().split()[1].partition("/v1.")[2].partition("/")[2])
            body = json.dumps({"ApiVersion": "1.51", "MinAPIVersion": "1.24", "ContainerID": "c1"})
            writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        writer.close()

    copying = Copying()
    link = EngineClient(parse_engine_address(f"unix://{tmp_path}/engine"))
    server = ApiServer((), EngineProxy(link, freeze_tracker=copying))  # type: ignore[arg-type]
    sockets = [bind_unix(str(tmp_path / "ours"))]
    async with (
        await asyncio.start_unix_server(answer, tmp_path / "engine"),
        background(lambda: server.run(sockets)),
    ):
        client = asyncio.create_task(
            asyncio.to_thread(send_request, tmp_path / "ours", "POST", "/exec/e1/start", {})
        )
        await copying.asked.wait()
        assert heard[-1] == "exec/e1/json"
        copying.ends.set()
        assert (await client).status == 200
        assert heard[-1] == "exec/e1/start"
        link.close()
