"""A task that ends badly is in the log of its node, a loop of them as a count."""

import re

from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState
from testkit.assertions import GoldenTable
from tests.unit.worker.worker_fixtures import assigned
from worker.tasks.status_messages import TaskFailureLog

GOLDEN = GoldenTable("task_failures")


def failed(err: str = "task: non-zero exit (3)", state: TaskState = TaskState.FAILED) -> TaskStatus:
    return TaskStatus(state=state, err=err)


def test_the_line_has_service_slot_task_and_reason() -> None:
    failures = TaskFailureLog()
    GOLDEN.check("failed", failures.format_if_due(assigned("t1", slot=2), failed(), now=0.0))
    image = failed("No such image: a:1", TaskState.REJECTED)
    GOLDEN.check("rejected", failures.format_if_due(assigned("t2", slot=2), image, now=0.0))
    assert failures.format_if_due(assigned("t3"), TaskStatus(state=TaskState.COMPLETE), now=0.0) == ""


def test_a_crash_loop_of_an_hour_is_a_handful_of_lines_that_count() -> None:
    failures = TaskFailureLog()
    lines = [
        line
        for second in range(0, 3600, 5)
        if (
            line := failures.format_if_due(
                assigned(f"t{second}"), failed(f"container {second:064x} died"), now=float(second)
            )
        )
    ]
    assert len(lines) == 6
    assert re.search(r"died \(repeated 12\b", lines[1])
