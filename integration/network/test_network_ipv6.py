"""Tasks with IPv6 addresses on three real hosts: what the data plane promises for IPv4 holds for them, too."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import dns.message
import dns.query
import pytest

from shoal_common.aio.supervise import background
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.reports import IPV6_CLOSED_PREFIX
from shoal_common.api.specs import PortConfig
from testkit.netlab import Host
from testkit.plane_rig import Machines, Rig, network, rig
from testkit.plane_tasks import Task
from testkit.plane_traffic import (
    PORT,
    Sender,
    connect,
    fetch_greeting,
    open_echo_connection,
    packets_until_refused,
)
from testkit.waits import WAIT_TIMEOUT
from worker.interfaces import SandboxError

pytestmark = [pytest.mark.root, pytest.mark.engine]
PUBLISHED = 8080
WEB = PortConfig(protocol="tcp", published_port=PUBLISHED, target_port=PORT, publish_mode="ingress")
DATAGRAMS = PortConfig(protocol="udp", published_port=PUBLISHED, target_port=PORT, publish_mode="ingress")
NET = network(6, ipv6=True)
CLIENT = "fd00:99::9"


@pytest.fixture
async def cluster(there: Machines, tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(there, tmp_path, containers=False) as running:
        yield running
    for node in running.nodes:
        left = (node.host.run("nft", "list", "tables"), node.host.run("ip", "-6", "rule"))
        assert not [text for text in left if "shoal" in text or "5348" in text], "the node has left"


def own(task: Task, on: OverlayNetwork = NET) -> str:
    return derive_ipv6(on.ipv6_subnet, task.address(on))


def vip(cluster: Rig, name: str) -> str:
    return derive_ipv6(NET.ipv6_subnet, cluster.vip(name))


async def reached(client: Host | Task, address: str, port: int = PORT) -> Counter[tuple[str, str]]:
    """Return who answered, with the client's address as they saw it."""
    return Counter([await fetch_greeting(client.inside, address, port) for _ in range(24)])


@pytest.mark.soak
async def test_services_and_published_ports_lead_to_all_tasks_which_see_their_client(cluster: Rig) -> None:
    one, two, three = cluster.nodes
    cluster.service("client", NET)
    cluster.service("web", NET, ports=[WEB])
    client = await cluster.run("client", one)
    tasks = [await cluster.run("web", node) for node in (one, two)]
    everyone = {task.id for task in tasks}

    question = dns.message.make_query("web", "AAAA")
    answer = await asyncio.to_thread(asked, client, question)
    assert answer == {vip(cluster, "web")}
    assert await reached(client, own(tasks[1])) == {(tasks[1].id, own(client)): 24}
    assert set(await reached(client, vip(cluster, "web"))) == {(task, own(client)) for task in everyone}

    world = cluster.outside()
    async with background(one.plane.run):
        for node in (one, two, three):
            answers = await reached(world, node.ipv6[0], PUBLISHED)
            assert set(answers) == {(task, CLIENT) for task in everyone}, f"through {node.host.name}"
            # Its own tasks are among those that the other node may choose.
            answers = await reached(one.host, node.ipv6[0], PUBLISHED)
            assert {task for task, _ in answers} == everyone, f"a node's own to {node.host.name}"
            assert {task for task, _ in await reached(client, node.ipv6[0], PUBLISHED)} == everyone


def asked(client: Task, question: dns.message.Message) -> set[str]:
    """Return the addresses that the name server has for a task."""
    with client.inside():
        answer = dns.query.udp(question, NET.gateway, timeout=WAIT_TIMEOUT)
    return {record.address for records in answer.answer for record in records}


