"""Default size limit for task logs on dockerd.

dockerd's default log driver, json-file, is unbounded. The API does not expose the daemon's log options, but
new containers inherit them. A probe container, which never starts, therefore reveals whether the
administrator has configured a limit or another driver.
"""

import asyncio

from shoal_common.api.specs import LogDriver
from worker.engines.docker.client import EngineClient

DEFAULT_LOG_DRIVER = LogDriver(name="json-file", options={"max-size": "20m", "max-file": "5"})
"""Matches the retention of Docker's `local` driver, which is also the default on containerd nodes."""
_PROBE_CONTAINER = "shoal-log-probe"


class LogDriverSelector:
    """Selects the log driver for tasks that specify none."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._lock = asyncio.Lock()
        self._is_unlimited: bool | None = None

    def reset(self) -> None:
        """Discard the probe result, because the engine may have restarted with different settings."""
        self._is_unlimited = None

    async def select_driver(self, requested: LogDriver | None, image: str) -> LogDriver | None:
        """Return the log driver for a new container. `image` is used for the probe container."""
        if requested is not None and (requested.name or "max-size" in requested.options):
            return requested
        async with self._lock:
            if self._is_unlimited is None:
                self._is_unlimited = await self._probe(image)
        if not self._is_unlimited:
            return requested
        return LogDriver(
            name=DEFAULT_LOG_DRIVER.name,
            options={**DEFAULT_LOG_DRIVER.options, **(requested or DEFAULT_LOG_DRIVER).options},
        )

    async def _probe(self, image: str) -> bool | None:
        """Return True if the engine's default logging is unbounded, or None if the probe fails."""
        path = f"/containers/{_PROBE_CONTAINER}"
        body = {"Image": image, "Cmd": ["true"], "HostConfig": {"NetworkMode": "none"}}
        created = await self._client.request(
            "POST", "/containers/create", query=f"name={_PROBE_CONTAINER}", json=body
        )
        if created.status == 409:  # left behind by a daemon that was killed
            await self._client.request("DELETE", path, query="force=1&v=1")
            created = await self._client.request(
                "POST", "/containers/create", query=f"name={_PROBE_CONTAINER}", json=body
            )
        if not created.ok:
            return None
        inspected = await self._client.request("GET", f"{path}/json")
        await self._client.request("DELETE", path, query="force=1&v=1")
        if not inspected.ok:
            return None
        config = (inspected.json().get("HostConfig") or {}).get("LogConfig") or {}
        return config.get("Type") == DEFAULT_LOG_DRIVER.name and "max-size" not in (
            config.get("Config") or {}
        )
