"""A forwarded connection goes to a ready task that matches its target, and only over a port stream."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.store.snapshot import EMPTY_SNAPSHOT
from manager.streams.port_targets import TaskFilter, select_port_targets
from manager.streams.stream_broker import NodeRejected
from shoal_common.api.assignment import PORT_CONNECTED, StreamChunk
from shoal_common.api.changes import Put
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import ShoalError
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import NodeState, Role, TaskState
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster
from tests.unit.manager.streams.test_stream_broker import Room

SERVICE = Service(
    id="s", spec=ServiceSpec(name="db"), extensions=Extensions(primary=Readiness(test=("CMD", "true")))
)


def task(slot, *, node="up", desired=TaskState.RUNNING, **status):
    return Task(
        id=f"t{slot}",
        service_id="s",
        template_version=1,
        slot=slot,
        node_id=node,
        desired_state=desired,
        status=TaskStatus(state=TaskState.RUNNING, container=ContainerStatus(container_id="c"), **status),
    )


def build(*tasks, service=SERVICE):
    nodes = [
        Node(id=name, status=NodeStatus(state=state))
        for name, state in (("up", NodeState.READY), ("down", NodeState.DOWN))
    ]
    objects = (new_cluster(), service, *nodes, *tasks)
    return apply_changes(EMPTY_SNAPSHOT, *(Put(object=item) for item in objects))


def select(*tasks, service=SERVICE, **wanted):
    return [
        item.slot
        for item in select_port_targets(build(*tasks, service=service), service, TaskFilter(**wanted))
    ]


def test_unready_stopping_and_lost_tasks_are_skipped():
    skipped = (task(1, ready=False), task(2, desired=TaskState.SHUTDOWN), task(3, node="down"))
    assert select(*skipped, task(5), task(4)) == [4, 5]
    with raises_code(ShoalError, "no_ready_task"):
        select(*skipped)


def test_a_slot_or_task_need_not_be_ready_but_never_falls_back_to_another():
    tasks = (task(1), task(2, ready=False))
    assert select(*tasks, slot="2") == select(*tasks, task_id="t2") == [2]
    with raises_code(ShoalError, "no_ready_task"):
        select(*tasks, slot="3")


def test_roles_select_the_single_primary_or_the_replicas():
    tasks = (task(1, replica=True), task(2, primary=True), task(3))
    assert (select(*tasks, role="primary"), select(*tasks, role="replica")) == ([2], [1])
    with raises_code(ShoalError, "no_ready_task"):
        select(*tasks, task(4, primary=True), role="primary")
    with raises_code(ShoalError, "no_primary_check"):
        select(*tasks, service=replace(SERVICE, extensions=Extensions()), role="primary")


@pytest.mark.parametrize("code", ["", PORT_CONNECTED])
async def test_a_node_that_ignores_the_port_does_not_expose_its_engine_api(code):
    room = Room()
    connecting = asyncio.ensure_future(room.broker.connect("t1", room.here, port=80))
    await room.clock.advance(0)
    [request] = room.attempts

    async def chunks():
        yield StreamChunk(stream=request.stream, code=code)

    await room.party.send(b"request")
    replies = [
        chunk async for chunk in room.broker.converse(Caller(node_id="n1", role=Role.WORKER), chunks())
    ]
    if code:
        assert (await connecting).port == request.port == 80
    else:
        with pytest.raises(NodeRejected) as rejected:
            await connecting
        assert (rejected.value.reason, replies) == ("protocol_error", [])
