"""The leader's deployment controller, which stores the decisions of `outcome`, `evidence` and `probation`.

Every action shares a change set with the deployment's new status, and that change set is conditional on the
deployment's version. A restart or rollback therefore happens exactly once, however often the leader changes.

Without unfinished deployments, the controller watches only the deployments table and has no timers.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from msgspec import Struct, field
from msgspec.structs import replace

from manager.deployments.auto_rollback import ROLLBACK_FAILED, choose_rollback, mark_commit_rejected
from manager.deployments.evidence import (
    VISIT_TIMEOUT,
    Evidence,
    Order,
    awaits_recovery,
    plan_recovery,
    require_evidence,
)
from manager.deployments.images import uses_node_local_images
from manager.deployments.outcome import NEVER, RolloutTimers, Step, mark_failed, plan_step
from manager.deployments.probation import list_discredited, plan_probation
from manager.loops.commit import try_commit
from manager.orchestrator.releases.record import is_under_review
from manager.orchestrator.releases.state import ReleaseState
from manager.orchestrator.volatile_state import ClockReading
from manager.store.proposer import Proposer
from manager.store.snapshot import Changes, Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import wait_first
from shoal_common.api.changes import Put
from shoal_common.api.errors import ShoalError, StaleSnapshot, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.traffic_checks import CheckResult, TrafficCheck
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import Deployment, DeploymentState, describe_kept_databases
from shoal_common.text.humanize import join_names

log = logging.getLogger(__name__)

MIN_PASS_INTERVAL = 0.02
PASS_INTERVAL_PER_TASK = 0.0001
"""Seconds between passes over one deployment. The interval grows with the number of its tasks, so that a
large rollout uses a bounded share of the leader's CPU.
"""
MAX_TASKS_ON_LOOP = 5_000
"""A larger rollout is assessed in a thread, because the scan would hold up Raft."""
RETRY_DELAY = 0.2
"""Seconds before a step is planned again after its change set was not committed."""
RESTART_FAILED = "restart_failed"
MAX_RUNNING_CHECKS = 128
"""Each takes one of the manager's streams, which `exec` and transfers need too."""

CheckTraffic = Callable[[Id, TrafficCheck], Awaitable[CheckResult]]
"""Has a node make a check. Raises ShoalError."""


class DeploymentActions(Protocol):
    """Actions that must pass admission. Each commits `status` atomically with its other changes.

    Both raise StaleSnapshot or Unavailable if they should be retried, and any other ShoalError if rejected.
    """

    async def restart(self, snapshot: Snapshot, status: Deployment, services: Sequence[Service]) -> None: ...

    async def roll_back(self, snapshot: Snapshot, status: Deployment, to: int) -> None: ...


class _Watch(Struct, kw_only=True):
    """The controller's state for one unfinished deployment. Times are monotonic."""

    revision_version: int
    """Distinguishes a deployment from one of a removed stack that had the same name."""
    timers: RolloutTimers
    evidence: Evidence = field(default_factory=Evidence)
    checks: list[asyncio.Task[None]] = []
    due_at: float = 0.0
    not_before: float = 0.0


