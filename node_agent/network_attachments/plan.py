"""The rules by which network attachments follow their containers."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from shoal_common.api.contracts import AttachResponse
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import NetworkAttachment, OverlayNetwork
from shoal_common.kernel.netns import get_netns_path, read_netns_inode
from worker.data_plane.plan.attachment_records import ContainerRecord, EndpointRecord
from worker.data_plane.plan.node_state import EngineDnsMode, LocalTask, NodeNetworkState
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.interfaces import AttachedContainer

_REQUESTED_SETTINGS = ("Aliases", "DriverOpts", "GwPriority", "Links")
"""With `IPAMConfig`, the endpoint settings that a user chooses. The others describe a past connection."""


def build_endpoint_settings(settings: Mapping[str, Any], attached: AttachResponse) -> dict[str, Any]:
    """Return the engine's settings for an attachment. `settings` may come from an inspect response."""
    address = attached.attachment.address
    ipam = {**(settings.get("IPAMConfig") or {}), "IPv4Address": address}
    if ipv6_address := derive_ipv6(attached.network.ipv6_subnet, address):
        ipam["IPv6Address"] = ipv6_address
    return {**{key: settings[key] for key in _REQUESTED_SETTINGS if key in settings}, "IPAMConfig": ipam}


def get_local_attachments(state: NodeNetworkState, node_id: Id) -> dict[Id, LocalTask]:
    """Return this node's attachments, keyed by ID."""
    attachments = {}
    for network in state.view.networks.values():
        for attachment in network.attachments:
            if attachment.node_id == node_id:
                attachments[attachment.id] = LocalTask(
                    task_id=attachment.id,
                    service_id="",
                    container_name=attachment.name,
                    addresses={network.network_id: attachment.address},
                    is_attachment=True,
                )
    # Prefer the data plane's entries, which are more complete.
    return attachments | {task_id: task for task_id, task in state.tasks.items() if task.is_attachment}


def list_aliases(container: AttachedContainer, settings: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the DNS names that a container has on one endpoint, besides its own name."""
    names = (*(settings.get("Aliases") or ()), container.hostname, container.container_id[:12])
    return tuple(name for name in dict.fromkeys(names) if name not in ("", container.name))


def describe_attachment(
    known: NetworkAttachment, network_id: Id, container: AttachedContainer
) -> NetworkAttachment:
    """Return the attachment with its container's current names and state."""
    settings = container.endpoints.get(engine_network_name_for(network_id), {})
    return replace(
        known,
        name=container.name,
        aliases=list_aliases(container, settings),
        stopped=not container.pid if known.stopped else container.stopped,
    )


def find_attachments(
    attachments: Mapping[Id, LocalTask], container: AttachedContainer
) -> dict[Id, LocalTask]:
    """Return a container's attachments by network ID."""
    return {_primary_address(task)[0]: task for task in attachments.values() if _belongs_to(task, container)}


def update_record(
    record: ContainerRecord,
    container: AttachedContainer,
    attachments: Mapping[Id, LocalTask],
    networks: Mapping[Id, OverlayNetwork],
    is_static: Mapping[Id, bool | None],
) -> ContainerRecord:
    """Return a container's record as of now.

    `attachments` are its own, by network ID. `is_static` describes new attachments, by their IDs.
    """
    endpoints = record.released
    for key in sorted({*record.endpoints, *(key for key in networks if networks[key].attachable)}):
        address = container.addresses.get(engine_network_name_for(key))
        if address is None:
            continue
        endpoint = record.endpoints.get(key) or EndpointRecord(
            network_name=networks[key].name, address=address
        )
        if key in attachments and attachments[key].task_id in is_static:
            endpoint = replace(endpoint, is_static=is_static[attachments[key].task_id])
        endpoints[key] = replace(endpoint, address=address, is_released=False, settings={})
    upstreams = record.upstreams
    if upstreams is None and any(
        container.nameservers == (network.gateway,) for network in networks.values()
    ):
        upstreams = next((task.upstreams for task in attachments.values() if task.upstreams), ())
    return ContainerRecord(endpoints=endpoints, upstreams=upstreams)


def match_containers(
    attachments: Mapping[Id, LocalTask], containers: Sequence[AttachedContainer], gateways: Mapping[Id, str]
) -> dict[Id, LocalTask]:
    """Return the attachments that have a container, updated with its details.

    `gateways` maps each network to its DNS server address. A container on multiple networks has a single rule
    table, so its first attachment carries all of its addresses.
    """
    existing: dict[Id, LocalTask] = {}
    # The engine lets a stopped container have the address of a running one, which must get the rules.
    for container in sorted(containers, key=lambda container: container.pid):
        matching = [task for _, task in sorted(attachments.items()) if _belongs_to(task, container)]
        addresses = dict(map(_primary_address, matching))
        container_gateways = {gateways.get(network_id, "") for network_id in addresses}
        dns_order = choose_engine_dns_order(container, container_gateways, gateways.values())
        upstreams = next((task.upstreams for task in matching if task.upstreams), ())
        for index, task in enumerate(matching):
            is_first = index == 0
            pid = container.pid if is_first else 0
            existing[task.task_id] = replace(
                task,
                addresses=addresses if is_first else dict([_primary_address(task)]),
                pid=pid,
                namespace=read_netns_inode(get_netns_path(pid)) if pid else 0,
                engine_dns_mode=dns_order,
                upstreams=upstreams,
            )
    return existing


def _belongs_to(attachment: LocalTask, container: AttachedContainer) -> bool:
    """Return True if the container has the attachment's address."""
    network_id, address = _primary_address(attachment)
    return container.addresses.get(engine_network_name_for(network_id)) == address


def choose_engine_dns_order(
    container: AttachedContainer, container_gateways: Collection[str], all_gateways: Collection[str]
) -> EngineDnsMode:
    """Decide whether the engine's DNS server is queried first, last or never for a container."""
    if not set(container.nameservers).isdisjoint(container_gateways):
        return EngineDnsMode.FIRST
    # If the container left its original network, its resolver points at a gateway that no longer responds.
    if set(container.nameservers).isdisjoint(all_gateways):
        return EngineDnsMode.LAST
    return EngineDnsMode.DISABLED


def _primary_address(attachment: LocalTask) -> tuple[Id, str]:
    """Return the attachment's own (network ID, address).

    Any further entries were merged from the container's other attachments.
    """
    return next(iter(attachment.addresses.items()))
