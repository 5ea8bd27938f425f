"""Applies the cluster's default log driver, and describes the fallback to local logs.

A task must start even if the collector is down, or its engine lacks the driver. The runner then creates the
container as if there were no default, and records that in the task's warning.
"""

import asyncio
from contextlib import suppress
from urllib.parse import urlsplit

from msgspec.structs import replace

from shoal_common.api.services.default_logs import (
    DEFAULT_DRIVER_LABEL,
    LOCAL_LOGS_WARNING,
    PUBLIC_LOG_OPTIONS,
)
from shoal_common.api.specs import LogDriver
from worker.interfaces import ContainerPlan

CONNECT_TIMEOUT = 3.0
_PORTS = {"syslog": 514, "fluentd": 24224, "gelf": 12201}
"""The drivers that connect as a container starts."""
_MIN_CREDENTIAL_LENGTH = 6


def with_default_driver(plan: ContainerPlan, driver: LogDriver | None) -> ContainerPlan:
    if driver is None:
        return plan
    return replace(plan, log_driver=driver, labels={**plan.labels, DEFAULT_DRIVER_LABEL: driver.name})


def add_fallback_warning(warning: str, driver: LogDriver, error: str) -> str:
    """Extend a task's warning. Team members can read it, and the engine's error may repeat an option."""
    for name, value in sorted(driver.options.items(), key=lambda option: -len(option[1])):
        if name not in PUBLIC_LOG_OPTIONS and len(value) >= _MIN_CREDENTIAL_LENGTH:
            error = error.replace(value, f"<{name}>")
    return "; ".join(filter(None, (warning, LOCAL_LOGS_WARNING + error)))


def keep_fallback_warning(warning: str, previous: str) -> str:
    """Return a new warning, followed by the part of the previous one that records the fallback."""
    _, marker, error = previous.partition(LOCAL_LOGS_WARNING)
    return "; ".join(filter(None, (warning, marker + error)))


async def is_collector_silent(driver: LogDriver) -> bool:
    """Return True if a TCP collector doesn't answer. The engine would wait two minutes for it."""
    address = driver.options.get(f"{driver.name}-address", "")
    if driver.name not in _PORTS or driver.options.get("fluentd-async") == "true":
        return False
    # Any other failure is quick, and the engine's to judge: it may be on another network than the daemon.
    with suppress(OSError, ValueError):
        url = urlsplit(address if "://" in address else f"tcp://{address}")
        if url.scheme in ("tcp", "tcp+tls", "tls") and url.hostname:
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT):
                    _, writer = await asyncio.open_connection(url.hostname, url.port or _PORTS[driver.name])
            except TimeoutError:
                return True
            writer.close()
    return False
