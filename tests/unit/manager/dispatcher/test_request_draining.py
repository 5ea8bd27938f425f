"""Which stopping tasks wait for open requests, and whose messages the leader relays."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.request_draining import get_request_timeout, route_message
from shoal_common.api.assignment import AwaitRequests, RequestsEnded
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, START_FIRST, ServiceSpec, UpdateConfig
from shoal_common.api.states import NodeState, TaskState
from testkit.snapshots import new_cluster, snapshot_with

QUESTION, ANSWER = (
    AwaitRequests(node_id="n2", task_id="t", ports=(80,)),
    RequestsEnded(node_id="n2", task_id="t"),
)


def build(*, order=START_FIRST, desired=TaskState.SHUTDOWN, state=NodeState.READY, **options):
    spec = ServiceSpec(name="web", update_config=UpdateConfig(order=order))
    service = Service(id="s", spec=spec, extensions=Extensions(**options))
    return snapshot_with(
        new_cluster(),
        Node(id="n1"),
        Node(id="n2", status=NodeStatus(state=state)),
        service,
        Task(id="t", service_id="s", template_version=1, slot=1, node_id="n1", desired_state=desired),
    )


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"order": "stop-first"},
        {"drain_timeout": 0},
        {"on_disconnect": "stop"},
        {"desired": TaskState.RUNNING},
    ],
    ids=str,
)
def test_only_a_stopping_start_first_task_with_the_default_timeout_waits(change):
    snapshot = build(**change)
    timeout = get_request_timeout(snapshot, snapshot.services["s"], snapshot.tasks["t"])
    assert timeout == (0 if change else 30 * SECOND)


def test_messages_are_relayed_with_their_sender():
    assert route_message(build(), "n1", QUESTION) == ("n2", replace(QUESTION, node_id="n1"))
    assert route_message(build(), "n2", replace(ANSWER, node_id="n1")) == ("n1", ANSWER)


def test_node_may_ask_only_for_its_own_stopping_task():
    assert route_message(build(), "n3", QUESTION) is None
    assert route_message(build(desired=TaskState.RUNNING), "n1", QUESTION) is None


def test_leader_answers_for_a_node_that_never_would():
    assert route_message(build(state=NodeState.DOWN), "n1", QUESTION) == ("n1", ANSWER)
