"""Daemon-side drivers for the userspace proxy process, which is a load balancer or an IPv6 relay."""

import asyncio
from pathlib import Path

import msgspec

from shoal_common.aio.helper_process import HelperProcess, HelperUnavailable
from shoal_common.kernel.netns import build_nsenter_prefix
from worker.data_plane.userspace.ipv6_relay import RELAY_PROTOCOL, Ipv6Relay, Listeners, RelayPlan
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


class Ipv6RelayDriver:
    """Runs the IPv6 relay in the proxy process, so that its connections outlive the daemon.

    A host without an IPv6 address has no IPv6 visitors, and saves the process: the daemon serves `::1`. The
    process uses the load balancer's control socket, so a daemon of any version can stop it to free the ports.
    """

    def __init__(self, runtime: Path, namespace: Path | None) -> None:
        self._control = runtime / SOCKET
        self._process = HelperProcess(
            name="the IPv6 relay",
            module="worker.data_plane.userspace",
            protocol=RELAY_PROTOCOL,
            control=self._control,
            prefix=build_nsenter_prefix(namespace),
            arguments=("--ipv6-relay",),
        )
        self._local = Ipv6Relay(namespace)
        self._uses_process = False
        self._applied_plan: RelayPlan | None = None
        self.listeners: Listeners = {}
        self.problem = ""

    async def open(self) -> None:
        """Adopt the previous daemon's relay, or stop its load balancer."""
        self._uses_process = self._control.exists() and await self._process.adopt()
        await self.apply(RelayPlan(), has_address=False, recheck=True)

    async def run(self) -> None:
        await self._local.run()

    async def apply(self, plan: RelayPlan, *, has_address: bool, recheck: bool) -> None:
        """`has_address` is True if other hosts can reach this one over IPv6."""
        if has_address and plan.ports and not self._uses_process:
            self._uses_process = recheck = True
        if plan == self._applied_plan and not recheck:
            return
        self._applied_plan, self.problem = None, ""

        async def send_plan() -> Listeners:
            await self._process.connect()
            self._local.apply(RelayPlan(ports=frozenset()))
            response = await self._process.exchange(msgspec.msgpack.encode(plan))
            return msgspec.msgpack.decode(response, type=dict[int, int])

        if not self._uses_process:
            self.listeners = self._local.apply(plan)
        else:
            try:
                self.listeners = await self._process.call_with_retry(send_plan)
            except HelperUnavailable as error:
                self.problem = f"IPv6 connections to published ports may fail, because {error}"
                # A process that is only slow still has its ports.
                self.listeners = {**self.listeners, **self._local.apply(plan)}
        self._applied_plan = plan

    async def wait_for_exit(self) -> None:
        await self._process.wait_for_exit()

    async def stop(self) -> None:
        """Release all ports."""
        if self._control.exists():
            await self._process.stop()
        self._control.with_suffix(".log").unlink(missing_ok=True)
        await self.close()

    async def close(self) -> None:
        """Release the daemon's ports, and leave the process running."""
        self.listeners = self._local.apply(RelayPlan(ports=frozenset()))
        self._uses_process, self._applied_plan = False, None
        await self._process.close()
