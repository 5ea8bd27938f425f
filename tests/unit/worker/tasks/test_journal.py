"""The worker's task journal: recovery after crashes, torn writes and full disks."""

import re
import resource
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState
from tests.unit.worker.worker_fixtures import assigned
from worker.tasks import journal as module
from worker.tasks.journal import Journal, JournalHeader, JournalUnreadable
from worker.tasks.record import TaskRecord

NET = OverlayNetwork(network_id="net1", name="n", subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097)


def opened(folder: Path, *, node: str = "node1", cluster: str = "c1") -> Journal:
    return Journal(folder, node_id=node, cluster_id=cluster, clock=ManualClock())


def record(task_id: str, state: TaskState = TaskState.RUNNING) -> TaskRecord:
    return TaskRecord(task_id=task_id, status=TaskStatus(state=state), container_id=f"c-{task_id}")


def test_tasks_records_and_networks_are_restored_after_a_crash(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    journal.put_assignment(assigned("t1"))
    journal.put_record(record("t1"))
    journal.set_networks({"net1": NET})
    kept = opened(tmp_path).restored  # without a close, as after kill -9
    assert (dict(kept.tasks), dict(kept.records), dict(kept.networks)) == (
        {"t1": assigned("t1")},
        {"t1": record("t1")},
        {"net1": NET},
    )


def test_latest_record_is_restored_and_deleted_tasks_are_not(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    for task_id in ("t1", "t2"):
        journal.put_assignment(assigned(task_id))
        journal.put_record(record(task_id, TaskState.STARTING))
    journal.put_record(record("t2", TaskState.RUNNING))
    journal.delete_task("t1")
    journal.set_networks({"net1": NET})
    journal.set_networks({})
    kept = opened(tmp_path).restored
    assert (list(kept.tasks), kept.records["t2"].state, dict(kept.networks)) == (
        ["t2"],
        TaskState.RUNNING,
        {},
    )


@pytest.mark.parametrize("cut", [1, 5, 9, 40])
def test_torn_tail_loses_only_the_last_record(tmp_path: Path, cut: int) -> None:
    journal = opened(tmp_path)
    journal.put_record(record("t1"))
    journal.put_record(record("t2"))
    file = tmp_path / "tasks.journal"
    file.write_bytes(file.read_bytes()[:-cut])
    again = opened(tmp_path)
    assert list(again.restored.records) == ["t1"]
    again.put_record(record("t3"))
    assert list(opened(tmp_path).restored.records) == ["t1", "t3"]


def test_replay_stops_at_a_corrupt_record(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    journal.put_record(record("t1"))
    size = (tmp_path / "tasks.journal").stat().st_size
    journal.put_record(record("t2"))
    journal.put_record(record("t3"))
    content = bytearray((tmp_path / "tasks.journal").read_bytes())
    content[size + 20] ^= 0xFF
    (tmp_path / "tasks.journal").write_bytes(content)
    assert list(opened(tmp_path).restored.records) == ["t1"]


def test_credentials_for_a_registry_are_not_written(tmp_path: Path) -> None:
    opened(tmp_path).put_assignment(replace(assigned("t1"), registry_auth="c2VjcmV0"))
    assert b"c2VjcmV0" not in (tmp_path / "tasks.journal").read_bytes()
    assert opened(tmp_path).restored.tasks["t1"].registry_auth == ""


def test_journal_is_accessible_only_to_its_owner(tmp_path: Path) -> None:
    opened(tmp_path)
    assert (tmp_path / "tasks.journal").stat().st_mode & 0o777 == 0o600


def test_journal_of_another_cluster_is_ignored(tmp_path: Path) -> None:
    opened(tmp_path).put_record(record("t1"))
    assert dict(opened(tmp_path, cluster="c2").restored.records) == {}


def test_newer_format_version_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "tasks.journal").write_bytes(
        module._encode_frame(JournalHeader(format=99, node_id="node1", cluster_id="c1"))
    )
    with pytest.raises(JournalUnreadable, match=r"format version 99\b"):
        opened(tmp_path)


def test_the_file_does_not_grow_with_the_number_of_changes(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    for number in range(20_000):
        journal.put_record(
            TaskRecord(
                task_id="t1",
                status=TaskStatus(state=TaskState.RUNNING, timestamp=number),
                container_id="c" * 64,
            )
        )
    assert (tmp_path / "tasks.journal").stat().st_size < 2 << 20
    assert opened(tmp_path).restored.records["t1"].status.timestamp == 19_999


def test_journal_stays_usable_after_a_write_error(tmp_path: Path) -> None:
    journal = opened(tmp_path)
    journal.put_record(record("t1"))
    journal._handle_write_error(OSError(28, "No space left on device"))
    journal.put_record(record("t2"))
    assert list(opened(tmp_path).restored.records) == ["t1", "t2"]


async def test_failed_write_is_retried_in_the_background(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Else a daemon that restarts a week later continues from what was known before the disk was full."""
    clock = ManualClock()
    journal = Journal(tmp_path, node_id="node1", cluster_id="c1", clock=clock)
    async with background(journal.run):
        most, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
        resource.setrlimit(resource.RLIMIT_FSIZE, ((tmp_path / "tasks.journal").stat().st_size + 10, hard))
        try:
            journal.put_record(record("t1"))
            await clock.advance(60)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))
        await clock.advance(60)
    assert list(opened(tmp_path).restored.records) == ["t1"]
    assert set(re.findall("tasks.journal: (.*?);", caplog.text)) == {"[Errno 27] File too large"}
