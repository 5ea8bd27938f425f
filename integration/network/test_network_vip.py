"""VIPs and overlays between real hosts with real engines: every claim of the data plane that a client can see
from a container.

And which networks are refused, since they would cut the host off, or are left to the engine.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from pathlib import Path

import msgspec
import pytest

from shoal_common.api.network.endpoint import EndpointUpdate
from shoal_common.api.specs import NetworkAttachmentConfig, PortConfig, TaskSpec
from testkit.commands import run
from testkit.netlab import Host
from testkit.plane_rig import INGRESS_SUBNET, Machines, Rig, network, rig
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
from worker.interfaces import EngineNetwork, SandboxError

pytestmark = [pytest.mark.root, pytest.mark.engine]

PUBLISHED = 8080
WEB = PortConfig(protocol="tcp", published_port=PUBLISHED, target_port=PORT, publish_mode="ingress")


@pytest.fixture
async def cluster(there: Machines, tmp_path: Path) -> AsyncIterator[Rig]:
    async with rig(there, tmp_path, hosts=2, containers=False) as running:
        yield running


async def test_a_container_reaches_the_tasks_of_a_service_on_every_host_by_its_vip(cluster: Rig) -> None:
    cluster.containers = True
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net)
    client = await cluster.run("client", one)
    backends = [await cluster.run("web", node) for node in (one, two, two)]

    ways = zip(
        *map(cluster.both, (backends[1].address(net), cluster.vip("web"), client.address(net))), strict=True
    )
    for backend, vip, own in ways:
        assert await fetch_greeting(client.inside, backend) == (backends[1].id, own)
        answers = Counter([await fetch_greeting(client.inside, vip) for _ in range(90)])
        assert {task for task, _ in answers} == {task.id for task in backends}
        assert {seen for _, seen in answers} == {own}, "a task sees the client's own address"
        assert min(answers.values()) > 10


async def test_an_internal_network_spans_hosts_and_leads_nowhere_else(cluster: Rig) -> None:
    net = network(2, internal=True, ipv6=True)
    one, two = cluster.nodes
    cluster.service("web", net)
    client = await cluster.run("web", one)
    backend = await cluster.run("web", two)
    for address in cluster.both(backend.address(net)):
        assert (await fetch_greeting(client.inside, address))[0] == backend.id
    for vip in cluster.both(cluster.vip("web")):
        assert {(await fetch_greeting(client.inside, vip))[0] for _ in range(20)} == {client.id, backend.id}
    for host in cluster.both(two.host.address):
        with pytest.raises(OSError):
            await connect(client.inside, host)


async def test_a_service_without_a_ready_task_refuses_at_once_and_serves_as_soon_as_one_is(
    cluster: Rig,
) -> None:
    net = network(1)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net)
    client = await cluster.run("client", one)
    backend = await cluster.run("web", two, ready=False)
    assert await packets_until_refused(client.inside, cluster.vip("web")) == 1
    await cluster.set_ready(backend, ready=True)
    assert (await fetch_greeting(client.inside, cluster.vip("web")))[0] == backend.id


async def test_new_connection_waits_for_a_replacement_until_the_gap_ends(cluster: Rig) -> None:
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net)
    cluster.services["web"] = msgspec.structs.replace(cluster.services["web"], expects_task=True)
    client, vips = await cluster.run("client", one), cluster.both(cluster.vip("web"))
    crashed = await cluster.run("web", two)
    with crashed.inside():
        run(
            (
                "nft",
                "add table inet t; add chain inet t c { type filter hook input priority 0; policy drop; }",
            )
        )
    async with asyncio.TaskGroup() as group:
        # The first connections are already on their way to the task when the node learns of its crash.
        greetings = [group.create_task(fetch_greeting(client.inside, vip)) for vip in vips]
        await asyncio.sleep(0.1)
        await cluster.end(crashed)
        greetings += [group.create_task(fetch_greeting(client.inside, vip)) for vip in vips]
        successor = await cluster.run("web", two, serve=False)
        for vip in vips:
            assert await packets_until_refused(successor.inside, vip) == 1, "a task doesn't wait for itself"
            with pytest.raises(TimeoutError):
                await connect(client.inside, vip, seconds=0.6)
        await cluster.serve(successor)
    assert [greeting.result()[0] for greeting in greetings] == [successor.id] * 4

    # No loop of the data plane runs, as if the daemon had stopped.
    await cluster.end(successor)
    with pytest.raises(TimeoutError):
        await connect(client.inside, vips[1], seconds=0.6)
    assert await packets_until_refused(client.inside, cluster.vip("web")) > 1
    for vip in vips:
        assert await packets_until_refused(client.inside, vip) == 1

    # The wait was in vain, so the client doesn't wait again until a task has served it.
    await cluster.end(await cluster.run("web", two, serve=False))
    for vip in vips:
        assert await packets_until_refused(client.inside, vip) == 1
    recovered = await cluster.run("web", two)
    for vip in vips:
        assert (await fetch_greeting(client.inside, vip))[0] == recovered.id
    await cluster.end(recovered)
    for vip in vips:
        with pytest.raises(TimeoutError):
            await connect(client.inside, vip, seconds=0.6)


async def test_client_waits_only_for_a_port_that_was_serving_it(cluster: Rig) -> None:
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net)
    cluster.services["web"] = msgspec.structs.replace(cluster.services["web"], expects_task=True)
    refused, served = await cluster.run("client", one), await cluster.run("client", one)
    vips = cluster.both(cluster.vip("web"))
    first = await cluster.run("web", two, serve=False)
    for vip in vips:
        assert await packets_until_refused(refused.inside, vip) == 1
    await cluster.serve(first)
    for vip in vips:
        await fetch_greeting(served.inside, vip)
    # A task that crashes closes its port before any node knows. That refusal must not cancel the wait.
    with first.inside():
        chain = "add table inet t; add chain inet t c { type filter hook input priority 0; }"
        run(("nft", f"{chain}; add rule inet t c tcp dport {PORT} reject with tcp reset"))
    for vip in vips:
        assert await packets_until_refused(served.inside, vip) == 1
    await cluster.end(first)
    for vip in vips:
        assert await packets_until_refused(refused.inside, vip) == 1
        with pytest.raises(TimeoutError):
            await connect(served.inside, vip, seconds=0.6)


async def test_a_container_that_is_quicker_than_its_rules_gets_through_by_the_next_packet(
    cluster: Rig,
) -> None:
    """The engine's rules in the container's namespace have the kernel remember that its packets went
    nowhere.
    """
    cluster.containers = True
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net)
    backend = await cluster.run("web", two)
    await cluster.echo(backend, PORT)
    client = await cluster.start("client", one)
    vips = cluster.both(cluster.vip("web"))
    senders = [Sender(client.inside, vip, PORT) for vip in vips]
    async with asyncio.TaskGroup() as group:
        first = [group.create_task(connect(client.inside, vip)) for vip in vips]
        for sender in senders:
            with pytest.raises(TimeoutError):
                await sender.wait_answer(backend.id, seconds=0.3)
        await one.plane.attach(client.assigned, client.container)
        for sender in senders:
            await sender.wait_answer(backend.id)
            sender.close()
    for opened in first:
        opened.result().close()


async def test_no_connection_fails_while_backends_come_and_go_and_open_ones_stay_where_they_are(
    cluster: Rig,
) -> None:
    net = network(1)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    tasks = [await cluster.run("web", node) for node in (one, two, two)]
    kept = [await open_echo_connection(client.inside, cluster.vip("web"), PORT) for _ in range(24)]
    kept += [await open_echo_connection(one.host.inside, two.host.address, PUBLISHED) for _ in range(24)]
    assert {task for _, task in kept} == {task.id for task in tasks}

    stop = asyncio.Event()
    answered = changes = 0

    async def hammer(inside: Host | Task, address: str, port: int) -> None:
        nonlocal answered
        while not stop.is_set():
            await fetch_greeting(inside.inside, address, port)
            answered += 1

    async with asyncio.TaskGroup() as group:
        group.create_task(hammer(client, cluster.vip("web"), PORT))
        group.create_task(hammer(two.host, one.host.address, PUBLISHED))
        while changes < 30 or answered < 100:
            await cluster.set_ready(tasks[changes % 3], ready=False)
            await cluster.set_ready(tasks[changes % 3], ready=True)
            changes += 1
        stop.set()
    assert all([await opened.echoes() for opened, _ in kept])

    before = await one.plane.count_connections(tasks[0].id)
    assert before == sum(task == tasks[0].id for _, task in kept)
    await one.plane.deregister(tasks[0].id)
    left = {task for task, _ in [await fetch_greeting(client.inside, cluster.vip("web")) for _ in range(30)]}
    assert left == {tasks[1].id, tasks[2].id}, "a node takes its own task out without being told by a manager"
    assert all([await opened.echoes() for opened, _ in kept])
    for opened, _ in kept:
        opened.close()


async def test_a_network_that_would_cut_the_node_off_is_refused_by_name(cluster: Rig) -> None:
    one, _ = cluster.nodes
    bad = msgspec.structs.replace(network(1), name="shop_bad", subnet="10.99.0.0/24", gateway="10.99.0.1")
    cluster.networks[bad.network_id] = bad
    cluster.service("web", bad)
    await cluster.tell()
    with pytest.raises(SandboxError, match=r"shop_bad.*route 10\.99\.0\.0/24.*eth0"):
        await one.plane.prepare(cluster.assign("web", one))
    assert "shoal-" not in one.engine.docker("network", "ls")


async def test_a_node_link_that_would_cut_the_node_off_is_not_made_until_it_would_not(cluster: Rig) -> None:
    one, _ = cluster.nodes
    one.host.run("ip", "route", "add", "10.96.3.0/24", "via", "10.99.0.77")
    update = EndpointUpdate(
        version=1,
        complete=True,
        peers=tuple(node.peer for node in cluster.nodes),
        ingress_subnet=INGRESS_SUBNET,
    )
    assert await one.plane.update(update) == 0, "not held, so not acknowledged"
    assert "shoal_link" not in one.host.run("ip", "link")
    one.host.run("ip", "route", "del", "10.96.3.0/24")
    await one.plane.repair()
    assert "shoal_link" in one.host.run("ip", "link")


async def test_tasks_on_the_engines_own_networks_are_left_alone(cluster: Rig) -> None:
    one, _ = cluster.nodes
    cluster.service("plain")
    plain = cluster.assign("plain", one)
    assert (await one.plane.prepare(plain)).networks == (EngineNetwork(name="bridge"),)
    for name in ("host", "none", "bridge"):
        task = msgspec.structs.replace(plain, spec=TaskSpec(networks=(NetworkAttachmentConfig(target=name),)))
        plan = await one.plane.prepare(task)
        assert (plan.networks, plan.binds) == ((EngineNetwork(name=name),), ())
        await one.plane.remove(task.id)


async def test_an_underlay_whose_mtu_shrinks_under_running_tasks_still_carries_large_answers(
    cluster: Rig,
) -> None:
    cluster.containers = True
    net = network(1)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    task = await cluster.run("web", two)
    large = (b"x" * 9_999 + b"\n") * 20

    async def carries(inside: Callable[[], AbstractContextManager[None]], address: str, port: int) -> bool:
        """There and back, in full-sized packets."""
        opened = await connect(inside, address, port)
        reader, writer = await asyncio.open_connection(sock=opened)
        try:
            async with asyncio.timeout(WAIT_TIMEOUT):
                await reader.readline()
                writer.write(large)
                return await reader.readexactly(len(large)) == large
        finally:
            writer.close()

    ways = (
        (client.inside, cluster.vip("web"), PORT),
        (client.inside, task.address(net), PORT),
        (one.host.inside, "127.0.0.1", PUBLISHED),
    )
    for mtu in ("1500", "1400", "1280"):
        for node in cluster.nodes:
            node.host.run("ip", "link", "set", "eth0", "mtu", mtu)
            await node.plane.repair()
        for inside, address, port in ways:
            assert await carries(inside, address, port), f"{address}:{port} over an underlay of {mtu}"
    for node in cluster.nodes:
        node.host.run("ip", "link", "set", "eth0", "mtu", "1500")
