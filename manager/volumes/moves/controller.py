"""Leader-side controller that moves volumes and removes expired stale copies.

`plan` selects each step, and nodes do the work. A volume has at most one job at a time, so a copy that is
being removed is never the target of a move.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol, assert_never

from msgspec.structs import replace

from manager.controlapi.storage.volumes import remove_terminated_tasks
from manager.data.carrying import list_required_paths
from manager.data.volumes import format_node_name, with_current_template
from manager.queries.availability.volume_stops import plan_stop_request, plan_stop_tasks
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.jobs import StepPlanner, VolumeJobRunner
from manager.volumes.moves import drains, plan
from manager.volumes.moves.plan import (
    Abort,
    Copy,
    MoveProgress,
    Prepare,
    RunCommand,
    StopTasks,
    Switch,
    require_move,
)
from manager.volumes.moves.transfer import NodeOperationError
from manager.volumes.steps import RequestStop
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.changes import Change
from shoal_common.api.errors import FailedPrecondition, ShoalError
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.objects import Volume
from shoal_common.api.specs import SECOND
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_transfer import CopyProgress, VolumeInfo

MAX_CONCURRENT_MOVES = 4
"""Kept low because the data is relayed through managers."""
SMALL_BLOCKS_MAX_BYTES = 16 << 30
"""Largest volume whose files are compared in page-sized blocks."""
HOT_FILE_WINDOW = 60 * SECOND
"""Files modified within this window before a pass are expected to change again."""
DRAIN_POLL_INTERVAL = 1.0
"""Seconds between checks of a drain's dependents and deadlines."""
_DEADLINE_TIMER = ":deadlines"
"""The name of the job that wakes the controller for those deadlines. No volume can have it."""
POLL_INTERVAL = 60.0
"""Seconds between checks for expired copies."""
_MOVE_PLANNER: StepPlanner[plan.Action, MoveProgress] = plan

_log = logging.getLogger(__name__)


class MoveExecutor(Protocol):
    """Runs volume transfer requests on nodes.

    All methods raise Unavailable if a node is unreachable, and ShoalError if the operation fails.
    """

    async def inspect(self, node_id: Id, request: ops.Inspect | ops.Prepare) -> VolumeInfo: ...

    async def execute(self, node_id: Id, request: ops.VolumeRequest) -> None: ...

    async def find_missing(self, node_id: Id, names: Sequence[str], *, term: int) -> Collection[str]: ...

    async def pull_image(self, node_id: Id, request: ops.Pull, *, from_nodes: bool) -> None:
        """Pull an image on a node. If `from_nodes` is set, fall back to other nodes' images."""

    async def copy(
        self, request: ops.Send, source: Id, target: Id, on_progress: Callable[[CopyProgress], None]
    ) -> CopyProgress:
        """Sync the target's copy with the source volume and flush it to disk."""

    async def copy_snapshot(
        self, request: ops.SendSnapshot, source: Id, target: Id, on_progress: Callable[[CopyProgress], None]
    ) -> CopyProgress:
        """Stage a point-in-time snapshot of the volume on the target, next to its existing copy."""


