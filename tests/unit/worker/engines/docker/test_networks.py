"""Connecting a container distinguishes errors that a retry can fix from those that must fail the task."""

import asyncio
import json

import pytest

from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.networks import DockerNetworks
from worker.interfaces import EngineError, EngineNetwork, SandboxError


@pytest.mark.parametrize(
    ("message", "expected"),
    [("network sandbox for container c1 not found", SandboxError), ("Address already in use", EngineError)],
)
async def test_only_a_lost_sandbox_fails_the_task(tmp_path, message, expected):
    async def respond(reader, writer):
        is_connect = b"/connect " in await reader.readuntil(b"\r\n\r\n")
        if is_connect:
            await reader.readuntil(b"}}")  # the end of the request body
        body = json.dumps({"message": message} if is_connect else {"ApiVersion": "1.51", "Version": "28.0.0"})
        status = "500 Internal Server Error" if is_connect else "200 OK"
        head = f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((head + body).encode())
        writer.close()

    networks = DockerNetworks(EngineClient(parse_engine_address(f"unix://{tmp_path}/s")))
    async with await asyncio.start_unix_server(respond, tmp_path / "s"):
        with pytest.raises(expected, match=message):
            await networks.connect("c1", EngineNetwork(name="back", address="10.0.0.2"))
