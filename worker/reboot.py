"""Carries out the leader's orders to reboot this host.

The leader repeats an order until the boot ID changes. An order for another boot is ignored, so a late or
repeated one never causes a second reboot.
"""

import logging
from collections.abc import Awaitable, Callable

from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import RebootOrder
from shoal_common.api.reports import RebootFailure

log = logging.getLogger(__name__)


class RebootHandler:
    def __init__(
        self,
        *,
        boot_id: str,
        reboot: Callable[[], Awaitable[str]],
        report_failure: Callable[[RebootFailure], None],
    ) -> None:
        """`reboot` starts the reboot, and returns an error message or an empty string."""
        self._boot_id = boot_id
        self._reboot = reboot
        self._report_failure = report_failure
        self._order_id = WatchedValue("")

    def submit(self, order: RebootOrder) -> None:
        if order.boot_id == self._boot_id and order.id != self._order_id.value:
            self._order_id.set(order.id)

    async def run(self) -> None:
        async for order_id in self._order_id.values():
            if not order_id:
                continue
            log.info("rebooting the host, as requested by an administrator")
            if error := await self._reboot():
                log.error("cannot reboot the host: %s", error)
                self._report_failure(RebootFailure(order_id=order_id, message=error))
