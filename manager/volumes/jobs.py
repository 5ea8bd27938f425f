"""Leader-side runner for volume jobs such as moves, backups and restores.

A volume has at most one job at a time. Nodes do the work and report progress, which is committed to the store
so that every manager can serve it.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Protocol

from manager.loops.commit import commit_with_retry, try_commit
from manager.loops.leader_loop import Proposal
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.steps import Wait
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import scoped_task, wait_first
from shoal_common.api.changes import Change
from shoal_common.api.errors import FailedPrecondition, ShoalError, StaleSnapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume

STEP_RETRY_DELAY = 1.0
"""Seconds before retrying a failed or blocked step."""
COMMIT_RETRY_DELAY = 5.0
"""Seconds before retrying a job whose result could not be committed."""
CRASH_RETRY_DELAY = 60.0
PROGRESS_INTERVAL = 3.0
"""Seconds between progress updates. Each update is a Raft log entry."""

log = logging.getLogger(__name__)


class StepPlanner[S, P](Protocol):
    """Interface of the modules that plan multi-step jobs: `moves.plan` and `backups.restores`.

    `S` is the step type and `P` the in-memory progress type.
    """

    @property
    def JOB_KIND(self) -> str:  # noqa: N802 - module constant
        """The job kind, for log messages."""

    @property
    def CANCELABLE_STEPS(self) -> tuple[type, ...]:  # noqa: N802 - module constant
        """Long-running step types, which are interrupted if the job is canceled."""

    def get_job_volumes(self, snapshot: Snapshot, job_id: Id, /) -> Sequence[Volume]:
        """Return the job's volumes, or an empty sequence if it has finished."""

    def is_superseded(self, snapshot: Snapshot, volumes: Sequence[Volume], /) -> bool:
        """Return True if the job has finished or changed phase since `volumes` was read."""

    def next_step(
        self, snapshot: Snapshot, volumes: Sequence[Volume], progress: P, /, *, at: float
    ) -> S | Wait: ...

    def record_success(
        self, step: S | Wait, progress: P, /, *, started_at: float, finished_at: float
    ) -> P: ...

    def record_failure(self, step: S | Wait, progress: P, error: ShoalError, /, *, at: float) -> P: ...

    def update_progress(self, volumes: Sequence[Volume], /, *, wait_reason: str) -> Sequence[Change]: ...


