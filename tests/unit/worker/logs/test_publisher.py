"""Logs flow to the clients that ordered them, no faster than they are read, and end when they should."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from shoal_common.aio.byte_stream import CHUNK_SIZE, DEFAULT_WINDOW_SIZE
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import Credit, LogChunk, LogFormat, LogStreamRequest, TaskLogOptions
from shoal_common.api.errors import Unavailable
from shoal_common.api.states import TaskState
from shoal_common.formats.docker_logs import encode_log_frame
from testkit.assertions import GoldenTable
from testkit.fakes.memory_engine import ContainerBehavior
from testkit.waits import WAIT_TIMEOUT
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Daemon, Stage
from worker.logs.publisher import REMOVAL_TIMEOUT, LogPublisher
from worker.logs.retention import RetainedLogs

GOLDEN = GoldenTable("task_logs")
RAW = LogFormat(framed=False)


class Client:
    """The manager that the reader of the logs is on."""

    def __init__(self) -> None:
        self.chunks: list[LogChunk] = []
        self.finished = False
        self.disconnected = False
        self.has_all = asyncio.Event()
        self.is_slow = False
        """It ends its side when the test says so, not as soon as ours has ended."""
        self._credits: asyncio.Queue[Credit | None] = asyncio.Queue()

    async def send(self, chunk: LogChunk) -> None:
        self.chunks.append(chunk)

    async def finish(self) -> None:
        self.finished = True
        self.has_all.set()
        if not self.is_slow:
            self._credits.put_nowait(None)

    def grants(self, credit: Credit | None) -> None:
        self._credits.put_nowait(credit)

    async def received(self) -> AsyncIterator[Credit]:
        while (credit := await self._credits.get()) is not None:
            yield credit

    @property
    def lines(self) -> list[tuple[str, bytes]]:
        return [
            (chunk.task_id, line) for chunk in self.chunks for line in chunk.content.splitlines(keepends=True)
        ]

    @property
    def ended(self) -> list[tuple[str, str]]:
        return [(chunk.task_id, chunk.error) for chunk in self.chunks if chunk.end]


class Scene:
    def __init__(self, stage: Stage, daemon: Daemon, retained_logs: RetainedLogs | None = None) -> None:
        self.stage = stage
        self.daemon = daemon
        self.client = Client()
        self.reachable = True
        self.reader = LogPublisher(
            stage.engine,
            get_container_id=daemon.worker.get_started_container_id,
            is_task_terminal=daemon.worker.is_task_terminal,
            is_removal_pending=daemon.worker.is_removal_pending,
            open_stream=self.publish,
            clock=stage.clock,
            retained_logs=retained_logs,
        )

    @asynccontextmanager
    async def publish(self, address: str) -> AsyncIterator[Client]:
        if address == "defect":
            raise KeyError(address)
        if not self.reachable:
            raise Unavailable(f"manager {address} cannot be reached")
        try:
            yield self.client
        finally:
            self.client.disconnected = True

    async def order(self, *tasks: str, follow: bool = False, tail: int = -1, stop: bool = False) -> None:
        self.reader.submit(
            LogStreamRequest(
                stream="s", addr="a", tasks=tasks, follow=follow, tail=tail, stop=stop, format=RAW
            )
        )
        await self.stage.clock.advance(0.5)

    async def say(self, task_id: str, line: bytes) -> None:
        found = self.stage.engine.container_of(task_id)
        assert found is not None
        self.stage.engine.say(found.id, line)
        await self.stage.clock.advance(0.1)


@asynccontextmanager
async def scene(folder: Path, *says: bytes) -> AsyncIterator[Scene]:
    """Two tasks that run and have said this."""
    stage = Stage(folder, behave=lambda _: ContainerBehavior(says=says))
    async with stage.daemon() as daemon:
        await daemon.complete(assigned("t1"), assigned("t2", slot=2))
        acted = Scene(stage, daemon)
        async with background(acted.reader.run):
            yield acted


async def test_what_was_said_is_sent_and_each_task_s_part_ends(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n", b"two\n") as acted:
        await acted.order("t1", "t2")
        assert sorted(acted.client.lines) == [
            ("t1", b"one\n"),
            ("t1", b"two\n"),
            ("t2", b"one\n"),
            ("t2", b"two\n"),
        ]
        assert sorted(acted.client.ended) == [("t1", ""), ("t2", "")]
        assert acted.client.finished


async def test_the_tail_is_per_task(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n", b"two\n") as acted:
        await acted.order("t1", "t2", tail=1)
        assert sorted(acted.client.lines) == [("t1", b"two\n"), ("t2", b"two\n")]


async def test_an_ended_task_s_log_can_be_read_while_its_container_is_there(tmp_path: Path) -> None:
    async with scene(tmp_path, b"last words\n") as acted:
        await acted.daemon.step(assigned("t1", desired=TaskState.SHUTDOWN))
        await acted.order("t1")
        assert acted.client.lines == [("t1", b"last words\n")]


@pytest.mark.parametrize("follow", [False, True])
async def test_an_ended_task_s_log_precedes_that_of_its_successor(tmp_path: Path, follow: bool) -> None:
    async with scene(tmp_path, b"one\n", b"two\n") as acted:
        await acted.daemon.step(assigned("t1", desired=TaskState.SHUTDOWN))
        acted.reader.submit(request_in_sequence(follow=follow))
        await acted.stage.clock.advance(0.5)
        assert [task_id for task_id, _ in acted.client.lines] == ["t1", "t1", "t2", "t2"]


async def test_a_running_task_does_not_delay_the_log_of_its_successor(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        acted.reader.submit(request_in_sequence(follow=True))
        await acted.stage.clock.advance(0.5)
        assert sorted(acted.client.lines) == [("t1", b"one\n"), ("t2", b"one\n")]


def request_in_sequence(*, follow: bool) -> LogStreamRequest:
    options = {"t2": TaskLogOptions(after="t1")}
    return LogStreamRequest(
        stream="s", addr="a", tasks=("t2", "t1"), follow=follow, task_options=options, format=RAW
    )


@asynccontextmanager
async def slow_removal(directory, *, step):
    """Yield a scene in which the removal of task t1 is paused, and an event that resumes it."""
    stage = Stage(directory, behave=lambda _: ContainerBehavior(says=(b"last words\n",)))
    retained_logs = RetainedLogs(directory / "retained", stage.engine, stage.clock)
    is_paused, resume = asyncio.Event(), asyncio.Event()
    owner, method = (retained_logs, "retain") if step == "before the copy" else (stage.engine, "remove")
    original = getattr(owner, method)

    async def run_and_pause(*args, **options):
        if step == "after the removal":
            await original(*args, **options)
        is_paused.set()
        await resume.wait()
        await original(*args, **options)

    setattr(owner, method, run_and_pause)
    async with stage.daemon(retained_logs) as daemon, asyncio.timeout(WAIT_TIMEOUT):
        daemon.worker.set_log_retention("1d")
        await daemon.complete(assigned("t1"))
        await daemon.step(assigned("t1", desired=TaskState.REMOVE), settle=30)
        await is_paused.wait()
        acted = Scene(stage, daemon, retained_logs)
        async with background(acted.reader.run):
            yield acted, resume


def request_with_retained_logs(service, *tasks):
    options = {"node": TaskLogOptions(retained_id=service)}
    return LogStreamRequest(stream="s", addr="a", tasks=("node", *tasks), task_options=options, format=RAW)


@pytest.mark.parametrize("tasks", [("t1",), ()], ids=["known to the manager", "deleted by the manager"])
@pytest.mark.parametrize("step", ["before the copy", "before the removal", "after the removal"])
async def test_a_log_is_returned_once_while_its_container_is_being_removed(tmp_path, step, tasks):
    async with slow_removal(tmp_path, step=step) as (acted, resume):
        acted.reader.submit(request_with_retained_logs("web", *tasks))
        await acted.stage.clock.advance(1)
        await asyncio.sleep(0.1)  # retained logs are read in a thread
        resume.set()
        while acted.daemon.worker.get_container_id("t1"):  # noqa: ASYNC110 - the copy also runs in a thread
            await asyncio.sleep(0.01)
        await acted.stage.clock.advance(1)
        await acted.client.has_all.wait()
    assert b"".join(content for _, content in acted.client.lines).count(b"last words") == 1
    assert {error for _, error in acted.client.ended} == {""}


@pytest.mark.parametrize(("service", "delay"), [("unrelated", 0), ("web", REMOVAL_TIMEOUT + 1)])
async def test_a_stuck_removal_delays_only_its_own_service_and_not_forever(tmp_path, service, delay):
    async with slow_removal(tmp_path, step="before the removal") as (acted, _):
        acted.reader.submit(request_with_retained_logs(service))
        await acted.stage.clock.advance(delay)
        await acted.client.has_all.wait()
    assert acted.client.ended == [("node", "")]


async def test_following_goes_on_until_the_container_ends(tmp_path: Path) -> None:
    async with scene(tmp_path) as acted:
        await acted.order("t1", follow=True)
        await acted.say("t1", b"later\n")
        assert (acted.client.lines, acted.client.ended) == ([("t1", b"later\n")], [])
        await acted.daemon.step(assigned("t1", desired=TaskState.SHUTDOWN))
        assert acted.client.ended == [("t1", "")]
        assert not acted.client.finished


async def test_a_followed_stream_takes_new_tasks(tmp_path: Path) -> None:
    async with scene(tmp_path) as acted:
        await acted.order("t1", follow=True)
        await acted.order("t2", follow=True)
        await acted.say("t2", b"new\n")
        assert acted.client.lines == [("t2", b"new\n")]


async def test_a_stream_names_itself_and_its_tasks_before_anything_is_said(tmp_path: Path) -> None:
    async with scene(tmp_path) as acted:
        await acted.order("t1", follow=True)
        assert acted.client.chunks == [LogChunk(stream="s", task_id=""), LogChunk(stream="s", task_id="t1")]


async def test_a_reader_that_stops_reading_stops_the_log(tmp_path: Path) -> None:
    line = b"x" * CHUNK_SIZE + b"\n"
    async with scene(tmp_path, *[line] * 40) as acted:
        await acted.order("t1")
        count = len(acted.client.lines)
        assert 0 < count * len(line) <= 2 * DEFAULT_WINDOW_SIZE
        await acted.stage.clock.advance(5)
        assert len(acted.client.lines) == count
        acted.client.grants(Credit(bytes=DEFAULT_WINDOW_SIZE // 2))
        await acted.stage.clock.advance(0.1)
        assert count < len(acted.client.lines) < 40


async def test_a_reader_has_all_the_time_that_it_takes(tmp_path: Path) -> None:
    """A connection that was ended after some time lost what was still on its way."""
    async with scene(tmp_path, b"one\n") as acted:
        acted.client.is_slow = True
        await acted.order("t1")
        await acted.stage.clock.advance(3600)
        assert (acted.client.finished, acted.client.disconnected) == (True, False)
        acted.client.grants(None)
        await acted.stage.clock.advance(0.1)
        assert acted.client.disconnected


async def test_who_knows_how_gets_many_lines_at_once_and_goes_on_where_it_was(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n", b"two\n", b"three\n") as acted:
        acted.reader.submit(LogStreamRequest(stream="s", addr="a", tasks=("t1",), format=LogFormat()))
        await acted.stage.clock.advance(0.5)
        (chunk,) = [chunk for chunk in acted.client.chunks if chunk.formatted]
        assert chunk.content == encode_log_frame(1, b"one\n") + encode_log_frame(
            1, b"two\n"
        ) + encode_log_frame(1, b"three\n")
        assert chunk.seen == 3
        acted.client = Client()
        part = TaskLogOptions(since=chunk.timestamp, seen=2)
        acted.reader.submit(
            LogStreamRequest(
                stream="s", addr="a", tasks=("t1",), format=LogFormat(), task_options={"t1": part}
            )
        )
        await acted.stage.clock.advance(0.5)
        assert [chunk.content for chunk in acted.client.chunks if chunk.formatted] == [
            encode_log_frame(1, b"three\n")
        ]


async def test_only_lines_that_match_are_sent(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n", b"two\n", b"three\n") as acted:
        acted.reader.submit(
            LogStreamRequest(stream="s", addr="a", tasks=("t1",), format=LogFormat(pattern="^t"))
        )
        async with asyncio.timeout(WAIT_TIMEOUT):
            await acted.client.has_all.wait()  # a process searches, which knows nothing of this clock
        assert [chunk.content for chunk in acted.client.chunks if chunk.formatted] == [
            encode_log_frame(1, b"two\n") + encode_log_frame(1, b"three\n")
        ]


async def test_a_follower_that_a_rotation_has_passed_is_told_where(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        acted.reader.submit(LogStreamRequest(stream="s", addr="a", tasks=("t1",), follow=True, format=RAW))
        await acted.stage.clock.advance(0.5)
        container = acted.stage.engine.container_of("t1")
        assert container is not None
        acted.stage.engine.rotate_log(container.id, keep=0)
        await acted.say("t1", b"later\n")
        await acted.stage.clock.advance(1.0)
        said = [chunk.error or chunk.content for chunk in acted.client.chunks if chunk.error or chunk.content]
        first, gap, last = said
        assert (first, last) == (b"one\n", b"later\n")
        GOLDEN.check("rotated", gap)


async def test_a_reader_that_is_gone_ends_the_stream(tmp_path: Path) -> None:
    async with scene(tmp_path) as acted:
        await acted.order("t1", follow=True)
        await acted.order(stop=True)
        assert acted.client.disconnected
        acted.client = Client()
        await acted.order("t1", follow=True)
        acted.client.grants(Credit(stop=True))
        await acted.stage.clock.advance(0.1)
        assert acted.client.disconnected


async def test_an_engine_that_does_not_answer_is_something_missing(tmp_path: Path) -> None:
    async with scene(tmp_path) as acted:
        acted.stage.engine.die()
        await acted.order("t1")
        assert acted.client.chunks[-2:] == [
            LogChunk(stream="s", task_id="t1", source=2, error="the memory engine does not answer"),
            LogChunk(stream="s", task_id="t1", end=True),
        ]


async def test_a_log_that_there_is_not_misses_nothing(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        container = acted.stage.engine.container_of("t1")
        assert container is not None
        await acted.stage.engine.remove(container.id)
        await acted.order("t1")
        assert acted.client.ended == [("t1", f"No such container: {container.id}")]


async def test_a_manager_out_of_reach_costs_only_its_own_stream(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        acted.reachable = False
        await acted.order("t1")
        acted.reachable = True
        await acted.order("t1")
        assert acted.client.lines == [("t1", b"one\n")]


async def test_a_follower_outlives_the_engine_and_misses_nothing(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        await acted.order("t1", follow=True)
        acted.stage.engine.die()
        await acted.say("t1", b"two\n")
        await acted.stage.clock.advance(1.0)
        acted.stage.engine.revive()
        await acted.stage.clock.advance(1.0)
        await acted.say("t1", b"three\n")
        assert acted.client.lines == [("t1", b"one\n"), ("t1", b"two\n"), ("t1", b"three\n")]
        assert acted.client.ended == []


async def test_a_task_that_is_ready_ahead_of_its_start_is_followed_from_there(tmp_path: Path) -> None:
    async with scene(tmp_path, b"hello\n") as acted:
        await acted.daemon.step(assigned("t3", slot=3, desired=TaskState.READY))
        await acted.order("t3", follow=True)
        assert (acted.client.lines, acted.client.ended) == ([], [])
        await acted.daemon.step(assigned("t3", slot=3))
        assert acted.client.lines == [("t3", b"hello\n")]


async def test_who_follows_until_a_moment_that_is_over_is_done(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        acted.reader.submit(
            LogStreamRequest(
                stream="s", addr="a", tasks=("t1",), follow=True, until=acted.stage.clock.wall(), format=RAW
            )
        )
        await acted.daemon.step(assigned("t2", slot=2, desired=TaskState.SHUTDOWN))
        acted.stage.engine.exit(acted.stage.engine.container_of("t1").id, 0)
        await acted.stage.clock.advance(1.0)
        assert acted.client.ended == [("t1", "")]


async def test_each_task_is_read_as_the_order_that_named_it_says(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n", b"two\n") as acted:
        await acted.order("t1", follow=True)
        await acted.order("t2", follow=True, tail=1)
        assert acted.client.lines == [("t1", b"one\n"), ("t1", b"two\n"), ("t2", b"two\n")]


async def test_a_defect_in_one_stream_ends_no_other(tmp_path: Path) -> None:
    async with scene(tmp_path, b"one\n") as acted:
        acted.reader.submit(LogStreamRequest(stream="other", addr="defect", tasks=("t1",), format=RAW))
        await acted.order("t1")
        assert acted.client.lines == [("t1", b"one\n")]
