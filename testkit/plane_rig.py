"""Multi-host data plane test rig. Each host runs a dockerd, and the test publishes endpoints instead of a
manager.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import msgspec

from manager.dispatcher.service_endpoints import diff_endpoints
from shoal_common.api.assignment import AssignedAttachment, AssignedTask
from shoal_common.api.ingress.web import WebProxyConfig, WebSite
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import (
    Backend,
    BackendChanges,
    DataKey,
    EndpointUpdate,
    OverlayNetwork,
    ServiceEndpoint,
    ServiceNetwork,
)
from shoal_common.api.specs import ContainerSpec, NetworkAttachmentConfig, PortConfig, TaskSpec
from shoal_common.api.states import TaskState
from testkit.leftovers import terminate_all
from testkit.netlab import IMAGE, Engine, Host, Lab, run_parallel
from testkit.plane_nodes import Node
from testkit.plane_tasks import Task, remove_task_veths, start_container, start_process
from testkit.plane_traffic import PORT, greet_and_echo, serve_udp
from testkit.waits import engine_start_lock, eventually
from worker.data_plane.plane import DataPlane

INGRESS_SUBNET = "10.96.0.0/20"


def network(
    number: int, *, internal: bool = False, encrypted: bool = False, ipv6: bool = False
) -> OverlayNetwork:
    subnet = f"10.50.{number}"
    ipv6_subnet = f"fd00:50:{number}::/64" if ipv6 else ""
    return OverlayNetwork(
        network_id=f"net{number}".ljust(25, "0"),
        name=f"shop_net{number}",
        subnet=f"{subnet}.0/24",
        gateway=f"{subnet}.1",
        vni=4096 + number,
        internal=internal,
        options={"encrypted": ""} if encrypted else {},
        ipv6_subnet=ipv6_subnet,
        ipv6_gateway=derive_ipv6(ipv6_subnet, f"{subnet}.1"),
    )


def ipv6_of_host(address: str) -> str:
    """Return a host's IPv6 address, derived from the last octet of its IPv4 address."""
    return f"fd00:99::{address.rpartition('.')[2]}"


def data_key(number: int) -> DataKey:
    return DataKey(id=number, key=os.urandom(32))


def _diff_backends(before: EndpointUpdate, after: EndpointUpdate) -> tuple[BackendChanges, ...]:
    """Return the deltas between two complete updates, or none if deltas cannot express the difference."""
    is_rest_equal = msgspec.structs.replace(before, version=after.version, services=after.services) == after
    if not is_rest_equal or len(before.services) != len(after.services):
        return ()
    pairs = zip(before.services, after.services, strict=True)
    changes = [diff_endpoints(old, new) for old, new in pairs if old != new]
    return () if None in changes else tuple(filter(None, changes))


