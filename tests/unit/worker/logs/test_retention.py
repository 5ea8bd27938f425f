"""The log of a removed container is still found, and never takes more of the disk than the swarm allows."""

import os
import re
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import AssignedTask, LogRange
from shoal_common.api.services.log_retention import UNKNOWN_FILE, LogLimits, LogOrigin
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, SecretReference, TaskSpec
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.logs.retention import RetainedLogs, build_log_origin
from worker.logs.retention_files import BlockHeader, LogFileStore

WEB = LogOrigin("t1", "s1", "web", slot=1)
ALL = LogRange()
LIMITS = LogLimits(size=10_000_000, seconds=86_400)
SECOND = 1_000_000_000


def block(writer: LogOrigin = WEB, *, container: str = "c1", number: int = 0, at: int = 5) -> BlockHeader:
    return BlockHeader(writer, container, number, at * SECOND, at * SECOND)


def said(files: LogFileStore, name: str = "web", *, since: int = 0, until: int = 0) -> list[bytes]:
    return [text for _, lines in files.read_blocks(name, since=since, until=until) for _, _, text in lines]


# -- the files -----------------------------------------------------------------------------------------------
def test_lines_are_found_by_service_task_and_container(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    ended = LogOrigin("task-of-the-web-service", "s1", "web", stack="shop")
    files.write(block(ended, container="container-of-it"), [(1, 5 * SECOND, b"a\n")], LIMITS, now=6)
    files.write(block(LogOrigin("t2", "s2", "db"), container="c2"), [(1, 5, b"b\n")], LIMITS, now=6)
    for name in (
        "web",
        "s1",
        "shop",
        "task-of-the-web-service",
        "container-of",
        "web.1.task-of-the-web-service",
    ):
        assert said(files, name) == [b"a\n"], name
    for name in ("we", "t2", "container", ""):
        assert said(files, name) == [], name


def test_a_log_that_was_kept_twice_is_read_once(tmp_path: Path) -> None:
    for _ in range(2):  # the daemon was killed before it had removed the container
        files = LogFileStore(tmp_path)
        files.write(block(), [(1, 5 * SECOND, b"a\n")], LIMITS, now=6)
        files.write(block(number=1), [(1, 5 * SECOND, b"b\n")], LIMITS, now=6)
    assert said(files) == [b"a\n", b"b\n"]


def test_an_incomplete_block_hides_no_other_one(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    files.write(block(), [(1, 5, b"a\n")], LIMITS, now=6)
    files.write(block(number=1), [(1, 5, b"b\n")], LIMITS, now=6)
    (path,) = tmp_path.iterdir()
    os.truncate(path, path.stat().st_size - 1)
    after = LogFileStore(tmp_path)
    after.write(block(container="c2"), [(1, 5, b"c\n")], LIMITS, now=7)
    assert said(after) == [b"a\n", b"c\n"]


def test_a_damaged_block_hides_no_other_one(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    for number in range(3):
        files.write(block(number=number), [(1, 5, b"%d\n" % number * 9)], LIMITS, now=6)
    (path,) = tmp_path.iterdir()
    written = path.read_bytes()
    for at in range(len(written)):
        path.write_bytes(written[:at] + b"\0" * 5 + written[at + 5 :])
        assert set(said(files)) <= {b"0\n" * 9, b"1\n" * 9, b"2\n" * 9}
    end = len(written) * 2 // 3  # of the second one
    path.write_bytes(written[: end - 5] + b"\0" * 5 + written[end:])
    assert said(files) == [b"0\n" * 9, b"2\n" * 9]


def test_a_task_may_have_hundreds_of_secrets(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    writer = LogOrigin("t1", "s1", "web", files=(("secret", "x" * 25, "y" * 200),) * 500)
    files.write(block(writer), [(1, 5, b"a\n")], LIMITS, now=6)
    assert said(files) == [b"a\n"]


@pytest.mark.slow
def test_a_crash_loop_keeps_within_the_limit_and_loses_the_oldest_lines(tmp_path: Path) -> None:
    files, most = LogFileStore(tmp_path), 0
    for number in range(400):
        noise = os.urandom(50_000)
        files.write(
            block(container=f"c{number}"), [(1, 5, b"%d" % number), (1, 5, noise)], LIMITS, now=6 + number
        )
        most = max(most, sum(path.stat().st_blocks * 512 for path in tmp_path.iterdir()))
    assert LIMITS.size * 0.9 < most <= LIMITS.size
    numbers = [int(text) for text in said(files) if len(text) < 5]
    assert numbers == list(range(numbers[0], 400))


def test_lowering_the_limit_removes_only_the_oldest_lines(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    for number in range(110):
        writer = LogOrigin("t2", "s2", "db") if number % 10 == 5 else WEB
        lines = [(1, 5, b"%d" % number), (1, 5, os.urandom(100_000))]
        files.write(block(writer, container=f"c{number}", at=number), lines, LogLimits(), now=6 + number)
    files.prune(LIMITS, now=200)
    assert sum(path.stat().st_blocks * 512 for path in tmp_path.iterdir()) <= LIMITS.size
    numbers = sorted(int(text) for text in (*said(files), *said(files, "db")) if len(text) < 5)
    assert numbers == list(range(numbers[0], 110))
    assert len(numbers) > 95
    files.write(block(container="next", at=201), [(1, 5, b"next")], LIMITS, now=201)
    assert said(files)[-1] == b"next"


def test_old_files_go_by_their_age(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    files.write(block(), [(1, 5, b"a\n")], LIMITS, now=6)
    changed = next(tmp_path.iterdir()).stat().st_mtime
    files.prune(LIMITS, now=changed + LIMITS.seconds - 1)
    assert said(files) == [b"a\n"]
    files.prune(LIMITS, now=changed + LIMITS.seconds + 1)
    assert said(files) == []


def test_a_service_has_limits_of_its_own(tmp_path: Path) -> None:
    files, own = LogFileStore(tmp_path), LogLimits(size=200_000, seconds=3600)
    files.write(block(LogOrigin("t2", "s2", "db"), container="c2"), [(1, 5, b"b\n")], LIMITS, now=6)
    for number in range(20):
        lines = [(1, 5, b"%d" % number), (1, 5, os.urandom(50_000))]
        files.write(block(container=f"c{number}"), lines, LIMITS, now=7 + number, service_limits=own)
    numbers = [text for text in said(files) if len(text) < 5]
    assert numbers == [b"17", b"18", b"19"]
    changed = max(path.stat().st_mtime for path in tmp_path.iterdir())
    files.prune(LIMITS, now=changed + own.seconds + 1)
    assert (said(files), said(files, "db")) == ([], [b"b\n"])


# -- with an engine ------------------------------------------------------------------------------------------
async def found(kept: RetainedLogs, wanted: LogRange = ALL, *existing: str) -> Sequence[bytes]:
    log = kept.query("web", wanted, has_container=lambda task_id: task_id in existing)
    return [line.line for _, lines in [one async for one in log] for line in lines]


async def test_a_log_that_could_not_be_written_is_reported_after_a_restart(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(says=(b"one\n",)))
    kept = RetainedLogs(tmp_path / "kept", stage.engine, stage.clock)
    kept.configure("14d")
    (tmp_path / "kept" / "lines").write_text("not a directory")
    async with stage.daemon() as daemon:
        await daemon.complete(assigned("t1"))
        await kept.retain(assigned("t1"), stage.engine.container_of("t1").id)
    (tmp_path / "kept" / "lines").unlink()
    restarted = RetainedLogs(tmp_path / "kept", stage.engine, stage.clock)
    [message] = await found(restarted)
    assert re.search(rb"\bweb\b.*\bt1\b", message)
    assert await found(restarted, LogRange(since=stage.clock.wall() + 1)) == []
    assert [one async for one in restarted.query("db", ALL, has_container=lambda _: False)] == []
    await stage.clock.advance(15 * 86_400)
    assert await found(restarted) == []


async def test_a_removed_task_leaves_its_log_if_the_swarm_wants_that(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(says=(b"one\n", b"two\n")))
    kept = RetainedLogs(tmp_path / "kept", stage.engine, stage.clock)
    async with stage.daemon(kept) as daemon:
        await daemon.complete(assigned("t1"))
        await daemon.complete()
        assert await found(kept) == []  # the swarm has no such setting
        daemon.worker.set_log_retention("14d,5GB")
        await daemon.complete(assigned("t2"), assigned("t3", slot=2))
        await daemon.complete(settle=5)
        for _ in range(100):
            if stage.engine.container_of("t3") is None and stage.engine.container_of("t2") is None:
                break
            await stage.clock.advance(0.1)
        assert await found(kept) == [b"one\n", b"two\n"] * 2
        assert await found(kept, ALL, "t2") == [b"one\n", b"two\n"]
        assert await found(kept, LogRange(tail=3)) == [b"two\n", b"one\n", b"two\n"]
        assert await found(kept, LogRange(stdout=False)) == []
        assert await found(kept, LogRange(since=stage.clock.wall() + SECOND)) == []


async def test_the_limits_outlive_the_daemon(tmp_path: Path) -> None:
    engine, clock = Stage(tmp_path).engine, ManualClock()
    RetainedLogs(tmp_path / "kept", engine, clock).configure("1d")
    assert (tmp_path / "kept" / "limits").read_text() == "1d\n1d"
    after = RetainedLogs(tmp_path / "kept", engine, clock)
    after.configure("")
    assert (tmp_path / "kept" / "limits").read_text() == "\n1d"


def test_managers_hear_whose_secrets_a_task_could_print() -> None:
    secret = SecretReference(secret_id="x.2", secret_name="key")
    task: AssignedTask = assigned("t1")
    known = TaskSpec(container_spec=ContainerSpec(image="i", secrets=(secret,)))
    assert build_log_origin(_with(task, known)).files == (("secret", "x", "key"),)
    assert build_log_origin(_with(task, TaskSpec())).files == (UNKNOWN_FILE,)


def _with(task: AssignedTask, spec: TaskSpec) -> AssignedTask:
    return replace(task, spec=spec, service_labels={STACK_LABEL: "shop"})


async def test_a_failure_to_retain_the_log_does_not_block_the_removal(tmp_path: Path) -> None:
    class BrokenLogs(RetainedLogs):
        async def retain(self, task: AssignedTask, container_id: str) -> None:
            raise ValueError("a bug")

    stage = Stage(tmp_path)
    async with stage.daemon(BrokenLogs(tmp_path / "kept", stage.engine, stage.clock)) as daemon:
        await daemon.complete(assigned("t1"))
        await daemon.complete(settle=5)
        assert stage.engine.container_of("t1") is None


def test_pruned_services_are_forgotten(tmp_path: Path) -> None:
    files = LogFileStore(tmp_path)
    for number in range(10):
        origin = LogOrigin("t1", f"s{number}", "web")
        files.write(block(origin), [(1, 5, b"a\n")], LogLimits(size=20_000), now=6 + number)
    assert set(files._active_files.values()) == set(tmp_path.iterdir())
    files.prune(LIMITS, now=float("inf"))
    assert not files._active_files
