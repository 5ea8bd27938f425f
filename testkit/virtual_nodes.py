"""Synthetic cluster state for control plane tests.

Generates services and ready nodes with ample resources, and proposes the changes in batches.
"""

import itertools
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random

from manager.store.proposer import Proposer
from shoal_common.api.changes import Change, Put
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id, id_from_bytes
from shoal_common.api.objects import Network, Node, NodeStatus, Service
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    ReplicatedMode,
    Reservations,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import NodeState

AMPLE_RESOURCES = Reservations(nano_cpus=1_000 * SECOND, memory_bytes=1 << 50)
rng = Random(1)


def generate_id() -> Id:
    return id_from_bytes(rng.randbytes(16))


def make_node_description(number: int) -> NodeDescription:
    return NodeDescription(hostname=f"host-{number}", resources=AMPLE_RESOURCES, feature_level=FEATURE_LEVEL)


def ready_node_changes(ids: Iterable[Id]) -> Iterator[Change]:
    for number, node_id in enumerate(ids):
        yield Put(
            object=Node(
                id=node_id,
                description=make_node_description(number),
                status=NodeStatus(state=NodeState.READY, addr="127.0.0.1"),
            )
        )


def service_changes(count: int, *, tasks: int) -> Iterator[Change]:
    """Yield changes that create `count` services, each with a dedicated network."""
    for number in range(count):
        network = Network(id=generate_id(), spec=NetworkSpec(name=f"net-{number}"))
        container = ContainerSpec(image=f"registry.example/app-{number}:1")
        template = TaskSpec(container_spec=container, networks=(NetworkAttachmentConfig(target=network.id),))
        mode = ServiceMode(replicated=ReplicatedMode(replicas=tasks))
        yield Put(object=network)
        yield Put(
            object=Service(
                id=generate_id(),
                spec=ServiceSpec(name=f"service-{number}", task_template=template, mode=mode),
            )
        )


async def propose_in_batches(proposer: Proposer, changes: Iterator[Change], *, batch: int = 2_000) -> None:
    while chunk := list(itertools.islice(changes, batch)):
        await proposer.propose(chunk)


def read_rss_bytes() -> int:
    """Return the resident set size of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096
