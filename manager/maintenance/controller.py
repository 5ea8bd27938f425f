"""The leader's loop for rolling maintenance. It sleeps unless an operation has work to do.

All progress is in the store. Only the timer of the current step is local, so a new leader restarts it.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from manager.data.volumes import format_node_name
from manager.loops.commit import try_commit
from manager.maintenance.reboot import plan_reboot
from manager.maintenance.rolling import LeaderView, store_operation
from manager.maintenance.upgrade import plan_upgrade
from manager.queries.nodes.maintenance import get_maintenance
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.api.assignment import MaintenanceOrder
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.operations.maintenance import Maintenance, MaintenanceState
from shoal_common.api.specs import SECOND

log = logging.getLogger(__name__)

PASS_INTERVAL = 0.5
"""Seconds between passes. Heartbeats and Raft progress have no change notification."""


def _get_active_operation(snapshot: Snapshot) -> Maintenance | None:
    """A halted operation still looks after its current node."""
    operation = get_maintenance(snapshot)
    if operation is None or operation.state is not MaintenanceState.HALTED:
        return operation
    has_current = operation.upgrade.current if operation.upgrade else operation.reboot.current
    return operation if has_current else None


def _get_upgrading_node(operation: Maintenance) -> Id:
    return operation.upgrade.current if operation.upgrade else ""


class MaintenanceController:
    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        clock: Clock,
        *,
        get_view: Callable[[], LeaderView],
        transfer_leadership: Callable[[], Awaitable[object]],
        send_order: Callable[[Id, MaintenanceOrder], None],
    ) -> None:
        self.stall_detector = StallDetector("maintenance controller")
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._get_view = get_view
        self._transfer_leadership = transfer_leadership
        self._send_order = send_order

    async def run(self) -> None:
        step, started_at = None, 0.0
        while True:
            snapshot, now = self._store.snapshot, self._clock.monotonic()
            has_moved_on = False
            with self.stall_detector.track_pass():
                if (operation := _get_active_operation(snapshot)) is not None:
                    if step != (operation.id, operation.step):
                        step, started_at = (operation.id, operation.step), now
                    has_moved_on = await self._reconcile(snapshot, operation, elapsed=now - started_at)
            del snapshot  # the wait can last for months, and would keep this version of the store in memory
            if not has_moved_on:
                await self._clock.sleep(PASS_INTERVAL)
            await self._store.latest.wait_until(lambda snapshot: _get_active_operation(snapshot) is not None)

    async def _reconcile(self, snapshot: Snapshot, operation: Maintenance, *, elapsed: float) -> bool:
        """Return True if an upgrade has finished or selected a node, so that more work is due."""
        view, is_overdue = self._get_view(), elapsed * SECOND > operation.timeout
        if operation.upgrade is None:
            plan = plan_reboot(snapshot, operation, view, is_overdue=is_overdue)
        else:
            plan = plan_upgrade(snapshot, operation, operation.upgrade, view, is_overdue=is_overdue)
        after = plan.operation
        # Send first, so that nothing changes between the checks and the order.
        for node_id, order in plan.orders.items():
            self._send_order(node_id, order)
        if not await try_commit((*store_operation(snapshot, after), *plan.changes), self._proposer):
            return False
        if after.has_ended:
            log.info("%s %s", after.noun, after.state)
        elif (after.state, after.node_id, after.message) != (
            operation.state,
            operation.node_id,
            operation.message,
        ):
            log.info(
                "%s of node %s %s: %s",
                after.noun,
                format_node_name(snapshot, after.node_id),
                after.state,
                after.message,
            )
        if plan.transfer_leadership:
            with suppress(Unavailable):
                await self._transfer_leadership()
        return _get_upgrading_node(after) != _get_upgrading_node(operation)
