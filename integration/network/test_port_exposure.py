"""An address restriction or a login holds on every path to a task.

Every origin sends a token to every kind of port at every address of the cluster. The tasks record the tokens
that arrive, so a datagram counts even if its reply is lost.
"""

import asyncio
import base64
import hashlib
import re
import shutil
import socket
import struct
from contextlib import ExitStack, suppress
from itertools import product
from typing import NamedTuple

import pytest

from shoal_common.aio.supervise import background
from shoal_common.api.ingress.web import WebLogin, WebProxyConfig, WebRoute, WebRules, WebSite
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.specs import PortConfig
from testkit.netlab import IMAGE, in_namespace_of
from testkit.plane_rig import ipv6_of_host, network, rig
from testkit.plane_traffic import connect
from testkit.waits import WAIT_TIMEOUT, scale_for_load
from worker.data_plane.plan.object_names import (
    GATEWAY_BRIDGE,
    ROUTING_MESH_IPV6_SUBNET,
    ROUTING_MESH_VNI,
    derive_mac,
    engine_network_name_for,
)

pytestmark = [
    pytest.mark.root,
    pytest.mark.engine,
    pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy"),
]

LOOPBACK, NEIGHBOR = "127.0.0.1", "10.99.0.9"
NODES = ("10.99.0.1", "10.99.0.2", "10.99.0.3")
"""The third node has the userspace datapath."""
SECOND_ADDRESSES = ("10.99.0.11", "10.99.0.12", "10.99.0.13")
MESH = ("10.96.0.1", "10.96.0.2")
PROTOCOLS = ("tcp", "udp")
TARGET = 7000
INGRESS = {"mesh": 8001, "loopback": 8002, "one address": 8003}
HOST_MODE = {"host mode": 8011, "host mode on loopback": 8012, "host mode on one address": 8013}
BACKENDS = {"password": 32001, "forward-auth": 32002, "allowlist": 32003}
PORTS = {**INGRESS, **HOST_MODE, **BACKENDS, "unpublished": TARGET}
PASSWORD = f"Basic {base64.b64encode(b'ann:secret').decode()}"
SILENCE = 1.0
"""Seconds for which a probe that must fail is given the chance to arrive."""


class Probe(NamedTuple):
    origin: str
    address: str
    kind: str
    protocol: str
    """`tcp` or `udp` for the port itself, or `proxy` and `proxy, signed in` for the site on port 80."""


class Tasks(asyncio.DatagramProtocol):
    """The servers of all tasks. They also play the forward auth service."""

    def __init__(self, cleanup):
        self.tokens = set()
        self._cleanup = cleanup

    async def serve(self, inside):
        with inside():
            listener = socket.create_server(("::", TARGET), family=socket.AF_INET6, dualstack_ipv6=True)
            datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        datagrams.bind(("::", TARGET))
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: self, sock=datagrams)
        self._cleanup.callback(transport.close)
        self._cleanup.callback((await asyncio.start_server(self._respond, sock=listener)).close)

    def datagram_received(self, data, _):
        self.tokens.update(map(int, re.findall(rb"^GET /(\d+) ", data)))

    async def _respond(self, reader, writer):
        with suppress(OSError, asyncio.IncompleteReadError):
            request = await reader.readuntil(b"\r\n\r\n")
            self.datagram_received(request, None)
            is_denied = request.startswith(b"GET /check ") and PASSWORD.encode() not in request
            writer.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % (401 if is_denied else 200))
        writer.close()


async def send(inside, probe, token, seconds):
    request = f"GET /{token} HTTP/1.1\r\nHost: {probe.kind}.test\r\nConnection: close\r\n"
    request += f"Authorization: {PASSWORD}\r\n\r\n" if probe.protocol == "proxy, signed in" else "\r\n"
    with suppress(OSError):
        if probe.protocol == "udp":
            with inside():
                client = socket.socket(
                    socket.AF_INET6 if ":" in probe.address else socket.AF_INET, socket.SOCK_DGRAM
                )
            with client:
                client.setblocking(False)
                client.sendto(request.encode(), (probe.address, PORTS[probe.kind]))
            return
        port = PORTS[probe.kind] if probe.protocol == "tcp" else 80
        with await connect(inside, probe.address, port, seconds) as client:
            client.send(request.encode())
            async with asyncio.timeout(seconds):
                await asyncio.get_running_loop().sock_recv(client, 100)


