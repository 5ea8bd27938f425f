"""A removed network releases its name immediately, and its subnet once its last task has stopped."""

import pytest
from msgspec.structs import replace

from manager.allocator.network_reaper import plan
from manager.controlapi.networks import create, remove
from manager.loops.reconcilers import Reconciler, ReconcilerLoop
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.commands import CreateNetwork, RemoveNetwork
from shoal_common.api.errors import FailedPrecondition, NotFound, Unavailable
from shoal_common.api.objects import Attachment, Network, Node, Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import ContainerSpec, NetworkAttachmentConfig, NetworkSpec, ServiceSpec, TaskSpec
from shoal_common.api.states import Kind, TaskState
from testkit.assertions import raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import apply_changes
from tests.unit.manager.rejecting_proposer import RefusingProposer

FRONT = Network(
    id="front", spec=NetworkSpec(name="front"), subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097
)
SPEC = ServiceSpec(
    name="web",
    task_template=TaskSpec(
        container_spec=ContainerSpec(image="nginx"), networks=(NetworkAttachmentConfig(target="front"),)
    ),
)


def ending(desired: TaskState, *, service_stays: bool = False) -> Snapshot:
    """The service is gone, or stays without naming the network any more; its task still runs, with an
    address.
    """
    task = Task(
        id="t1", service_id="s1", template_version=1, slot=1, node_id="n1", desired_state=desired,
        status=TaskStatus(state=TaskState.RUNNING), attachments=(Attachment(network_id="front", address="10.0.1.5/24"),),
    )  # fmt: skip
    snapshot = apply_changes(
        EMPTY_SNAPSHOT, Put(object=Node(id="n1")), Put(object=FRONT), Put(object=Service(id="s1", spec=SPEC))
    )
    service = snapshot.services["s1"]
    snapshot = apply_changes(snapshot, Put(object=replace(task, template_version=service.template_version)))
    if service_stays:
        plain = replace(
            service, spec=replace(SPEC, task_template=TaskSpec(container_spec=ContainerSpec(image="nginx")))
        )
        return apply_changes(snapshot, Put(object=plain, base=service.version))
    return apply_changes(snapshot, Remove(kind=Kind.SERVICE, id="s1"))


def test_network_with_a_desired_task_cannot_be_removed() -> None:
    with raises_code(FailedPrecondition, "in_use", name="front", user_kind="task", users=["t1"]):
        remove(ending(TaskState.RUNNING, service_stays=True), RemoveNetwork(id="front"))


def test_task_of_a_removed_service_does_not_block_network_removal() -> None:
    assert remove(ending(TaskState.RUNNING), RemoveNetwork(id="front")).id == "front"


def test_name_is_released_immediately_and_the_subnet_after_the_last_task_stops() -> None:
    snapshot = ending(TaskState.REMOVE)
    snapshot = apply_changes(snapshot, *remove(snapshot, RemoveNetwork(id="front")).changes)
    assert snapshot.networks["front"].pending_delete
    assert plan(snapshot) == ()
    snapshot = apply_changes(
        snapshot, *create(snapshot, CreateNetwork(id="new", spec=NetworkSpec(name="front"))).changes
    )
    assert snapshot.get_by_name(Kind.NETWORK, "front") == snapshot.networks["new"]
    with pytest.raises(NotFound):
        remove(snapshot, RemoveNetwork(id="front"))
    snapshot = apply_changes(snapshot, TaskChange(id="t1", status=TaskStatus(state=TaskState.SHUTDOWN)))
    assert [change.id for change in plan(snapshot) if isinstance(change, Remove)] == ["front"]
    snapshot = apply_changes(snapshot, *plan(snapshot))
    assert set(snapshot.networks) == {"new"}


def test_network_without_tasks_is_removed_immediately() -> None:
    snapshot = apply_changes(EMPTY_SNAPSHOT, Put(object=FRONT))
    assert (
        set(apply_changes(snapshot, *remove(snapshot, RemoveNetwork(id="front")).changes).networks) == set()
    )


async def test_network_deletion_is_retried_while_the_log_is_unavailable() -> None:
    snapshot = ending(TaskState.REMOVE)
    snapshot = apply_changes(snapshot, *remove(snapshot, RemoveNetwork(id="front")).changes)
    store, clock = Store(apply_changes(snapshot, Remove(kind=Kind.TASK, id="t1"))), ManualClock()
    proposer = RefusingProposer(MemoryProposer(store, clock), Unavailable, times=3)
    async with background(ReconcilerLoop([Reconciler(plan)], store, proposer, clock).run):
        await clock.advance(5)
        assert not store.snapshot.networks