class Rig:
    """Stand-in for the managers that holds the cluster state and publishes it to the nodes."""

    def __init__(self, nodes: Sequence[Node], lab: Lab, *, containers: bool) -> None:
        self.nodes = nodes
        self.lab = lab
        self.containers = containers
        """If True, new tasks run as engine containers, otherwise as bare processes (see `plane_tasks`)."""
        self.networks: dict[str, OverlayNetwork] = {}
        self.services: dict[str, ServiceEndpoint] = {}
        self.tasks: dict[str, Task] = {}
        self.disconnected: Sequence[Node] = ()
        """Nodes that have lost their session and receive no endpoints."""
        self.version = 0
        self.keys = (data_key(1), data_key(2))
        self.answers: WebProxyConfig | None = None
        self._count = 1
        self._sent: dict[DataPlane, EndpointUpdate] = {}
        self._servers: list[asyncio.Server | asyncio.BaseTransport] = []

    async def tell(self, *nodes: Node) -> None:
        """Publish the endpoints to the nodes (default: all), and assert that each acknowledges them."""
        self.version += 1
        update = EndpointUpdate(
            version=self.version,
            complete=True,
            peers=tuple(node.peer for node in self.nodes),
            networks=tuple(self.networks.values()),
            services=tuple(self.services.values()),
            ingress_subnet=INGRESS_SUBNET,
            data_keys=self.keys if any(overlay.encrypted for overlay in self.networks.values()) else (),
            web=self.answers,
        )
        recipients = nodes or [node for node in self.nodes if node not in self.disconnected]
        acked_versions = await asyncio.gather(*(self._send(node.plane, update) for node in recipients))
        assert set(acked_versions) == {self.version}

    async def _send(self, plane: DataPlane, update: EndpointUpdate) -> int:
        """Like the dispatcher, send a delta if only backends have changed since the plane's last update."""
        previous, self._sent[plane] = self._sent.get(plane), update
        is_current = previous is not None and previous.version == plane.state.view.version
        if previous is not None and is_current and (changes := _diff_backends(previous, update)):
            return await plane.update(
                EndpointUpdate(version=update.version, ingress_subnet=INGRESS_SUBNET, backend_changes=changes)
            )
        # Send two parts, as the manager does for large updates.
        await plane.update(msgspec.structs.replace(update, services=()), is_partial=True)
        return await plane.update(EndpointUpdate(version=update.version, services=update.services))

    def service(
        self,
        name: str,
        *networks: OverlayNetwork,
        ports: Sequence[PortConfig] = (),
        dnsrr: bool = False,
        aliases: tuple[str, ...] = (),
        affinity: str = "",
        prefer_local: bool = False,
        web: WebSite | None = None,
    ) -> None:
        """Add a service. VIPs are allocated from host number 200 in each subnet."""
        for overlay in networks:
            self.networks[overlay.network_id] = overlay
        vip_offset = 200 + len(self.services)
        service_networks = tuple(
            ServiceNetwork(
                network_id=overlay.network_id,
                vip="" if dnsrr else str(IPv4Network(overlay.subnet)[vip_offset]),
                aliases=aliases,
            )
            for overlay in networks
        )
        self.services[name] = ServiceEndpoint(
            service_id=name.ljust(25, "0"),
            name=name,
            dnsrr=dnsrr,
            affinity=affinity,
            prefer_local=prefer_local,
            networks=service_networks,
            ports=tuple(ports),
            web=web,
            ipv6=bool(ports) and any(overlay.ipv6_subnet and not overlay.internal for overlay in networks),
        )

    @staticmethod
    def _format_cidr(overlay: OverlayNetwork, number: int) -> str:
        subnet = IPv4Network(overlay.subnet)
        return f"{subnet[number]}/{subnet.prefixlen}"

    def vip(self, name: str) -> str:
        return self.services[name].networks[0].vip

    def by_ipv6(self, address: str) -> str:
        """Map the IPv4 address of a service, task or host to its IPv6 address."""
        for overlay in self.networks.values():
            if IPv4Address(address) in IPv4Network(overlay.subnet):
                return derive_ipv6(overlay.ipv6_subnet, address)
        return ipv6_of_host(address)

    async def wait_for_key_exchange(self) -> None:
        """Wait until all nodes on an encrypted network can reach each other."""

        async def is_complete() -> bool:
            for node in self.nodes:
                await node.plane.repair()
            return not any(node.encryption.unreachable for node in self.nodes)

        await eventually(is_complete, what="all nodes have exchanged keys")

    def both(self, *addresses: str) -> Sequence[str]:
        """Return the IPv4 addresses followed by their IPv6 counterparts."""
        return (*addresses, *map(self.by_ipv6, addresses))

    def outside(self) -> Host:
        """Add a host outside the cluster."""
        return add_dual_stack_host(self.lab, "world", 9)

    async def run(
        self,
        name: str,
        node: Node,
        *,
        ready: bool = True,
        spec: ContainerSpec | None = None,
        serve: bool = True,
        replaces: Task | None = None,
        egress: tuple[str, ...] | None = None,
    ) -> Task:
        """Run a new task of the service as a worker would: prepare, create, start, attach.

        With `replaces`, it takes over that task's addresses, as a stateful replica does.
        """
        running = await self.start(name, node, spec=spec, replaces=replaces, egress=egress)
        await node.plane.attach(running.assigned, running.container)
        if serve:
            await self.serve(running)
        if ready:
            await self.set_ready(running, ready=True)
        return running

    async def start(
        self,
        name: str,
        node: Node,
        *,
        spec: ContainerSpec | None = None,
        replaces: Task | None = None,
        egress: tuple[str, ...] | None = None,
    ) -> Task:
        """Start a task's container without attaching it to the data plane."""
        task = self.assign(name, node, spec=spec, replaces=replaces, egress=egress)
        if replaces is not None:
            service = self.services[name]
            others = tuple(backend for backend in service.backends if backend.task_id != replaces.id)
            self.services[name] = msgspec.structs.replace(service, backends=others)
        self._set_backend(name, task, node, ready=False)
        await self.tell()
        plan = await node.plane.prepare(task, [self.networks[a.network_id] for a in task.attachments])
        assert not await node.plane.enforce_egress(task.id)
        if self.containers:
            container = await asyncio.to_thread(start_container, node.engine, task, plan)
        else:
            container = await asyncio.to_thread(start_process, node, task, plan, self.networks)
        self.tasks[task.id] = Task(node, task, container, plan)
        return self.tasks[task.id]

    def assign(
        self,
        name: str,
        node: Node,
        *,
        spec: ContainerSpec | None = None,
        replaces: Task | None = None,
        egress: tuple[str, ...] | None = None,
    ) -> AssignedTask:
        service = self.services[name]
        self._count += 1
        attachments = tuple(
            AssignedAttachment(
                network_id=service_network.network_id,
                address=self._format_cidr(self.networks[service_network.network_id], self._count),
            )
            for service_network in service.networks
        )
        return AssignedTask(
            id=f"task{self._count}".ljust(25, "x"),
            service_id=service.service_id,
            service_name=name,
            slot=self._count,
            node_id=node.id,
            spec=TaskSpec(
                container_spec=spec or ContainerSpec(image=IMAGE),
                networks=tuple(
                    NetworkAttachmentConfig(target=service_network.network_id)
                    for service_network in service.networks
                ),
            ),
            desired_state=TaskState.RUNNING,
            attachments=attachments if replaces is None else replaces.assigned.attachments,
            egress=egress,
            has_ingress_ports=bool(service.ports),
        )

    def _set_backend(self, name: str, task: AssignedTask, node: Node, *, ready: bool) -> None:
        backend = Backend(
            task_id=task.id,
            node_id=node.id,
            slot=task.slot,
            ready=ready,
            addresses={a.network_id: a.address.split("/")[0] for a in task.attachments},
            container_name=task.name,
        )
        service = self.services[name]
        others = tuple(existing for existing in service.backends if existing.task_id != task.id)
        self.services[name] = msgspec.structs.replace(service, backends=(*others, backend))

    async def set_ready(self, task: Task, *, ready: bool) -> None:
        self._set_backend(task.assigned.service_name, task.assigned, task.node, ready=ready)
        await self.tell()

    async def end(self, task: Task) -> None:
        """Shut down a task as a worker would: deregister it, stop it, then remove its container."""
        await task.node.plane.deregister(task.id)
        await asyncio.to_thread(task.remove)
        await task.node.plane.remove(task.id)
        service = self.services[task.assigned.service_name]
        remaining = tuple(backend for backend in service.backends if backend.task_id != task.id)
        self.services[task.assigned.service_name] = msgspec.structs.replace(service, backends=remaining)
        del self.tasks[task.id]
        await self.tell()

    # -- traffic ---------------------------------------------------------------------------------------------
    async def serve(self, task: Task, port: int = PORT) -> None:
        """Start a TCP server in the task that greets clients with the task ID and the observed client
        address.
        """
        self._servers.append(await greet_and_echo(task.inside, task.id, port))

    async def echo(self, task: Task, port: int) -> None:
        """Start a UDP server in the task that replies with the task ID."""
        self._servers.append(await serve_udp(task.inside, task.id, port))

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        await asyncio.sleep(0)


