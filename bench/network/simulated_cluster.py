"""One real data plane in a cluster of any size, whose other nodes exist only in a store.

The store, the allocator and the dispatcher's own functions produce the encoded messages, before the measurement.
The node then decodes and applies them with its change monitor, repair loop and helper processes running.
"""

import asyncio
import gc
import hashlib
import os
import time
from collections.abc import AsyncIterator, Collection, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import msgspec

from bench.cpu_accounting import BenchmarkCgroup, temporary_cgroup
from manager.allocator import plan as allocator
from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.assign import build_full_assignments
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update, build_incremental_update
from node_agent.process.system import tune_gc
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import Endpoints, ToNode
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import Attachment, Network, Node, NodeStatus, Service, Task
from shoal_common.api.reports import ContainerStatus, NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import (
    ContainerSpec,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import NodeState, TaskState
from testkit import plane_tasks
from testkit.plane_rig import Machines, Rig, data_key, machines, rig
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from worker.data_plane.kernel_datapath import EXTERNAL_CHANGE_INTERVAL

KINDS = ("affinity", "sticky", "roles", "ipv6", "prefer-local", "encrypted", "one-address", "hostname")
"""What a service can have in addition to a VIP and a published port. Kinds can be combined."""
LOCAL_TASKS = 3
_LOCAL_NODE, _LOCAL_ADDRESS = "node1".ljust(25, "0"), "10.99.0.1"
_NETWORK = "net1".ljust(25, "0")


class Shape(NamedTuple):
    nodes: int
    services: int
    replicas: int
    """Of each service."""
    kinds: Collection[str] = ()
    local_tasks: int = LOCAL_TASKS
    """Tasks on the measured node. The others are spread over the other nodes."""


def _make_id(text: str) -> str:
    """Return an ID that sorts as unpredictably as a real one."""
    return hashlib.sha256(text.encode()).hexdigest()[:25]


def _make_node(number: int) -> Node:
    is_local = number == 1
    return Node(
        id=_LOCAL_NODE if is_local else _make_id(f"node{number}"),
        number=number,
        description=NodeDescription(hostname=f"node{number}"),
        status=NodeStatus(
            state=NodeState.READY,
            addr=_LOCAL_ADDRESS if is_local else str(IPv4Address("10.100.0.0") + number),
        ),
    )


def _make_service(number: int, kinds: Collection[str]) -> Service:
    port = PortConfig(protocol="tcp", target_port=80, published_port=10_000 + number, publish_mode="ingress")
    if "one-address" in kinds:
        port = msgspec.structs.replace(port, host_ip=_LOCAL_ADDRESS)
    web = Web(routes=(WebRoute(host=f"s{number}.test", port=80),), plain=True, sticky="sticky" in kinds)
    return Service(
        id=_make_id(f"service{number}"),
        spec=ServiceSpec(
            name=f"s{number}",
            task_template=TaskSpec(
                container_spec=ContainerSpec(image="localhost/none"),
                networks=(NetworkAttachmentConfig(target=_NETWORK),),
            ),
            endpoint_spec=EndpointSpec(ports=(port,)),
        ),
        extensions=Extensions(
            endpoint_affinity="client-ip" if "affinity" in kinds else "",
            endpoint_prefer_local="prefer-local" in kinds,
            primary=Readiness(test=("CMD", "true")) if "roles" in kinds else None,
            web=web if "hostname" in kinds or "sticky" in kinds else None,
        ),
    )


class SimulatedLeader:
    """A store, and the measured node's session with its dispatcher. Methods return the encoded messages."""

    def __init__(self, shape: Shape) -> None:
        self._has_roles, self._serials, self._random = "roles" in shape.kinds, count(), Random(0)
        nodes = [_make_node(number) for number in range(1, shape.nodes + 1)]
        overlay = NetworkSpec(
            name="app",
            driver="overlay",
            enable_ipv6="ipv6" in shape.kinds,
            options={"encrypted": ""} if "encrypted" in shape.kinds else {},
        )
        self.snapshot = snapshot_with(
            new_cluster(
                id="cluster", default_addr_pool=("10.64.0.0/12",), subnet_size=16, data_keys=(data_key(1),)
            ),
            Network(id="ingress", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True)),
            Network(id=_NETWORK, spec=overlay),
            *nodes,
            *(_make_service(number, shape.kinds) for number in range(shape.services)),
        )
        self.snapshot = apply_changes(self.snapshot, *allocator.plan(self.snapshot, limit=1 << 20).changes)
        tasks: list[Task] = []
        for service in self.snapshot.services.values():
            assert service.endpoint is not None, service.pending_reason
            for slot in range(1, shape.replicas + 1):
                is_local = len(tasks) < shape.local_tasks
                node = nodes[0 if is_local else 1 + len(tasks) % (shape.nodes - 1)]
                task = self._make_task(service, slot, node.id)
                tasks.append(msgspec.structs.replace(task, status=self._make_status(task, TaskState.RUNNING)))
        self._remote_tasks = tasks[shape.local_tasks :]
        self.snapshot = apply_changes(self.snapshot, *(Put(object=task) for task in tasks))
        self._cache = EndpointCache(self.snapshot)
        self._sent, update = build_full_update(self._cache, _LOCAL_NODE)
        self.first_messages = [*map(msgspec.msgpack.encode, self._cache.to_messages(update))]

    def _make_task(self, service: Service, slot: int, node_id: str) -> Task:
        serial = next(self._serials)
        # The allocator takes the VIPs from the start of the subnet.
        address = IPv4Address(self.snapshot.networks[_NETWORK].gateway) + 10_000 + serial
        return Task(
            id=_make_id(f"task{serial}"),
            service_id=service.id,
            template_version=service.template_version,
            slot=slot,
            node_id=node_id,
            status=TaskStatus(state=TaskState.ASSIGNED),
            attachments=(Attachment(network_id=_NETWORK, address=f"{address}/16"),),
        )

    def _make_status(self, task: Task, state: TaskState) -> TaskStatus:
        return TaskStatus(
            state=state,
            container=ContainerStatus(container_id=hashlib.sha256(task.id.encode()).hexdigest()),
            primary=self._has_roles and task.slot == 1,
            replica=self._has_roles and task.slot != 1,
        )

    def commit(self, *changes: Change) -> list[bytes]:
        previous, self.snapshot = self.snapshot, apply_changes(self.snapshot, *changes)
        changed = self.snapshot.changes_since(previous)
        assert changed is not None
        scope = self._cache.advance(self.snapshot, find_affected_objects(previous, self.snapshot, changed))
        self._sent, update = build_incremental_update(
            self._cache, _LOCAL_NODE, self._sent, scope.services, networks_changed=False
        )
        assert update is not None, "the change does not concern the node"
        return [*map(msgspec.msgpack.encode, self._cache.to_messages(update))]

    def replace_task(self) -> list[bytes]:
        """Replace a random task on another node, in the four steps of a rolling update."""
        index = self._random.randrange(len(self._remote_tasks))
        old = self._remote_tasks[index]
        new = self._make_task(self.snapshot.services[old.service_id], old.slot, old.node_id)
        self._remote_tasks[index] = new
        return [
            *self.commit(TaskChange(id=old.id, desired_state=TaskState.SHUTDOWN), Put(object=new)),
            *self.commit(TaskChange(id=new.id, status=self._make_status(new, TaskState.READY))),
            *self.commit(TaskChange(id=old.id, status=self._make_status(old, TaskState.SHUTDOWN))),
            *self.commit(TaskChange(id=new.id, status=self._make_status(new, TaskState.RUNNING))),
        ]

    def add_node(self) -> list[bytes]:
        return self.commit(Put(object=_make_node(len(self.snapshot.nodes) + 1)))


