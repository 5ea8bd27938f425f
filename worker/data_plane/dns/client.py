"""Daemon-side control client that pushes zone changes to the DNS server process."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from shoal_common.aio.helper_process import HelperProcess, HelperUnavailable
from shoal_common.api.ids import Id
from shoal_common.kernel.netns import build_nsenter_prefix
from shoal_common.system.replaced_code import fingerprint_packages
from worker.data_plane.dns.zone_update import PROTOCOL, ListBlocked, ZoneApplied, ZoneUpdate, diff_zones
from worker.data_plane.plan.zone import DNS_SERVER_PORTS, Zone


class DnsServerClient:
    """Manages the DNS server process. Not safe for concurrent use."""

    def __init__(self, *, control: Path, namespace: Path | None, resolv_conf: Path) -> None:
        self._process = HelperProcess(
            name="the DNS server",
            module="worker.data_plane.dns",
            protocol=PROTOCOL,
            control=control,
            prefix=build_nsenter_prefix(namespace),
            arguments=("--resolv-conf", str(resolv_conf)),
            inherited_ports=DNS_SERVER_PORTS,
            build=fingerprint_packages("shoal_common", "worker/data_plane"),
        )
        self._applied_zone: Zone | None = None
        self._bind_errors: Mapping[str, str] = {}
        self.port = DNS_SERVER_PORTS[0]
        """The port that the server last reported listening on at the gateway addresses."""

    async def wait_for_exit(self) -> None:
        """Wait until the process exits. Blocks forever if none is running."""
        await self._process.wait_for_exit()

    async def update(self, zone: Zone) -> Mapping[str, str]:
        """Apply the zone, and return an error message for each gateway address that could not be bound.

        Raises HelperUnavailable, in which case the next update starts a new server.
        """
        return await self._process.call_with_retry(lambda: self._update(zone))

    async def _update(self, zone: Zone) -> Mapping[str, str]:
        """Send the zone's changes, or the full zone if the process has restarted. Return the bind errors."""
        if await self._process.connect():
            self._applied_zone = None
        change = diff_zones(self._applied_zone, zone)
        if self._bind_errors and change is None:
            change = ZoneUpdate()  # an empty update retries the failed binds
        if change is not None:
            response = await self._process.exchange(msgspec.msgpack.encode(change))
            applied = msgspec.msgpack.decode(response, type=ZoneApplied)
            self._bind_errors, self.port = applied.errors, applied.port or self.port
            self._applied_zone = zone
        return self._bind_errors

    async def list_blocked(self, task_id: Id) -> list[str]:
        """Return the names that a task's egress list has refused, or none if the server is unavailable."""

        async def request() -> list[str]:
            if await self._process.connect():
                self._applied_zone = None
            response = await self._process.exchange(msgspec.msgpack.encode(ListBlocked(task_id=task_id)))
            return msgspec.msgpack.decode(response, type=list[str])

        try:
            return await self._process.call_with_retry(request)
        except HelperUnavailable:
            return []

    async def stop(self) -> None:
        """Stop the process if it is running."""
        await self._process.stop()
        self._applied_zone = None

    async def close(self) -> None:
        """Disconnect from the process, which keeps serving queries."""
        await self._process.close()
        self._applied_zone = None
