"""Deletes network endpoints that dockerd failed to delete, for example on a full disk.

Such an endpoint keeps its interface and its address. Until dockerd restarts, no other container can start
with that address, and the network cannot be removed.
"""

import logging
from collections.abc import Mapping
from typing import Any

from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.responses import EngineApiError
from worker.interfaces import CLUSTER_LABEL

_log = logging.getLogger(__name__)

_UNATTACHED_PREFIX = "ep-"
"""A network lists an endpoint under its container's ID, or else under this prefix and its own ID."""
_REQUEST_TIMEOUT = 10.0
"""In seconds. A hung engine must not block the repair of the data plane for long."""


async def remove_stale_endpoints(client: EngineClient, network: str) -> None:
    """Delete the network's endpoints that belong to a stopped task or to a removed container."""
    for key, name in (await _list_unattached(client, network)).items():
        container = await _inspect(client, f"/containers/{quote_path_segment(name)}/json")
        if container and not _is_stopped_task(container):
            continue
        # An endpoint is also unattached during a start or stop, which the inspect request has waited for.
        if key not in await _list_unattached(client, network):
            continue
        # dockerd deletes an endpoint by name only if no container has that name.
        if container:
            await _rename(client, container["Id"], f"{name}.stale")
        try:
            await client.request_checked(
                "POST",
                f"/networks/{quote_path_segment(network)}/disconnect",
                json={"Container": name, "Force": True},
                timeout=_REQUEST_TIMEOUT,
            )
        finally:
            if container:
                await _rename(client, container["Id"], name)
        _log.warning("removed the endpoint of %s, which the engine left on network %s", name, network)


def _is_stopped_task(container: Mapping[str, Any]) -> bool:
    return not container["State"]["Running"] and CLUSTER_LABEL in (container["Config"].get("Labels") or {})


async def _list_unattached(client: EngineClient, network: str) -> Mapping[str, str]:
    """Return the names of the endpoints that are in no container."""
    endpoints = (await _inspect(client, f"/networks/{quote_path_segment(network)}")).get("Containers") or {}
    return {key: value["Name"] for key, value in endpoints.items() if key.startswith(_UNATTACHED_PREFIX)}


async def _inspect(client: EngineClient, path: str) -> Mapping[str, Any]:
    """Return an object, or an empty mapping if it does not exist."""
    try:
        return dict((await client.request_checked("GET", path, timeout=_REQUEST_TIMEOUT)).json())
    except EngineApiError as error:
        if error.status == 404:
            return {}
        raise


async def _rename(client: EngineClient, container_id: str, name: str) -> None:
    await client.request_checked(
        "POST", f"/containers/{container_id}/rename", query={"name": name}, timeout=_REQUEST_TIMEOUT
    )
