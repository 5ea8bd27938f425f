"""Daemon-side driver for the userspace load balancer process."""

import asyncio
from pathlib import Path

import msgspec

from shoal_common.aio.helper_process import HelperProcess, HelperUnavailable
from shoal_common.kernel.netns import build_nsenter_prefix
from worker.data_plane.userspace.plan import PROTOCOL, BalancerPlan, BalancerReport

SOCKET = "balance.sock"


class BalancerDriver:
    """Controls the load balancer process. Starts it on demand, or adopts one from a previous daemon."""

    def __init__(self, *, control: Path, namespace: Path | None) -> None:
        self._control = control
        self._process = HelperProcess(
            name="the userspace load balancer",
            module="worker.data_plane.userspace",
            protocol=PROTOCOL,
            control=control,
            prefix=build_nsenter_prefix(namespace),
        )
        self._applied_plan: BalancerPlan | None = None
        self._lock = asyncio.Lock()
        self.report = BalancerReport()
        """The most recent report from the process."""

    async def apply(self, plan: BalancerPlan, *, recheck: bool) -> None:
        """Send the plan and wait until it has taken effect. Raises HelperUnavailable."""
        async with self._lock:
            await self._apply(plan, recheck=recheck)

    async def wait_for_pending_connects(self) -> None:
        """Wait until pending connections to tasks are established. Raises HelperUnavailable.

        Resends the current plan, because the process waits for those connections before it responds.
        """
        async with self._lock:
            if self._applied_plan is not None:
                await self._apply(self._applied_plan, recheck=True)

    async def _apply(self, plan: BalancerPlan, *, recheck: bool) -> None:
        """Send the plan if it changed, the process restarted or `recheck` is set."""

        async def send_plan() -> None:
            if await self._process.connect() or recheck or plan != self._applied_plan:
                response = await self._process.exchange(msgspec.msgpack.encode(plan))
                self.report, self._applied_plan = msgspec.msgpack.decode(response, type=BalancerReport), plan

        try:
            await self._process.call_with_retry(send_plan)
        except HelperUnavailable:
            self._applied_plan = None
            raise

    async def wait_for_exit(self) -> None:
        await self._process.wait_for_exit()

    async def stop(self) -> None:
        """Stop the process."""
        self._applied_plan = None
        if self._control.exists():
            await self._process.stop()

    async def close(self) -> None:
        """Disconnect from the process and leave it running."""
        await self._process.close()


async def stop_leftover_balancer(runtime_dir: Path) -> None:
    """Stop a userspace load balancer left by a previous daemon, to free the published ports."""
    await BalancerDriver(control=runtime_dir / SOCKET, namespace=None).stop()