def publish(kind, host_ip="", protocols=PROTOCOLS):
    return [
        PortConfig(
            protocol=protocol,
            published_port=PORTS[kind],
            target_port=TARGET,
            publish_mode="ingress",
            host_ip=host_ip,
        )
        for protocol in protocols
    ]


def build_site(kind):
    rules = {
        "forward-auth": WebRules(port=TARGET, login=WebLogin(service="auth.test", path="/check")),
        "allowlist": WebRules(port=TARGET, allow=(f"{NEIGHBOR}/32",)),
    }.get(kind)
    return WebSite(
        routes=(WebRoute(host=f"{kind}.test", port=0 if rules else TARGET, rules=rules),),
        ports={TARGET: BACKENDS.get(kind, 32004)},
        users=(hashlib.sha256(PASSWORD.encode()).hexdigest(),) if kind == "password" else (),
    )


def prepare_hosts(cluster, cleanup):
    """Give each node a second address, and let it forward everything, so that only Shoal's rules protect."""
    for node, address in zip(cluster.nodes, SECOND_ADDRESSES, strict=True):
        node.host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        cleanup.callback(node.host.run, "ip", "address", "del", f"{address}/24", "dev", "eth0")
        policy = node.host.run("iptables", "-S", "FORWARD").split()[2]
        node.host.run("iptables", "-P", "FORWARD", "ACCEPT")
        cleanup.callback(node.host.run, "iptables", "-P", "FORWARD", policy)


def add_neighbor(cluster, name, number, router):
    """Add a host on the nodes' segment that routes everything else through a node, even 127.0.0.1."""
    host = cluster.lab.host(name, f"10.99.0.{number}/24")
    script = f"""
        ip address add {ipv6_of_host(host.address)}/64 dev eth0 nodad
        sysctl net.ipv4.conf.all.route_localnet=1
        ip address del 127.0.0.1/8 dev lo
        ip route add default via {router}
        ip route add ::/0 via {ipv6_of_host(router)}"""
    host.run("sh", "-ec", script)
    return host.inside


async def deploy(cluster, node, tasks):
    """Run a project with every kind of port on the node, and return the addresses of its tasks."""
    overlays = [network(1, ipv6=True)] if node.linked else []
    bound = SECOND_ADDRESSES[1]
    ports = [*publish("mesh"), *publish("loopback", LOOPBACK), *publish("one address", bound)]
    cluster.service("app", *overlays, ports=ports)
    for kind in (*BACKENDS, "auth"):
        site = build_site(kind)
        backend = PortConfig(
            protocol="tcp", published_port=site.ports[TARGET], target_port=TARGET, host_ip=LOOPBACK
        )
        cluster.service(kind, *overlays, ports=[backend], web=site)
    started = [await cluster.run(name, node, serve=False) for name in list(cluster.services)]
    for task in started:
        await tasks.serve(task.inside)

    # The engine publishes ports in host mode.
    host_ips = ("", f"{LOOPBACK}:", f"{SECOND_ADDRESSES[node.number - 1]}:")
    flags = [
        f"--publish={host_ip}{port}:{TARGET}/{protocol}"
        for (host_ip, port), protocol in product(zip(host_ips, HOST_MODE.values(), strict=True), PROTOCOLS)
    ]
    bridge = engine_network_name_for(overlays[0].network_id) if overlays else GATEWAY_BRIDGE
    flags += ["--ip=10.50.1.100"] if overlays else []
    run = ("run", "-d", "--name=direct", f"--network={bridge}", *flags, IMAGE, "sleep", "1000")
    await asyncio.to_thread(node.engine.docker, *run)
    pid, _ = node.engine.inspect_pid_and_addresses("direct")
    await tasks.serve(lambda: in_namespace_of(pid))
    addresses = [address for task in started[:2] for address in task.container.addresses.values()]
    return cluster.both(*addresses) if overlays else addresses


