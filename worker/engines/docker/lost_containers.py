"""Detects and stops running containers that dockerd failed to restore, for example on a full disk.

dockerd still reports such a container as running. But it no longer reads the container's output, runs its
health check, or delivers signals other than SIGKILL, and `exec` and `pause` fail.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from worker.engines.docker.client import EngineClient
from worker.engines.processes import find_container_process, send_signal, wait_for_exit
from worker.engines.signals import parse_stop_signal
from worker.interfaces import Process

_LOST_MESSAGE = b"has no containerd Task set"
_PROBE_TIMEOUT = 2.0
"""In seconds. dockerd rejects the probe of a lost container at once, but runs `ps` for any other."""


class LostContainers:
    """Probes each running container once per dockerd process, unless that process started it."""

    def __init__(self, client: EngineClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._controlled: set[str] = set()
        self._lost: dict[str, tuple[Process | None, str]] = {}
        """The process and the default stop signal, by container ID."""

    def reset(self) -> None:
        """Probe every container again, because dockerd may have restarted."""
        self._controlled.clear()

    def record_start(self, container_id: str) -> None:
        self._controlled.add(container_id)

    def forget(self, container_id: str) -> None:
        self._controlled.discard(container_id)
        self._lost.pop(container_id, None)

    async def is_lost(self, details: Mapping[str, Any]) -> bool:
        """Return True if dockerd has no control over the running container with this inspect response."""
        container_id = details["Id"]
        if container_id in self._controlled:
            return False
        with suppress(TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT):
                reply = await self._client.request("GET", f"/containers/{container_id}/top")
            if not reply.ok and _LOST_MESSAGE in reply.body:
                process = find_container_process(details["State"]["Pid"], container_id)
                self._lost[container_id] = process, details["Config"].get("StopSignal") or ""
                return True
        self._lost.pop(container_id, None)
        self._controlled.add(container_id)
        return False

    async def stop_gracefully(self, container_id: str, *, grace: float, signal: str) -> bool:
        """Send the stop signal to a lost container, and wait up to `grace` seconds for it to exit.

        Returns False if the container is not lost, or if this process cannot signal it.
        """
        process, default_signal = self._lost.get(container_id, (None, ""))
        if process is None:
            return False
        try:
            send_signal(process, parse_stop_signal(signal, default_signal))
        except OSError:
            return False
        await wait_first(lambda: wait_for_exit(process, self._clock), lambda: self._clock.sleep(grace))
        return True
