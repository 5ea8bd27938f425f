"""A client reads every task's log from wherever it is, no faster than it reads, and never hangs on a dead
node.
"""

from collections.abc import Awaitable, Callable, Collection

import pytest
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from manager.streams.logs.selection import LogRequest, RemovedSelector, ServiceSelector, TaskSelector
from manager.streams.logs.subscription import MIN_CREDIT_BYTES, WINDOW_BYTES
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    LOG_CHUNK_OVERHEAD,
    Credit,
    LogChunk,
    LogFormat,
    LogStreamRequest,
    TaskLogOptions,
)
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.contracts import Ack, Caller
from shoal_common.api.errors import Forbidden, NoLeader, TooLarge
from shoal_common.api.objects import NodeStatus, Service
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.log_retention import KEEP_LOGS
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind, NodeState, Role, TaskState
from shoal_common.formats.docker_logs import format_log_context
from testkit.assertions import GoldenTable
from testkit.snapshots import new_cluster
from tests.unit.manager.streams.logs.broker_rig import Client, Publisher, Scene, node, task

GOLDEN = GoldenTable("log_stream_errors")


@pytest.fixture
async def scene() -> Scene:
    scene = Scene()
    await scene.put(Put(object=new_cluster()), node("n1"), node("n2"), node("n3", NodeState.DOWN))
    await scene.put(Put(object=Service(id="s", spec=ServiceSpec(name="web"))))
    await scene.put(task("t1", "n1"), task("t2", "n2"))
    return scene


ALL = LogRequest(selector=ServiceSelector("s"))
FOLLOW = LogRequest(selector=ServiceSelector("s"), follow=True)

Read = Callable[..., Awaitable[None]]


# -- reading -------------------------------------------------------------------------------------------------
async def test_each_log_follows_that_of_the_replica_s_previous_task_on_the_node(scene: Scene) -> None:
    tasks = (("b", 7, "n1"), ("c", 7, "n1"), ("d", 7, "n2"), ("e", 8, "n1"), ("a", 7, "n1"))
    for task_id, slot, node_id in tasks:
        await scene.put(Put(object=replace(task(task_id, node_id).object, slot=slot)))
        await scene.clock.advance(1)
    async with scene.reading(ALL):
        [request] = scene.attempts
    assert {key: one.after for key, one in request.task_options.items() if one.after} == {"c": "b", "a": "c"}


async def test_a_services_logs_come_from_all_its_nodes_and_end(scene: Scene) -> None:
    request = replace(ALL, tail=5, since=7, until=9, stderr=False)
    async with scene.reading(request, "n1", "n2") as (client, [one, two]):
        expected = LogStreamRequest(
            stream="x1",
            addr="10.0.0.1:2377",
            tasks=("t1", "t2"),
            tail=5,
            since=7,
            until=9,
            stderr=False,
            format=LogFormat(),
            task_options={"t1": TaskLogOptions(), "t2": TaskLogOptions()},
        )
        assert scene.attempts == [expected]
        one.greet()
        one.say("t1", b"a\n", b"b\n", end=True)
        one.close()
        await scene.clock.advance(0.1)
        assert not client.over
        two.greet()
        two.say("t2", b"c\n", end=True)
        two.close()
        await scene.clock.advance(0.1)
        assert client.read_lines == [("t1", b"a\n"), ("t1", b"b\n"), ("t2", b"c\n")]
        assert (client.over, client.errors, one.over, two.over) == (True, [], True, True)


async def test_what_an_engine_could_not_read_is_said(scene: Scene) -> None:
    async with scene.reading(LogRequest(selector=TaskSelector("t1")), "n1") as (client, [one]):
        one.put(LogChunk(stream="x1", task_id="t1", end=True, error="no such container"))
        await scene.clock.advance(0.1)
        assert (client.errors, client.over) == (["no such container"], True)