def add_dual_stack_host(lab: Lab, name: str, number: int) -> Host:
    host = lab.host(name, f"10.99.0.{number}/24")
    host.run("ip", "addr", "add", f"{ipv6_of_host(host.address)}/64", "dev", "eth0", "nodad")
    return host


class Machines:
    """Dual-stack hosts, numbered from 10.99.0.1, and their engines.

    Shared between tests, because engines are slow to start and stop.
    """

    def __init__(self, lab: Lab, folder: Path, hosts: int) -> None:
        self.lab = lab
        self.folder = folder
        self.hosts = [add_dual_stack_host(lab, f"h{number}", number) for number in range(1, hosts + 1)]
        with engine_start_lock():
            self.engines = run_parallel(lambda host: host.engine(folder / host.name), self.hosts)
        run_parallel(Engine.import_image, self.engines)


@contextmanager
def machines(tag: str, directory: Path, hosts: int) -> Iterator[Machines]:
    with Lab(tag) as lab:
        yield Machines(lab, directory, hosts)


@asynccontextmanager
async def rig(
    shared_machines: Machines,
    directory: Path,
    *,
    hosts: int | None = None,
    containers: bool = True,
    unlinked: Sequence[int] = (),
    repair_seconds: float = 10.0,
) -> AsyncIterator[Rig]:
    """Run data planes on the first `hosts` machines, and clean up their state on exit.

    `unlinked` lists the numbers of the nodes that use the userspace datapath.
    """
    nodes = []
    for number, (host, engine) in enumerate(
        list(zip(shared_machines.hosts, shared_machines.engines, strict=True))[:hosts], 1
    ):
        node_dir = directory / f"n{number}"
        node_dir.mkdir()
        (node_dir / "resolv.conf").write_text("")
        nodes.append(
            Node(host, engine, number, node_dir, linked=number not in unlinked, repair_seconds=repair_seconds)
        )
        nodes[-1].ipv6 = (ipv6_of_host(host.address),)
        await nodes[-1].start()
    cluster = Rig(nodes, shared_machines.lab, containers=containers)
    try:
        yield cluster
    finally:
        await cluster.close()
        terminate_all(task.container.pid for task in cluster.tasks.values() if task.is_bare_process)
        await asyncio.to_thread(run_parallel, Engine.remove_containers, shared_machines.engines)
        for node in nodes:
            remove_task_veths(node.host)
            await node.plane.clear()
            await node.stop()
        for name in [
            name for name, host in shared_machines.lab.hosts.items() if host not in shared_machines.hosts
        ]:
            shared_machines.lab.remove(name)
        for host in shared_machines.hosts:  # a later test may reuse an address with a different MAC
            host.run("ip", "neigh", "flush", "dev", "eth0")
