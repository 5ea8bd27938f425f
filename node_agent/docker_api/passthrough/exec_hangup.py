"""Hangs up an exec on this node. Engines can't signal one, and leave it running when its client is gone."""

import asyncio
import os
import signal
from contextlib import suppress
from pathlib import Path

from worker.engines.docker.client import EngineClient, quote_path_segment

HANGUP_GRACE_PERIOD = 2.0
"""Seconds between SIGHUP and SIGKILL."""


async def hang_up_exec(engine: EngineClient, exec_id: str) -> None:
    """Send SIGHUP to the exec's session, then kill its first process if that is still running.

    As when a terminal closes, a job that was started with `nohup` continues. Raises ShoalError.
    """
    path = f"/exec/{quote_path_segment(exec_id)}/json"
    details = (await engine.request_checked("GET", path)).json()
    if not details["Running"]:
        return
    leader, container = details["Pid"], details["ContainerID"]
    await asyncio.to_thread(_hang_up_session, leader, container)
    await asyncio.sleep(HANGUP_GRACE_PERIOD)
    if (await engine.request_checked("GET", path)).json()["Running"]:
        _send_signal(leader, container, signal.SIGKILL)


def _hang_up_session(leader: int, container: str) -> None:
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(ProcessLookupError):
            if leader in (pid, os.getsid(pid)):
                _send_signal(pid, container, signal.SIGHUP)


def _send_signal(pid: int, container: str, number: signal.Signals) -> None:
    """Signal a process, unless it is outside the container, as with an engine on another host."""
    with suppress(ProcessLookupError, FileNotFoundError):
        if container in Path(f"/proc/{pid}/cgroup").read_text():
            os.kill(pid, number)
