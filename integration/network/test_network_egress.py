"""What a task with an egress list reaches, from each kind of network and on each kind of destination."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import dns.message
import dns.query
import dns.rcode
import pytest

from shoal_common.api.specs import PortConfig
from testkit.plane_rig import Rig, ipv6_of_host, network, rig
from testkit.plane_traffic import PORT, fetch_greeting, greet_and_echo, open_echo_connection
from testkit.servers.name_server import run_name_server
from testkit.waits import WAIT_TIMEOUT, eventually
from worker.data_plane.plan.object_names import EGRESS_TABLE
from worker.interfaces import SandboxError

pytestmark = [pytest.mark.root, pytest.mark.engine]
WHOLE, ONE_PORT, IN_SUBNET, UNLISTED, MOVED = (f"10.99.0.{number}" for number in (10, 11, 65, 12, 13))
OTHER_PORT, PUBLISHED = PORT + 1, 8080


@pytest.fixture
async def cluster(there, tmp_path) -> AsyncIterator[Rig]:
    async with rig(there, tmp_path, hosts=2, containers=False) as running:
        yield running


@pytest.fixture
async def upstream(cluster):
    """The DNS server of an outside host that has all the addresses above. The nodes serve the same ports."""
    world = cluster.outside()
    for address in (WHOLE, ONE_PORT, IN_SUBNET, UNLISTED, MOVED):
        world.run("ip", "addr", "add", f"{address}/24", "dev", "eth0")
        world.run("ip", "addr", "add", f"{ipv6_of_host(address)}/64", "dev", "eth0", "nodad")
    async with AsyncExitStack() as stack:
        for host in (world, *(node.host for node in cluster.nodes)):
            for port in (PORT, OTHER_PORT):
                stack.callback((await greet_and_echo(host.inside, "outside", port)).close)
        for node in cluster.nodes:
            (node.folder / "resolv.conf").write_text(f"nameserver {world.address}\nsearch corp.test\n")
        server = stack.enter_context(run_name_server(world))
        server.host = world
        yield server


async def connects(task, address, port=PORT):
    try:
        await fetch_greeting(task.inside, address, port)
    except ConnectionRefusedError:
        return False
    return True


async def list_arriving(task, host, addresses, port):
    """Send a datagram to each address. The last one must arrive at the host, and marks the end."""
    with host.inside():
        listener = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    with listener:
        listener.bind(("::", port))
        listener.setblocking(False)
        arrived = set()
        # Over IPv6, the first datagram may wait for neighbor discovery while later ones pass it.
        for _ in range(2):
            for address in addresses:
                with task.inside(), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sender:
                    sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                    sender.sendto(
                        address.encode(), (address if ":" in address else f"::ffff:{address}", port)
                    )
            last = ""
            async with asyncio.timeout(WAIT_TIMEOUT):
                while last != addresses[-1]:
                    arrived.add(last := (await asyncio.get_running_loop().sock_recv(listener, 99)).decode())
    return arrived


async def look_up(task, name, kind="A", *, tcp=False):
    """Return the addresses of a name, or the response code."""

    def query():
        with task.inside():
            send = dns.query.tcp if tcp else dns.query.udp
            return send(dns.message.make_query(name, kind), task.plan.egress_nameserver, timeout=WAIT_TIMEOUT)

    response = await asyncio.to_thread(query)
    if response.rcode():
        return dns.rcode.to_text(response.rcode())
    return {record.to_text() for record in response.resolve_chaining().answer or ()}


async def test_each_origin_reaches_only_listed_addresses_from_its_first_packet(cluster, upstream):
    one, two = cluster.nodes
    front, back, internal = network(1, ipv6=True), network(2), network(3, internal=True)
    cluster.service("public", back, ports=[PortConfig(target_port=PORT, published_port=PUBLISHED)])
    await cluster.run("public", one)
    egress = (WHOLE, f"{ONE_PORT}:{PORT}", "10.99.0.64/28", "10.99.0.64/30")
    egress += (ipv6_of_host(WHOLE), f"[{ipv6_of_host(ONE_PORT)}]:{PORT}")
    outside = {
        (WHOLE, PORT): True,
        (WHOLE, OTHER_PORT): True,
        (ONE_PORT, PORT): True,
        (ONE_PORT, OTHER_PORT): False,
        (UNLISTED, PORT): False,
    }
    ipv6 = {(ipv6_of_host(address), port): allowed for (address, port), allowed in outside.items()}
    ipv6 |= {(ipv6_of_host(one.host.address), PORT): False, (front.ipv6_gateway, PORT): False}
    outside[IN_SUBNET, PORT] = True
    outside |= {(node.host.address, port): False for node in (one, two) for port in (PORT, PUBLISHED)}
    origins = {
        "overlay": ((front,), (), outside | ipv6),
        "two-overlays": ((back, front), (), outside | ipv6),
        "no-network": ((), (), outside),
        "published": ((internal,), [PortConfig(target_port=PORT, published_port=PUBLISHED + 1)], outside),
        "internal": ((internal,), (), dict.fromkeys(outside, False)),
    }
    for name, (networks, ports, expected) in origins.items():
        cluster.service(name, *networks, ports=ports)
        task = await cluster.start(name, one, egress=egress)  # The daemon hasn't seen the container yet.
        expected = expected | {(task.plan.egress_nameserver, PORT): False}  # noqa: PLW2901
        assert {target: await connects(task, *target) for target in expected} == expected, name
        allowed = {target: await one.plane.may_connect(task.id, *target) for target in expected}
        assert allowed == expected, name
        await one.plane.attach(task.assigned, task.container)
        assert {target: await connects(task, *target) for target in expected} == expected, name

    task = await cluster.run("overlay", one, egress=(*egress, f"{one.host.address}:{OTHER_PORT}"))
    targets = cluster.both(UNLISTED, ONE_PORT, WHOLE)
    assert await list_arriving(task, upstream.host, targets, PORT) == set(cluster.both(ONE_PORT, WHOLE))
    assert await list_arriving(task, upstream.host, targets, OTHER_PORT) == set(cluster.both(WHOLE))
    to_node = ("10.50.1.255", "255.255.255.255", "224.0.0.1", front.gateway, one.host.address)
    assert await list_arriving(task, one.host, to_node, OTHER_PORT) == {one.host.address}
    assert {f"{UNLISTED}:{PORT}", f"[{ipv6_of_host(ONE_PORT)}]:{OTHER_PORT}"} < set(
        await one.plane.list_blocked(task.id)
    )
    unlimited = await cluster.run("overlay", one)
    assert all([await connects(unlimited, *target) for target in outside | ipv6])


async def test_empty_list_keeps_networks_published_ports_and_checks(cluster, upstream):
    one, two = cluster.nodes
    net = network(1, ipv6=True)
    cluster.service("peer", net)
    peers = [await cluster.run("peer", node) for node in (one, two)]
    for number, networks in enumerate(((net,), ())):
        name, port = f"app{number}", PUBLISHED + number
        ports = [PortConfig(target_port=PORT, published_port=port, protocol=kind) for kind in ("tcp", "udp")]
        cluster.service(name, *networks, ports=ports)
        task = await cluster.run(name, one, egress=("none",))
        with task.inside():
            listener = socket.socket(type=socket.SOCK_DGRAM)
        with listener:
            listener.bind(("", PORT))
            for address in (one.host.address, two.host.address):
                await assert_udp_reply(upstream.host, (address, port), listener)
        for address in cluster.both(one.host.address, two.host.address):
            assert (await fetch_greeting(upstream.host.inside, address, port))[0] == task.id
        assert (await fetch_greeting(one.host.inside, "127.0.0.1", port))[0] == task.id
        assert (await one.plane.probe(task.assigned, task.container, PORT, b"\n")).startswith(
            task.id.encode()
        )
        assert not await connects(task, WHOLE)
        if networks:
            assert await look_up(task, "peer") == {cluster.vip("peer")}
            for address in cluster.both(cluster.vip("peer"), *(peer.address(net) for peer in peers)):
                assert await connects(task, address)
            assert all([await connects(peer, cluster.vip(name)) for peer in peers])
        assert await one.plane.list_blocked(task.id) == [f"{WHOLE}:{PORT}"]
        await cluster.end(task)
        assert await one.plane.list_blocked(task.id) == [f"{WHOLE}:{PORT}"]
    assert EGRESS_TABLE not in one.host.run("nft", "list", "tables")


async def assert_udp_reply(host, address, listener):
    loop = asyncio.get_running_loop()
    with host.inside():
        client = socket.socket(type=socket.SOCK_DGRAM)
    with client:
        client.setblocking(False)
        listener.setblocking(False)
        client.sendto(b"ping", address)
        async with asyncio.timeout(WAIT_TIMEOUT):
            listener.sendto(b"pong", (await loop.sock_recvfrom(listener, 9))[1])
            assert await loop.sock_recv(client, 9) == b"pong"


async def test_listed_names_allow_their_addresses_for_the_life_of_the_task(cluster, upstream):
    one = cluster.nodes[0]
    upstream.records = {
        "api.example.com": ["edge.example.net."],
        "edge.example.net": list(cluster.both(ONE_PORT)),
        "a.b.example.org": [WHOLE],
        "example.org": [UNLISTED],
        "other.example.com": [UNLISTED],
        "late.example.org": [IN_SUBNET],
    }
    egress = (f"api.example.com:{PORT}", "*.example.org")
    cluster.service("app", network(1, ipv6=True))
    cluster.service("alone")
    task, neighbor = [await cluster.run("app", one, egress=egress) for _ in range(2)]
    alone = await cluster.start("alone", one, egress=egress)  # Its address isn't known yet.
    upstream.ttl = 300  # The second task is answered from the cache.
    for each in (task, alone):
        assert not await connects(each, WHOLE)
        assert await look_up(each, "A.b.Example.org") == {WHOLE}
        assert await connects(each, WHOLE, OTHER_PORT)
        for name in ("example.org", "other.example.com", "other.example.com.corp.test", "db", "db.corp.test"):
            assert await look_up(each, name) == "NXDOMAIN"
        assert await one.plane.list_blocked(each.id) == [
            "example.org",
            "other.example.com",
            f"{WHOLE}:{PORT}",
        ]
    assert upstream.queries == ["a.b.example.org"]
    upstream.ttl = 0
    await one.plane.repair()
    rules = one.host.run("nft", "--handle", "list", "chain", "inet", EGRESS_TABLE, "c_leave")
    assert await look_up(task, "api.example.com", tcp=True) == {ONE_PORT}
    assert await look_up(task, "api.example.com", "AAAA") == {ipv6_of_host(ONE_PORT)}
    assert not await connects(task, ONE_PORT, OTHER_PORT)
    assert not await connects(neighbor, ONE_PORT)
    await one.plane.repair()  # A lookup is no reason for a reload, which would change the handles.
    assert one.host.run("nft", "--handle", "list", "chain", "inet", EGRESS_TABLE, "c_leave") == rules
    connection, _ = await open_echo_connection(task.inside, ONE_PORT)

    async def assert_enforced():
        assert all([await connects(task, address) for address in (*cluster.both(ONE_PORT), MOVED, WHOLE)])
        assert not await connects(task, UNLISTED)
        assert not await connects(neighbor, MOVED)

    await one.stop()
    upstream.records["edge.example.net"] = [MOVED]
    assert await look_up(task, "api.example.com") == {MOVED}
    await assert_enforced()
    await one.start()
    await assert_enforced()
    assert await connection.echoes()
    connection.close()

    os.kill(one.name_server(), signal.SIGKILL)
    await eventually(lambda: has_new_name_server(one), what="the DNS server is replaced")
    for damage in (f"delete table inet {EGRESS_TABLE}", f"flush map inet {EGRESS_TABLE} tasks"):
        one.host.run("nft", damage)
        assert await look_up(task, "late.example.org") == {IN_SUBNET}
        await one.plane.repair()
        await assert_enforced()
        assert await connects(task, IN_SUBNET)


async def has_new_name_server(node):
    await node.plane.repair()
    return not node.trouble


async def test_replacement_with_the_same_address_gets_its_own_rules(cluster, upstream):
    one = cluster.nodes[0]
    cluster.service("db", network(1))
    old = await cluster.run("db", one, egress=(WHOLE,))
    for egress, expected in (((UNLISTED,), [False, True]), (None, [True, True]), (("none",), [False, False])):
        before = [await connects(old, address) for address in (WHOLE, UNLISTED)]
        waiting = cluster.assign("db", one, egress=egress, replaces=old)
        await one.plane.prepare(waiting)
        assert old.assigned.name in await one.plane.enforce_egress(waiting.id)
        assert [await connects(old, address) for address in (WHOLE, UNLISTED)] == before
        await one.plane.remove(waiting.id)
        await cluster.end(old)
        one.host.run("conntrack", "-F")
        old = await cluster.run("db", one, egress=egress, replaces=old)
        assert [await connects(old, address) for address in (WHOLE, UNLISTED)] == expected


async def test_node_that_cannot_enforce_the_list_refuses_the_task(there, tmp_path):
    async with rig(there, tmp_path, hosts=1, unlinked=[1]) as cluster:
        cluster.service("app")
        with pytest.raises(SandboxError, match="egress"):
            await cluster.start("app", cluster.nodes[0], egress=("none",))