@pytest.mark.soak
async def test_no_connection_fails_while_backends_come_and_go_and_datagrams_find_the_next_one(
    cluster: Rig,
) -> None:
    one, two, _ = cluster.nodes
    cluster.service("client", NET)
    cluster.service("web", NET, ports=[WEB, DATAGRAMS])
    client = await cluster.run("client", one)
    assert await packets_until_refused(client.inside, vip(cluster, "web")) == 1
    tasks = [await cluster.run("web", node) for node in (one, two)]
    for task in tasks:
        await cluster.echo(task, PORT)
    kept = [await open_echo_connection(client.inside, vip(cluster, "web")) for _ in range(6)]
    kept += [await open_echo_connection(one.host.inside, two.ipv6[0], PUBLISHED) for _ in range(6)]

    stop = asyncio.Event()

    async def hammer(inside: Host | Task, address: str, port: int) -> None:
        while not stop.is_set():
            await fetch_greeting(inside.inside, address, port)

    async with asyncio.TaskGroup() as group:
        group.create_task(hammer(client, vip(cluster, "web"), PORT))
        group.create_task(hammer(cluster.outside(), one.ipv6[0], PUBLISHED))
        for number in range(10):
            await cluster.set_ready(tasks[number % 2], ready=False)
            await cluster.set_ready(tasks[number % 2], ready=True)
        stop.set()
    assert all([await opened.echoes() for opened, _ in kept])
    for opened, _ in kept:
        opened.close()

    senders = [
        Sender(client.inside, vip(cluster, "web"), PORT),
        Sender(cluster.lab.hosts["world"].inside, two.ipv6[0], PUBLISHED),
    ]
    for here, other in (tasks, reversed(tasks)):
        await cluster.set_ready(other, ready=False)
        for sender in senders:
            await sender.wait_answer(here.id)
        await cluster.set_ready(other, ready=True)
    for sender in senders:
        sender.close()


async def test_nobody_else_reaches_a_task_and_what_others_remove_comes_back(cluster: Rig) -> None:
    one, two, _ = cluster.nodes
    other = network(7, ipv6=True)
    cluster.service("web", NET)
    cluster.service("stranger", other)
    task, friend = [await cluster.run("web", node) for node in (one, two)]
    stranger = await cluster.run("stranger", one)
    world = cluster.outside()
    world.run("ip", "route", "add", NET.ipv6_subnet, "via", one.ipv6[0])
    for client in (world, stranger):
        with pytest.raises(OSError):  # TimeoutError is one
            await connect(client.inside, own(task), seconds=1)

    two.host.run("nft", "delete", "table", "ip6", "shoal")
    two.host.run("ip", "-6", "neigh", "flush", "all", "nud", "permanent")
    friend.node.host.run("nsenter", f"--net=/proc/{friend.container.pid}/ns/net", "nft", "flush", "ruleset")
    await two.plane.repair()
    assert (await fetch_greeting(friend.inside, own(task)))[0] == task.id
    assert {name for name, _ in await reached(friend, vip(cluster, "web"))} == {task.id, friend.id}


async def test_relayed_clients_survive_a_restart_and_a_ban_but_not_an_allowlist(cluster: Rig) -> None:
    one, world = cluster.nodes[0], cluster.outside()
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", one)
    await cluster.echo(task, PORT)
    visit = partial(fetch_greeting, world.inside, one.ipv6[0], PUBLISHED)
    connection, _ = await open_echo_connection(world.inside, one.ipv6[0], PUBLISHED)
    await one.stop()
    assert (await visit())[0] == task.id
    await one.start()
    assert await connection.echoes()
    connection.close()

    chain = "chain forward { type filter hook forward priority 0; ip saddr 192.0.2.9 drop; }"
    one.host.run("nft", f"table ip office {{ {chain}; }}")
    try:
        await one.plane.repair()
        assert ((await visit())[0], one.trouble) == (task.id, ())
        one.host.run("nft", "add rule ip office forward iifname eth0 ip saddr != 192.0.2.0/24 drop")
        await one.plane.repair()
        assert [text.startswith(f"{IPV6_CLOSED_PREFIX}port {PUBLISHED},") for text in one.trouble] == [True]
        with pytest.raises(ConnectionResetError):
            await visit()
    finally:
        one.host.run("nft", "delete table ip office")
    await one.plane.repair()
    assert ((await visit())[0], one.trouble) == (task.id, ())


async def test_a_host_that_would_lose_its_own_address_gets_no_such_network(cluster: Rig) -> None:
    one = cluster.nodes[0]
    one.host.run("sysctl", "-qw", "net.ipv6.conf.all.forwarding=0", "net.ipv6.conf.eth0.accept_ra=1")
    advertised = ("fd00:99::77/64", "dev", "eth0")
    one.host.run("ip", "addr", "add", *advertised, "valid_lft", "1000", "preferred_lft", "900")
    cluster.service("web", NET)
    with pytest.raises(SandboxError, match=r"sysctl -w net.ipv6.conf.eth0.accept_ra=2"):
        await cluster.run("web", one)
    assert one.host.run("sysctl", "-n", "net.ipv6.conf.all.forwarding").strip() == "0"
    one.host.run("sysctl", "-qw", "net.ipv6.conf.eth0.accept_ra=2")
    await cluster.run("web", one)
    assert one.host.run("sysctl", "-n", "net.ipv6.conf.all.forwarding").strip() == "1"
    one.host.run("ip", "addr", "del", *advertised)