async def test_tasks_without_a_container_are_not_asked_for(scene: Scene) -> None:
    await scene.put(
        task("t3", "n1", TaskState.REJECTED),
        task("t4", "n1", TaskState.FAILED, "c4"),
        task("t5", ""),
        task("t6", "n1", TaskState.ORPHANED),
    )
    async with scene.reading(ALL):
        assert scene.attempts[0].tasks == ("t1", "t2", "t4")


async def test_a_service_without_tasks_has_an_empty_log(scene: Scene) -> None:
    async with scene.reading(LogRequest(selector=ServiceSelector("none"))) as (client, _):
        assert (client.over, client.read_lines, scene.attempts) == (True, [], [])


async def test_nodes_are_asked_for_what_removed_tasks_have_said(scene: Scene) -> None:
    request = LogRequest(selector=RemovedSelector(), retained_id="web", details=True)
    async with scene.reading(request) as (client, _):
        assert (client.over, scene.attempts) == (True, [])  # the swarm keeps no logs
    await scene.put(Put(object=new_cluster(spec=ClusterSpec(labels={KEEP_LOGS: "14d"})), base=1))
    async with scene.reading(request, "n1", "n2") as (client, [one, two]):
        (order,) = scene.attempts
        assert order.tasks == ("n1", "n2")
        assert order.task_options["n1"].retained_id == "web"
        one.greet("n1", stream="x2")
        two.greet("n2", stream="x2")
        line = LogChunk(stream="x2", task_id="n1", content=b"a", formatted=True)
        one.put(line)
        one.close()  # in the middle, so what follows is unknown
        two.put(replace(line, task_id="n2", end=True))
        two.close()
        await scene.clock.advance(0.1)
        assert sorted(client.read_lines) == [("n1", b"a"), ("n2", b"a")]
        away, error = client.errors
        GOLDEN.check("retained logs on a node that is down", away)
        GOLDEN.check("retained logs on a node that disconnected", error)
        assert client.over


@pytest.mark.parametrize(
    ("state", "period", "is_gap"),
    [
        (TaskState.FAILED, {}, True),
        (TaskState.FAILED, {"since": 50}, True),
        (TaskState.FAILED, {"since": 70}, False),
        (TaskState.FAILED, {"since": 70, "follow": True}, False),
        (TaskState.FAILED, {"tail": 0, "follow": True}, False),
        (TaskState.RUNNING, {"since": 70}, True),
        (TaskState.RUNNING, {"until": 50}, True),
        (TaskState.RUNNING, {"until": -10}, False),
    ],
)
async def test_a_lost_log_is_reported_only_if_it_overlaps_the_request(
    scene: Scene, state: TaskState, period: dict[str, int], *, is_gap: bool
) -> None:
    """Times are in nanoseconds after the task's creation. Its last status is from 60."""
    await scene.put(task("t3", "n3"))
    created = scene.store.snapshot.tasks["t3"].created_at
    status = TaskStatus(state=state, timestamp=created + 60, container=ContainerStatus(container_id="c"))
    await scene.put(TaskChange(id="t3", status=status))
    fields = {key: value + created if key in ("since", "until") else value for key, value in period.items()}
    async with scene.reading(LogRequest(selector=TaskSelector("t3"), **fields)) as (client, _):
        assert (bool(client.errors), client.over) == (is_gap, True)