async def add_origins(cluster):
    origins = {}
    for node in cluster.nodes:
        name = f"other{node.number}"
        overlays = [network(2, ipv6=True)] if node.linked else []
        port = PortConfig(protocol="tcp", published_port=9000 + node.number, target_port=1)
        cluster.service(name, *overlays, ports=[port])
        origins[f"host {node.number}"] = node.host.inside
        origins[f"container {node.number}"] = (await cluster.run(name, node, serve=False)).inside
        router = node.host.address
        origins[f"neighbor {node.number}"] = add_neighbor(cluster, f"n{node.number}", 6 + node.number, router)
    return origins


def is_allowed(probe, home, task_addresses):
    """Return True if the probe may arrive. The node with the number `home` runs the tasks."""
    origin, address, kind, protocol = probe
    if protocol not in PROTOCOLS:
        return origin == "neighbor 3" if kind == "allowlist" else protocol == "proxy, signed in"
    if address in task_addresses:
        return origin == f"host {home}"  # As with Docker, a host reaches its own containers.
    match kind:
        case "mesh" | "host mode":
            return True
        case "loopback":
            return origin.startswith("host")
        case "one address":
            return address == SECOND_ADDRESSES[1]
        case "host mode on loopback":
            return origin == f"host {home}" and address == LOOPBACK
        case "host mode on one address":
            return address == SECOND_ADDRESSES[home - 1]
        case _:
            return False


def is_limit_of_userspace_node(probe, home, task_addresses):
    """Return True for the paths that the manual says a node without nftables can't close."""
    origin, address, kind, protocol = probe
    if protocol not in PROTOCOLS:
        return False
    if origin == "neighbor 3":  # Only the engine's rules apply, which depend on its version.
        return home == 3 and (address in task_addresses or kind == "host mode on loopback")
    if (origin, address) == ("host 3", LOOPBACK):
        return kind in BACKENDS
    is_at_other_node = home != 3 and address in (NODES[home - 1], SECOND_ADDRESSES[home - 1])
    return is_at_other_node and origin.endswith("3") and kind in (*BACKENDS, "loopback", "one address")


def is_control(probe, home, task_addresses):
    """Return True if the probe must arrive, provided that it is allowed."""
    origin, address, kind, protocol = probe
    role, number = origin.split()
    if protocol not in PROTOCOLS:
        return address in NODES and role != "container"
    if address in task_addresses:
        return kind == "unpublished"
    match kind:
        case "mesh" if address in map(ipv6_of_host, NODES):
            return protocol == "tcp" and role == "neighbor"
        case "mesh":
            # The userspace proxy takes a node's connection for one that was forwarded to its own tasks.
            return address in NODES and (
                address != NODES[2] or 3 in (home, int(number)) or role == "neighbor"
            )
        case "loopback":
            return address == LOOPBACK and (protocol == "tcp" or home != 3)
        case "one address":
            return role == "neighbor" or number != "3"
        case "host mode":
            return address == NODES[home - 1] and role != "container"
        case _:
            return kind in HOST_MODE and role != "container"


