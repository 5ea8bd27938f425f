"""Disk health of a Raft member: detection of full, stalled and lagging storage."""

from manager.raft.disk import DiskHealth
from manager.raft.errors import StorageFull, StorageStalled


def health(*, ticks: int = 0, outrun_at: int | None = None) -> DiskHealth:
    """With an order that has waited for so many ticks, of ten that one is patient."""
    made = DiskHealth(timeout_ticks=10, tick_seconds=0.05)
    made.record_submitted(1)
    for _ in range(ticks):
        made.tick(lagging_index=outrun_at)
    return made


def test_write_that_reaches_the_timeout_is_reported_as_stalled() -> None:
    assert health(ticks=9).problem is None
    stalled = health(ticks=10).problem
    assert isinstance(stalled, StorageStalled)
    assert stalled.seconds == 0.5
    assert "fsfreeze" in str(stalled)


def test_stall_is_timed_from_the_oldest_pending_write() -> None:
    disk = health(ticks=8)
    disk.record_submitted(2)
    disk.record_submitted(3)
    disk.record_written(2)
    for _ in range(9):
        disk.tick(lagging_index=None)
    assert disk.problem is None
    disk.tick(lagging_index=None)
    assert disk.problem is not None
    disk.record_written(3)
    assert disk.problem is None


def test_idle_disk_is_never_stalled() -> None:
    disk = health()
    disk.record_written(1)
    for _ in range(100):
        disk.tick(lagging_index=None)
    assert disk.problem is None


def test_full_disk_takes_precedence_over_a_stall() -> None:
    disk = health(ticks=20)
    full = StorageFull("raft", "no room")
    disk.set_full(full)
    assert disk.problem is full
    disk.set_full(None)
    assert isinstance(disk.problem, StorageStalled)


def test_disk_is_lagging_if_it_stays_behind_a_peer_without_progress() -> None:
    disk = health(ticks=10, outrun_at=7)
    assert not disk.is_lagging  # the first of them was the one that told us
    disk.tick(lagging_index=7)
    assert disk.is_lagging


def test_disk_that_is_behind_but_makes_progress_is_not_lagging() -> None:
    disk = health()
    for durable in range(100):
        disk.tick(lagging_index=durable)
    assert not disk.is_lagging


def test_catching_up_resets_the_lag_timer() -> None:
    disk = health(ticks=10, outrun_at=7)
    disk.tick(lagging_index=None)
    disk.tick(lagging_index=7)
    assert not disk.is_lagging