class DeploymentController:
    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        clock: Clock,
        *,
        actions: DeploymentActions,
        remove_old_images: Callable[[str], Awaitable[None]],
        releases: ReleaseState,
        check_traffic: CheckTraffic | None = None,
    ) -> None:
        """`remove_old_images` takes a stack name. It must finish in bounded time and not raise.

        Without `check_traffic`, healthy tasks are enough for a success.
        """
        self.stall_detector = StallDetector("deployment controller")
        self._store, self._proposer, self._clock = store, proposer, clock
        self._actions, self._remove_old_images = actions, remove_old_images
        self._releases, self._check_traffic = releases, check_traffic
        self._has_result, self._check_slots = asyncio.Event(), asyncio.Semaphore(MAX_RUNNING_CHECKS)
        self._watches: dict[Id, _Watch] = {}
        self._cleaning: set[Id] = set()
        """Deployments whose image cleanup is in progress."""
        self._seen = store.snapshot

    async def run(self) -> None:
        self._watches.clear()
        self._cleaning.clear()
        self._observe(self._store.snapshot, None)
        async with asyncio.TaskGroup() as group:
            while True:
                for key in sorted(self._watches):
                    with self.stall_detector.track_pass():
                        await self._reconcile_if_due(key, group)
                with self.stall_detector.track_pass():
                    self._has_result.clear()
                    due_at = min((watch.due_at for watch in self._watches.values()), default=NEVER)
                await self._wait_for_work(due_at)
                self._observe(self._store.snapshot, self._store.snapshot.changes_since(self._seen))

    # -- change tracking -------------------------------------------------------------------------------------
    async def _wait_for_work(self, due_at: float) -> None:
        async def wait() -> None:
            for_change = partial(self._store.latest.wait_until, self._has_relevant_change)
            is_checking = any(watch.checks for watch in self._watches.values())
            await (wait_first(for_change, self._has_result.wait) if is_checking else for_change())

        if due_at == NEVER:
            await wait()
            return
        await self._clock.sleep(0)  # let other tasks run, even if work is due already
        with suppress(TimeoutError):
            async with self._clock.timeout(max(0.0, due_at - self._clock.monotonic())):
                await wait()

    def _has_relevant_change(self, snapshot: Snapshot) -> bool:
        """Return True if a watched table changed. Snapshots share unchanged tables by identity."""
        tables = (
            ("deployments", "services", "tasks", "nodes", "volumes") if self._watches else ("deployments",)
        )
        if any(getattr(snapshot, table) is not getattr(self._seen, table) for table in tables):
            return True
        self._seen = snapshot  # exclude irrelevant changes from the next delta
        return False

    def _observe(self, snapshot: Snapshot, changes: Changes | None) -> None:
        """Schedule the deployments that the changes affect. None means that anything may have changed."""
        before, self._seen = self._seen, snapshot
        keys = {*self._watches, *snapshot.deployments} if changes is None else changes.deployments
        for key in keys:
            self._update_watch(snapshot, key)
        if not self._watches:
            return
        stacks = (
            None if changes is None or changes.nodes else _find_affected_stacks(before, snapshot, changes)
        )
        for key, watch in self._watches.items():
            if stacks is None or key in keys or snapshot.deployments[key].stack in stacks:
                watch.due_at = min(watch.due_at, watch.not_before)

    def _update_watch(self, snapshot: Snapshot, key: Id) -> None:
        deployment = snapshot.deployments.get(key)
        is_watched = deployment is not None and (
            _is_unfinished(deployment) or awaits_recovery(snapshot, deployment)
        )
        version = snapshot.revisions[key].version if is_watched else None
        if key in self._watches and self._watches[key].revision_version != version:
            for task in self._watches.pop(key).checks:
                task.cancel()
        if version is not None and key not in self._watches:
            timers = RolloutTimers(last_progress_at=self._clock.monotonic())
            self._watches[key] = _Watch(revision_version=version, timers=timers)

    # -- reconciliation --------------------------------------------------------------------------------------
    async def _reconcile_if_due(self, key: Id, group: asyncio.TaskGroup) -> None:
        # The store may have changed while an earlier deployment was reconciled.
        snapshot = self._store.snapshot
        self._update_watch(snapshot, key)
        watch, now = self._watches.get(key), self._clock.monotonic()
        if watch is None or watch.due_at > now:
            return
        deployment = snapshot.deployments[key]
        watch.due_at = NEVER
        is_successful = deployment.state is DeploymentState.SUCCESSFUL
        if is_successful and deployment.pending_image_cleanup and key not in self._cleaning:
            self._cleaning.add(key)
            group.create_task(self._clean_up(deployment))
        reading = ClockReading(monotonic=now, wall=self._clock.wall())
        services = {*deployment.services.values(), *deployment.probation}
        tasks = sum(1 + len(snapshot.tasks_of(service_id)) for service_id in services)
        if is_under_review(deployment) or (is_successful and deployment.probation):
            step = plan_probation(snapshot, deployment, self._releases, now)
        elif is_successful:
            return
        elif awaits_recovery(snapshot, deployment):
            step = plan_recovery(snapshot, deployment, watch.evidence, reading)
        elif tasks > MAX_TASKS_ON_LOOP:
            step = await asyncio.to_thread(plan_step, snapshot, deployment, watch.timers, reading)
        else:
            step = plan_step(snapshot, deployment, watch.timers, reading)
        if deployment.state is DeploymentState.RUNNING and self._check_traffic is not None:
            step = require_evidence(
                snapshot,
                step,
                watch.evidence,
                timers=watch.timers,
                traffic=self._releases.traffic,
                now=reading,
            )
        while watch.evidence.orders:
            task = group.create_task(self._check(watch, watch.evidence.orders.pop(0)))
            watch.checks.append(task)
            task.add_done_callback(watch.checks.remove)
        watch.not_before = now + max(MIN_PASS_INTERVAL, tasks * PASS_INTERVAL_PER_TASK)
        watch.due_at = step.wake_at
        try:
            await self._commit(snapshot, deployment, step, watch)
        except (StaleSnapshot, Unavailable) as error:
            log.debug("deployment %s: commit failed, will retry: %s", key, error)
            watch.due_at = watch.not_before = self._clock.monotonic() + RETRY_DELAY

    async def _check(self, watch: _Watch, order: Order) -> None:
        assert self._check_traffic is not None
        try:
            async with self._check_slots, self._clock.timeout(2 * VISIT_TIMEOUT):
                result = await self._check_traffic(order.node_id, order.request)
        except (ShoalError, TimeoutError) as error:
            result = CheckResult(error=str(error) or "the node did not report a result")
        order.check.record(result, self._clock.monotonic())
        watch.due_at = min(watch.due_at, watch.not_before)
        self._has_result.set()

    async def _commit(self, snapshot: Snapshot, before: Deployment, step: Step, watch: _Watch) -> None:
        status = step.deployment
        if step.restarts:
            try:
                await self._actions.restart(snapshot, status, step.restarts)
            except StaleSnapshot, Unavailable:
                raise
            except ShoalError as error:
                names = ", ".join(service.spec.name for service in step.restarts)
                status = mark_failed(status, RESTART_FAILED, f"cannot restart {names}: {error}")
            else:
                for service in step.restarts:
                    watch.timers.reset_service(service.spec.name, self._clock.monotonic())
                return
        if before.state is not status.state and status.state is DeploymentState.FAILED:
            log.warning("deployment %s failed: %s", status.id, status.message)
            await self._record_failure(snapshot, status)
            return
        if before.state is not status.state and status.pending_image_cleanup:
            status = replace(status, pending_image_cleanup=uses_node_local_images(snapshot, status.stack))
        if status != before:
            await self._proposer.propose([Put(object=status, base=status.version)])

    async def _record_failure(self, snapshot: Snapshot, status: Deployment) -> None:
        """Store a failure, along with its rollback if one was requested and is possible."""
        rollback = choose_rollback(snapshot, status)
        changes = list_discredited(snapshot, status.stack)
        if rollback.to:
            note = f". {describe_kept_databases(rollback.kept)}" if rollback.kept else ""
            if rollback.later:
                note += f". The rollback keeps the later changes to {join_names(rollback.later)}"
            try:
                await self._actions.roll_back(
                    snapshot, replace(status, message=status.message + note), rollback.to
                )
            except StaleSnapshot, Unavailable:
                raise
            except ShoalError as error:
                status = replace(
                    status, code=ROLLBACK_FAILED, message=f"{status.message}. Rollback failed: {error}"
                )
                changes += mark_commit_rejected(snapshot, status)
            else:
                return
        elif rollback.obstacle and not rollback.is_held:  # the reason for a hold is a field of its own
            status = replace(
                status, message=f"{status.message}. No automatic rollback, because {rollback.obstacle}"
            )
        await self._proposer.propose([Put(object=status, base=status.version), *changes])

    async def _clean_up(self, deployment: Deployment) -> None:
        """Remove old images, then clear the marker. A new leader repeats an interrupted cleanup."""
        try:
            await self._remove_old_images(deployment.stack)
            # A successor takes over the marker.
            while (
                (latest := self._store.snapshot.deployments.get(deployment.id))
                and latest.created_at == deployment.created_at
                and latest.pending_image_cleanup
            ):
                done = Put(object=replace(latest, pending_image_cleanup=False), base=latest.version)
                if not await try_commit([done], self._proposer):
                    await self._clock.sleep(RETRY_DELAY)
        finally:
            self._cleaning.discard(deployment.id)


def _is_unfinished(deployment: Deployment) -> bool:
    if is_under_review(deployment):
        return True
    if deployment.state is DeploymentState.SUCCESSFUL:
        return deployment.pending_image_cleanup or bool(deployment.probation)
    return deployment.state is DeploymentState.RUNNING or bool(deployment.pending_restarts)


def _find_affected_stacks(before: Snapshot, after: Snapshot, changes: Changes) -> set[str]:
    tasks = (after.tasks.get(task_id) or before.tasks.get(task_id) for task_id in changes.tasks)
    volumes = (snapshot.volumes.get(name) for name in changes.volumes for snapshot in (before, after))
    stacks = {volume.delivery.stack for volume in volumes if volume is not None and volume.delivery}
    for service_id in {*changes.services, *(task.service_id for task in tasks if task is not None)}:
        for snapshot in (before, after):
            service = snapshot.services.get(service_id)
            if service is not None and service.hook_run is not None:
                service = snapshot.services.get(service.hook_run.service_id)
            if service is not None:
                stacks.add(service.spec.labels.get(STACK_LABEL, ""))
    return stacks
