"""Translates between cluster networks and the engine bridges that back them, which clients never see.

`NetworkMapper` is the interface to the node's network state.
"""

import re
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address
from typing import Any, NamedTuple, Protocol

import msgspec

from node_agent.docker_api.http.messages import ApiResponse, Json, error_body, json_response
from node_agent.docker_api.passthrough.prune import PruneCriteria
from shoal_common.api.errors import ShoalError
from worker.data_plane.plan.attachment_records import NO_RECORD, EndpointRecord, Records
from worker.data_plane.plan.object_names import NETWORK_LABEL, derive_mac, engine_network_name_for
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import EngineVersions

_NAME_PREFIX = "shoal-"
"""A bridge's name is this prefix plus a shortened network ID."""
_BUILTIN_NETWORK_MODES = frozenset({"default", "bridge", "host", "none"})
"""`NetworkMode` values that do not name a user-defined network."""
_BRIDGE_NAME_PATTERN = re.compile(rf"\b{_NAME_PREFIX}[0-9a-z]{{12}}\b")


class EngineEndpoint(NamedTuple):
    """A container's endpoint on a cluster network, in the engine's terms."""

    network: str
    """Bridge name."""
    settings: Json
    """Endpoint settings, such as the IP address."""
    attachment: str = ""
    """Network attachment ID assigned by the managers. Freed by `release_endpoints`."""
    nameserver: str = ""
    """Address of the network's DNS server."""
    mac_address: str = ""
    """Derived from the IP address, so that other nodes can compute it."""

    def settings_for(self, engine: EngineVersions) -> Json:
        """Return the endpoint settings that `engine` supports. Older engines derive the same MAC address."""
        if not self.mac_address or not engine.supports((1, 44), min_podman_version=(4, 0)):
            return self.settings
        return {**self.settings, "MacAddress": self.mac_address}


class NetworkIdentity(NamedTuple):
    """Client-visible ID and name of the network that a bridge backs."""

    id: str
    name: str


class NetworkMapper(Protocol):
    """Access to the cluster networks on this node."""

    async def prepare_endpoint(
        self, network: str, settings: Json, *, container: Json
    ) -> EngineEndpoint | None:
        """Prepare an endpoint on a cluster network for a local container. Returns None for engine networks.

        `container` holds the container's `Name`, if any, and on create its `HostConfig`. Raises a ShoalError
        if the network is not attachable, has no free addresses or is unavailable on this node.
        """
        ...

    async def release_endpoints(self, endpoints: Sequence[EngineEndpoint]) -> None:
        """Release the endpoints of a container that the engine rejected."""
        ...

    async def refresh_attachments(self, *, release_now: bool = False) -> None:
        """Refresh the attachments before the client's next request.

        With `release_now`, stopped containers release their addresses without the usual delay.
        """
        ...

    async def prepare_start(self, container: str) -> None:
        """Give a stopped container its addresses back. Raises ShoalError."""
        ...

    async def forget_released(self, container_id: str, network: str) -> bool:
        """Take a container off a network on which it has no address. Return False if there is none."""
        ...

    def get_records(self) -> Records:
        """Return what the engine doesn't know about the containers on cluster networks."""
        ...

    def find_bridge(self, network: str) -> str | None:
        """Return the name of a cluster network's bridge, or None if it is not on this node."""
        ...

    def find_network(self, bridge: str) -> NetworkIdentity | None:
        """Return the cluster network that a bridge backs, or None."""
        ...

    async def prune(self, request: PruneCriteria) -> Sequence[str]:
        """On a manager, remove unused cluster networks and return their names."""
        ...


# -- requests ------------------------------------------------------------------------------------------------
def is_task_bridge(network: Json) -> bool:
    """Return True if an engine network is the bridge of a cluster network."""
    return NETWORK_LABEL in (network.get("Labels") or {}) or _is_bridge_name(network.get("Name", ""))


def _is_bridge_name(name: str) -> bool:
    """Recognize a bridge by its name alone, for engine events, which carry no labels."""
    suffix = name.removeprefix(_NAME_PREFIX)
    return suffix != name and len(suffix) == 12 and suffix.isalnum()


def parse_derived_mac(mac: object) -> IPv4Address | None:
    """Return the address from which a MAC address is derived, or None."""
    match = re.fullmatch("02:42((?::[0-9a-f]{2}){4})", str(mac).lower())
    return None if match is None else IPv4Address(bytes.fromhex(match[1].replace(":", "")))


async def rewrite_create_networks(
    body: Json, mapper: NetworkMapper, engine: EngineVersions, *, name: str = ""
) -> tuple[Json, Sequence[EngineEndpoint]]:
    """Replace the cluster networks in a container create body with their bridges.

    Returns the new body and the prepared endpoints.
    """
    host_config: Json = body.get("HostConfig") or {}
    requested = _get_requested_networks(body)
    prepared = await _prepare_endpoints(
        requested, mapper, container={"Name": name, "HostConfig": host_config}
    )
    if not prepared:
        return body, ()

    endpoints = {}
    for network, settings in requested.items():
        if network in prepared:
            endpoints[prepared[network].network] = prepared[network].settings_for(engine)
        else:
            endpoints[network] = settings
    new_host_config = dict(host_config)
    nameservers = [endpoint.nameserver for endpoint in prepared.values() if endpoint.nameserver]
    # Service names are resolved by the network's DNS server rather than the engine's.
    if nameservers:
        new_host_config["Dns"] = nameservers[:1]
    mode = host_config.get("NetworkMode", "")
    if mode in prepared:
        new_host_config["NetworkMode"] = prepared[mode].network
    translated = {**body, "NetworkingConfig": {"EndpointsConfig": endpoints}, "HostConfig": new_host_config}
    # An inspect response repeats the first network's MAC address here.
    if mode in prepared and parse_derived_mac(body.get("MacAddress")):
        del translated["MacAddress"]
    return translated, list(prepared.values())


