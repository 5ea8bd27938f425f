"""Dispatcher sessions on virtual time: registration, assignments, status reports and stream requests."""

import asyncio
from collections.abc import AsyncIterator, Sequence

import pytest
from msgspec.structs import replace

from manager.dispatcher.batching import (
    FANOUT_DELAY_THRESHOLD,
    MAX_FANOUT_DELAY,
    MIN_BATCH_DELAY,
    PROGRESS_REPORT_DELAY,
)
from manager.dispatcher.dispatcher import LEAVE_TIMEOUT
from manager.leader.membership import mark_node_left
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    Assignments,
    Endpoints,
    EndpointsApplied,
    EndpointsSettled,
    FromNode,
    LogFormat,
    LogStreamRequest,
    ManagerAddr,
    ManagersChanged,
    NodeHeartbeat,
    OpenStreamRequest,
    ReportedStatus,
    Statuses,
    StatusesAck,
    Welcome,
)
from shoal_common.api.changes import Change, Put, Remove, TaskChange
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import (
    Conflict,
    InvalidArgument,
    NoLeader,
    StaleSnapshot,
    Unauthorized,
    Unavailable,
)
from shoal_common.api.objects import Node, Service
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import NodeSpec, ServiceSpec
from shoal_common.api.states import Kind, NodeState, Role, TaskState
from testkit.assertions import assert_code, raises_code
from tests.unit.manager.dispatcher.sessions import HELLO, MANAGERS, Line, Swarm, running, task


# -- opening -------------------------------------------------------------------------------------------------
async def test_a_session_opens_with_welcome_and_complete_sets(swarm: Swarm) -> None:
    await swarm.put(task("t1"))
    async with swarm.dispatching("n1") as [line]:
        welcome, assignments, endpoints = line.heard
        assert welcome == Welcome(
            session="session1",
            heartbeat_ms=1000,
            managers=MANAGERS,
            role=Role.WORKER,
            cluster_id="c1",
            hostname="host",
            spread_ms=4,
        )
        assert isinstance(assignments, Assignments)
        assert assignments.complete
        assert [one.id for one in assignments.tasks] == ["t1"]
        assert isinstance(endpoints, Endpoints)
        assert endpoints.update.complete
        assert swarm.node_state("n1") is NodeState.READY
        assert swarm.store.snapshot.nodes["n1"].description.hostname == "host"


async def test_first_change_is_sent_immediately_and_the_next_after_the_minimum_delay(swarm: Swarm) -> None:
    """As the tasks of a new service do."""
    async with swarm.dispatching("n1") as [line]:
        line.heard.clear()
        await swarm.put(task("t1"))
        await swarm.clock.advance(0)
        assert [one.id for step in line.pop_usage(Assignments) for one in step.tasks] == ["t1"]
        await swarm.put(task("t2"))
        await swarm.clock.advance(MIN_BATCH_DELAY)
        assert [one.id for step in line.pop_usage(Assignments) for one in step.tasks] == ["t2"]


