"""Published ports are held on every node: others cannot take them, and what others have is not taken."""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from shoal_common.aio.supervise import background
from shoal_common.api.specs import PortConfig
from testkit.assertions import mentions
from testkit.netlab import Host
from testkit.plane_rig import Machines, Rig, network, rig
from testkit.plane_tasks import Task
from testkit.plane_traffic import PORT, Echo, Sender, connect, fetch_greeting, packets_until_refused
from testkit.waits import WAIT_TIMEOUT

pytestmark = [pytest.mark.root, pytest.mark.engine]

WEB = PortConfig(protocol="tcp", published_port=8080, target_port=PORT, publish_mode="ingress")
UDP = PortConfig(protocol="udp", published_port=5300, target_port=5300, publish_mode="ingress")


@pytest.fixture
async def cluster(there: Machines, tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(there, tmp_path, hosts=2, containers=False) as running:
        yield running


def listen(
    host: Host, address: str, port: int, kind: socket.SocketKind = socket.SOCK_STREAM
) -> socket.socket:
    with host.inside():
        made = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    if kind is socket.SOCK_STREAM:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        made.bind((address, port))
        if kind is socket.SOCK_STREAM:
            made.listen()
    except OSError:
        made.close()
        raise
    return made


async def test_nobody_else_can_take_a_published_port_until_it_is_given_up(cluster: Rig) -> None:
    listeners = (
        ("0.0.0.0", 8080, socket.SOCK_STREAM),
        ("127.0.0.1", 8080, socket.SOCK_STREAM),
        ("::", 8080, socket.SOCK_STREAM),
        ("0.0.0.0", 5300, socket.SOCK_DGRAM),
    )
    one, two = cluster.nodes
    cluster.service("web", network(1), ports=[WEB, UDP])
    await cluster.run("web", two)
    for listener in listeners:
        with pytest.raises(OSError, match="in use") as refused:
            listen(one.host, *listener)
        assert refused.value.errno == errno.EADDRINUSE, listener
    assert ":8080 " in one.host.run("ss", "-ltnH")

    cluster.services.clear()
    await cluster.tell()
    for listener in listeners:
        listen(one.host, *listener).close()


async def test_a_port_that_is_held_and_has_no_task_refuses_at_once(cluster: Rig) -> None:
    one, _ = cluster.nodes
    cluster.service("web", network(1), ports=[WEB])
    await cluster.tell()
    world = cluster.lab.host("world", "10.99.0.9/24")
    for inside, address in ((world.inside, one.host.address), (one.host.inside, "127.0.0.1")):
        assert await packets_until_refused(inside, address, 8080) == 1


async def test_whoever_got_through_to_a_held_port_while_the_rules_were_flushed_is_told_to_try_again(
    cluster: Rig,
) -> None:
    one, two = cluster.nodes
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    world = cluster.lab.host("world", "10.99.0.9/24")
    one.host.run("nft", "delete", "table", "ip", "shoal")
    client = await connect(world.inside, one.host.address, 8080)
    await one.plane.repair()
    with client, pytest.raises(ConnectionResetError):
        async with asyncio.timeout(WAIT_TIMEOUT):
            await asyncio.get_running_loop().sock_recv(client, 100)
    assert (await fetch_greeting(world.inside, one.host.address, 8080))[0] == task.id


async def test_ports_are_published_however_often_the_start_of_a_daemon_was_cut_short(cluster: Rig) -> None:
    one, two = cluster.nodes
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    await one.stop()
    former = []  # so that no socket is closed by chance, with the garbage
    for milliseconds in (5, 20, 50, 100, 200):
        start = asyncio.ensure_future(one.start())
        await asyncio.wait([start], timeout=milliseconds / 1000)
        start.cancel()
        await asyncio.wait([start])
        former.append(one.datapath)
        await one.stop()
    await one.start()
    world = cluster.lab.host("world", "10.99.0.9/24")
    assert (await fetch_greeting(world.inside, one.host.address, 8080))[0] == task.id
    assert one.trouble == ()


async def test_traffic_of_a_program_that_was_there_first_is_not_taken_and_said_to_be_so(
    cluster: Rig, request: pytest.FixtureRequest
) -> None:
    one, two = cluster.nodes
    first = listen(one.host, "0.0.0.0", 8080)
    request.addfinalizer(first.close)
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    world = cluster.lab.host("world", "10.99.0.9/24")
    client = await connect(world.inside, one.host.address, 8080)
    first.accept()[0].close()
    client.close()
    assert len(one.trouble) == 1
    assert mentions(one.trouble[0], "8080/tcp", "web")
    assert "(process " in one.trouble[0]
    assert (await fetch_greeting(world.inside, two.host.address, 8080))[0] == task.id

    first.close()
    await one.plane.repair()
    assert one.trouble == ()
    assert (await fetch_greeting(world.inside, one.host.address, 8080))[0] == task.id, (
        "taken over once it is free"
    )


async def test_a_program_at_one_address_keeps_that_one(cluster: Rig) -> None:
    one, two = cluster.nodes
    first = listen(one.host, "127.0.0.1", 8080)
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    client = await connect(one.host.inside, "127.0.0.1", 8080)
    first.accept()[0].close()
    client.close()
    assert (await fetch_greeting(one.host.inside, one.host.address, 8080))[0] == task.id
    first.close()


async def test_a_port_published_on_one_address_is_there_and_nowhere_else(cluster: Rig) -> None:
    one, two = cluster.nodes
    chosen = msgspec.structs.replace(WEB, host_ip=one.host.address)
    cluster.service("web", network(1), ports=[chosen])
    task = await cluster.run("web", two)
    world = cluster.lab.host("world", "10.99.0.9/24")
    assert (await fetch_greeting(world.inside, one.host.address, 8080))[0] == task.id
    for inside, address in ((one.host.inside, "127.0.0.1"), (world.inside, two.host.address)):
        with pytest.raises(ConnectionRefusedError):
            await connect(inside, address, 8080)
    assert f"{one.host.address}:8080 " in one.host.run("ss", "-ltnH")
    assert (one.trouble, two.trouble) == ((), ()), "that the other node lacks the address is no fault"


async def test_a_published_port_answers_by_ipv6(cluster: Rig) -> None:
    one, two = cluster.nodes
    one.ipv6 = ()  # The daemon then relays connections to ::1 itself.
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    loop = asyncio.get_running_loop()
    async with background(one.plane.run):
        with one.host.inside():
            client = socket.socket(socket.AF_INET6)
        client.setblocking(False)
        with client:
            async with asyncio.timeout(WAIT_TIMEOUT):
                await loop.sock_connect(client, ("::1", 8080))
                assert (await loop.sock_recv(client, 100)).decode().split()[0] == task.id
                await loop.sock_sendall(client, b"there and back\n")
                assert await loop.sock_recv(client, 100) == b"there and back\n"


async def test_a_sender_that_keeps_its_socket_is_heard_whatever_was_there_when_it_began(cluster: Rig) -> None:
    """Before the service, through a time without a task, after another program, through a flush of all
    rules.
    """
    one, two = cluster.nodes
    world, port = cluster.lab.host("world", "10.99.0.9/24"), 5514
    program = listen(one.host, "0.0.0.0", port, socket.SOCK_DGRAM)
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: Echo("program"), sock=program
    )
    froms = ((one.host, "127.0.0.1"), (one.host, one.host.address), (world, one.host.address))
    early = [Sender(host.inside, address, port) for host, address in froms]
    for sender in early:
        await sender.wait_answer("program")

    async def all_hear(task: Task) -> None:
        await asyncio.gather(*(sender.wait_answer(task.id) for sender in early))

    cluster.service(
        "log", network(1), ports=[PortConfig(protocol="udp", published_port=port, target_port=port)]
    )
    first = await cluster.run("log", two, serve=False)
    await cluster.echo(first, port)
    await early[0].wait_answer("program")
    transport.close()
    await asyncio.sleep(0)
    await one.plane.repair()
    await all_hear(first)

    await cluster.set_ready(first, ready=False)
    with pytest.raises(TimeoutError):
        await early[0].wait_answer(first.id, seconds=0.5)
    second = await cluster.run("log", one, serve=False)
    await cluster.echo(second, port)
    await all_hear(second)

    one.host.run("nft", "delete", "table", "ip", "shoal")
    early += [Sender(host.inside, address, port) for host, address in froms]
    for sender in early[3:]:
        with pytest.raises(TimeoutError):
            await sender.wait_answer(second.id, seconds=0.3)
    await one.plane.repair()
    await all_hear(second)
    for sender in early:
        sender.close()
