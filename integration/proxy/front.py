"""The API's front alone, as a process: the real server, proxy, mapper, system and events before a real
engine, outside a swarm.
"""

import argparse
import asyncio
import ssl
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

import uvloop

from node_agent.config import Config
from node_agent.docker_api.http.listeners import ApiListener, bind_tcp, bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from node_agent.docker_api.passthrough.request_rewriter import RequestRewriter
from node_agent.docker_api.resources.cluster.system import ProductInfo, SystemHandlers
from node_agent.docker_api.resources.events.event_merge import Event
from node_agent.docker_api.resources.events.events import EventsResource
from node_agent.listeners.sockets import load_api_tls_context
from shoal_common.aio.clock import SystemClock
from shoal_common.version import VERSION
from testkit.fakes.no_cluster_networks import NoClusterNetworks
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient


class OutsideASwarm:
    """The swarm's side of the ports for a node that is in none."""

    def ping(self) -> str:
        return "inactive"

    async def info(self) -> Mapping[str, Any]:
        return {
            "LocalNodeState": "inactive",
            "NodeID": "",
            "NodeAddr": "",
            "ControlAvailable": False,
            "Error": "",
            "RemoteManagers": None,
        }

    def warnings(self) -> Sequence[str]:
        return ["WARNING: this node is not in a swarm"]

    async def stream_since(self, time_nano: int) -> AsyncGenerator[Event]:
        await asyncio.get_running_loop().create_future()
        yield Event(type="node", action="never", actor=None, time_nano=time_nano)  # type: ignore[arg-type]


def front(engine_socket: str, our_socket: str) -> ApiServer:
    link, swarm, product = (
        EngineClient(parse_engine_address(f"unix://{engine_socket}")),
        OutsideASwarm(),
        ProductInfo(version=VERSION),
    )
    routes = [
        *SystemHandlers(product, link, swarm).routes(),
        *EventsResource(link, swarm, SystemClock()).routes(),
        *RequestRewriter(link, NoClusterNetworks(), SystemClock(), api_socket=our_socket).routes(),
    ]
    return ApiServer(routes, EngineProxy(link), product=product.server)


def verified_tls(folder: str) -> ssl.SSLContext | None:
    """As shoald --tlsverify has it."""
    files = {"tlscacert": "ca.pem", "tlscert": "server.pem", "tlskey": "server-key.pem"}
    return load_api_tls_context(
        Config(tlsverify=True, **{flag: f"{folder}/{name}" for flag, name in files.items()})
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("engine")
    parser.add_argument("socket")
    parser.add_argument("--tcp", type=int, default=0)
    parser.add_argument("--certificates", default="")
    asked = parser.parse_args()
    sockets: list[ApiListener] = [bind_unix(asked.socket)]
    if asked.tcp:
        sockets.append(bind_tcp("127.0.0.1", asked.tcp, tls=verified_tls(asked.certificates)))
    uvloop.run(front(asked.engine, asked.socket).run(sockets))


if __name__ == "__main__":
    main()
