"""What the data plane keeps through changes, restarts and other people's hands, and what it leaves behind:
nothing.
"""

import asyncio
import contextlib
import os
import re
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import msgspec
import pytest

from shoal_common.aio.supervise import background
from shoal_common.api.reports import LOST_ADDRESS_PREFIX
from shoal_common.api.specs import PortConfig
from testkit.netlab import Host
from testkit.plane_nodes import Node
from testkit.plane_rig import Machines, Rig, network, rig
from testkit.plane_tasks import Task, inspect_container
from testkit.plane_traffic import PORT, connect, fetch_greeting, open_echo_connection
from testkit.waits import WAIT_TIMEOUT, eventually, scale_for_load
from worker.data_plane.plan.host_firewall import ENGINE_RULES_FLUSHED

pytestmark = [pytest.mark.root, pytest.mark.engine]

PUBLISHED = 8080
WEB = PortConfig(protocol="tcp", published_port=PUBLISHED, target_port=PORT, publish_mode="ingress")


@pytest.fixture
async def cluster(there: Machines, tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    async with rig(
        there, tmp_path, hosts=2, containers=False, repair_seconds=getattr(request, "param", 10.0)
    ) as running:
        yield running


by_notice = pytest.mark.parametrize("cluster", [3600.0], indirect=True, ids=["by notice"])
"""Without the regular look: what is mended is mended because the damage was noticed."""


async def test_a_restarted_daemon_takes_up_what_is_there_and_breaks_no_connection(cluster: Rig) -> None:
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    remote = await cluster.run("web", two)
    vips = cluster.both(cluster.vip("web"))
    kept = [(await open_echo_connection(client.inside, vip, PORT))[0] for vip in vips]
    kept += [
        (await open_echo_connection(two.host.inside, to, PUBLISHED))[0]
        for to in cluster.both(one.host.address)
    ]

    await one.stop()
    for vip in vips:
        assert (await fetch_greeting(client.inside, vip))[0] == remote.id, "traffic does not need the daemon"
    await one.start()
    local = await cluster.run("web", one)
    await cluster.set_ready(remote, ready=False)
    for vip in vips:
        assert (await fetch_greeting(client.inside, vip))[0] == local.id, (
            "the client's namespace is still known"
        )
    assert all([await opened.echoes() for opened in kept])

    await one.stop()
    (one.folder / "run" / "network.state").unlink()
    await one.start()
    await cluster.tell()
    for task in (client, local):
        await one.plane.prepare(task.assigned, [net])
        await one.plane.attach(task.assigned, task.container)
    await cluster.set_ready(remote, ready=True)
    for vip in vips:
        assert {(await fetch_greeting(client.inside, vip))[0] for _ in range(20)} == {local.id, remote.id}
    assert all([await opened.echoes() for opened in kept]), "even when all that it knew is lost"
    for opened in kept:
        opened.close()


async def test_what_somebody_else_removed_is_put_back(cluster: Rig) -> None:
    cluster.containers = True
    net = network(1)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    task = await cluster.run("web", two)
    rules_before = one.host.run("ip", "rule")
    device = f"sv-{net.network_id[:12]}"

    async def works(seconds: float = WAIT_TIMEOUT) -> bool:
        try:
            async with asyncio.timeout(seconds):
                by_vip = (await fetch_greeting(client.inside, cluster.vip("web")))[0] == task.id
                return (
                    by_vip
                    and (await fetch_greeting(one.host.inside, one.host.address, PUBLISHED))[0] == task.id
                )
        except OSError, TimeoutError:
            return False

    sandbox = f"--net=/proc/{client.container.pid}/ns/net"
    damages = [
        ("nft", "flush", "ruleset"),
        ("nft", "delete", "table", "ip", "shoal"),
        ("nsenter", sandbox, "nft", "flush", "ruleset"),
        ("ip", "link", "del", device),
        ("ip", "link", "del", "shoal_link"),
        ("bridge", "fdb", "flush", "dev", device),
        ("ip", "link", "set", device, "nomaster"),
    ]
    assert await works()
    for damage in damages:
        one.host.run(*damage)
        assert not await works(seconds=1), damage
        await one.plane.repair()
        assert await works(), damage
    neighbours = one.host.run(
        "ip", "neigh", "show", "dev", device
    )  # the client still remembers what they said
    one.host.run("ip", "neigh", "flush", "dev", device, "nud", "all")
    one.host.run("ip", "rule", "del", "pref", "5348")
    await one.plane.repair()
    assert one.host.run("ip", "rule") == rules_before
    assert task.address(net) in neighbours
    assert one.host.run("ip", "neigh", "show", "dev", device) == neighbours
    await asyncio.to_thread(one.engine.restart)  # the first damage took Docker's own rules too


async def test_nodes_that_a_recovered_swarm_numbers_differently_reach_each_other(cluster: Rig) -> None:
    """Their addresses on the link between them come from these numbers."""
    one, two = cluster.nodes
    cluster.service("web", network(1), ports=[WEB])
    task = await cluster.run("web", two)
    assert (await fetch_greeting(one.host.inside, one.host.address, PUBLISHED))[0] == task.id
    one.number, two.number = two.number, one.number
    await cluster.tell()
    assert (await fetch_greeting(one.host.inside, one.host.address, PUBLISHED))[0] == task.id


@pytest.mark.soak
@by_notice
async def test_a_bridge_that_somebody_removed_is_back_with_its_tasks_on_it_and_open_connections_go_on(
    cluster: Rig,
) -> None:
    """By us at once, or by an engine that starts again, which does not reconnect containers to it."""
    cluster.containers = True
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    bridge = f"sb-{net.network_id[:12]}"
    await asyncio.to_thread(one.engine.restart, "--live-restore")
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    tasks = [await cluster.run("web", node) for node in (one, two)]
    vips, hosts = cluster.both(cluster.vip("web")), cluster.both(one.host.address)
    kept = [(await open_echo_connection(client.inside, vip, PORT))[0] for vip in vips for _ in range(4)]
    kept += [
        (await open_echo_connection(two.host.inside, host, PUBLISHED))[0] for host in hosts for _ in range(4)
    ]
    before = one.host.run("ip", "-4", "-o", "addr", "show", "dev", bridge).split()[3]
    one.host.run(
        "ip", "link", "add", "others0", "type", "veth", "peer", "name", "others1"
    )  # on no bridge, so it is left alone
    await one.plane.repair()

    async def all_serve() -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(scale_for_load(1)):
                ways = [(two.host.inside, host, PUBLISHED) for host in hosts]
                ways += [(client.inside, vip, PORT) for vip in vips]
                answers = [{(await fetch_greeting(*way))[0] for _ in range(12)} for way in ways]
                return answers == [{task.id for task in tasks}] * len(ways)
        return False

    def engine_makes_it() -> None:
        one.host.run("ip", "link", "del", bridge)
        one.engine.restart("--live-restore")

    async with background(one.plane.run):
        for damage in (lambda: one.host.run("ip", "link", "del", bridge), engine_makes_it):
            await asyncio.to_thread(damage)
            await eventually(all_serve, what="all serve again")
            assert all([await opened.echoes() for opened in kept])
    assert one.host.run("ip", "-4", "-o", "addr", "show", "dev", bridge).split()[3] == before
    for opened in kept:
        opened.close()
    one.host.run("ip", "link", "del", "others0")
    await asyncio.to_thread(one.engine.restart)


async def test_bridge_that_outlives_its_engine_network_does_not_block_the_subnet(cluster: Rig) -> None:
    """A slow engine still lists a network whose interface it has deleted, so a repair recreates that."""
    cluster.containers = True
    net, (one, two) = network(1), cluster.nodes
    name, bridge = "shoal-removed", "sb-removed00000"
    options = ("--label", "shoal.network=removed", "--opt", f"com.docker.network.bridge.name={bridge}")
    one.engine.docker("network", "create", "--subnet", net.subnet, "--gateway", net.gateway, *options, name)
    await one.plane.repair()
    one.engine.docker("network", "rm", name)
    one.host.run("ip", "link", "add", bridge, "up", "type", "bridge")
    one.host.run("ip", "address", "add", f"{net.gateway}/24", "dev", bridge)
    await one.plane.repair()
    cluster.service("web", net, ports=[WEB])
    task = await cluster.run("web", one)
    assert (await fetch_greeting(two.host.inside, two.host.address, PUBLISHED))[0] == task.id


async def test_nothing_is_left_after_the_last_task_and_after_leaving(cluster: Rig) -> None:
    one, two = cluster.nodes

    def traces(node: Node) -> dict[str, str]:
        links = "\n".join(
            line.split(":")[1].split("@")[0] for line in node.host.run("ip", "-o", "link").splitlines()
        )
        return {
            "links": links,
            "rules": node.host.run("ip", "rule") + node.host.run("ip", "-6", "rule"),
            "routes": "\n".join(
                route
                for family in ("-4", "-6")
                for route in node.host.run("ip", family, "route", "show", "table", "all").splitlines()
                if "fe80::" not in route  # the kernel adds them a little later than the interfaces
            ),
            "networks": node.engine.docker("network", "ls", "--format", "{{.Name}}"),
        }

    async def count_descriptors() -> int:
        for node in cluster.nodes:  # A running firewall check has some open.
            await node.datapath.wait_for_firewall(setup_only=False)
        return len(os.listdir("/proc/self/fd"))

    idle_port = PortConfig(protocol="tcp", published_port=8082, target_port=PORT)
    cluster.service("idle", network(9, ipv6=True), ports=[idle_port])
    await cluster.tell()

    # The engine may still be removing an interface of an earlier test's task.
    async def are_idle() -> bool:
        return all("veth" not in traces(node)["links"] for node in cluster.nodes)

    await eventually(are_idle, what="both nodes are idle")
    descriptors = await count_descriptors()
    idle = [traces(node) for node in cluster.nodes]
    cluster.service("web", network(1, ipv6=True), network(2), ports=[WEB])
    cluster.service("alone", ports=[PortConfig(protocol="tcp", published_port=8081, target_port=PORT)])
    for containers in (True, False):
        cluster.containers = containers
        tasks = [
            await cluster.run(name, node, serve=False) for name in ("web", "alone") for node in (one, two)
        ]
        for task in tasks:
            await cluster.end(task)

    # The interfaces of a task that was made by hand go a little later than its last process.
    async def are_as_before() -> bool:
        for node, before in zip(cluster.nodes, idle, strict=True):
            for kind, there in traces(node).items():
                if there != before[kind]:
                    raise LookupError(f"{node.host.name} has other {kind}: {there}")
        return True

    await eventually(are_as_before, what="nothing of the tasks is left")
    for name in ("web", "alone"):
        del cluster.services[name]
    await cluster.tell()  # with the services go the sockets that held their ports
    assert (
        await count_descriptors() <= descriptors + 4
    )  # to each name server a connection, and one to its process

    for node in cluster.nodes:
        name_server = node.name_server()
        await node.plane.clear()
        left = traces(node)
        assert "shoal" not in "".join(left.values())
        assert "shoal" not in node.host.run("nft", "list", "tables")
        assert "connmark" not in node.host.run("iptables-save")
        assert not Path(f"/proc/{name_server}").exists()
        assert {path.name for path in (node.folder / "run").rglob("*") if path.is_file()} <= {"dns.log"}


async def test_a_node_whose_address_went_says_so_until_it_is_back(cluster: Rig) -> None:
    one, _ = cluster.nodes
    await cluster.tell()
    for gone in ("del", "add"):
        one.host.run("ip", "addr", gone, f"{one.host.address}/24", "dev", "eth0")
        await one.plane.repair()
        said = LOST_ADDRESS_PREFIX + one.host.address
        assert any(text.startswith(said) for text in one.trouble) is (gone == "del")


async def test_a_node_at_another_address_is_well_once_the_managers_say_so(cluster: Rig) -> None:
    """Until the next look at everything, people would be told to change what is in order."""
    one, _ = cluster.nodes
    await cluster.tell()
    before, after = one.host.address, "10.99.0.77"
    for old, new in ((before, after), (after, before)):
        one.host.run("ip", "addr", "del", f"{old}/24", "dev", "eth0")
        one.host.run("ip", "addr", "add", f"{new}/24", "dev", "eth0")
        await one.plane.repair()
        assert any(text.startswith(LOST_ADDRESS_PREFIX) for text in one.trouble)
        one.host.address = new
        await cluster.tell()
        assert not one.trouble


async def test_packets_are_as_large_as_the_way_to_the_others_carries_whichever_interface_has_the_address(
    cluster: Rig,
) -> None:
    """Hosts that speak BGP have their address on `lo`, which carries 65,536 bytes."""
    one, two = cluster.nodes
    cluster.service("web", network(1))
    await cluster.run("web", one)
    home = ("addr", f"{one.host.address}/24", "dev", "eth0")
    on_loopback, way = (
        ("addr", f"{one.host.address}/32", "dev", "lo"),
        ("route", two.host.address, "dev", "eth0", "mtu", "1400"),
    )
    for done, (kind, *rest) in (("del", home), ("add", on_loopback), ("add", way)):
        one.host.run("ip", kind, done, *rest)
    try:
        await one.plane.repair()
        assert one.datapath.underlay_mtu == 1400
        cluster.service("api", network(2))
        await cluster.run("api", one)
        assert "mtu 1350" in one.host.run("ip", "link", "show", "sv-net200000000")
        # The earlier network's tasks keep their MTU, so a smaller tunnel would drop their large packets.
        assert "mtu 1450" in one.host.run("ip", "link", "show", "sv-net100000000")
        assert not one.trouble
    finally:
        for done, (kind, *rest) in (("del", way), ("del", on_loopback), ("add", home)):
            one.host.run("ip", kind, done, *rest)


@contextlib.contextmanager
def translated(one: Node, two: Node, public: str) -> Iterator[None]:
    """The first node is known by an address that only a translator before it has."""
    rules = f"""table ip translator {{
        chain in {{ type nat hook prerouting priority -150; ip daddr {public} dnat to {one.host.address}; }}
        chain out {{ type nat hook postrouting priority 150; ip daddr {two.host.address} snat to {public}; }}
    }}"""
    one.public = public
    one.host.run("nft", rules)
    one.host.run(
        "conntrack", "-F"
    )  # a translator of its own knows no flows of earlier tests, and would leave those as they are
    two.host.run("ip", "route", "add", public, "via", one.host.address)
    try:
        yield
    finally:
        one.host.run("nft", "delete table ip translator")
        # Tunnel flows use fixed ports, so a later test would keep their translation alive.
        one.host.run("conntrack", "-F")
        two.host.run("ip", "route", "del", public)


@pytest.mark.parametrize(
    "encrypted", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["plain", "encrypted"]
)
async def test_a_host_behind_an_address_translator_takes_part(cluster: Rig, *, encrypted: bool) -> None:
    """As in clouds: the others send to a public address, which the host itself does not have."""
    one, two = cluster.nodes
    await one.stop()
    with translated(one, two, "198.51.100.7"):
        await one.start()
        net = network(1, encrypted=encrypted)
        cluster.service("client", net)
        cluster.service("web", net, ports=[WEB])
        client, web = await cluster.run("client", one), await cluster.run("web", two)
        async with asyncio.timeout(WAIT_TIMEOUT):
            assert (await fetch_greeting(client.inside, cluster.vip("web"), PORT))[0] == web.id
            assert (await fetch_greeting(two.host.inside, two.host.address, PUBLISHED))[0] == web.id
            client_there, web_here = await cluster.run("client", two), await cluster.run("web", one)
            assert (await fetch_greeting(client_there.inside, web_here.address(net), PORT))[0] == web_here.id
        await one.plane.repair()
        assert not one.trouble


# -- during traffic ------------------------------------------------------------------------------------------
@by_notice
async def test_flushed_rules_are_back_at_once_and_no_open_connection_is_lost(cluster: Rig) -> None:
    net = network(1, ipv6=True)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", one)
    task = await cluster.run("web", two)
    hosts = cluster.both(one.host.address)
    kept = [
        (await open_echo_connection(client.inside, vip, PORT))[0] for vip in cluster.both(cluster.vip("web"))
    ]
    kept += [(await open_echo_connection(two.host.inside, host, PUBLISHED))[0] for host in hosts]

    async def works() -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(scale_for_load(1)):
                return {(await fetch_greeting(two.host.inside, host, PUBLISHED))[0] for host in hosts} == {
                    task.id
                }
        return False

    async with background(one.plane.run):
        for _ in range(3):
            one.host.run("nft", "flush", "ruleset")
            await eventually(works, what="it works")
            assert all([await opened.echoes() for opened in kept])
    for opened in kept:
        opened.close()
    await asyncio.to_thread(one.engine.restart)  # Docker's own rules went too


@pytest.mark.soak
async def test_a_task_that_clears_its_own_rules_gets_them_back_and_harms_nobody_else(cluster: Rig) -> None:
    """It has CAP_NET_ADMIN in its namespace, and nothing else."""
    net = network(1)
    one, two = cluster.nodes
    for name in ("wild", "tame"):
        cluster.service(name, net)
    cluster.service("web", net, ports=[WEB])
    wild, tame = await cluster.run("wild", one), await cluster.run("tame", one)
    task = await cluster.run("web", two)
    kept = (await open_echo_connection(tame.inside, cluster.vip("web"), PORT))[0]
    elsewhere = [rules_of(one, tame), one.host.run("nft", "list", "table", "ip", "shoal")]

    as_itself = (
        "nsenter",
        f"--net=/proc/{wild.container.pid}/ns/net",
        "setpriv",
        "--bounding-set",
        "-all,+net_admin",
        "--",
    )
    for command in (
        ("nft", "flush", "ruleset"),
        ("nft", "delete", "table", "ip", "shoal"),
        ("ip", "neigh", "flush", "all"),
    ):
        before = rules_of(one, wild)
        one.host.run(*as_itself, *command)
        assert (await fetch_greeting(tame.inside, cluster.vip("web")))[0] == task.id
        assert (await fetch_greeting(one.host.inside, "127.0.0.1", PUBLISHED))[0] == task.id
        await one.plane.repair()
        assert rules_of(one, wild) == before
        assert (await fetch_greeting(wild.inside, cluster.vip("web")))[0] == task.id
    assert await kept.echoes()
    kept.close()
    assert [rules_of(one, tame), one.host.run("nft", "list", "table", "ip", "shoal")] == elsewhere


async def test_an_interface_of_the_operators_stays_whatever_it_begins_with(cluster: Rig) -> None:
    one = cluster.nodes[0]
    cluster.service("web", network(1))
    await cluster.run("web", one)
    for name in ("sv-lan", "sc-uplink", "sv-0ldnetwork00", "sc-0ldnetwork00"):
        one.host.run("ip", "link", "add", name, "type", "bridge")
    await one.plane.repair()
    there = one.host.run("ip", "-o", "link")
    assert [name in there for name in ("sv-lan", "sc-uplink", "0ldnetwork00")] == [True, True, False]


def rules_of(node: Node, task: Task) -> list[str]:
    """Ours in its namespace; the engine's are the engine's."""
    listing = ("nsenter", f"--net=/proc/{task.container.pid}/ns/net", "nft", "list", "table", "ip")
    tables = (node.host.run(*listing, name) for name in ("shoal", "shoal_anchor"))
    # The kernel fills `served` as the task connects, so its elements aren't rules.
    return [re.sub(r"(set served \{[^{}]*?)\s*elements = \{[^}]*\}", r"\1", table) for table in tables]


@pytest.mark.soak
async def test_a_restarted_engine_has_its_bridges_and_tasks_again_and_those_elsewhere_go_on(
    cluster: Rig,
) -> None:
    cluster.containers = True
    net = network(1)
    one, two = cluster.nodes
    cluster.service("client", net)
    cluster.service("web", net, ports=[WEB])
    client = await cluster.run("client", two)
    stays = await cluster.run("web", two)
    ends = await cluster.run("web", one)
    kept = (await open_echo_connection(client.inside, stays.address(net), PORT))[0]
    await asyncio.to_thread(one.engine.restart)  # without live-restore its containers have ended
    await cluster.set_ready(ends, ready=False)
    await one.plane.repair()
    assert await kept.echoes()
    assert {(await fetch_greeting(two.host.inside, one.host.address, PUBLISHED))[0] for _ in range(8)} == {
        stays.id
    }

    await asyncio.to_thread(one.engine.docker, "start", ends.assigned.name)
    again = Task(one, ends.assigned, inspect_container(one.engine, ends.assigned.name), ends.plan)
    await one.plane.attach(again.assigned, again.container)
    await cluster.serve(again)
    await cluster.set_ready(again, ready=True)
    assert {(await fetch_greeting(client.inside, cluster.vip("web")))[0] for _ in range(20)} == {
        stays.id,
        ends.id,
    }
    assert {(await fetch_greeting(two.host.inside, one.host.address, PUBLISHED))[0] for _ in range(20)} == {
        stays.id,
        ends.id,
    }
    kept.close()


# -- other people's firewalls --------------------------------------------------------------------------------
async def test_what_an_administrator_closes_is_closed_whichever_rule_came_first(cluster: Rig) -> None:
    """Also by IPv6, and by a rule from Docker Swarm; other ports stay open."""
    cluster.containers = True
    one, _ = cluster.nodes
    await asyncio.to_thread(one.engine.restart, "--live-restore")
    ports = [msgspec.structs.replace(WEB, published_port=number) for number in (PUBLISHED, PUBLISHED + 1)]
    cluster.service("web", ports=ports)
    world = cluster.outside()
    chain = "DOCKER-USER" if "-N DOCKER-USER" in one.host.run("iptables", "-S") else "FORWARD"
    closing = ("-i", "eth0", "-p", "tcp", "-m", "conntrack", "--ctorigdstport", str(PUBLISHED), "-j", "DROP")
    as_in_swarm = ("-i", "eth0", "-p", "tcp", "--dport", str(PUBLISHED), "-j", "DROP")

    ways = ((one.host.address, PUBLISHED), (one.host.address, PUBLISHED + 1), ("fd00:99::1", PUBLISHED))

    async def expect(*expected: bool) -> None:
        """Each port by IPv4, and the first by IPv6. One that is open may take long to answer."""
        found = []
        for (address, port), is_open in zip(ways, expected, strict=False):
            try:
                async with asyncio.timeout(WAIT_TIMEOUT if is_open else 1):
                    found.append(bool((await fetch_greeting(world.inside, address, port))[0]))
            except OSError, TimeoutError, asyncio.IncompleteReadError:
                found.append(False)
        assert found == list(expected)

    async with background(one.plane.run):
        with rule_in(one.host, chain, *closing):  # before any rule of ours
            await cluster.run("web", one)
            await one.plane.repair()
            await expect(False, True, False)
        await one.plane.repair()
        await expect(True, True, True)
        with rule_in(one.host, chain, *closing):
            await expect(False, True)  # at once: nobody has looked yet
            await asyncio.to_thread(one.engine.restart, "--live-restore")
            await one.plane.repair()
            await expect(False, True, False)
        if chain == "DOCKER-USER":
            with rule_in(one.host, chain, *as_in_swarm):
                await one.plane.repair()
                await expect(False, True, False)
        await one.plane.repair()
        assert one.trouble == ()
    await asyncio.to_thread(one.engine.restart)


@contextlib.contextmanager
def rule_in(host: Host, chain: str, *rule: str) -> Iterator[None]:
    host.run("iptables", "-I", chain, *rule)
    try:
        yield
    finally:
        host.run("iptables", "-D", chain, *rule)


RELOADED = "*filter\n:INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n:OUTPUT ACCEPT [0:0]\n{}COMMIT\n"
DOCUMENTED = (
    "-A INPUT -i lo -j ACCEPT\n-A INPUT -p udp --dport 4789 -j ACCEPT\n-A INPUT -m conntrack --ctstate "
    "ESTABLISHED -j ACCEPT\n"
)


@pytest.mark.soak
async def test_tasks_go_on_after_the_hosts_firewall_was_flushed_or_reloaded(
    cluster: Rig, tmp_path: Path
) -> None:
    """Published ports, the way out and names, with the documented ports open; and the engine's own rules are
    missed.
    """
    cluster.containers = True
    net = network(1)
    one, two = cluster.nodes
    await asyncio.to_thread(one.engine.restart, "--live-restore")
    cluster.service("web", net, ports=[WEB])
    here, there = [await cluster.run("web", node) for node in (one, two)]
    world = cluster.lab.host("world", "10.99.0.9/24")
    with world.inside():
        listening = socket.create_server(("0.0.0.0", PORT))
    saved = tmp_path / "rules"
    saved.write_text(RELOADED.format(DOCUMENTED))

    async def all_is_well() -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            (await connect(here.inside, "10.99.0.9", seconds=scale_for_load(0.5))).close()
            async with asyncio.timeout(scale_for_load(2)):
                answers = {
                    (await fetch_greeting(world.inside, one.host.address, PUBLISHED))[0] for _ in range(12)
                }
            names = await connect(here.inside, net.gateway, 53, seconds=scale_for_load(0.5))
            names.close()
            return answers == {here.id, there.id}
        return False

    async def one_hears() -> bool:
        return not one.firewalled

    async def said(words: str) -> bool:
        return any(trouble.startswith(words) for trouble in one.trouble)

    await eventually(all_is_well, what="all is well")
    one.host.run("iptables", "-P", "FORWARD", "DROP")
    async with background(one.plane.run):
        for damage in (("iptables", "-F"), ("iptables-restore", str(saved)), ("nft", "flush", "ruleset")):
            one.host.run(*damage)
            await eventually(all_is_well, what="all is well")
            await eventually(lambda: said(ENGINE_RULES_FLUSHED), what="it is said")
        await asyncio.to_thread(one.engine.restart, "--live-restore")
        await eventually(all_is_well, what="all is well")

        one.host.run("iptables", "-I", "FORWARD", "-o", "sb-+", "-j", "DROP")

        await eventually(
            lambda: said("the host firewall blocks traffic to published ports"), what="it is said"
        )
        await cluster.tell()
        for node in (one, two):
            assert {
                (await fetch_greeting(world.inside, node.host.address, PUBLISHED))[0] for _ in range(12)
            } == {there.id}
        one.host.run("iptables", "-D", "FORWARD", "-o", "sb-+", "-j", "DROP")
        await eventually(one_hears, what="the peers are told")
        await cluster.tell()
        await eventually(all_is_well, what="all is well")
    assert one.trouble == ()
    ours = [line for line in one.host.run("iptables-save").splitlines() if line.startswith("-A SHOAL-")]
    assert all("connmark" in line for line in ours), "what stood in for the engine's rules is gone"
    listening.close()
    await asyncio.to_thread(one.engine.restart)
