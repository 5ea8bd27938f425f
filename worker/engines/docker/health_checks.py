"""Health check scheduler for Podman on hosts without systemd.

Podman normally runs health checks from systemd timers.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from shoal_common.aio.clock import Clock
from worker.engines.docker.client import EngineClient
from worker.engines.docker.versions import LIBPOD_PREFIX
from worker.interfaces import EngineUnavailable

SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
"""Exists if the host runs systemd."""
HEALTH_RESULT_DELAY = 0.2
"""Maximum seconds between Podman's health event and the result being stored."""
_DEFAULT_INTERVAL = 30.0
"""Docker's default health check interval, in seconds."""
_NOT_RUNNING_STATUSES = (404, 409)
"""HTTP statuses for a removed or stopped container."""


class PodmanHealthChecker:
    """Triggers each monitored container's health check while `run` is active."""

    def __init__(self, client: EngineClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._monitored: set[str] = set()
        self._group: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Run until canceled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            await asyncio.Event().wait()

    def monitor(self, details: Mapping[str, Any]) -> None:
        """Start checking a container, given its inspect response, if it is running and has a health check."""
        state, container_id = details.get("State") or {}, str(details["Id"])
        if (
            self._group is None
            or not state.get("Running")
            or not (state.get("Health") or {}).get("Status")
            or container_id in self._monitored
        ):
            return
        self._monitored.add(container_id)
        check = (details.get("Config") or {}).get("Healthcheck") or {}
        self._group.create_task(
            self._check_periodically(container_id, check.get("Interval", 0) / 1e9 or _DEFAULT_INTERVAL)
        )

    async def _check_periodically(self, container_id: str, interval: float) -> None:
        """Trigger the health check every `interval` seconds until the container exits."""
        status = 0
        while status not in _NOT_RUNNING_STATUSES:
            await self._clock.sleep(interval)
            try:
                # This libpod endpoint runs the check. The Docker API has no equivalent.
                status = (
                    await self._client.request(
                        "GET", f"{LIBPOD_PREFIX}/containers/{container_id}/healthcheck"
                    )
                ).status
            except EngineUnavailable:
                continue  # the container may still be running
        self._monitored.discard(container_id)
