"""A manager's Raft storage, which can be slow or full, or lose power just before or after a sync."""

from manager.raft.errors import StorageFull
from manager.raft.writer import LoopWriter
from testkit.fakes.memory_raft import MemoryStorage


class RaftDisk(MemoryStorage):
    def __init__(self, host):
        super().__init__()
        self.host = host

    def sync(self):
        if self._staged is not None:
            self._write(super().sync)

    def install_snapshot(self, sink, hard):
        self._write(super().install_snapshot, sink, hard)
        self.host.world.counts["Raft snapshots installed"] += 1

    def _write(self, write, *args):
        host = self.host
        if host.is_disk_full:
            raise StorageFull("memory", "the disk is full")
        on_write, host.on_next_sync = host.on_next_sync, None
        if on_write is None or host.rng.random() < 0.5:
            write(*args)
        if on_write is not None:
            on_write()

    def draw_latency(self):
        rng = self.host.rng
        is_slow = rng.random() < self.host.world.slow_sync_rate
        return rng.uniform(0.3, 1.5) if is_slow else rng.uniform(0.0005, 0.004)


class DiskWriter(LoopWriter):
    """Writes with the disk's latency, and reports each write to `on_persist` when it is submitted."""

    def __init__(self, disk, on_persist):
        super().__init__(disk)
        self._disk = disk
        self._on_persist = on_persist

    def persist(self, write):
        self._on_persist(write)
        super().persist(write)

    def _schedule(self, seconds):
        super()._schedule(seconds if self._writes.is_disk_full else self._disk.draw_latency())