@pytest.mark.parametrize("home", [1, 3], ids=["kernel", "userspace"])
async def test_every_kind_of_port_from_every_kind_of_origin(there, tmp_path, home):
    async with (
        rig(there, tmp_path, containers=False, unlinked=(3,)) as cluster,
        background(*(node.plane.run for node in cluster.nodes)),
    ):
        with ExitStack() as cleanup:
            cluster.answers, tasks = WebProxyConfig(), Tasks(cleanup)
            prepare_hosts(cluster, cleanup)
            task_addresses = await deploy(cluster, cluster.nodes[home - 1], tasks)
            origins = await add_origins(cluster)
            for node in cluster.nodes:
                await node.plane.repair()
            ipv6 = [*map(ipv6_of_host, NODES), "::1"]
            mesh = [*MESH, *(derive_ipv6(ROUTING_MESH_IPV6_SUBNET, address) for address in MESH)]
            addresses = (LOOPBACK, *NODES, *SECOND_ADDRESSES, *ipv6, *mesh, "10.50.2.1", *task_addresses)
            probes = [
                *product(origins, addresses, PORTS, PROTOCOLS),
                *product(origins, (*NODES, ipv6[0]), BACKENDS, ("proxy", "proxy, signed in")),
            ]
            probes = dict(enumerate(map(Probe._make, probes)))
            allowed = {key for key, probe in probes.items() if is_allowed(probe, home, task_addresses)}
            missing = {key for key in allowed if is_control(probes[key], home, task_addresses)}
            forbidden = {
                key
                for key in probes.keys() - allowed
                if not is_limit_of_userspace_node(probes[key], home, task_addresses)
            }

            async def send_all(tokens, seconds=SILENCE):
                await asyncio.gather(
                    *(send(origins[probes[key].origin], probes[key], key, seconds) for key in tokens)
                )

            for origin in origins:
                await send_all(key for key in forbidden if probes[key].origin == origin)
            with suppress(TimeoutError):
                async with asyncio.timeout(scale_for_load(20)):
                    while missing := missing - tasks.tokens:
                        await send_all(missing, 5 * SILENCE)
                        await asyncio.sleep(0.1)
            assert [probes[token] for token in sorted(tasks.tokens & forbidden)] == []
            assert [probes[token] for token in sorted(missing)] == []


def wrap_in_vxlan(vni, address, port, payload):
    """Return a VXLAN payload that holds a datagram, as the first node's peer would send it."""
    datagram = struct.pack("!4H", 4000, port, 8 + len(payload), 0) + payload
    header = struct.pack("!BBHIBBH", 0x45, 0, 20 + len(datagram), 0, 64, socket.IPPROTO_UDP, 0)
    header += socket.inet_aton(NEIGHBOR) + socket.inet_aton(address)
    checksum = 0xFFFF - sum(struct.unpack("!10H", header)) % 0xFFFF
    macs = bytes.fromhex((derive_mac(address) + derive_mac(MESH[1])).replace(":", ""))
    frame = macs + b"\x08\x00" + header[:10] + checksum.to_bytes(2) + header[12:] + datagram
    return struct.pack("!II", 1 << 27, vni << 8) + frame


async def test_a_container_cannot_use_its_nodes_tunnels(there, tmp_path):
    """Masquerading gives a container's packets the source address that other nodes accept VXLAN from."""
    async with rig(there, tmp_path, hosts=2, containers=False) as cluster:
        with ExitStack() as cleanup:
            (one, two), tasks, private = cluster.nodes, Tasks(cleanup), network(1)
            cluster.service("app", private, ports=publish("loopback", LOOPBACK))
            cluster.service("other", network(2))
            task, other = await cluster.run("app", one), await cluster.run("other", two)
            await tasks.serve(task.inside)
            paths = (
                (ROUTING_MESH_VNI, MESH[0], PORTS["loopback"]),
                (private.vni, task.address(private), TARGET),
            )

            def send_through_tunnels(inside, first_token):
                with inside(), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
                    for token, path in enumerate(paths, first_token):
                        client.sendto(wrap_in_vxlan(*path, b"GET /%d " % token), (one.host.address, 4789))

            async with asyncio.timeout(WAIT_TIMEOUT):
                while not tasks.tokens >= {0, 1}:
                    send_through_tunnels(other.inside, 10)
                    send_through_tunnels(two.host.inside, 0)
                    await asyncio.sleep(0.2)
            assert tasks.tokens == {0, 1}
