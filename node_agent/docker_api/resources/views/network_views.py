"""The JSON views of overlay networks that workers serve too. Pure.

As in Docker, a worker shows the networks that its own containers use. It knows them from its data plane.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from node_agent.docker_api.http.messages import Json
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.network.lan import is_lan
from shoal_common.api.specs import IPAM, NetworkSpec
from shoal_common.text.timestamps import format_rfc3339
from worker.data_plane.plan.node_state import EndpointView, NodeNetworkState
from worker.engines.docker.versions import ApiVersion
lazy from shoal_common.api.objects import Network


class WorkerNetwork(NamedTuple):
    """The fields of a stored `Network` that a worker knows."""

    id: Id
    spec: NetworkSpec
    created_at: int
    subnet: str
    gateway: str
    ipv6_subnet: str
    ipv6_gateway: str
    vni: int
    pending_delete: bool = False


def iter_worker_networks(state: NodeNetworkState) -> Iterator[WorkerNetwork]:
    for network in state.networks.values():
        yield WorkerNetwork(
            id=network.network_id,
            spec=_get_spec(network),
            created_at=network.created_at,
            subnet=network.subnet,
            gateway=network.gateway,
            ipv6_subnet=network.ipv6_subnet,
            ipv6_gateway=network.ipv6_gateway,
            vni=network.vni,
        )


def _get_spec(network: OverlayNetwork) -> NetworkSpec:
    return network.spec or NetworkSpec(
        name=network.name, internal=network.internal, attachable=network.attachable, options=network.options
    )


def find_worker_network(state: NodeNetworkState, reference: str) -> WorkerNetwork | None:
    """Return the network with this name, ID or unique ID prefix."""
    networks = list(iter_worker_networks(state))
    matches = [network for network in networks if network.spec.name == reference]
    matches = matches or [network for network in networks if network.id.startswith(reference)]
    return matches[0] if len(matches) == 1 else None


def overlay_to_json(
    network: Network | WorkerNetwork, version: ApiVersion, containers: Mapping[str, Json] | None
) -> dict[str, Any]:
    """Return the fields that Docker reports for every overlay network."""
    ipam = network.spec.ipam or IPAM()
    return {
        "Name": network.spec.name,
        "Id": network.id,
        "Created": format_rfc3339(network.created_at),
        "Scope": "swarm",
        "Driver": network.spec.driver,
        # Added in API 1.48.
        **({"EnableIPv4": True} if version >= (1, 48) else {}),
        "EnableIPv6": bool(network.ipv6_subnet),
        "IPAM": {
            "Driver": ipam.driver or "default",
            # Swarm adds this option to any that the user has set.
            "Options": {"com.docker.network.ipam.serial": "true", **ipam.options} if ipam.options else None,
            "Config": pools_to_json(network, range_field="IPRange") or None,
        },
        "Internal": network.spec.internal,
        "Attachable": network.spec.attachable,
        "Ingress": network.spec.ingress,
        "ConfigFrom": {"Network": network.spec.config_from.network},
        "ConfigOnly": False,
        "Containers": containers,
        "Options": options_to_json(network),
        "Labels": dict(network.spec.labels),
    }


def pools_to_json(network: Network | WorkerNetwork, *, range_field: str) -> list[Json]:
    """Return the allocated subnets. Docker names the address range differently in networks and in tasks."""
    ipam = network.spec.ipam or IPAM()
    return [
        {"Subnet": subnet, **({range_field: ip_range} if ip_range else {}), "Gateway": gateway}
        for subnet, ip_range, gateway in (
            (network.subnet, ipam.ipv4.ip_range, network.gateway),
            (network.ipv6_subnet, ipam.ipv6.ip_range, network.ipv6_gateway),
        )
        if subnet
    ]


def options_to_json(network: Network | WorkerNetwork) -> dict[str, str]:
    options = dict(network.spec.options)
    if network.vni and not is_lan(network.spec):
        # Docker reports the VXLAN ID as a driver option.
        options["com.docker.network.driver.overlay.vxlanid_list"] = str(network.vni)
    return options


def build_peers_field(view: EndpointView, network_id: Id) -> dict[str, Any]:
    """Return `Peers`, the nodes with a container on the network, if this node is one of them."""
    if network_id not in view.networks:
        return {}
    node_ids = {attachment.node_id for attachment in view.networks[network_id].attachments}
    for service in view.services.values():
        node_ids.update(backend.node_id for backend in service.backends if network_id in backend.addresses)
    peers = [peer for peer in view.peers.values() if peer.node_id in node_ids]
    return {"Peers": [{"Name": peer.node_id[:12], "IP": peer.addr} for peer in peers]}


def worker_services_to_json(view: EndpointView, network_id: Id) -> Json:
    """Return the services on a network with their addresses, for `docker network inspect --verbose`."""
    hosts = {peer.node_id: {"Host IP": peer.addr} for peer in view.peers.values()}
    return {
        service.name: {
            "VIP": network.vip,
            "Ports": [],
            "LocalLBIndex": 0,
            "Tasks": [
                {
                    "Name": backend.container_name,
                    "EndpointID": backend.task_id,
                    "EndpointIP": backend.addresses[network_id],
                    "Info": hosts.get(backend.node_id, {}),
                }
                for backend in service.backends
                if network_id in backend.addresses
            ],
        }
        for service in view.services.values()
        for network in service.networks
        if network.network_id == network_id
    }
