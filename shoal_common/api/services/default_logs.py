"""The cluster's default log driver, for the tasks of services that name none. Pure.

The driver is no part of a service's spec. Changing it therefore restarts nothing, and neither the scheduler
nor a team's restrictions consider it.
"""

from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from shoal_common.api.specs import LogDriver, TaskSpec

DEFAULT_DRIVER_LABEL = "shoal.default-log-driver"
"""Container label: the log options are the cluster's, so the API must mask their credentials."""
LOCAL_LOGS_WARNING = "logs are kept only on this node, because the default log driver failed: "
"""Begins the last part of a task's warning."""
PUBLIC_LOG_OPTIONS = frozenset(
    {"cache-disabled", "compress", "max-buffer-size", "max-file", "max-size", "mode", "tag"}
)
"""Any other option may hold a credential."""
_FILE_DRIVERS = ("", "json-file", "local")
_REMOTE_DEFAULTS = {"mode": "non-blocking", "cache-disabled": "false"}
"""A stalled collector must not block the application, and `service logs` reads the engine's local copy."""


def select_default_driver(default: LogDriver | None, spec: TaskSpec) -> LogDriver | None:
    """Return the default as it applies to a task, or None if it doesn't.

    An attached one-off command is a user's terminal session, which is not shipped.
    """
    own = spec.log_driver or LogDriver()
    if default is None or default == LogDriver() or own.name or START_ON_ATTACH in spec.container.labels:
        return None
    if default.name in _FILE_DRIVERS:  # a service's options without a driver are meant for one of these
        return LogDriver(name=default.name, options={**default.options, **own.options})
    if default.name in ("journald", "none"):
        return default
    return LogDriver(name=default.name, options={**_REMOTE_DEFAULTS, **default.options})
