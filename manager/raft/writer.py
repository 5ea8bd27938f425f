"""Single-threaded disk writer with group commit (thesis 10.2.1).

Writes submitted during a sync share the next one. On a full disk, the batch keeps its position in the queue
and is retried every second and after each job that may free space. Any other error is fatal, because the
on-disk state is unknown after a failed sync.
"""

import asyncio
import contextlib
import queue
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

from manager.raft.core.effects import Install, Persist
from manager.raft.errors import StorageFull
from manager.raft.interfaces import SnapshotSink, Storage

Notify = Callable[..., object]
"""Schedules a callback with its arguments on the event loop."""
RETRY_SECONDS = 1.0
"""Retry interval while the disk is full."""


class WriterEvents(Protocol):
    """Writer callbacks, invoked on the event loop in write order."""

    def on_written(self, writes: list[Persist]) -> None:
        """Called when the writes are durable."""
        ...

    def on_installed(self, install: Install) -> None:
        """Called when a received snapshot has replaced the log."""
        ...

    def on_full(self, error: StorageFull | None) -> None:
        """Called with the error when the disk fills up, and with None when it has free space again."""
        ...

    def on_failed(self, error: BaseException) -> None:
        """Called after a fatal write error."""
        ...


class Writer(Protocol):
    """Interface for the driver's disk I/O.

    `ThreadWriter` is the production implementation, and `LoopWriter` is a fake that runs on loop time.
    """

    def start(self, events: WriterEvents) -> None: ...

    def persist(self, write: Persist) -> None: ...

    def install(self, install: Install, sink: SnapshotSink) -> None: ...

    async def submit[T](self, work: Callable[[], T], *, frees_space: bool = False) -> T:
        """Run `work` after all earlier writes. With `frees_space`, it bypasses the queue on a full disk."""
        ...

    async def read[T](self, work: Callable[[], T]) -> T:
        """Run `work` concurrently with writes."""
        ...

    def stop(self) -> None:
        """Finish the submitted writes and stop."""
        ...


# -- jobs ----------------------------------------------------------------------------------------------------
class _CallJob:
    """A function to run between log writes, for example to write a snapshot chunk."""

    def __init__(
        self, run: Callable[[], object], future: asyncio.Future[object], *, frees_space: bool
    ) -> None:
        self.run = run
        self.future = future
        self.frees_space = frees_space


class _InstallJob:
    """A snapshot installation, ordered with respect to log writes."""

    def __init__(self, install: Install, sink: SnapshotSink) -> None:
        self.install = install
        self.sink = sink


_Job = Persist | _CallJob | _InstallJob


class _WriteQueue:
    """Executes jobs in order, with one sync for consecutive log writes. Not thread-safe."""

    def __init__(self, storage: Storage, events: WriterEvents, notify: Notify) -> None:
        self._storage = storage
        self._events = events
        self._notify = notify
        self._jobs: deque[_Job] = deque()
        self._unsynced: list[Persist] = []
        self.is_disk_full = False

    def put(self, job: _Job) -> None:
        self._jobs.append(job)

    def process(self) -> None:
        """Execute all queued jobs. On a full disk, run only the jobs that may free space."""
        while self._jobs:
            job = self._jobs[0]
            # Log writes share one sync. Any other job requires the earlier writes to be durable.
            if isinstance(job, Persist):
                self._storage.write(job.hard, job.entries, job.commit)
                self._unsynced.append(job)
            elif not self._sync() or not self._try_job(job):
                break
            self._jobs.popleft()
        if self._sync():
            return
        # The queue is blocked on a full disk. Snapshot jobs may skip ahead because they allow compaction.
        for job in [job for job in self._jobs if isinstance(job, _CallJob) and job.frees_space]:
            self._jobs.remove(job)
            self._run_call(job)

    def _sync(self) -> bool:
        """Sync the staged writes and report them. Return False if the disk is full."""
        if not self._unsynced:
            return True
        if not self._try_write(self._storage.sync):
            return False
        writes, self._unsynced = self._unsynced, []
        self._notify(self._events.on_written, writes)
        return True

    def _try_write(self, write: Callable[[], None]) -> bool:
        """Call `write`, and return False if the disk is full. Reports each change of the disk-full state
        once.
        """
        try:
            write()
        except StorageFull as error:
            if not self.is_disk_full:
                self.is_disk_full = True
                self._notify(self._events.on_full, error)
            return False
        if self.is_disk_full:
            self.is_disk_full = False
            self._notify(self._events.on_full, None)
        return True

    def _try_job(self, job: _CallJob | _InstallJob) -> bool:
        """Execute a call or install job. Return False if the disk is full and the job must be retried."""
        if isinstance(job, _CallJob):
            self._run_call(job)
            return True
        if self._try_write(lambda: self._storage.install_snapshot(job.sink, job.install.hard)):
            self._notify(self._events.on_installed, job.install)
            return True
        return False

    def _run_call(self, job: _CallJob) -> None:
        """Run the job's function and pass its result or exception to the waiting coroutine."""
        try:
            result = job.run()
        except Exception as error:  # noqa: BLE001 - propagated to the submitter
            self._notify(_set_exception, job.future, error)
        else:
            self._notify(_set_result, job.future, result)


