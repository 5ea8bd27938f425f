"""Checks the host firewall on a thread of its own, so that other programs' rules delay no reconcile pass.

A pass requests a check and continues with the previous report. Requests that arrive during a check are
coalesced into one.
"""

import asyncio
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from worker.data_plane.kernel.change_monitor import FirewallWatch
from worker.data_plane.kernel.host_firewall import HostFirewall, HostFirewallReport
from worker.data_plane.kernel.nft import CommandRuleset, open_ruleset
from worker.data_plane.plan.host_firewall import HostTraffic

MAX_WAIT = 5.0
"""Seconds after which a caller continues without the result of a check."""


class FirewallChecker:
    """Keeps Shoal's rules in the host's IPv4 and IPv6 firewalls, and holds the latest report."""

    def __init__(self, namespace: Path | None, clock: Clock) -> None:
        self._namespace = namespace
        self._clock = clock
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="firewall")
        self._resources = ExitStack()
        self._firewalls: dict[str, HostFirewall] = {}
        self._traffic: Sequence[HostTraffic] = ()
        self._is_queued = False
        self._check: asyncio.Future[HostFirewallReport] | None = None
        self._setup: asyncio.Future[HostFirewallReport] | None = None
        """The first check that covers all current bridges."""
        self.report = HostFirewallReport()
        self.had_engine_table = False
        """True if Docker's nftables table has existed, perhaps only between two checks."""
        self.own_port_id = 0
        """The netlink socket that changes the elements of Shoal's own table."""
        self._changed = asyncio.Event()
        """Set while there is a report that `take_report` has not returned."""

    def request(self, traffic: Sequence[HostTraffic], *, recheck: bool) -> None:
        """Start a check if one is due. `traffic` has an entry for IPv4, and may have one for IPv6."""
        if not traffic or (traffic == self._traffic and not recheck):
            return
        has_new_bridge = not self._traffic or not set(traffic[0].bridges) <= set(self._traffic[0].bridges)
        self._traffic = traffic
        if not self._is_queued:
            self._is_queued = True
            self._check = asyncio.get_running_loop().run_in_executor(self._thread, self._run_check)
            self._check.add_done_callback(self._publish)
        if has_new_bridge:
            self._setup = self._check

    def take_report(self) -> HostFirewallReport:
        self._changed.clear()
        return self.report

    async def wait_for_report(self) -> None:
        """Wait for a new report. Each one wakes the caller once, even if its pass then fails."""
        await self._changed.wait()
        self._changed.clear()

    async def wait(self, *, setup_only: bool) -> None:
        """Wait for the last requested check, or only until new bridges have their rules."""
        check = self._setup if setup_only else self._check
        if check is not None:
            await asyncio.wait([check], timeout=MAX_WAIT)

    async def stop(self) -> None:
        """Return once no check can add a rule anymore."""
        self._traffic = ()
        await asyncio.get_running_loop().run_in_executor(self._thread, self._release)

    async def close(self) -> None:
        await self.stop()
        self._thread.shutdown()

    def _release(self) -> None:
        self._firewalls.clear()
        self._resources.close()

    def _publish(self, check: asyncio.Future[HostFirewallReport]) -> None:
        try:
            report = check.result()
        except OSError as error:
            report = replace(self.report, problems=(f"cannot check the host firewall: {error}",))
        if report != self.report:
            self.report = report
            self._changed.set()

    def _run_check(self) -> HostFirewallReport:
        self._is_queued = False  # First, so that a later request either is read below or queues a check.
        reports = [self._check_family(traffic) for traffic in self._traffic] or [self.report]
        # The IPv4 rules also decide which ports are closed to IPv6 clients.
        return replace(
            reports[0],
            problems=tuple(problem for report in reports for problem in report.problems),
            firewalled=any(report.firewalled for report in reports),
        )

    def _check_family(self, traffic: HostTraffic) -> HostFirewallReport:
        ip = "ip6" if traffic.ipv6 else "ip"
        if ip not in self._firewalls:
            watch = FirewallWatch(self._namespace, self._clock, ip=ip, own_port_id=self.own_port_id)
            self._resources.callback(watch.close)
            self._firewalls[ip] = HostFirewall(self._namespace, ip=ip, watch=watch)
        self._firewalls["ip"].had_engine_rules |= self.had_engine_table
        # Avoid libnftables, which has global state and is in use on the data plane's thread.
        open_nft = CommandRuleset if shutil.which("nft") else open_ruleset
        with closing(open_nft(self._namespace)) as nft:
            return self._firewalls[ip].apply(traffic, nft)