class MeasuredNode:
    def __init__(self, cluster: Rig, leader: SimulatedLeader, cgroup: BenchmarkCgroup) -> None:
        self._cluster, self.leader, self._cgroup = cluster, leader, cgroup
        (self.node,) = cluster.nodes
        self._decoder = msgspec.msgpack.Decoder(ToNode)

    def read_cpu_seconds(self) -> float:
        """Return the CPU time of this process and the data plane's helper processes."""
        time.process_time()  # Makes the kernel account for the current time slice.
        return self._cgroup.read_cpu_seconds()

    async def receive(self, messages: Iterable[bytes]) -> None:
        for encoded in messages:
            message = self._decoder.decode(encoded)
            assert isinstance(message, Endpoints)
            version = await self.node.plane.update(message.update, is_partial=message.more)
            if not message.more and version != message.update.version:
                raise RuntimeError(f"the update was not applied: {await self.node.plane.find_fault()}")
            # A node waits for its next message, so the monitor wakes up for every transaction.
            await asyncio.sleep(0.002)

    async def measure_milliseconds(self, messages: Collection[bytes]) -> float:
        """Return the CPU time for each of the messages."""
        before = self.read_cpu_seconds()
        await self.receive(messages)
        return 1000 * (self.read_cpu_seconds() - before) / len(messages)

    async def start_local_tasks(self) -> None:
        snapshot, plane = self.leader.snapshot, self.node.plane
        _, assignments = build_full_assignments(snapshot, _LOCAL_NODE, version=snapshot.version)
        networks = {network.network_id: network for network in assignments.networks}
        for number, task in enumerate(assignments.tasks, 1):
            plan = await plane.prepare(task, assignments.networks)
            # The rig names a process's interfaces after its slot.
            numbered = msgspec.structs.replace(task, slot=number)
            process = await asyncio.to_thread(plane_tasks.start_process, self.node, numbered, plan, networks)
            self._cluster.tasks[task.id] = plane_tasks.Task(self.node, task, process, plan)
            await plane.attach(task, process)


@contextmanager
def one_machine(directory: Path) -> Iterator[Machines]:
    """Start the host and its engine, which any number of measured nodes can use in turn."""
    with machines("costs", directory, hosts=1) as hosts:
        # The simulated nodes are behind a router that does not exist.
        (host,) = hosts.hosts
        host.run("ip", "neigh", "add", "10.99.0.254", "lladdr", "02:00:00:00:00:fe", "dev", "eth0")
        host.run("ip", "route", "add", "10.100.0.0/16", "via", "10.99.0.254")
        yield hosts


@asynccontextmanager
async def measured_node(hosts: Machines, shape: Shape) -> AsyncIterator[MeasuredNode]:
    """Run a data plane that has the cluster's whole state. It makes no periodic repairs."""
    directory = hosts.folder / f"node-{time.monotonic_ns()}"
    directory.mkdir()
    leader = SimulatedLeader(shape)
    tune_gc()
    gc.freeze()  # A worker has no store to scan.
    with temporary_cgroup("node") as cgroup:
        cgroup.add_processes([os.getpid()])
        async with rig(hosts, directory, containers=False, repair_seconds=86_400) as cluster:
            measured = MeasuredNode(cluster, leader, cgroup)
            await measured.receive(leader.first_messages)
            await measured.start_local_tasks()
            async with background(measured.node.plane.run):
                # The monitor starts after a pause, finds the engine's new rules, repairs, and pauses again.
                await asyncio.sleep(EXTERNAL_CHANGE_INTERVAL + 0.1)
                await measured.node.plane.find_fault()  # Waits for the repair.
                await asyncio.sleep(EXTERNAL_CHANGE_INTERVAL + 0.1)
                yield measured
    gc.unfreeze()
