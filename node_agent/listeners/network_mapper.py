"""Mapping between swarm networks and engine bridges for Engine API clients.

Clients see each bridge under the name of its swarm network. The managers allocate the address of a container
that connects to one.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from typing import Any

from node_agent.docker_api.passthrough.cluster_networks import (
    EngineEndpoint,
    NetworkIdentity,
    parse_derived_mac,
)
from node_agent.docker_api.passthrough.prune import PruneCriteria, select_prunable_networks
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.listeners.swarm_backend import SwarmBackend
from node_agent.network_attachments.plan import build_endpoint_settings
from shoal_common.api.contracts import AttachResponse
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.operations.membership import LocalState
from shoal_common.api.states import Kind
from worker.data_plane.plan.attachment_records import Records
from worker.data_plane.plan.object_names import derive_mac, engine_network_name_for
from worker.interfaces import EngineNetworks

_MIN_ID_PREFIX_LENGTH = 4
"""Shorter references could be engine network names, so they are not matched as ID prefixes."""


class SwarmNetworkMapper:
    """Implements `node_agent.docker_api.passthrough.cluster_networks.NetworkMapper` for this node's swarm."""

    def __init__(self, swarm: SwarmBackend, engine: EngineNetworks) -> None:
        self._swarm = swarm
        self._engine = engine

    async def prepare_endpoint(
        self, network: str, settings: Mapping[str, Any], *, container: Mapping[str, Any]
    ) -> EngineEndpoint | None:
        """Allocate the engine endpoint for a container that connects to a swarm network.

        The address is requested from the managers before the engine creates the container. Returns None if
        the request should go to the engine unchanged.
        """
        attachments = self._swarm.attachments
        if attachments is None or self._swarm.state is not LocalState.ACTIVE:
            return None
        # A worker only knows its own tasks' networks, so it queries the managers for any name that the engine
        # doesn't know either.
        if self._resolve_network_id(network) is None and (
            self._swarm.is_manager or await self._engine.has_network(network)
        ):
            return None
        ipam = settings.get("IPAMConfig") or {}
        host_config = container.get("HostConfig") or {}
        # Docker's DNS also resolves a container's hostname.
        aliases = filter(None, (*(settings.get("Aliases") or ()), container.get("Hostname")))
        try:
            attached, nameserver = await attachments.attach(
                network,
                name=container.get("Name") or "",
                aliases=tuple(dict.fromkeys(aliases)),
                address=ipam.get("IPv4Address") or "",
                upstreams=tuple(host_config.get("Dns") or ()),
            )
        except NotFound:
            return None  # not a swarm network; let the engine report the error
        endpoint = EngineEndpoint(
            engine_network_name_for(attached.network.network_id),
            build_endpoint_settings(settings, attached),
            attachment=attached.attachment.id,
            nameserver=nameserver,
            mac_address=derive_mac(attached.attachment.address),
        )
        try:
            _check_derived_addresses(settings, attached)
        except InvalidArgument:
            await self.release_endpoints([endpoint])
            raise
        return endpoint

    async def release_endpoints(self, endpoints: Sequence[EngineEndpoint]) -> None:
        attachments = self._swarm.attachments
        if attachments is None:
            return
        for endpoint in endpoints:
            with suppress(ShoalError):  # on failure, the next reconcile pass releases it
                await attachments.detach(endpoint.attachment)

    async def refresh_attachments(self, *, release_now: bool = False) -> None:
        attachments = self._swarm.attachments
        if attachments is not None:
            await attachments.reconcile(release_now=release_now)

    async def prepare_start(self, container: str) -> None:
        if (attachments := self._swarm.attachments) is not None:
            await attachments.prepare_start(container)

    async def forget_released(self, container_id: str, network: str) -> bool:
        attachments = self._swarm.attachments
        return attachments is not None and await attachments.forget_released(container_id, network)

    def get_records(self) -> Records:
        attachments = self._swarm.attachments
        return {} if attachments is None else attachments.records

    def find_bridge(self, network: str) -> str | None:
        network_id = self._resolve_network_id(network)
        return None if network_id is None else engine_network_name_for(network_id)

    def find_network(self, bridge: str) -> NetworkIdentity | None:
        for network_id, name in self._swarm.network_names().items():
            if engine_network_name_for(network_id) == bridge:
                return NetworkIdentity(network_id, name)
        return None

    async def prune(self, request: PruneCriteria) -> Sequence[str]:
        """Remove unused swarm networks and return their names. A no-op on workers."""
        if self._swarm.state is not LocalState.ACTIVE or not self._swarm.is_manager:
            return ()
        await self.refresh_attachments(release_now=True)
        names = []
        # Without a leader, skip swarm networks. The engine still prunes local ones.
        with suppress(Unavailable):
            for network in select_prunable_networks(await self._swarm.read(), request):
                with suppress(FailedPrecondition, NotFound):  # in use, or removed concurrently
                    await self._swarm.requests.remove_network(network.id)
                    names.append(network.spec.name)
        return names

    def _resolve_network_id(self, reference: str) -> Id | None:
        """Resolve a network reference to an ID, or None if it is unknown to this node.

        Managers know all networks. Workers know only those in use locally.
        """
        snapshot = self._swarm.local_snapshot()
        if snapshot is None:
            names = self._swarm.network_names()
            if reference in names:
                return reference
            return next((network_id for network_id, name in names.items() if name == reference), None)
        if len(reference) < _MIN_ID_PREFIX_LENGTH and snapshot.get_by_name(Kind.NETWORK, reference) is None:
            return None
        try:
            network = resolve_object(snapshot, Kind.NETWORK, reference)
        except NotFound:
            return None
        return None if network.pending_delete else network.id


def _check_derived_addresses(settings: Mapping[str, Any], attached: AttachResponse) -> None:
    """Reject MAC and IPv6 addresses, except those that a copy of a container's description has."""
    network = attached.network
    if mac := settings.get("MacAddress"):
        address = parse_derived_mac(mac)
        if address is None or address not in IPv4Network(network.subnet):
            raise InvalidArgument(
                f"cannot set a MAC address on network {network.name}: MAC addresses are derived from IP "
                "addresses. Omit the MAC address",
                code="unsupported_field",
                field="MacAddress",
                network=network.name,
            )
    ipv6 = (settings.get("IPAMConfig") or {}).get("IPv6Address")
    if ipv6 and ipv6 != derive_ipv6(network.ipv6_subnet, attached.attachment.address):
        raise InvalidArgument(
            f"cannot set an IPv6 address on network {network.name}: IPv6 addresses are derived from IPv4 "
            "addresses. Use --ip instead of --ip6",
            code="unsupported_field",
            field="IPAMConfig.IPv6Address",
            network=network.name,
        )
