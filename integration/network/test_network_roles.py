"""Routing by role between real hosts, and resets of idle connections to former primaries and lost tasks."""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.supervise import background
from shoal_common.api.services.roles import PRIMARY, REPLICA
from shoal_common.api.specs import PortConfig
from testkit.plane_rig import Machines, Rig, network, rig
from testkit.plane_tasks import Task
from testkit.plane_traffic import PORT, connect, fetch_greeting
from testkit.waits import WAIT_TIMEOUT
from worker.data_plane.userspace.pump import reset_on_close

pytestmark = [pytest.mark.root, pytest.mark.engine]

PUBLISHED = 8080
WRITE_PORT = PortConfig(protocol="tcp", published_port=PUBLISHED, target_port=PORT, publish_mode="ingress")


@asynccontextmanager
async def running(there: Machines, folder: Path, **options) -> AsyncIterator[tuple[Rig, ExitStack]]:
    """Run the data planes with their proxies. The stack closes the clients before the hosts are removed."""
    async with (
        rig(there, folder, containers=False, **options) as cluster,
        background(*(node.plane.run for node in cluster.nodes)),
    ):
        with ExitStack() as sockets:
            yield cluster, sockets


async def set_roles(cluster: Rig, roles: dict[str, str], *, nodes=()) -> None:
    service = cluster.services["db"]
    backends = tuple(replace(backend, role=roles.get(backend.task_id, "")) for backend in service.backends)
    cluster.services["db"] = replace(service, backends=backends)
    await cluster.tell(*nodes)


async def lose(cluster: Rig, task: Task, *, abandoned: bool, nodes=()) -> None:
    service = cluster.services[task.assigned.service_name]
    backends = tuple(
        replace(backend, ready=False, node_lost=True, abandoned=abandoned)
        if backend.task_id == task.id
        else backend
        for backend in service.backends
    )
    cluster.services[service.name] = replace(service, backends=backends)
    await cluster.tell(*nodes)


async def receive(client: socket.socket) -> bytes:
    async with asyncio.timeout(WAIT_TIMEOUT):
        return await asyncio.get_running_loop().sock_recv(client, 200)


async def open_all(
    sockets: ExitStack | AsyncExitStack, routes: Sequence[tuple], task: Task
) -> list[socket.socket]:
    """Open one connection per route, and check that it reaches the task."""
    clients = []
    for route in routes:
        client = sockets.enter_context(await connect(*route))
        reset_on_close(client)
        assert (await receive(client)).split()[0].decode() == task.id, route
        clients.append(client)
    return clients


async def assert_alive(clients: Sequence[socket.socket]) -> None:
    for client in clients:
        client.send(b"ping\n")
        assert await receive(client) == b"ping\n"


async def assert_reset_while_idle(clients: Sequence[socket.socket]) -> None:
    for client in clients:
        with pytest.raises((ConnectionResetError, ConnectionAbortedError)):
            await receive(client)


async def test_clients_follow_the_primary_and_idle_connections_are_reset(
    there: Machines, tmp_path: Path
) -> None:
    async with running(there, tmp_path) as (cluster, sockets):
        one, two, three = cluster.nodes
        net, world = network(1, ipv6=True), cluster.outside()
        cluster.service("app", net)
        cluster.service("db", net, ports=[WRITE_PORT])
        service = cluster.services["db"]
        prefix = cluster.vip("db").rpartition(".")[0]
        vips = {PRIMARY: f"{prefix}.210", REPLICA: f"{prefix}.211"}
        cluster.services["db"] = replace(
            service,
            networks=(replace(service.networks[0], role_vips=vips),),
            ports=(),
            primary_ports=service.ports,
        )
        app = await cluster.run("app", one)
        first, second, third = [await cluster.run("db", node) for node in (two, three, one)]
        routes = [
            *((app.inside, vip, PORT) for vip in cluster.both(vips[PRIMARY])),
            *(
                (world.inside, address, PUBLISHED)
                for address in cluster.both(one.host.address, two.host.address)
            ),
            (one.host.inside, "127.0.0.1", PUBLISHED),
            (app.inside, one.host.address, PUBLISHED),
        ]

        await set_roles(cluster, {first.id: PRIMARY, second.id: REPLICA})
        clients = await open_all(sockets, routes, first)
        assert {(await fetch_greeting(app.inside, vips[REPLICA]))[0] for _ in range(10)} == {second.id}
        direct = await open_all(sockets, [(app.inside, first.address(net), PORT)], first)

        # A conflict refuses new connections and keeps the established ones.
        await set_roles(cluster, {first.id: PRIMARY, second.id: PRIMARY})
        for route in routes:
            # Without backends, the daemon's proxy accepts IPv6 clients of the port, and then resets them.
            with pytest.raises((ConnectionRefusedError, ConnectionResetError)):
                await receive(sockets.enter_context(await connect(*route)))
        await assert_alive(clients)

        await set_roles(cluster, {first.id: REPLICA, second.id: PRIMARY})
        await assert_reset_while_idle(clients)
        await assert_alive(direct)
        clients = await open_all(sockets, routes, second)

        # A dead node cannot send the resets itself.
        cluster.lab.unplug("h3")
        try:
            await set_roles(cluster, {third.id: PRIMARY}, nodes=(one, two))
            await assert_reset_while_idle(clients)
        finally:
            cluster.lab.plug("h3")
        clients = await open_all(sockets, routes, third)

        # The primary's node acts on a failed check without the managers.
        await one.plane.set_demoted(third.id, demoted=True)
        await assert_reset_while_idle(clients)


