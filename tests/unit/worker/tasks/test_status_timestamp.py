"""The timestamp of a running task changes with its readiness, not with its probe's output."""

from shoal_common.api.states import TaskState
from worker.tasks.actions import Report
from worker.tasks.record import TaskRecord, build_task_status


def test_probe_output_keeps_the_timestamp():
    record, timestamps = TaskRecord(task_id="t"), []
    for now, error in enumerate(("", "down at 2", "down at 3", ""), start=1):
        report = Report(state=TaskState.RUNNING, message="started", err=error, ready=not error)
        record = record.advance(build_task_status(report, record, None, now=now))
        timestamps.append(record.status.timestamp)
    assert timestamps == [1, 2, 2, 4]
