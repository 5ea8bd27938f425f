"""A process is told from a later one with its number, and its end is noticed on old kernels as well."""

import asyncio
import errno
import os
import resource
import signal
import subprocess

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import ManualClock, SystemClock
from testkit.waits import WAIT_TIMEOUT
from worker.engines.processes import (
    EXIT_POLL_INTERVAL,
    find_container_process,
    identify_process,
    send_signal,
    wait_for_exit,
)
from worker.interfaces import Process


@pytest.fixture
def sleeper() -> subprocess.Popen[bytes]:
    return subprocess.Popen(["sleep", "60"])


async def ends(process: Process, *, within: float = WAIT_TIMEOUT) -> bool:
    try:
        async with asyncio.timeout(within):
            await wait_for_exit(process, SystemClock())
    except TimeoutError:
        return False
    return True


async def test_the_end_is_noticed_before_anybody_has_reaped_it(sleeper: subprocess.Popen[bytes]) -> None:
    process = identify_process(sleeper.pid)
    assert process is not None
    assert not await ends(process, within=0.1)
    sleeper.kill()
    assert await ends(process)
    sleeper.wait()
    assert identify_process(sleeper.pid) is None
    assert await ends(process)


async def test_another_process_with_the_same_number_is_another(sleeper: subprocess.Popen[bytes]) -> None:
    process = identify_process(sleeper.pid)
    assert process is not None
    assert await ends(replace(process, started=process.started - 1))
    assert await ends(replace(process, boot="before"))
    sleeper.kill()
    sleeper.wait()


def test_a_signal_reaches_this_process_and_no_other_with_its_number(sleeper: subprocess.Popen[bytes]) -> None:
    process = identify_process(sleeper.pid)
    assert process is not None
    assert not send_signal(replace(process, started=process.started - 1), signal.SIGKILL)
    assert send_signal(process, signal.SIGTERM)
    assert sleeper.wait() == -signal.SIGTERM
    assert not send_signal(process, signal.SIGTERM)


async def test_a_kernel_without_pidfds_is_asked_every_second(sleeper: subprocess.Popen[bytes]) -> None:
    def missing(_: int) -> int:
        raise OSError(errno.ENOSYS, "Function not implemented")

    clock, process = ManualClock(), identify_process(sleeper.pid)
    assert process is not None
    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(wait_for_exit(process, clock, open_pidfd=missing))
        await clock.advance(10)
        assert not waiting.done()
        sleeper.kill()
        sleeper.wait()
        await clock.advance(EXIT_POLL_INTERVAL)
        assert waiting.done()


async def test_a_process_has_not_ended_because_no_descriptor_is_left_to_look_at_it(
    sleeper: subprocess.Popen[bytes],
) -> None:
    clock, process = ManualClock(), identify_process(sleeper.pid)
    assert process is not None
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with asyncio.TaskGroup() as group:
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, before[1]))
        try:
            waiting = group.create_task(wait_for_exit(process, clock))
            await clock.advance(10)
            assert not waiting.done()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
            sleeper.kill()
            sleeper.wait()
        await clock.advance(EXIT_POLL_INTERVAL)
        assert waiting.done()


def test_a_process_that_is_not_the_containers_is_not_watched() -> None:
    """An engine on another host has numbers of its own."""
    assert find_container_process(os.getpid(), "f" * 64) is None
    assert find_container_process(0, "f" * 64) is None
