"""The `plain-containers` step: moves standalone containers to the new cluster's networks.

The input is `{"Networks": {"<old overlay name or ID>": "<replacement engine network>"}}`. The local daemon
must already have joined the cluster.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import quote

from node_agent.config import Config
from node_agent.host_tools.adoption.inspect_host import TASK_ID_LABEL
from node_agent.host_tools.adoption.old_swarm import Json
from node_agent.host_tools.adoption.secrets_host import resolve_engine_address
from node_agent.host_tools.adoption.swarm_reader import request_engine
from node_agent.host_tools.http_client import container_name
from shoal_common.api.errors import Unavailable
from worker.data_plane.kernel.interfaces import remove_interfaces_by_address


class ContainerAttachment(NamedTuple):
    """A standalone container's attachment to an overlay of the old swarm."""

    container: str
    name: str
    network: str
    address: str


def plain_containers(config: Config, request: Mapping[str, Any]) -> Sequence[str]:
    """Reconnect the standalone containers and return their names.

    Raises Unavailable, listing the containers that failed.
    """
    engine, joined, failures = resolve_engine_address(config, request), [], []
    for attachment in find_attachments(request_engine(engine, "/containers/json?all=1"), request["Networks"]):
        try:
            _move_attachment(config.hosts[0], engine, attachment, request["Networks"][attachment.network])
            joined.append(attachment.name)
        except (Unavailable, OSError) as error:
            failures.append(
                f"cannot connect container {attachment.name} to network {attachment.network}: {error}"
            )
    if failures:
        raise Unavailable("; ".join(failures))
    return joined


def find_attachments(containers: Sequence[Json], overlays: Collection[str]) -> Iterator[ContainerAttachment]:
    """Yield each overlay attachment of each standalone container."""
    for container in containers:
        if TASK_ID_LABEL in (container.get("Labels") or {}):
            continue
        for network, endpoint in (container["NetworkSettings"]["Networks"] or {}).items():
            if network in overlays:
                settings = endpoint.get("IPAMConfig") or {}
                address = settings.get("IPv4Address") or endpoint.get("IPAddress") or ""
                yield ContainerAttachment(container["Id"], container_name(container), network, address)


def _move_attachment(daemon: str, engine: str, attachment: ContainerAttachment, new_network: str) -> None:
    """Move a container from an old overlay to the engine network that replaces it. Idempotent."""
    path = f"/networks/{quote(attachment.network, safe='')}"
    container = request_engine(engine, f"/containers/{attachment.container}/json")
    networks = container["NetworkSettings"]["Networks"]
    if new_network not in networks:
        pid = int(container["State"]["Pid"])
        if pid:  # remove the old interface first, because both use the same subnet
            remove_interfaces_by_address(pid, {attachment.address})
        aliases = networks[attachment.network].get("Aliases") or []  # the container list omits aliases
        settings = {"IPAMConfig": {"IPv4Address": attachment.address}, "Aliases": aliases}
        # Connect through shoald, so that the managers reserve the address.
        connection = {"Container": attachment.container, "EndpointConfig": settings}
        request_engine(daemon, f"{path}/connect", method="POST", json_body=connection)
    # The old network now exists only in the engine's records.
    disconnection = {"Container": attachment.container, "Force": True}
    request_engine(engine, f"{path}/disconnect", method="POST", json_body=disconnection)
