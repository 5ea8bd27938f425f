"""A real loop, stuck in real synchronous code: the stacks are logged, the process ends by itself; one that
was only stopped does not.
"""

import signal
import subprocess
import sys
import time
from pathlib import Path

from testkit.assertions import mentions
from testkit.waits import WAIT_TIMEOUT

ROOT = Path(__file__).resolve().parents[2]

# The loop blocks for the given time, then says that it lives.
STORY = """
import asyncio, sys, time, uvloop
from shoal_common.aio.supervise import background
from node_agent.process.watchdog import StallTimer, Watchdog

def stuck_here(seconds):
    time.sleep(seconds)

async def main(seconds, end_after):
    async with background(Watchdog(StallTimer(dump_after=0.5, exit_after=end_after)).run):
        await asyncio.sleep(0.3)
        print("running", flush=True)
        stuck_here(seconds)
        await asyncio.sleep(1.0)
        print("alive", flush=True)

uvloop.run(main(*map(float, sys.argv[1:])))
"""


def play(seconds: float, *, end_after: float) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", STORY, str(seconds), str(end_after)], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )  # fmt: skip


def test_a_stuck_loop_is_shown_and_then_ended() -> None:
    with play(2 * WAIT_TIMEOUT, end_after=1) as process:
        out, err = process.communicate(timeout=WAIT_TIMEOUT)
    assert (process.returncode, out) == (70, "running\n")
    assert "stuck_here" in err
    assert mentions(err, "event loop", "supervisor")


def test_a_loop_that_goes_on_in_time_is_only_shown() -> None:
    with play(3, end_after=WAIT_TIMEOUT) as process:
        out, err = process.communicate(timeout=WAIT_TIMEOUT)
    assert (process.returncode, out) == (0, "running\nalive\n")
    assert "stuck_here" in err
    assert "exiting" not in err


def test_a_process_that_was_stopped_far_longer_than_the_bound_goes_on() -> None:
    with play(0, end_after=1) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "running\n"
        process.send_signal(signal.SIGSTOP)
        time.sleep(3)
        process.send_signal(signal.SIGCONT)
        out, err = process.communicate(timeout=WAIT_TIMEOUT)
    assert (process.returncode, out, err) == (0, "alive\n", "")
