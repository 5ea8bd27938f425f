"""Sidecars: services whose tasks run alongside those of a main service.

Each sidecar task is paired with the main task in the same slot. It runs on the same node and shares
namespaces with the main task's container, for example the network of a VPN client.
"""

from collections.abc import Mapping
from typing import NamedTuple

from shoal_common.api.services.replicas import DEBUG_OF, RUN_OF
from shoal_common.api.specs import ServiceSpec

NETWORK, PID, IPC = "network", "pid", "ipc"
SHAREABLE_NAMESPACES = (NETWORK, PID, IPC)


class MainService(NamedTuple):
    """A parsed `Extensions.companion_of`."""

    name: str
    """Name of the main service, which need not exist yet."""
    namespaces: tuple[str, ...] = (NETWORK,)
    """Namespaces of the main container that the sidecar joins."""


def parse_main_service(text: str) -> MainService:
    """Parse `SERVICE` or `SERVICE:NAMESPACE,...`. The value was already validated during admission."""
    name, has_namespaces, namespaces = text.partition(":")
    if has_namespaces:
        return MainService(name, tuple(namespaces.split(",")))
    return MainService(name)


def is_one_off(spec: ServiceSpec) -> bool:
    """Return True for the job of a one-off container, the only kind of job that can be a sidecar.

    It joins the first replica of its main service, or the task that it debugs. It has no effect on that
    service's placement or updates.
    """
    return RUN_OF in spec.labels and spec.mode.replicated_job is not None


def get_debugged_task_id(labels: Mapping[str, str]) -> str:
    """Return the task that a job from `exec --image` joins, given its service labels, or ""."""
    return labels.get(DEBUG_OF, "") if RUN_OF in labels else ""