# -- following -----------------------------------------------------------------------------------------------
async def test_a_follower_sees_new_tasks_and_ends_with_the_service(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n2") as (client, [one, two]):
        one.greet()
        two.greet()
        await scene.put(task("t3", "n2"))
        await scene.clock.advance(0.1)
        assert scene.attempts[1].tasks == ("t3",)
        two.say("t3", b"new\n")
        await scene.clock.advance(0.1)
        assert client.read_lines == [("t3", b"new\n")]
        for publisher, tasks in ((one, ["t1"]), (two, ["t2", "t3"])):
            for task_id in tasks:
                publisher.say(task_id, end=True)
        await scene.clock.advance(0.1)
        assert not client.over
        await scene.put(Remove(kind=Kind.SERVICE, id="s"))
        assert client.over
        await scene.clock.advance(0.1)
        assert (one.stopped, two.stopped) == (True, True)


class Counted:
    """The service's tasks, with a count of the iterations over them."""

    def __init__(self) -> None:
        self._of_service = ServiceSelector("s")
        self.may_grow, self.is_affected_by = self._of_service.may_grow, self._of_service.is_affected_by
        self.sample_count = 0

    def tasks(self, snapshot: Snapshot) -> Collection[str]:
        self.sample_count += 1
        return self._of_service.tasks(snapshot)


async def test_neither_lines_nor_what_changes_elsewhere_cost_a_look_at_all_tasks(scene: Scene) -> None:
    selection = Counted()
    async with scene.reading(LogRequest(selector=selection, follow=True), "n1", "n2") as (
        client,
        [one, two],
    ):
        one.greet("t1")
        two.greet("t2")
        await scene.clock.advance(5)
        before = selection.sample_count
        for other in ("a", "b", "c", "d", "e"):
            one.say("t1", b"a\n")
            await scene.put(Put(object=Service(id=other, spec=ServiceSpec(name=other))))
        assert len(client.read_lines) == 5
        assert selection.sample_count == before
        await scene.put(task("t3", "n1"))
        assert selection.sample_count == before + 1
        assert scene.attempts[-1].tasks == ("t3",)


async def test_a_task_is_followed_from_before_it_is_placed(scene: Scene) -> None:
    await scene.put(task("t9", "", TaskState.PENDING))
    async with scene.reading(LogRequest(selector=TaskSelector("t9"), follow=True), "n1") as (client, [one]):
        assert (scene.attempts, client.over) == ([], False)
        await scene.put(TaskChange(id="t9", node_id="n1", status=TaskStatus(state=TaskState.ASSIGNED)))
        assert scene.attempts[0].tasks == ("t9",)
        one.say("t9", b"hello\n", end=True)
        await scene.clock.advance(0.1)
        assert (client.read_lines, client.over) == ([("t9", b"hello\n")], True)


async def test_an_order_that_was_lost_is_given_again_while_the_node_s_stream_goes_on(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n2") as (client, [one, two]):
        one.greet("t1")
        two.greet("t2")
        scene.refuse = NoLeader()
        await scene.put(task("t3", "n2"))
        scene.refuse = None
        await scene.clock.advance(1.1)
        assert [order.tasks for order in scene.attempts] == [("t1", "t2"), ("t3",), ("t3",)]
        two.greet("t3")
        await scene.clock.advance(600)
        assert (len(scene.attempts), client.errors) == (3, [])


async def test_a_follower_goes_on_after_the_last_line_once_a_node_is_back(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n2") as (client, [one, two]):
        two.greet("t2")
        one.greet("t1")
        one.say("t1", b"a\n", at=5)
        one.close()
        await scene.clock.advance(1.0)
        again = scene.attempts[-1]
        assert (again.task_options, again.tail, client.errors) == (
            {"t1": TaskLogOptions(since=5, seen=1)},
            -1,
            [],
        )
        back = Publisher(scene.broker, "n1")
        async with background(back.run):
            back.greet("t1")
            back.say("t1", b"b\n", at=7)
            await scene.clock.advance(0.1)
            assert client.read_lines == [("t1", b"a\n"), ("t1", b"b\n")]


async def test_a_node_that_breaks_off_again_and_again_is_asked_once_a_second(scene: Scene) -> None:
    async with scene.reading(LogRequest(selector=TaskSelector("t1"), follow=True)):
        for _ in range(100):
            broken = Publisher(scene.broker, "n1")
            async with background(broken.run):
                broken.greet("t1")
                broken.close()
                await scene.clock.advance(0.1)
        assert len(scene.attempts) <= 11


async def test_a_node_that_was_given_up_is_followed_again_when_it_is_back(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n2") as (client, [two]):
        two.greet("t2")
        await scene.clock.advance(10)
        said = "incomplete log stream: node host-n1 (n1) did not respond within 5 s; logs of task t1 will resume when the node reconnects"
        assert client.errors == [said]
        late = Publisher(scene.broker, "n1")
        async with background(late.run):
            late.say("t1", b"here again\n")
            await scene.clock.advance(100)
            assert (client.read_lines, len(client.errors)) == ([("t1", b"here again\n")], 1)


async def test_silence_is_not_death(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n2") as (client, [one, two]):
        one.greet("t1")
        two.greet("t2")
        await scene.clock.advance(600)
        assert (client.errors, client.over) == ([], False)
        assert len(scene.attempts) == 1


# -- flow ----------------------------------------------------------------------------------------------------
async def test_a_node_gets_credit_for_what_was_read(scene: Scene) -> None:
    client = Client(scene.broker, FOLLOW)
    one = Publisher(scene.broker, "n1")
    async with background(one.run, client.run):
        await scene.clock.advance(0.1)
        one.say("t1", *[b"x" * (MIN_CREDIT_BYTES // 2 - LOG_CHUNK_OVERHEAD)] * 5)
        await scene.clock.advance(0.1)
        assert (len(client.read_lines), one.credit) == (1, 0)
        client.reads(1)
        await scene.clock.advance(0.1)
        assert (len(client.read_lines), one.credit) == (2, 0)  # not worth a message yet
        client.reads(3)
        await scene.clock.advance(0.1)
        assert (len(client.read_lines), one.credit) == (5, 2 * MIN_CREDIT_BYTES)


async def test_a_node_that_ignores_its_credit_is_cut_off(scene: Scene) -> None:
    client = Client(scene.broker, FOLLOW)
    one = Publisher(scene.broker, "n1")
    async with background(one.run, client.run):
        await scene.clock.advance(0.1)
        one.say("t1", *[b"x" * (64 * 1024)] * (2 * WINDOW_BYTES // (64 * 1024) + 5))
        for _ in range(40):
            await scene.clock.advance(0.1)
        assert isinstance(one.error, TooLarge)


async def test_a_client_that_leaves_stops_the_nodes(scene: Scene) -> None:
    client, one, late = (
        Client(scene.broker, FOLLOW),
        Publisher(scene.broker, "n1"),
        Publisher(scene.broker, "n2"),
    )
    async with background(one.run, late.run):
        async with background(client.run):
            await scene.clock.advance(0.1)
            one.greet()
            await scene.clock.advance(0.1)
        await client.leave()
        late.greet()
        await scene.clock.advance(0.1)
        assert (one.stopped, one.over, late.stopped, late.over) == (True, True, True, True)


# -- what goes wrong -----------------------------------------------------------------------------------------
async def test_a_dead_node_is_one_line_not_a_hang(scene: Scene) -> None:
    await scene.put(task("t3", "n3"), task("t4", "n3"))
    async with scene.reading(ALL, "n1", "n2") as (client, [one, two]):
        [error] = client.errors
        GOLDEN.check("node unavailable", error)
        assert scene.attempts[0].tasks == ("t1", "t2")
        one.say("t1", end=True)
        two.say("t2", end=True)
        await scene.clock.advance(0.1)
        assert client.over


async def test_a_node_that_dies_under_a_follower_is_one_line(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n2") as (client, [one, two]):
        one.greet()
        two.greet()
        await scene.clock.advance(0.1)
        lost = scene.store.snapshot.nodes["n2"]
        await scene.put(Put(object=replace(lost, status=NodeStatus(state=NodeState.DOWN)), base=lost.version))
        assert len(client.errors) == 1
        one.say("t1", b"still here\n")
        await scene.clock.advance(0.1)
        assert client.read_lines == [("t1", b"still here\n")]


async def test_a_node_that_does_not_answer_is_asked_again_and_then_given_up(scene: Scene) -> None:
    async with scene.reading(ALL, "n1") as (client, [one]):
        one.say("t1", end=True)
        await scene.clock.advance(3.0)
        assert client.errors == []
        assert [order.tasks for order in scene.attempts[1:]] == [("t2",)] * (len(scene.attempts) - 1)
        assert len(scene.attempts) > 2
        await scene.clock.advance(3.0)
        GOLDEN.check("node timeout", client.errors)
        assert client.over


async def test_a_stream_that_breaks_off_goes_on_once(scene: Scene) -> None:
    """A node's daemon that is restarted costs no line, one that cannot go on is said."""
    async with scene.reading(LogRequest(selector=TaskSelector("t1"), details=True), "n1") as (client, [one]):
        one.put(LogChunk(stream="x1", task_id="t1", content=b"many\n", formatted=True, timestamp=5, seen=3))
        one.close()
        await scene.clock.advance(1.1)
        again = scene.attempts[-1]
        assert (again.tasks, again.tail, client.over) == (("t1",), -1, False)
        assert again.task_options == {
            "t1": TaskLogOptions(
                prefix=format_log_context(node_id="n1", service_id="s", task_id="t1"), since=5, seen=3
            )
        }
        back = Publisher(scene.broker, "n1")
        async with background(back.run):
            back.greet("t1")
            back.close()
            await scene.clock.advance(0.1)
            assert (client.read_lines, client.over) == ([("t1", b"many\n")], True)
            GOLDEN.check("node disconnected", client.errors)


def test_many_small_messages_take_their_memory_of_the_credit() -> None:
    ready = LogChunk(stream="x1", task_id="t1", content=b"a\n", formatted=True)
    assert (ready.cost, replace(ready, formatted=False).cost) == (2 + LOG_CHUNK_OVERHEAD, 2)


async def test_a_moment_without_a_leader_is_waited_out(scene: Scene) -> None:
    scene.refuse = NoLeader()
    async with scene.reading(LogRequest(selector=TaskSelector("t1")), "n1") as (client, [one]):
        await scene.clock.advance(1.5)
        scene.refuse = None
        await scene.clock.advance(1.0)
        one.say("t1", b"here\n", end=True)
        await scene.clock.advance(0.1)
        assert (client.read_lines, client.errors, client.over) == ([("t1", b"here\n")], [], True)


async def test_a_node_speaks_for_its_own_tasks_only(scene: Scene) -> None:
    async with scene.reading(FOLLOW, "n1", "n3") as (client, [one, stranger]):
        one.say("t2", b"forged\n")
        stranger.greet()
        await scene.clock.advance(0.1)
        assert isinstance(one.error, Forbidden)
        assert isinstance(stranger.error, Forbidden)
        assert client.read_lines == []


async def test_orders_of_other_managers_are_passed_on(scene: Scene) -> None:
    order = LogStreamRequest(stream="y", addr="a", tasks=("t1",), format=LogFormat())
    assert await scene.broker.order(Caller(node_id="m1", role=Role.MANAGER), order) == Ack()
    assert scene.attempts == [order]


def test_the_credit_window_is_the_one_that_nodes_know() -> None:
    assert Credit() == Credit(bytes=0, stop=False)
    assert WINDOW_BYTES == 1 << 20


# -- request logs --------------------------------------------------------------------------------------------
async def test_requests_are_read_from_ingress_nodes_until_the_service_is_removed(scene: Scene) -> None:
    await scene.put(Remove(kind=Kind.NODE, id="n1"), Remove(kind=Kind.NODE, id="n2"), node("n4"))
    async with scene.reading(replace(FOLLOW, requests_of=("s",)), "n4") as (client, [publisher]):
        assert len(client.errors) == 1, "one node is down"
        publisher.put(LogChunk(stream="x1", task_id="n4", content=b"a", formatted=True, timestamp=7, seen=1))
        publisher.close()
        await scene.clock.advance(2)
        first, resumed, *_ = (request.task_options for request in scene.attempts)
        assert first == {"n4": TaskLogOptions(requests_of=("s",))}
        assert resumed == {"n4": TaskLogOptions(requests_of=("s",), since=7, seen=1)}
        await scene.put(Remove(kind=Kind.SERVICE, id="s"))
        assert client.over