class VolumeJobRunner:
    """Runs and tracks the volume jobs of one controller."""

    def __init__(self, name: str, store: Store, proposer: Proposer, clock: Clock, *, job_kind: str) -> None:
        """`name` is the controller name. `job_kind` describes its jobs in log messages."""
        self.rounds = StallDetector(name)
        self._job_kind = job_kind
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._busy_volumes: set[str] = set()
        """Names of the volumes with a running job."""
        self._job_finished = asyncio.Event()
        self._group: asyncio.TaskGroup | None = None

    async def run(
        self,
        start_jobs: Callable[[Snapshot], Awaitable[None]],
        *,
        tables: Collection[str],
        poll_interval: float,
    ) -> None:
        """Call `start_jobs` at startup, periodically, and when one of `tables` changes or a job finishes."""
        # A job canceled before it started never ran its cleanup.
        self._busy_volumes.clear()
        async with asyncio.TaskGroup() as self._group:
            while True:
                self._job_finished.clear()
                snapshot = self._store.snapshot
                with self.rounds.track_pass():
                    # Only starting jobs counts as a reconcile pass. The jobs themselves can take hours.
                    await start_jobs(snapshot)
                await wait_first(
                    partial(self._wait_change, snapshot, tables),
                    self._job_finished.wait,
                    partial(self._clock.sleep, align_interval(self._clock.monotonic(), poll_interval)),
                )

    async def _wait_change(self, previous: Snapshot, tables: Collection[str]) -> None:
        await self._store.latest.wait_until(
            lambda snapshot: any(getattr(snapshot, table) is not getattr(previous, table) for table in tables)
        )

    def __len__(self) -> int:
        """Return the number of volumes with a running job."""
        return len(self._busy_volumes)

    @property
    def busy_volumes(self) -> Collection[str]:
        return self._busy_volumes

    def try_start(self, names: Sequence[str], work: Callable[[], Coroutine[Any, Any, None]]) -> bool:
        """Start a job on the named volumes. Return False if any of them is busy."""
        if not self._busy_volumes.isdisjoint(names):
            return False
        assert self._group is not None
        self._busy_volumes.update(names)
        self._group.create_task(self._run_job(names, work), name=f"{self._job_kind} of {names[0]}")
        return True

    async def _run_job(self, names: Sequence[str], work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a job, containing exceptions so that a bug cannot block other jobs or the next leader."""
        try:
            await work()
        except ShoalError as error:
            log.info("%s of volume %s failed: %s", self._job_kind, names[0], error)
            await self._clock.sleep(COMMIT_RETRY_DELAY)
        except Exception:
            log.exception("%s of volume %s failed, will retry", self._job_kind, names[0])
            await self._clock.sleep(CRASH_RETRY_DELAY)
        finally:
            self._busy_volumes.difference_update(names)
            self._job_finished.set()

    # -- multi-step jobs -------------------------------------------------------------------------------------
    async def run_steps[S, P](
        self,
        planner: StepPlanner[S, P],
        job_id: Id,
        progress: P,
        execute: Callable[[S, Snapshot, Sequence[Volume]], Awaitable[None]],
        *,
        report_failures: bool = False,
        observe: Callable[[Snapshot, P], P] = lambda _, progress: progress,
    ) -> None:
        """Plan and execute steps until the job finishes.

        If `report_failures` is set, the last step's error is shown to users. `observe` adds what the
        controller knows to the progress before each step.
        """
        while volumes := planner.get_job_volumes(snapshot := self._store.snapshot, job_id):
            progress = observe(snapshot, progress)
            revision, started_at = self._store.latest.revision, self._clock.monotonic()
            step = planner.next_step(snapshot, volumes, progress, at=started_at)
            try:
                if isinstance(step, Wait):
                    # Publish the reason for the wait, then block until the store changes.
                    await self.propose(planner.update_progress(volumes, wait_reason=step.reason))
                    await self._store.latest.wait_change_within(
                        self._clock.timeout(STEP_RETRY_DELAY), revision
                    )
                elif not isinstance(step, planner.CANCELABLE_STEPS):
                    await execute(step, snapshot, volumes)
                elif await wait_first(
                    partial(execute, step, snapshot, volumes),
                    partial(self._wait_superseded, planner, volumes),
                ):
                    continue  # canceled by the user
                progress = planner.record_success(
                    step, progress, started_at=started_at, finished_at=self._clock.monotonic()
                )
            except StaleSnapshot:
                continue  # write conflict; replan from the new snapshot
            except ShoalError as error:
                log.info("error during %s of volume %s: %s", planner.JOB_KIND, volumes[0].id, error)
                progress = planner.record_failure(step, progress, error, at=self._clock.monotonic())
                # A failed precondition ends the job, whose result then has the error.
                if report_failures and not isinstance(error, FailedPrecondition):
                    volumes = planner.get_job_volumes(self._store.snapshot, job_id)
                    await self.try_propose(planner.update_progress(volumes, wait_reason=str(error)))
                await self._clock.sleep(STEP_RETRY_DELAY)

    async def _wait_superseded[S, P](self, planner: StepPlanner[S, P], volumes: Sequence[Volume]) -> None:
        await self._store.latest.wait_until(lambda snapshot: planner.is_superseded(snapshot, volumes))

    # -- store updates ---------------------------------------------------------------------------------------
    def report_periodically(
        self, report: Callable[[], Sequence[Change]]
    ) -> AbstractAsyncContextManager[object]:
        """Return a context manager that periodically commits the job's progress."""

        async def report_loop() -> None:
            while True:
                await self._clock.sleep(PROGRESS_INTERVAL)
                await self.try_propose(report())

        return scoped_task(report_loop())

    async def propose(self, changes: Sequence[Change]) -> None:
        """Commit changes. Raises StaleSnapshot on a write conflict."""
        if changes:
            await self._proposer.propose(changes)

    async def try_propose(self, changes: Sequence[Change]) -> bool:
        """Commit changes. Return False if they must be replanned later."""
        return await try_commit(changes, self._proposer)

    async def commit(self, build_changes: Callable[[Snapshot], Sequence[Change]]) -> None:
        """Commit a job's result, retrying if the volume is modified concurrently."""

        def build_proposal() -> Proposal:
            return Proposal(build_changes(self._store.snapshot))

        await commit_with_retry(
            build_proposal, self._proposer, conflict_message="too many concurrent updates to the volume"
        )