def _get_requested_networks(body: Json) -> dict[str, Json]:
    """Return the endpoint settings in a container create body, keyed by network."""
    networking = body.get("NetworkingConfig") or {}
    endpoints = networking.get("EndpointsConfig") or {}
    requested: dict[str, Json] = {network: settings or {} for network, settings in endpoints.items()}
    # For `docker run --network web`, older clients set only the mode, which may also be `container:ID`.
    mode = (body.get("HostConfig") or {}).get("NetworkMode", "")
    if not mode or mode in requested or mode in _BUILTIN_NETWORK_MODES or ":" in mode:
        return requested
    return {mode: {}, **requested}


async def _prepare_endpoints(
    networks: Mapping[str, Json], mapper: NetworkMapper, *, container: Json
) -> dict[str, EngineEndpoint]:
    """Prepare an endpoint on each cluster network in `networks`, rolling back all if one fails."""
    prepared: dict[str, EngineEndpoint] = {}
    try:
        for network, settings in networks.items():
            endpoint = await mapper.prepare_endpoint(network, settings, container=container)
            if endpoint is not None:
                prepared[network] = endpoint
    except ShoalError:
        # Release the addresses that the managers have already allocated.
        await mapper.release_endpoints(list(prepared.values()))
        raise
    return prepared


# -- responses -----------------------------------------------------------------------------------------------
def translate_container_networks(container: Json, mapper: NetworkMapper) -> Json:
    """Replace bridges with their cluster networks in a container inspect result or list entry."""
    translated = dict(container)
    settings = container.get("NetworkSettings") or {}
    record = mapper.get_records().get(container.get("Id", ""), NO_RECORD)
    networks: dict[str, Json] = dict(settings.get("Networks") or {})
    recorded = {}
    for network_id, saved in record.endpoints.items():
        bridge = engine_network_name_for(network_id)
        recorded[bridge] = NetworkIdentity(network_id, saved.network_name)
        if saved.is_released or bridge in networks:
            networks[bridge] = _hide_assigned_addresses(
                networks.get(bridge, {**saved.settings, "IPAddress": ""}), saved
            )
    if networks:
        renamed = {}
        for name, endpoint in networks.items():
            network = recorded.get(name) or mapper.find_network(name)
            if network is None:
                renamed[name] = endpoint
            else:
                renamed[network.name] = _translate_endpoint(endpoint, network)
        translated["NetworkSettings"] = {**settings, "Networks": renamed}
    if host_config := dict(container.get("HostConfig") or {}):
        mode = host_config.get("NetworkMode", "")
        if network := recorded.get(mode) or mapper.find_network(mode):
            host_config["NetworkMode"] = network.name
        if "Dns" in host_config and record.upstreams is not None:
            host_config["Dns"] = list(record.upstreams)
        translated["HostConfig"] = host_config
    # A cluster network adds this mount. The engine's order is random, and scripts read `index .Mounts 0`.
    if mounts := container.get("Mounts"):
        translated["Mounts"] = sorted(
            mounts, key=lambda mount: mount.get("Destination") == "/etc/resolv.conf"
        )
    return translated


def _hide_assigned_addresses(endpoint: Json, record: EndpointRecord) -> Json:
    """Leave only what the user requested in `IPAMConfig`, so that a copy gets an address of its own."""
    assigned = ("IPv4Address", "IPv6Address") if record.is_static is False else ("IPv6Address",)
    ipam = {key: value for key, value in (endpoint.get("IPAMConfig") or {}).items() if key not in assigned}
    return {**endpoint, "IPAMConfig": ipam}


def _translate_endpoint(endpoint: Json, network: NetworkIdentity) -> Json:
    """Set an endpoint's cluster network ID and actual MAC address.

    The engine reports only the MAC address that it generated.
    """
    address = endpoint.get("IPAddress")
    mac = {"MacAddress": derive_mac(address)} if address else {}
    return {**endpoint, "NetworkID": network.id, **mac}


def translate_engine_error(reply: EngineResponse, mapper: NetworkMapper) -> ApiResponse:
    """Replace bridge names in an engine error with their cluster network names."""

    def replace_name(match: re.Match[str]) -> str:
        network = mapper.find_network(match[0])
        return match[0] if network is None else network.name

    error = ShoalError(
        _BRIDGE_NAME_PATTERN.sub(replace_name, reply.message), code=reply.code or "engine_error"
    )
    return json_response(error_body(error), status=reply.status)


def translate_network_event(line: bytes, mapper: NetworkMapper) -> bytes | None:
    """Replace the bridge in an engine event with its cluster network.

    Returns None for events that clients must not see, such as bridge creation and removal.
    """
    if not mentions_task_bridge(line):
        return line
    event: dict[str, Any] = msgspec.json.decode(line)
    actor = event.get("Actor") or {}
    attributes = actor.get("Attributes") or {}
    name = attributes.get("name", "")
    if event.get("Type") != "network" or not _is_bridge_name(name):
        return line
    network = mapper.find_network(name)
    if network is None or event.get("Action") not in {"connect", "disconnect"}:
        return None
    new_attributes = {**attributes, "name": network.name, "type": "overlay"}
    event["Actor"] = {"ID": network.id, "Attributes": new_attributes}
    return msgspec.json.encode(event) + b"\n"


def mentions_task_bridge(text: bytes) -> bool:
    """Cheap check for whether a response may need translation. Most do not."""
    return f'"{_NAME_PREFIX}'.encode() in text
