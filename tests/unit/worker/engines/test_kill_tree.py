"""A command that took too long ends with all that it started, and with nothing else."""

import asyncio
import os
from asyncio.subprocess import PIPE
from contextlib import suppress

import pytest

from shoal_common.aio.clock import SystemClock
from testkit.waits import wait_until
from worker.engines.kill_tree import ProcessEntry, find_leaf_pids, kill_process_tree, select_process_tree
from worker.engines.processes import identify_process

MAIN, SHELL, CHILD, GRANDCHILD = (
    ProcessEntry(1, 0, 1),
    ProcessEntry(20, 0, 20),
    ProcessEntry(21, 20, 20),
    ProcessEntry(22, 21, 20),
)


def test_what_a_command_started_is_found_by_parent_and_by_session() -> None:
    orphan, own_session, its_child = (
        ProcessEntry(23, 1, 20),
        ProcessEntry(24, 21, 24),
        ProcessEntry(25, 1, 24),
    )
    others = [MAIN, ProcessEntry(30, 1, 1), ProcessEntry(31, 0, 31), ProcessEntry(32, 31, 31)]
    members = [*others, GRANDCHILD, its_child, own_session, orphan, CHILD, SHELL]
    assert {one.pid for one in select_process_tree(20, members)} == {20, 21, 22, 23, 24, 25}


def test_a_command_without_a_session_of_its_own_takes_nobody_along() -> None:
    assert select_process_tree(20, [MAIN, ProcessEntry(20, 0, 1), ProcessEntry(30, 1, 1)]) == [
        ProcessEntry(20, 0, 1)
    ]


def test_parents_may_first_collect_their_children() -> None:
    dead = ProcessEntry(22, 21, 20, is_zombie=True)
    assert find_leaf_pids([SHELL, CHILD, GRANDCHILD], with_zombies=True) == [22]
    assert find_leaf_pids([SHELL, CHILD, dead], with_zombies=True) == []
    assert find_leaf_pids([SHELL, CHILD, dead], with_zombies=False) == [21]


@pytest.mark.parametrize(
    "script",
    ["sleep 61; true", "while :; do sleep 61; done", "sleep 61 & sleep 61; wait", "trap '' TERM; sleep 61"],
)
async def test_real_processes_end(script: str) -> None:
    shell = await asyncio.create_subprocess_exec(
        "sh", "-c", f"echo begins; {script}", start_new_session=True, stdout=PIPE
    )

    def of_session() -> list[int]:
        found = []
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with suppress(ProcessLookupError):
                if os.getsid(pid) == shell.pid:
                    found.append(pid)
        return found

    assert shell.stdout is not None
    await shell.stdout.readline()
    process = identify_process(shell.pid)
    assert process is not None
    await kill_process_tree(process, of_session, SystemClock())
    await shell.communicate()
    wait_until(lambda: not of_session(), what="the host's first process has collected the orphans")
