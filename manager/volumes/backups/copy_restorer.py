"""Runs the restores that `copy_restores` plans, as jobs of the backup controller.

Only the phase is stored. A new leader repeats it, and the node repeats a swap without losing the previous
files.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from manager.controlapi.storage.backup_repository import require_backup_repository
from manager.data.copy_records import is_pending
from manager.data.volume_stacks import get_declared_labels
from manager.data.volumes import format_node_name
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.backups import copy_restores as plan
from manager.volumes.backups.nodes import BackupExecutor, get_repository_fields, list_related_backups
from manager.volumes.backups.restores import PHASE_TIMEOUTS, record_damage, require_restore, update_progress
from manager.volumes.jobs import STEP_RETRY_DELAY, VolumeJobRunner
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.changes import Change
from shoal_common.api.errors import FailedPrecondition, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.states import NodeState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_backups import BACKUP_DAMAGED, BACKUP_UNREADABLE, BackupProgress
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volumes import RestorePhase

CLEANUP_TIMEOUT = 120.0
"""Seconds that a node has to remove the files of a failed restore. Its next backup removes the rest."""


class CopyRestorer:
    def __init__(
        self, store: Store, jobs: VolumeJobRunner, nodes: BackupExecutor, clock: Clock, *, term: int
    ) -> None:
        self._store, self._jobs, self._nodes, self._clock, self._term = store, jobs, nodes, clock, term

    async def run(self, copy_id: Id) -> None:
        unavailable_since = None
        while (copy := self._store.snapshot.copies.get(copy_id)) is not None and copy.restore is not None:
            try:
                await self._take_step(copy)
                unavailable_since = None
            except ShoalError as error:
                now = self._clock.monotonic()
                unavailable_since = now if unavailable_since is None else unavailable_since
                # The node can hold partial data until an undo has succeeded, so that is never given up.
                is_retried = copy.restore.phase is RestorePhase.UNDOING or (
                    isinstance(error, Unavailable)
                    and now - unavailable_since < PHASE_TIMEOUTS[copy.restore.phase]
                )
                await self._update(copy, **{"wait_reason" if is_retried else "error": str(error)})
                await self._clock.sleep(STEP_RETRY_DELAY if is_retried else 0)

    async def _take_step(self, copy: VolumeCopy) -> None:
        snapshot, job = self._store.snapshot, require_restore(copy)
        if job.target not in snapshot.nodes:
            await self._fail(copy, job.error or f"node {job.target} left the swarm")
        elif error := plan.find_job_error(snapshot, copy):
            await self._abort(copy, error)
        elif (state := snapshot.nodes[job.target].status.state) is not NodeState.READY:
            raise Unavailable(f"node {format_node_name(snapshot, job.target)} is {state}")
        elif job.phase is RestorePhase.FILLING and not job.stop_requested:
            await wait_first(partial(self._prepare, copy), partial(self._wait_canceled, copy))
        elif running := [one for one in plan.list_users(snapshot, copy) if plan.is_job_task(snapshot, one)]:
            await self._wait(copy, f"the volume is in use by job task {running[0].id}")
        elif job.phase is RestorePhase.FILLING:
            if plan.may_stop_tasks(snapshot, copy):
                await self._update(copy, phase=RestorePhase.HOLDING, stop_requested=False, wait_reason="")
            else:
                await self._wait(copy, "")
        elif plan.list_users(snapshot, copy):
            await self._jobs.try_propose(plan.plan_stop(snapshot, copy))
            await self._wait(copy, "")
        else:
            await wait_first(partial(self._swap, copy), partial(self._wait_canceled, copy))

    async def _prepare(self, copy: VolumeCopy) -> None:
        snapshot, job = self._store.snapshot, require_restore(copy)
        store, node = require_backup_repository(snapshot), format_node_name(snapshot, job.target)
        request: ops.Inspect | ops.Prepare = ops.Inspect(name=copy.name, term=self._term, store=store)
        if not plan.list_users(snapshot, copy):
            labels = get_declared_labels(snapshot, copy.name)
            request = ops.Prepare(name=copy.name, term=self._term, store=store, labels=labels)
        info = await self._nodes.inspect(job.target, request)
        if is_pending(copy):
            if not info.is_empty:
                raise FailedPrecondition(
                    f"{describe_volume(copy.name)} already has files on node {node}. Move them first",
                    code="already_exists",
                )
        elif info.is_mount_point and not job.no_undo:
            raise FailedPrecondition(
                f"{describe_volume(copy.name)} is a mount point on node {node}, so its current data cannot "
                "be kept for an undo. To delete that data, repeat the restore with --no-undo",
                code="previous_data_not_saved",
            )
        elif plan.get_reinstated_files(copy) is None:
            await self._read_backup(copy, ops.StageRestore)
        await self._update(copy, stop_requested=True, wait_reason="")

    async def _swap(self, copy: VolumeCopy) -> None:
        job, omitted = require_restore(copy), ""
        if (files := plan.get_reinstated_files(copy)) is not None:
            request = ops.RestorePrevious(name=copy.name, term=self._term, previous=files.id, restore=job.id)
            await self._nodes.execute(job.target, request)
        else:
            omitted = await self._read_backup(copy, ops.Restore)
        at = self._clock.wall()
        await self._commit(copy, lambda snapshot, latest: plan.plan_success(snapshot, latest, omitted, at=at))

    async def _read_backup(self, copy: VolumeCopy, operation: type[ops.StageRestore | ops.Restore]) -> str:
        """Return a description of the damaged files that were skipped."""
        job, latest = require_restore(copy), WatchedValue(BackupProgress())
        request = operation(
            name=copy.name,
            **get_repository_fields(self._store.snapshot, self._term),
            backup=job.backup.id,
            restore="" if is_pending(copy) else job.id,
            staged=job.id,
            skips_damaged=job.skips_damaged,
            related=list_related_backups(self._store.snapshot),
        )

        def report() -> Sequence[Change]:
            current, progress = self._find_running(self._store.snapshot, copy), latest.value
            return update_progress(
                filter(None, [current]),
                done=progress.done,
                size=progress.size,
                wait_reason=progress.wait_reason,
            )

        async with self._jobs.report_periodically(report):
            result = await self._nodes.execute_with_progress(job.target, request, latest.set_silently)
        is_damaged = result.code in (BACKUP_DAMAGED, BACKUP_UNREADABLE) or (
            job.skips_damaged and bool(result.omitted)
        )
        if is_damaged or not result.error:
            await self._jobs.commit(
                partial(record_damage, name=copy.id, backup_id=job.backup.id, is_damaged=is_damaged)
            )
        if result.error:
            advice = ". To restore the other files, repeat the restore with --skip-damaged"
            node = format_node_name(self._store.snapshot, job.target)
            raise FailedPrecondition(f"node {node}: {result.error}{advice * (result.code == BACKUP_DAMAGED)}")
        return result.omitted

    async def _abort(self, copy: VolumeCopy, error: str) -> None:
        """Leave the node as it was before the restore."""
        job = require_restore(copy)
        if job.phase is RestorePhase.FILLING or is_pending(copy):
            with suppress(ShoalError, TimeoutError):
                async with self._clock.timeout(CLEANUP_TIMEOUT):
                    discard = ops.DiscardPrevious(
                        name=copy.name, term=self._term, restore=job.id, staged=job.id
                    )
                    await self._nodes.execute(job.target, discard)
        elif job.phase is RestorePhase.HOLDING:
            await self._update(copy, phase=RestorePhase.UNDOING)
            return
        # A task that is still running shows that the swap never began.
        elif not plan.list_users(self._store.snapshot, copy):
            files = plan.get_reinstated_files(copy)
            undo = ops.UndoRestore(
                name=copy.name, term=self._term, previous=files.id if files else "", restore=job.id
            )
            await self._nodes.execute(job.target, undo)
        await self._fail(copy, error)

    # -- store access ----------------------------------------------------------------------------------------
    @staticmethod
    def _find_running(snapshot: Snapshot, copy: VolumeCopy) -> VolumeCopy | None:
        latest = snapshot.copies.get(copy.id)
        return latest if latest and latest.restore and latest.restore.id == require_restore(copy).id else None

    async def _commit(
        self, copy: VolumeCopy, build: Callable[[Snapshot, VolumeCopy], Sequence[Change]]
    ) -> None:
        def build_changes(snapshot: Snapshot) -> Sequence[Change]:
            latest = self._find_running(snapshot, copy)
            return () if latest is None else build(snapshot, latest)

        await self._jobs.commit(build_changes)

    async def _update(self, copy: VolumeCopy, **fields: object) -> None:
        await self._commit(copy, lambda _, latest: plan.update_job(latest, **fields))

    async def _fail(self, copy: VolumeCopy, error: str) -> None:
        at = self._clock.wall()
        await self._commit(copy, lambda snapshot, latest: plan.plan_failure(snapshot, latest, error, at=at))

    async def _wait(self, copy: VolumeCopy, reason: str) -> None:
        revision = self._store.latest.revision
        await self._update(copy, wait_reason=reason)
        await self._store.latest.wait_change_within(self._clock.timeout(STEP_RETRY_DELAY), revision)

    async def _wait_canceled(self, copy: VolumeCopy) -> None:
        def is_canceled(snapshot: Snapshot) -> bool:
            latest = self._find_running(snapshot, copy)
            return latest is None or bool(require_restore(latest).error)

        await self._store.latest.wait_until(is_canceled)