async def test_the_userspace_proxy_follows_the_primary(there: Machines, tmp_path: Path) -> None:
    async with running(there, tmp_path, unlinked=(1,)) as (cluster, sockets):
        one, two, three = cluster.nodes
        world = cluster.outside()
        cluster.service("db", ports=[WRITE_PORT])
        first, second = [await cluster.run("db", node) for node in (one, two)]
        cluster.services["db"] = replace(cluster.services["db"], ports=(), primary_ports=(WRITE_PORT,))
        routes = [
            *((world.inside, node.host.address, PUBLISHED) for node in cluster.nodes),
            (three.host.inside, "127.0.0.1", PUBLISHED),
        ]

        await set_roles(cluster, {first.id: PRIMARY, second.id: REPLICA})
        clients = await open_all(sockets, routes, first)
        await set_roles(cluster, {first.id: PRIMARY})
        await assert_alive(clients)
        await set_roles(cluster, {first.id: REPLICA, second.id: PRIMARY})
        await assert_reset_while_idle(clients)
        clients = await open_all(sockets, routes, second)
        await set_roles(cluster, {}, nodes=(one, three))
        await assert_reset_while_idle([clients[0], *clients[2:]])


async def test_connections_to_a_lost_task_are_reset_and_all_others_are_kept(
    there: Machines, tmp_path: Path
) -> None:
    async with rig(there, tmp_path, containers=False) as cluster, AsyncExitStack() as sockets:
        one, two, three = cluster.nodes
        net, encrypted, world = network(1, ipv6=True), network(2, encrypted=True), cluster.outside()
        cluster.service("app", net, encrypted)
        cluster.service("db", net, encrypted, ports=[WRITE_PORT])
        cluster.service("pinned", net, encrypted, ports=[replace(WRITE_PORT, published_port=PUBLISHED + 1)])
        app = await cluster.run("app", one)
        db, pinned = [await cluster.run(name, three) for name in ("db", "pinned")]
        await cluster.wait_for_key_exchange()

        async def open_routes(task: Task) -> list[socket.socket]:
            name = task.assigned.service_name
            port = cluster.services[name].ports[0].published_port
            routes = [
                *(
                    (app.inside, address, PORT)
                    for address in cluster.both(cluster.vip(name), task.address(net))
                ),
                (app.inside, cluster.services[name].networks[1].vip, PORT),
                (app.inside, task.address(encrypted), PORT),
                *((world.inside, address, port) for address in cluster.both(one.host.address)),
                (one.host.inside, "127.0.0.1", port),
                (app.inside, one.host.address, port),
            ]
            return await open_all(sockets, routes, task)

        clients, kept = await open_routes(db), await open_routes(pinned)
        cluster.lab.unplug("h3")
        try:
            async with background(one.plane.run):
                await lose(cluster, pinned, abandoned=False, nodes=(one, two))
                await lose(cluster, db, abandoned=True, nodes=(one, two))
                await assert_reset_while_idle(clients)
        finally:
            cluster.lab.plug("h3")
        await assert_alive(kept)
        await cluster.set_ready(pinned, ready=True)

        # A replica moves with its address while the client's daemon is stopped.
        await one.stop()
        cluster.disconnected = (one,)
        successor = await cluster.run("pinned", two, replaces=pinned)
        cluster.disconnected = ()
        await one.start()
        await cluster.tell()
        await assert_reset_while_idle(kept)
        await cluster.wait_for_key_exchange()
        clients = await open_routes(successor)
        await one.stop()
        await one.start()
        await cluster.tell()
        await assert_alive(clients)


async def test_the_userspace_proxy_resets_connections_to_a_lost_task(there: Machines, tmp_path: Path) -> None:
    async with running(there, tmp_path, unlinked=(1, 3)) as (cluster, sockets):
        one, two, three = cluster.nodes
        world = cluster.outside()
        cluster.service("db", ports=[WRITE_PORT])
        cluster.service("pinned", ports=[replace(WRITE_PORT, published_port=PUBLISHED + 1)])
        db, pinned = [await cluster.run(name, three) for name in ("db", "pinned")]
        entries = [
            (world.inside, one.host.address),
            (world.inside, two.host.address),
            (two.host.inside, "127.0.0.1"),
        ]
        clients = await open_all(sockets, [(*entry, PUBLISHED) for entry in entries], db)
        kept = await open_all(sockets, [(*entry, PUBLISHED + 1) for entry in entries], pinned)
        await lose(cluster, pinned, abandoned=False, nodes=(one, two))
        cluster.services["db"] = replace(cluster.services["db"], backends=())
        await cluster.tell(one, two)
        await assert_reset_while_idle(clients)
        await assert_alive(kept)
