"""A stateful replica's address follows it to another host, although bridges and clients have cached it."""

import asyncio
import socket

import pytest
from msgspec.structs import replace

from testkit.plane_rig import network, rig
from testkit.plane_traffic import PORT, fetch_greeting

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.mark.parametrize(
    "net",
    [network(1, ipv6=True), pytest.param(network(1, encrypted=True), marks=pytest.mark.soak)],
    ids=["ipv6", "encrypted"],
)
async def test_a_replacement_gets_all_traffic_while_the_old_task_still_runs(there, tmp_path, net):
    async with rig(there, tmp_path, hosts=2, containers=False) as cluster:
        one, two = cluster.nodes
        cluster.service("client", net)
        cluster.service("db", net)
        clients = [await cluster.run("client", node) for node in (one, two)]
        old = await cluster.run("db", one)
        address = old.address(net)
        service = cluster.services["db"]
        networks = (replace(service.networks[0], replicas={"db-1": address}),)
        cluster.services["db"] = replace(service, networks=networks)
        await cluster.tell()
        if net.encrypted:
            await cluster.wait_for_key_exchange()
        targets = (address, cluster.vip("db"))
        targets = cluster.both(*targets) if net.ipv6_subnet else targets

        async def find_responders(*sources):
            # Shorter than the time after which a client would resolve a stale neighbor entry again.
            async with asyncio.timeout(10):
                return {(await fetch_greeting(task.inside, to))[0] for task in sources for to in targets}

        assert await find_responders(*clients) == {old.id}

        # The old host is not told yet, and its task keeps sending with the same MAC address.
        cluster.disconnected = [one]
        new = await cluster.run("db", two, replaces=old)
        with old.inside(), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"stale", (clients[1].address(net), PORT))
        assert await find_responders(clients[1]) == {new.id}

        cluster.disconnected = []
        await cluster.tell()
        assert await find_responders(*clients) == {new.id}
        await cluster.end(old)
        assert await find_responders(*clients) == {new.id}