class MoveController:
    """Leader controller that starts and runs moves, and removes stale copies."""

    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        executor: MoveExecutor,
        clock: Clock,
        *,
        term: int,
        generate_id: IdGenerator,
    ) -> None:
        self._store = store
        self._executor = executor
        self._clock = clock
        self._term = term
        self._generate_id = generate_id
        self._jobs = VolumeJobRunner("volume move controller", store, proposer, clock, job_kind=plan.JOB_KIND)
        self._active_moves: set[Id] = set()
        self._final_pass_times: dict[Id, int] = {}
        """When each move's final pass started, by the source node's clock."""
        self._pulled_images: dict[Id, set[str]] = {}
        """The images that each move's target has pulled."""
        self._failed_targets: dict[str, dict[Id, str]] = {}
        """The errors of failed moves, by volume and target. A drain tries other nodes first."""
        self._evacuation_turn = asyncio.Lock()

    @property
    def stall_detector(self) -> StallDetector:
        return self._jobs.rounds

    async def run(self) -> None:
        # A job canceled before it started never ran its cleanup.
        self._active_moves.clear()
        await self._jobs.run(self._start_jobs, tables=("volumes", "nodes"), poll_interval=POLL_INTERVAL)

    async def _start_jobs(self, snapshot: Snapshot) -> None:
        if cancellations := drains.plan_cancellations(snapshot, self._clock.wall()):
            await self._jobs.try_propose(cancellations)
            snapshot = self._store.snapshot
        if cancellations or any(
            drains.list_carried_volumes(snapshot, node) for node in snapshot.nodes.values()
        ):
            self._jobs.try_start([_DEADLINE_TIMER], partial(self._clock.sleep, DRAIN_POLL_INTERVAL))
        # A new drain tries every node, including those that an earlier move failed to reach.
        self._failed_targets = {
            name: nodes for name, nodes in self._failed_targets.items() if drains.is_draining(snapshot, name)
        }
        copying = plan.count_copying_moves(snapshot, self._active_moves)
        for volumes in plan.group_by_move(snapshot):
            names, move_id = [volume.id for volume in volumes], require_move(volumes[0]).id
            if copying < MAX_CONCURRENT_MOVES and self._jobs.try_start(
                names, partial(self._run_move, move_id)
            ):
                self._active_moves.add(move_id)
                copying += not require_move(volumes[0]).stop_requested
        for name in drains.find_pending_evacuations(snapshot):
            self._jobs.try_start([name], partial(self._evacuate, name))
        for volume, node_id in plan.find_expired_copies(snapshot, self._clock.wall()):
            self._jobs.try_start([volume.id], partial(self._remove_stale_copy, volume.id, node_id))

    # -- moves -----------------------------------------------------------------------------------------------
    async def _run_move(self, move_id: Id) -> None:
        try:
            await self._jobs.run_steps(_MOVE_PLANNER, move_id, MoveProgress(), self._execute_step)
        finally:
            # Also on error, because the move is then restarted.
            self._active_moves.discard(move_id)
            self._final_pass_times.pop(move_id, None)
            self._pulled_images.pop(move_id, None)

    async def _execute_step(self, step: plan.Action, snapshot: Snapshot, volumes: Sequence[Volume]) -> None:
        match step:
            case Prepare():
                await self._prepare(volumes)
            case Copy(is_last=True):
                await self._copy_final(volumes)
            case Copy():
                await self._precopy(volumes)
                await self._pull_images(volumes)  # a service may have been updated during the pass
            case RunCommand():
                for task_id, command in plan.get_move_commands(
                    snapshot, plan.find_mounting_tasks(snapshot, volumes)
                ).items():
                    request = ops.Exec(name=volumes[0].id, term=self._term, task_id=task_id, command=command)
                    await self._executor.execute(volumes[0].primary_node, request)
            case RequestStop():
                await self._jobs.propose(plan_stop_request(volumes))
            case StopTasks():
                await self._jobs.propose(plan_stop_tasks(volumes))
            case Switch():
                source_time = self._final_pass_times.get(require_move(volumes[0]).id, 0)
                await self._jobs.propose(
                    plan.plan_switch(snapshot, volumes, at=self._clock.wall(), source_time=source_time)
                )
                _log.info("volume %s moved to node %s", volumes[0].id, require_move(volumes[0]).target)
            case Abort(reason=reason):
                target = snapshot.nodes.get(require_move(volumes[0]).target)
                if target is not None and target.is_responsive:  # otherwise it may do once it is back
                    self._record_failure(volumes, target.id, reason)
                await self._jobs.propose(plan.abort_move(volumes, reason, at=self._clock.wall()))
                _log.warning("move of volume %s aborted: %s", volumes[0].id, reason)
            case _:
                assert_never(step)

    async def _prepare(self, volumes: Sequence[Volume]) -> None:
        """Check that the target can receive the volumes, fence its copies, and pull the images."""
        sources = await self._inspect_sources(volumes)
        await self._check_mounts(volumes)
        volume_info = []
        for volume, source_info in zip(volumes, sources, strict=True):
            stale_since = plan.get_stale_since(volume, require_move(volume).target)
            prepare_request = ops.Prepare(
                name=volume.id, term=self._term, is_file=source_info.is_file, since=stale_since
            )
            target_info = await self._executor.inspect(require_move(volume).target, prepare_request)
            volume_info.append((volume, source_info, target_info))
        try:
            changes = plan.plan_prepare(self._store.snapshot, volume_info, at=self._clock.wall())
        except FailedPrecondition:
            # Remove the volumes that the check created on the target.
            for volume, _, target_info in volume_info:
                if target_info.is_new:
                    with suppress(ShoalError):
                        await self._executor.execute(
                            require_move(volume).target, ops.Remove(name=volume.id, term=self._term)
                        )
            raise
        await self._jobs.propose(changes)
        await self._pull_images(volumes)

    async def _inspect_sources(self, volumes: Sequence[Volume]) -> Sequence[VolumeInfo]:
        """Raises FailedPrecondition if no target would help. Read-only, because tasks are still running."""
        source, infos = volumes[0].primary_node, {}
        try:
            for volume in volumes:
                request = ops.Inspect(
                    name=volume.id, term=self._term, copied_at=plan.get_replica_sync_time(volume)
                )
                infos[volume.id] = await self._executor.inspect(source, request)
            sizes = {name: info.size for name, info in infos.items()}
            if require_move(volumes[0]).is_drain and (
                excess := drains.explain_excess(self._store.snapshot, sizes)
            ):
                raise FailedPrecondition(excess, code="volume_not_transferable")
        except FailedPrecondition as error:
            self._record_failure(volumes, source, str(error))
            raise
        return [*infos.values()]

    def _record_failure(self, volumes: Sequence[Volume], node_id: Id, reason: str) -> None:
        for volume in volumes:
            self._failed_targets.setdefault(volume.id, {})[node_id] = reason

    async def _check_mounts(self, volumes: Sequence[Volume]) -> None:
        """Raise FailedPrecondition if the target lacks a host path that the tasks have on the source."""
        snapshot, target = self._store.snapshot, require_move(volumes[0]).target
        tasks = (task for task in plan.find_mounting_tasks(snapshot, volumes) if task.is_desired)
        if not (
            paths := list_required_paths(snapshot, (with_current_template(snapshot, task) for task in tasks))
        ):
            return
        absent = await self._executor.find_missing(volumes[0].primary_node, [*paths], term=self._term)
        paths = {path: needs_files for path, needs_files in paths.items() if path not in absent}
        missing, empty = await self._executor.find_missing(target, [*paths], term=self._term), []
        for path in (path for path, needs_files in paths.items() if needs_files and path not in missing):
            request = ops.Inspect(name=path, term=self._term, is_shared=True)
            empty += [path] if (await self._executor.inspect(target, request)).is_empty else []
        if blocker := plan.find_mount_blocker(paths, missing, empty):
            node = format_node_name(snapshot, target)
            raise FailedPrecondition(f"node {node}: {blocker}", code="node_not_eligible", node=node)

    async def _pull_images(self, volumes: Sequence[Volume]) -> None:
        snapshot = self._store.snapshot
        pulled = self._pulled_images.setdefault(require_move(volumes[0]).id, set())
        for image in plan.find_required_images(snapshot, plan.find_mounting_tasks(snapshot, volumes)):
            if image.name in pulled:
                continue
            request = ops.Pull(
                name=volumes[0].id, term=self._term, image=image.name, registry_auth=image.registry_auth
            )
            await self._executor.pull_image(
                require_move(volumes[0]).target, request, from_nodes=image.from_nodes
            )
            pulled.add(image.name)

    async def _precopy(self, volumes: Sequence[Volume]) -> None:
        """Run one copy pass while the tasks keep running, reporting progress."""
        for volume in volumes:
            copied = WatchedValue(0)
            async with self._jobs.report_periodically(partial(self._plan_progress, volume.id, copied)):
                await self._copy_once(volume, copied)
        # Count the pass and reset the per-pass byte count.
        moving = plan.get_job_volumes(self._store.snapshot, require_move(volumes[0]).id)
        await self._jobs.try_propose(plan.update_progress(moving, done=0, passes=1))

    async def _copy_final(self, volumes: Sequence[Volume]) -> None:
        for volume in volumes:
            await self._copy_once(volume, WatchedValue(0), is_final_pass=True)

    async def _copy_once(
        self, volume: Volume, copied: WatchedValue[int], *, is_final_pass: bool = False
    ) -> None:
        """Copy one volume, publishing the bytes copied so far to `copied`.

        The final pass runs with all tasks stopped.
        """
        move = require_move(volume)
        request = ops.Send(
            name=volume.id,
            term=self._term,
            require_idle=is_final_pass,
            has_small_blocks=move.size <= SMALL_BLOCKS_MAX_BYTES,
        )

        def on_progress(progress: CopyProgress) -> None:
            copied.set_silently(progress.done)

        if plan.is_moving_to_replica(volume):
            result = await self._copy_over_replica(volume, request, on_progress)
        else:
            result = await self._executor.copy(request, volume.primary_node, move.target, on_progress)
        if is_final_pass:
            self._final_pass_times[move.id] = result.since

    async def _copy_over_replica(
        self, volume: Volume, request: ops.Send, on_progress: Callable[[CopyProgress], None]
    ) -> CopyProgress:
        """Copy to the replica's node, keeping the replica intact until the new copy replaces it."""
        target = require_move(volume).target
        snapshot_request = replace(
            request.convert(ops.SendSnapshot), since=self._clock.wall() - HOT_FILE_WINDOW
        )
        progress = await self._executor.copy_snapshot(
            snapshot_request, volume.primary_node, target, on_progress
        )
        if progress.suspect_reason:
            # While tasks are running, the next pass picks up the changes.
            if request.require_idle:
                raise NodeOperationError(
                    f"node {format_node_name(self._store.snapshot, volume.primary_node)}: "
                    f"{progress.suspect_reason}"
                )
            return progress
        await self._executor.execute(
            target, ops.CommitStaged(name=volume.id, term=self._term, since=progress.since)
        )
        await self._jobs.try_propose(
            plan.record_replica_sync(self._store.snapshot.volumes.get(volume.id), progress.at)
        )
        return progress

    def _plan_progress(self, name: str, copied: WatchedValue[int]) -> Sequence[Change]:
        volume = self._store.snapshot.volumes.get(name)
        if volume is None or volume.move is None:
            return ()
        return plan.update_progress([volume], done=copied.value)

    # -- node drain ------------------------------------------------------------------------------------------
    async def _evacuate(self, name: str) -> None:
        """Start moving a volume off its drained node. Backs off if no node can receive it."""
        # A drain starts a job for each volume at once. Each plan must see the previous one, and the event
        # loop must run between them.
        async with self._evacuation_turn:
            await asyncio.sleep(0)
            snapshot, at = self._store.snapshot, self._clock.wall()
            avoid, nodes = self._failed_targets.setdefault(name, {}), snapshot.nodes
            is_due = not drains.must_wait_for_dependents(snapshot, name, at)
            is_planned = is_due and await self._jobs.try_propose(
                drains.plan_evacuation(snapshot, name, self._generate_id(), avoid=avoid, at=at)
            )
        if not is_planned:
            await self._clock.sleep(DRAIN_POLL_INTERVAL)
            return
        volume = self._store.snapshot.volumes.get(name)
        if volume is not None and volume.move is not None:
            return
        # All nodes may be full or ineligible. Retry the failed ones after a delay, or after a node update
        # such as a new drain or label.
        await wait_first(
            partial(self._clock.sleep, POLL_INTERVAL),
            partial(self._store.latest.wait_until, lambda latest: latest.nodes is not nodes),
        )
        avoid.clear()

    # -- stale copies ----------------------------------------------------------------------------------------
    async def _remove_stale_copy(self, name: str, node_id: Id) -> None:
        """Remove a fenced copy, and the terminated tasks whose containers still reference it."""
        snapshot = self._store.snapshot
        volume = snapshot.volumes.get(name)
        if volume is None or not await self._jobs.try_propose(
            remove_terminated_tasks(snapshot, volume, node_id)
        ):
            return
        if await self._check_copy_modified(volume, node_id):
            _log.warning("node %s: retaining stale copy of volume %s because it was modified", node_id, name)
            volume = self._store.snapshot.volumes.get(name)
            await self._jobs.try_propose(plan.retain_modified_copy(volume, node_id))
            return
        try:
            await self._executor.execute(node_id, ops.Remove(name=volume.id, term=self._term))
        except ShoalError as error:
            _log.info("failed to remove stale copy of volume %s: %s", name, error)
            volume = self._store.snapshot.volumes.get(name)
            changes = plan.record_removal_failure(volume, node_id, str(error), at=self._clock.wall())
            await self._jobs.try_propose(changes)
            await self._clock.sleep(POLL_INTERVAL)
        else:
            volume = self._store.snapshot.volumes.get(name)
            await self._jobs.try_propose(plan.record_copy_removed(volume, node_id))

    async def _check_copy_modified(self, volume: Volume, node_id: Id) -> bool:
        """Return True if a stale copy has been modified, e.g. by `docker compose` on its node."""
        stale_since = plan.get_stale_since(volume, node_id)
        if not stale_since:
            return False
        try:
            info = await self._executor.inspect(
                node_id, ops.Inspect(name=volume.id, term=self._term, since=stale_since)
            )
        except ShoalError:
            # The copy is missing or in use by a container, so the node will not remove it anyway.
            return False
        return bool(info.changed_file)