# -- writers -------------------------------------------------------------------------------------------------
class ThreadWriter:
    """The production `Writer`. Uses a thread because a sync would block the event loop for milliseconds."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        # Read snapshots for followers on a separate thread, so that reads never delay a sync.
        self._reader = ThreadPoolExecutor(max_workers=1, thread_name_prefix="raft-reader")

    def start(self, events: WriterEvents) -> None:
        loop = asyncio.get_running_loop()

        def notify(callback: Callable[..., None], *arguments: object) -> None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed, so nothing is waiting
                loop.call_soon_threadsafe(callback, *arguments)

        writes = _WriteQueue(self._storage, events, notify)
        self._thread = threading.Thread(
            target=self._run, args=(writes, events, notify), name="raft-writer", daemon=True
        )
        self._thread.start()

    def persist(self, write: Persist) -> None:
        self._jobs.put(write)

    def install(self, install: Install, sink: SnapshotSink) -> None:
        self._jobs.put(_InstallJob(install, sink))

    async def submit[T](self, work: Callable[[], T], *, frees_space: bool = False) -> T:
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._jobs.put(_CallJob(work, future, frees_space=frees_space))
        return await future  # type: ignore[return-value]

    async def read[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._reader, work)

    def stop(self) -> None:
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join()
        self._reader.shutdown()

    def _run(self, writes: _WriteQueue, events: WriterEvents, notify: Notify) -> None:
        """Process jobs on the writer thread until stopped, then drain the queue."""
        try:
            while self._collect_jobs(writes):
                writes.process()
            writes.process()
        except BaseException as error:  # noqa: BLE001 - every error must reach the event loop
            notify(events.on_failed, error)

    def _collect_jobs(self, writes: _WriteQueue) -> bool:
        """Wait for a job, then move all available jobs to the write queue. Return False on stop."""
        try:
            # There is no notification when space is freed, so poll while the disk is full.
            job = self._jobs.get(timeout=RETRY_SECONDS if writes.is_disk_full else None)
            while job is not None:
                writes.put(job)
                job = self._jobs.get_nowait()
        except queue.Empty:
            return True
        return False


class LoopWriter:
    """A threadless `Writer` that supports virtual time. Each sync takes `seconds` of loop time."""

    def __init__(self, storage: Storage, *, seconds: float = 0.001) -> None:
        self._storage = storage
        self.seconds = seconds
        self._timer: asyncio.TimerHandle | None = None
        self._is_hung = False

    def hang(self) -> None:
        """Simulate a disk that accepts writes but never completes them."""
        self._is_hung = True

    def resume(self) -> None:
        """Resume writing after `hang`."""
        self._is_hung = False
        self._schedule(self.seconds)

    def start(self, events: WriterEvents) -> None:
        self._events = events
        self._writes = _WriteQueue(self._storage, events, lambda callback, *arguments: callback(*arguments))

    def persist(self, write: Persist) -> None:
        self._put(write)

    def install(self, install: Install, sink: SnapshotSink) -> None:
        self._put(_InstallJob(install, sink))

    async def submit[T](self, work: Callable[[], T], *, frees_space: bool = False) -> T:
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._put(_CallJob(work, future, frees_space=frees_space))
        return await future  # type: ignore[return-value]

    async def read[T](self, work: Callable[[], T]) -> T:
        return work()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _put(self, job: _Job) -> None:
        self._writes.put(job)
        if self._timer is None or self._writes.is_disk_full:
            self._schedule(self.seconds)

    def _schedule(self, seconds: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self._process)

    def _process(self) -> None:
        self._timer = None
        if self._is_hung:
            return
        try:
            self._writes.process()
        except Exception as error:  # noqa: BLE001 - every error must reach the driver
            self._events.on_failed(error)
            return
        if self._writes.is_disk_full:
            self._schedule(RETRY_SECONDS)


def _set_result(future: asyncio.Future[object], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _set_exception(future: asyncio.Future[object], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)
