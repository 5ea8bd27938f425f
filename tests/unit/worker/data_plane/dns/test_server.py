"""The name server leaves every port to the programs that have it, and answers all the same."""

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path
from random import Random

import dns.message

from shoal_common.aio.clock import SystemClock
from testkit.ports import free_manager_address
from worker.data_plane.dns.egress import EgressRecorder
from worker.data_plane.dns.forward import Forwarder, HostNameservers
from worker.data_plane.dns.server import DnsServer
from worker.data_plane.plan.zone import NetworkZone, Zone

GATEWAYS = ("127.1.0.1", "127.1.0.2")


def zone(*gateways: str) -> Zone:
    return Zone(
        networks={
            gateway: NetworkZone(network_id=gateway, name="net", gateway=gateway) for gateway in gateways
        }
    )


async def test_it_moves_to_a_port_that_is_free_at_all_gateways_and_says_where_it_listens(
    tmp_path: Path,
) -> None:
    first, second = (int(free_manager_address().rpartition(":")[2]) for _ in range(2))
    rng = Random(1)
    host = HostNameservers(tmp_path / "resolv.conf")
    with ExitStack() as others:
        async with DnsServer(
            host_nameservers=host,
            forwarder=Forwarder(rng, SystemClock()),
            egress=EgressRecorder(tmp_path),
            rng=rng,
            ports=(first, second),
        ) as server:
            assert (await server.apply(zone(GATEWAYS[0])), server.port) == ({}, first)
            others.enter_context(socket.create_server((GATEWAYS[1], first)))
            assert (await server.apply(zone(*GATEWAYS)), server.port) == ({}, second)
            others.enter_context(socket.create_server((GATEWAYS[0], first)))  # given up
            others.enter_context(socket.create_server(("127.1.0.3", second)))
            refused = await server.apply(zone(*GATEWAYS, "127.1.0.3"))
            assert (list(refused), server.port) == (["127.1.0.3"], second), "the others are still answered"
            assert f"{first}, {second}" in refused["127.1.0.3"]
            for gateway in GATEWAYS:
                socket.create_connection((gateway, second)).close()


async def test_query_queued_on_an_inherited_socket_is_answered_and_unused_sockets_are_closed(tmp_path):
    rng = Random(1)
    with (
        socket.create_server((GATEWAYS[0], 0)) as tcp,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
        socket.create_server((GATEWAYS[1], 0)) as unused,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        address = tcp.getsockname()
        udp.bind(address)
        query = dns.message.make_query("web", "A")
        client.setblocking(False)
        client.sendto(query.to_wire(), address)
        async with DnsServer(
            host_nameservers=HostNameservers(tmp_path / "resolv.conf"),
            forwarder=Forwarder(rng, SystemClock()),
            egress=EgressRecorder(tmp_path),
            rng=rng,
            ports=(address[1],),
            inherited_sockets=(udp, tcp, unused),
        ) as server:
            assert await server.apply(zone(GATEWAYS[0])) == {}
            response = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 512), 30)
            assert query.is_response(dns.message.from_wire(response))
            assert unused.fileno() == -1
