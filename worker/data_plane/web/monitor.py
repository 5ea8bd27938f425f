"""Attributes HAProxy's counters and log lines, which only know ports, to services."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import LOG_ALL, LOG_OFF
from shoal_common.api.network.endpoint import ServiceEndpoint
from worker.data_plane.plan.service_state import NO_SERVICES, ServiceState
from worker.data_plane.plan.shards import diff_maps
from worker.data_plane.web.driver import WebProxy
from worker.data_plane.web.known_paths import KnownPaths
from worker.data_plane.web.metrics import (
    CLASS_FACTOR,
    RequestTotals,
    SiteMetrics,
    count_task_responses,
    summarize_counters,
)
from worker.data_plane.web.request_log import READ_INTERVAL, RequestSampler, drop_own_visits
from worker.interfaces import RequestBatch

_DISK_SAVE_INTERVAL = 60.0


class RequestMonitor:
    """The request metrics and the request log of one node."""

    def __init__(self, proxy: WebProxy, clock: Clock, paths_on_disk: Path | None = None) -> None:
        """`paths_on_disk` is a file for the known paths that survives a reboot, unlike the proxy's."""
        self._proxy = proxy
        self._clock = clock
        self._owners: dict[int, Id] = {}
        self._last_owners: dict[int, Id] = {}
        """Also has the ports that were released."""
        self._verbose = self._muted = frozenset[Id]()
        self._sampler = RequestSampler()
        self._paths, self._has_unsaved_paths = KnownPaths(), False
        for path in filter(None, (paths_on_disk, proxy.known_paths_path)):
            with suppress(OSError):
                self._paths = KnownPaths(path.read_bytes())
        self._paths_on_disk, self._disk_save_at, self._saved_failures = paths_on_disk, 0.0, set[int]()
        self._services = NO_SERVICES
        self._reserve_ports = frozenset[int]()
        self._reserve_totals = RequestTotals()
        """The part of the totals that was counted while a port led to its service's reserve."""
        self._lock = asyncio.Lock()
        """Keeps the readings in order."""
        self._totals = RequestTotals()
        with suppress(OSError, msgspec.DecodeError):
            self._totals = msgspec.msgpack.decode(proxy.totals_path.read_bytes(), type=RequestTotals)

    async def set_services(self, services: Iterable[ServiceEndpoint]) -> None:
        """Record which service owns each port. Call this before the proxy's routes change."""
        sites = {service.service_id: service.web for service in services if service.web}
        owners = {
            port: service_id for service_id, site in sites.items() for port in site.ports.values() if port
        }
        if self._owners and owners != self._owners:
            await self._update_totals()
        for port, service_id in owners.items():
            if self._last_owners.get(port, service_id) != service_id:
                self._sampler.exclude_earlier_requests(service_id, now=self._clock.wall())
        self._owners = owners
        self._last_owners |= owners
        self._paths.retain(sites)
        self._verbose = frozenset(service_id for service_id, site in sites.items() if site.log == LOG_ALL)
        self._muted = frozenset(service_id for service_id, site in sites.items() if site.log == LOG_OFF)

    async def follow_reserves(self, services: ServiceState) -> None:
        """Read the counters whenever a reserve gains or loses a port, because the proxy knows no tasks."""
        if self._services.ports is services.ports:
            return
        changed, removed = diff_maps(self._services.ports, services.ports)
        ports = self._reserve_ports - {
            number for protocol, number in (*changed, *removed) if protocol == "tcp"
        }
        ports |= {
            port.port
            for key in changed
            for port in services.list_ports(key)
            if port.web and port.is_on_reserve
        }
        if ports != self._reserve_ports:
            await self._update_totals()
        self._services, self._reserve_ports = services, ports

    async def fetch_metrics(self) -> dict[Id, SiteMetrics]:
        """Return the metrics of each service that has hostnames."""
        if self._owners:
            await self._update_totals()
        if self._has_unsaved_paths:
            await self._save_paths()
        return {
            service_id: replace(
                summarize_counters(self._totals.by_service.get(service_id, {})),
                failing_paths=self._sampler.get_failing_paths(service_id, now=self._clock.wall()),
                abandoned=self._sampler.abandoned[service_id],
                known_paths=self._paths.get_failures(service_id),
                answered_at=self._paths.answered_at.get(service_id, 0.0),
                reserve_responses=count_task_responses(self._reserve_totals.by_service.get(service_id, {})),
            )
            for service_id in self._owners.values()
        }

    async def _save_paths(self) -> None:
        """Without them, the next daemon could not tell that a site has broken, or that it has recovered."""
        self._has_unsaved_paths, content = False, self._paths.encode()
        _save(self._proxy.known_paths_path, content)
        now, failures = self._clock.monotonic(), self._paths.list_failing()
        if self._paths_on_disk and (now >= self._disk_save_at or failures != self._saved_failures):
            self._disk_save_at, self._saved_failures = now + _DISK_SAVE_INTERVAL, failures
            await asyncio.to_thread(_save, self._paths_on_disk, content)

    async def _update_totals(self) -> None:
        async with self._lock:
            reading = await self._proxy.fetch_counters()
            if reading is None or reading == self._totals.last:
                return
            counts = {
                key: count
                for key, count in reading.counts.items()
                if key % CLASS_FACTOR in self._reserve_ports
            }
            self._reserve_totals = replace(self._reserve_totals, last=self._totals.last).add(
                replace(reading, counts=counts), self._owners
            )
            self._totals = self._totals.add(reading, self._owners)
            # Without them, the next daemon starts from HAProxy's own counters.
            _save(self._proxy.totals_path, msgspec.msgpack.encode(self._totals))

    async def read_requests(self) -> RequestBatch:
        """Wait for the next lines of the request log."""
        await self._clock.sleep(READ_INTERVAL)
        await self._proxy.request_pipe.wait()
        content, has_overflowed = self._proxy.request_pipe.read()
        content = drop_own_visits(content)
        self._paths.observe(content, self._owners)
        self._has_unsaved_paths = True
        batch = self._sampler.sample(
            content, self._owners, verbose=self._verbose, muted=self._muted, at=self._clock.monotonic()
        )
        return replace(batch, has_overflowed=has_overflowed)


def _save(path: Path, content: bytes) -> None:
    """Write a file for the next daemon. The proxy's directory is in memory, so only a disk can block."""
    with suppress(OSError):
        path.touch(mode=0o600)
        path.write_bytes(content)