async def test_change_that_affects_no_node_does_not_delay_the_next_assignment(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        line.heard.clear()
        await swarm.put(Put(object=Service(id="s9", spec=ServiceSpec(name="new"))))
        await swarm.clock.advance(0)
        await swarm.put(task("t1"))
        await swarm.clock.advance(0)
        assert [one.id for step in line.pop_usage(Assignments) for one in step.tasks] == ["t1"]


async def test_changes_are_sent_incrementally_to_the_affected_node(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [line, other]:
        [first] = line.pop_usage(Assignments)
        other.heard.clear()
        await swarm.put(task("t1"))
        await swarm.clock.advance(0.05)
        [step] = line.pop_usage(Assignments)
        assert (step.complete, step.applies_to, [one.id for one in step.tasks]) == (
            False,
            first.version,
            ["t1"],
        )
        await swarm.put(Remove(kind=Kind.TASK, id="t1"))
        await swarm.clock.advance(0.05)
        [gone] = line.pop_usage(Assignments)
        assert (gone.removed_tasks, gone.applies_to) == (("t1",), step.version)
        assert other.pop_usage(Assignments) == []


async def test_changes_in_quick_succession_are_batched(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        line.heard.clear()
        for number in range(10):
            await swarm.put(task(f"t{number}"))
            await asyncio.sleep(0)
        await swarm.clock.advance(0.05)
        assert len(line.pop_usage(Assignments)) <= 2


async def test_assignment_is_sent_immediately_while_a_large_fanout_is_batched(
    swarm: Swarm,
) -> None:
    """A task that fails, its successor and the start of that are one message for the others."""
    names = [f"n{number}" for number in range(1, FANOUT_DELAY_THRESHOLD + 10)]
    await swarm.put(*(Put(object=Node(id=name)) for name in names[2:]))
    await swarm.put(*(task(f"on {name}", name, address="10.0.1.2/24") for name in names))
    async with swarm.dispatching(*names) as [line, *others]:
        for one in (line, *others):
            one.heard.clear()
        await swarm.put(task("new", "n1", address="10.0.1.99/24"))
        await swarm.clock.advance(0)
        told_at_once = [number for number, one in enumerate((line, *others)) if one.heard]
        await swarm.clock.advance(2 * MIN_BATCH_DELAY)
        await swarm.put(TaskChange(id="new", status=TaskStatus(state=TaskState.RUNNING)))
        await swarm.clock.advance(MAX_FANOUT_DELAY)
        told = [other.pop_usage(Endpoints) for other in others]
    # Outside the sessions, whose error would hide that of an assertion.
    assert told_at_once == [0]
    for [news] in told:
        [changes] = news.update.backend_changes
        assert {backend.task_id: backend.ready for backend in changes.backends}["new"]


async def test_unknown_node_is_denied_a_session(swarm: Swarm) -> None:
    async with swarm.dispatching("stranger") as [line]:
        assert isinstance(line.error, Unauthorized)


async def test_session_that_does_not_start_with_hello_is_rejected(swarm: Swarm) -> None:
    dispatcher = swarm.build()
    line = Line(dispatcher, "n1")
    line.say(NodeHeartbeat())
    async with background(dispatcher.run, line.run):
        await swarm.clock.advance(0.1)
        assert isinstance(line.error, InvalidArgument)


async def test_second_session_of_a_node_replaces_the_first(swarm: Swarm) -> None:
    dispatcher = swarm.build()
    first, second = Line(dispatcher, "n1"), Line(dispatcher, "n1")
    async with background(dispatcher.run, first.run, second.run):
        first.say(HELLO)
        await swarm.clock.advance(0.1)
        second.say(HELLO)
        await swarm.clock.advance(0.1)
        assert isinstance(first.error, Unavailable)
        second.heard.clear()
        await swarm.put(task("t1"))
        await swarm.clock.advance(0.1)
        assert len(second.pop_usage(Assignments)) == 1
        await swarm.pass_time(5, second)
        assert swarm.node_state("n1") is NodeState.READY


@pytest.mark.parametrize("is_copied", [True, False])
async def test_session_from_a_new_address_replaces_only_a_silent_session(
    swarm: Swarm, *, is_copied: bool
) -> None:
    """It has a new address then. Otherwise its virtual machine was copied, and each would end the other's tasks."""
    async with swarm.dispatching("n1") as [line]:
        other = Line(swarm.dispatcher, "n1", peer="ipv4:10.0.0.7:1234")
        async with background(other.run):
            other.say(HELLO)
            await swarm.pass_time(2, *([line] if is_copied else []))
            if is_copied:
                assert_code(other.error, "duplicate_node")
                assert line.error is None
            else:
                assert other.pop_usage(Welcome)
                assert isinstance(line.error, Unavailable)
            assert swarm.node_state("n1") is NodeState.READY


@pytest.mark.parametrize("has_all", [True, False])
async def test_reconnecting_node_gets_a_delta_only_if_it_missed_no_message(
    swarm: Swarm, *, has_all: bool
) -> None:
    await swarm.put(task("t1"))
    dispatcher = swarm.build()
    first, second, other = Line(dispatcher, "n1"), Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, first.run, second.run, other.run):
        other.say(HELLO)
        first.say(HELLO)
        await swarm.clock.advance(0.1)
        _, told, endpoints = first.heard
        assert isinstance(told, Assignments)
        assert isinstance(endpoints, Endpoints)
        first.say(EndpointsApplied(version=endpoints.update.version), None)
        await swarm.clock.advance(0.1)
        await swarm.put(task("t2"))
        await swarm.clock.advance(0.1)
        second.say(
            replace(
                HELLO,
                assignment_version=told.version,
                endpoint_version=endpoints.update.version if has_all else 1,
            )
        )
        await swarm.clock.advance(0.1)
        [news] = second.pop_usage(Assignments)
        assert news.complete is not has_all
        assert {one.id for one in news.tasks} == ({"t2"} if has_all else {"t1", "t2"})


async def test_network_is_ready_once_the_node_acknowledges_its_first_endpoints(swarm):
    dispatcher = swarm.build()
    line = Line(dispatcher, "n1")
    async with background(dispatcher.run, line.run):
        assert not dispatcher.is_network_ready("n1")
        line.say(HELLO)
        await swarm.clock.advance(0.1)
        assert not dispatcher.is_network_ready("n1")
        line.say(EndpointsApplied(version=line.pop_usage(Endpoints)[-1].update.version))
        await swarm.clock.advance(0.1)
        assert dispatcher.is_network_ready("n1")


async def test_node_that_was_marked_down_gets_full_assignments(swarm: Swarm) -> None:
    await swarm.put(task("t1"))
    dispatcher = swarm.build()
    first, second, other = Line(dispatcher, "n1"), Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, first.run, second.run, other.run):
        other.say(HELLO)
        first.say(HELLO)
        await swarm.clock.advance(0.1)
        _, told, endpoints = first.heard
        assert isinstance(told, Assignments)
        assert isinstance(endpoints, Endpoints)
        first.say(None)
        await swarm.pass_time(22, other)
        assert swarm.node_state("n1") is NodeState.DOWN
        second.say(replace(HELLO, assignment_version=told.version, endpoint_version=endpoints.update.version))
        await swarm.clock.advance(0.1)
        [anew] = second.pop_usage(Assignments)
        assert (anew.complete, [one.id for one in anew.tasks]) == (True, ["t1"])


async def test_invalid_message_ends_only_the_senders_session(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [line, other]:
        line.say(RuntimeError("not MessagePack at all"))
        await swarm.clock.advance(0.1)
        assert line.error is not None
        assert not other.ended
    async with swarm.dispatching("n1", "n2") as [line, other]:
        line.say(HELLO)
        other.say(None)
        await swarm.clock.advance(0.1)
        assert isinstance(line.error, InvalidArgument)
        assert (other.error, other.ended) == (None, True)


async def test_sessions_end_with_the_leadership(swarm: Swarm) -> None:
    dispatcher = swarm.build()
    line = Line(dispatcher, "n1")
    async with background(line.run):
        async with background(dispatcher.run):
            line.say(HELLO)
            await swarm.clock.advance(0.1)
        await swarm.clock.advance(0.1)
        assert isinstance(line.error, NoLeader)
        late = Line(dispatcher, "n1")
        late.say(HELLO)
        async with background(late.run):
            await swarm.clock.advance(0.1)
            assert isinstance(late.error, Unavailable)


async def test_new_session_is_rejected_while_the_leader_steps_down(swarm: Swarm) -> None:
    """One that is slow to end holds the end up; nodes that were told come back meanwhile."""
    dispatcher, may_end = swarm.build(), asyncio.Event()

    async def stubborn() -> AsyncIterator[FromNode]:
        yield HELLO
        try:
            await asyncio.Event().wait()
        finally:
            await may_end.wait()

    answers = dispatcher.session(Caller(node_id="n1", role=Role.WORKER), stubborn())
    running = asyncio.ensure_future(dispatcher.run())
    assert isinstance(await anext(answers), Welcome)
    await swarm.clock.advance(0.1)
    running.cancel()
    await swarm.clock.advance(0.1)
    late = Line(dispatcher, "n2")
    late.say(HELLO)
    async with background(late.run):
        await swarm.clock.advance(0.1)
        assert isinstance(late.error, NoLeader)
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_session_of_a_removed_node_ends_as_unauthorized(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        await swarm.put(Remove(kind=Kind.NODE, id="n1"))
        await swarm.clock.advance(0.1)
        assert isinstance(line.error, Unauthorized)


# -- statuses ------------------------------------------------------------------------------------------------
async def test_statuses_are_acknowledged_once_committed(swarm: Swarm) -> None:
    await swarm.put(task("t1"), task("t2", "n2"))
    async with swarm.dispatching("n1") as [line]:
        line.heard.clear()
        line.say(Statuses(sequence=1, statuses=(running("t1"), running("t2"), running("unknown"))))
        await swarm.clock.advance(0.1)
        assert line.pop_usage(StatusesAck) == [StatusesAck(sequence=1)]
        tasks = swarm.store.snapshot.tasks
        assert (tasks["t1"].state, tasks["t2"].state) == (TaskState.RUNNING, TaskState.ASSIGNED)
        version = swarm.store.snapshot.version
        line.say(Statuses(sequence=2, statuses=(running("t1"),)))
        await swarm.clock.advance(0.1)
        assert line.pop_usage(StatusesAck) == [StatusesAck(sequence=2)]
        assert swarm.store.snapshot.version == version


async def test_progress_only_reports_are_delayed_and_batched(swarm: Swarm) -> None:
    def says(task_id: str, words: str) -> ReportedStatus:
        status = TaskStatus(state=TaskState.PREPARING, err=words, timestamp=5)
        return ReportedStatus(task_id=task_id, status=status)

    def words_of(task_id: str) -> str:
        return swarm.store.snapshot.tasks[task_id].status.err

    await swarm.put(task("t1"), task("t2"))
    async with swarm.dispatching("n1") as [line]:
        line.say(Statuses(sequence=1, statuses=(says("t1", "10 %"),)))
        await swarm.clock.advance(0.1)
        assert words_of("t1") == "10 %"
        line.say(Statuses(sequence=2, statuses=(says("t1", "20 %"),)))
        await swarm.clock.advance(0.1)
        assert words_of("t1") == "10 %"
        await swarm.clock.advance(PROGRESS_REPORT_DELAY)
        assert words_of("t1") == "20 %"
        line.say(Statuses(sequence=3, statuses=(says("t1", "30 %"),)))
        await swarm.clock.advance(0.1)
        line.say(Statuses(sequence=4, statuses=(running("t2"),)))
        await swarm.clock.advance(0.1)
        assert (words_of("t1"), swarm.store.snapshot.tasks["t2"].state) == ("30 %", TaskState.RUNNING)
        assert line.pop_usage(StatusesAck)[-1].sequence == 4


class Reluctant:
    """A proposer that refuses at first, in this way and that."""

    def __init__(self, swarm: Swarm, *refusals: Exception) -> None:
        self._swarm = swarm
        self._refusals = list(refusals)
        self.sets: list[Sequence[Change]] = []

    async def propose(self, changes: Sequence[Change]) -> int:
        self.sets.append(changes)
        if self._refusals:
            raise self._refusals.pop(0)
        return await self._swarm.memory.propose(changes)


async def test_statuses_are_batched_across_nodes_and_retried_after_a_failed_proposal(swarm: Swarm) -> None:
    await swarm.put(*(task(f"t{number}", "n1" if number % 2 else "n2") for number in range(20)))
    async with swarm.dispatching("n1", "n2"):
        pass
    swarm.proposer = reluctant = Reluctant(swarm, Unavailable("busy"), StaleSnapshot("somebody was first"))
    async with swarm.dispatching("n1", "n2") as [line, other]:
        for number in range(20):
            (line if number % 2 else other).say(Statuses(sequence=number, statuses=(running(f"t{number}"),)))
        await swarm.clock.advance(1.0)
        assert all(one.state is TaskState.RUNNING for one in swarm.store.snapshot.tasks.values())
        assert (line.pop_usage(StatusesAck)[-1].sequence, other.pop_usage(StatusesAck)[-1].sequence) == (
            19,
            18,
        )
        assert len(reluctant.sets) <= 5


# -- who is there --------------------------------------------------------------------------------------------


# -- endpoints -----------------------------------------------------------------------------------------------
async def test_stop_settles_once_every_ready_node_acknowledges_the_endpoint_update(
    swarm: Swarm,
) -> None:
    await swarm.put(task("t1", "n1", address="10.0.1.2/24"), task("t2", "n2", address="10.0.1.3/24"))
    await swarm.put(*(TaskChange(id=one, status=TaskStatus(state=TaskState.RUNNING)) for one in ("t1", "t2")))
    async with swarm.dispatching("n1", "n2") as [line, other]:
        for one in (line, other):
            one.say(EndpointsApplied(version=one.pop_usage(Endpoints)[-1].update.version))
        await swarm.clock.advance(0.1)
        await swarm.put(TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
        await swarm.clock.advance(0.1)
        stop = next(one for one in line.heard if isinstance(one, Assignments)).tasks[0]
        assert stop.endpoint_version == swarm.store.snapshot.version
        assert not [one for one in line.heard if isinstance(one, EndpointsSettled)]
        versions = [one.pop_usage(Endpoints)[-1].update.version for one in (line, other)]
        line.say(EndpointsApplied(version=versions[0]))
        await swarm.clock.advance(0.1)
        assert line.pop_usage(EndpointsSettled) == []
        other.say(EndpointsApplied(version=versions[1]))
        await swarm.clock.advance(0.1)
        [settled] = line.pop_usage(EndpointsSettled)
        assert settled.version >= stop.endpoint_version
        assert other.pop_usage(EndpointsSettled) == []


async def test_a_task_of_a_removed_service_stops_at_once(swarm: Swarm) -> None:
    await swarm.put(
        task("t1", "n1", address="10.0.1.2/24"),
        TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING)),
    )
    async with swarm.dispatching("n1") as [line]:
        await swarm.put(Remove(kind=Kind.SERVICE, id="s1"))
        await swarm.clock.advance(0.1)
        line.say(EndpointsApplied(version=line.pop_usage(Endpoints)[-1].update.version))
        await swarm.clock.advance(0.1)
        # The endpoints are without the service already, so there is nothing more to acknowledge.
        await swarm.put(TaskChange(id="t1", desired_state=TaskState.REMOVE))
        await swarm.clock.advance(0.1)
        assert not [message for message in line.heard if isinstance(message, Endpoints)]
        assert len(line.pop_usage(EndpointsSettled)) == 1


async def test_stop_settles_without_acknowledgment_from_unaffected_nodes(swarm: Swarm) -> None:
    await swarm.put(
        task("t1", "n1", address="10.0.1.2/24"),
        TaskChange(id="t1", status=TaskStatus(state=TaskState.RUNNING)),
    )
    async with swarm.dispatching("n1", "n2") as [line, other]:
        for one in (line, other):
            one.say(EndpointsApplied(version=one.pop_usage(Endpoints)[-1].update.version))
        await swarm.clock.advance(0.1)
        await swarm.put(TaskChange(id="t1", desired_state=TaskState.SHUTDOWN))
        await swarm.clock.advance(0.1)
        assert other.pop_usage(Endpoints) == []
        line.say(EndpointsApplied(version=line.pop_usage(Endpoints)[-1].update.version))
        await swarm.clock.advance(0.1)
        assert len(line.pop_usage(EndpointsSettled)) == 1


# -- managers, logs ------------------------------------------------------------------------------------------
async def test_nodes_are_notified_of_manager_and_role_changes(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        line.heard.clear()
        swarm.managers = (*MANAGERS, ManagerAddr(node_id="m2", addr="10.0.0.2:2377"))
        await swarm.pass_time(1.5, line)
        assert line.pop_usage(ManagersChanged) == [ManagersChanged(managers=swarm.managers, role=Role.WORKER)]
        node = swarm.store.snapshot.nodes["n1"]
        await swarm.put(Put(object=replace(node, spec=NodeSpec(role=Role.MANAGER)), base=node.version))
        await swarm.clock.advance(0.1)
        assert line.pop_usage(ManagersChanged) == [
            ManagersChanged(managers=swarm.managers, role=Role.MANAGER)
        ]


async def test_log_requests_are_routed_to_the_nodes_of_their_tasks(swarm: Swarm) -> None:
    await swarm.put(task("t1"), task("t2", "n2"), task("t3", "n2"))
    dispatcher = swarm.build()
    line, other = Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, line.run, other.run):
        for one in (line, other):
            one.say(HELLO)
        await swarm.clock.advance(0.1)
        order = LogStreamRequest(
            stream="x",
            addr="10.0.0.1:2377",
            tasks=("t1", "t2", "t3", "gone"),
            follow=True,
            format=LogFormat(),
        )
        await dispatcher.order(Caller(node_id="m1", role=Role.MANAGER), order)
        await swarm.clock.advance(0.1)
        assert line.pop_usage(LogStreamRequest) == [replace(order, tasks=("t1",))]
        assert other.pop_usage(LogStreamRequest) == [replace(order, tasks=("t2", "t3"))]


async def test_stream_request_is_sent_after_the_assignment_of_its_task(swarm: Swarm) -> None:
    dispatcher = swarm.build()
    line = Line(dispatcher, "n1")
    async with background(dispatcher.run, line.run):
        line.say(HELLO)
        await swarm.clock.advance(0.1)
        line.heard.clear()
        manager = Caller(node_id="m1", role=Role.MANAGER)
        await swarm.put(task("t1"))
        await dispatcher.order(
            manager, LogStreamRequest(stream="x", addr="a", tasks=("t1",), follow=True, format=LogFormat())
        )
        await swarm.put(task("t2"))
        await dispatcher.reach(manager, OpenStreamRequest(stream="y", addr="a", task_id="t2"))
        await swarm.clock.advance(0.1)
        told = [
            message
            for message in line.heard
            if isinstance(message, Assignments | LogStreamRequest | OpenStreamRequest)
        ]
        met = [
            {one.id for one in message.tasks} if isinstance(message, Assignments) else type(message)
            for message in told
        ]
        assert met == [{"t1", "t2"}, LogStreamRequest, OpenStreamRequest]


async def test_stream_request_for_a_node_is_sent_only_to_that_node(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [line, other]:
        order = OpenStreamRequest(stream="x", addr="a", task_id="", node_id="n2")
        await swarm.dispatcher.reach(Caller(node_id="m1", role=Role.MANAGER), order)
        await swarm.clock.advance(0.1)
        assert (line.pop_usage(OpenStreamRequest), other.pop_usage(OpenStreamRequest)) == ([], [order])


async def test_request_that_cannot_be_encoded_is_rejected_and_not_sent(swarm: Swarm) -> None:
    await swarm.put(task("t1"))
    dispatcher = swarm.build()
    line = Line(dispatcher, "n1")
    async with background(dispatcher.run, line.run):
        line.say(HELLO)
        await swarm.clock.advance(0.1)
        with raises_code(InvalidArgument, "invalid_node_request", node="n1"):
            await dispatcher.order(
                Caller(node_id="m1", role=Role.MANAGER),
                LogStreamRequest(stream="x", addr="a", tasks=("t1",), since=1 << 70, format=LogFormat()),
            )
        await swarm.clock.advance(0.1)
        assert line.pop_usage(LogStreamRequest) == []


async def test_only_a_host_that_competed_for_the_session_is_treated_as_a_clone(swarm: Swarm) -> None:
    caller = Caller(node_id="n1", role=Role.WORKER, peer="ipv4:10.0.0.7:1234")
    async with swarm.dispatching("n1") as [line]:
        await swarm.dispatcher.reject_clone(caller)
        clone = Line(swarm.dispatcher, "n1", peer=caller.peer)
        async with background(clone.run):
            clone.say(HELLO)
            await swarm.pass_time(2, line)
        assert swarm.dispatcher.list_clones() == [("n1", "10.0.0.7")]
        check = asyncio.ensure_future(swarm.dispatcher.reject_clone(caller))
        await swarm.pass_time(30, line)
        with raises_code(Conflict, "duplicate_node"):
            await check
        assert not swarm.dispatcher.list_clones()


@pytest.mark.slow
async def test_node_that_stays_connected_after_leaving_must_register_again(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        node = swarm.store.snapshot.nodes["n1"]
        await swarm.put(Put(object=mark_node_left(node), base=node.version))
        await swarm.pass_time(LEAVE_TIMEOUT - 10, line)
        assert line.error is None
        await swarm.pass_time(20, line)
        assert isinstance(line.error, Unavailable)
