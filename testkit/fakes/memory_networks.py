"""In-memory fake of `EngineNetworks`."""

from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from ipaddress import IPv4Network
from typing import Any

import msgspec

from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.specs import DNSConfig
from worker.interfaces import AttachedContainer, BridgeNetwork, EngineError, EngineNetwork


class MemoryNetworks:
    """Fake engine networks. Networks named in `busy` are in use and cannot be removed."""

    def __init__(self) -> None:
        self.networks: dict[str, BridgeNetwork] = {}
        self.busy: set[str] = set()
        self.stale: set[str] = set()
        """Networks with a stale endpoint, which prevents their removal."""
        self.members: list[AttachedContainer] = []
        self.connected: dict[str, list[str]] = {}
        """Network connection history by container ID. Disconnects are recorded as `-name`."""
        self.changed = WatchedValue(0)
        """Set after modifying `members` to notify watchers."""
        self.dns = DNSConfig()
        """Default DNS configuration for containers."""
        self.refusal = ""
        """If set, creating a network or removing a stale endpoint fails with this message."""
        self.is_silent = False
        """If True, `list_networks` fails."""

    async def create_network(self, network: BridgeNetwork) -> BridgeNetwork:
        """Return the network, creating it if necessary."""
        if network.name in self.networks:
            return self.networks[network.name]
        if self.refusal:
            raise EngineError(self.refusal)
        subnet = network.subnet or f"172.{18 + len(self.networks)}.0.0/16"
        gateway = network.gateway or str(IPv4Network(subnet)[1])
        self.networks[network.name] = msgspec.structs.replace(network, subnet=subnet, gateway=gateway)
        return self.networks[network.name]

    async def remove_network(self, name: str) -> bool:
        """Remove a network. Returns False if it is in use."""
        if name in self.busy or name in self.stale:
            return False
        self.networks.pop(name, None)
        return True

    async def get_default_dns(self) -> DNSConfig:
        return self.dns

    async def list_lan_configs(self) -> dict[str, str]:
        return {}

    async def has_network(self, name: str) -> bool:
        return name in self.networks

    async def connect(self, container_id: str, network: EngineNetwork) -> str:
        """Record the connection and return the container's address."""
        if network.name not in self.networks:
            raise EngineError(f"network {network.name} not found")
        self.connected.setdefault(container_id, []).append(network.name)
        return network.address or self.networks[network.name].gateway.rpartition(".")[0] + ".9"

    async def force_disconnect(self, container_id: str, name: str) -> None:
        """Record the disconnect."""
        self.connected.setdefault(container_id, []).append(f"-{name}")
        self._set_endpoint(container_id, name, {})

    async def remove_stale_endpoints(self, name: str) -> None:
        if name in self.stale and self.refusal:
            raise EngineError(self.refusal)
        self.stale.discard(name)

    async def list_attached(
        self, networks: Collection[str], container_ids: Collection[str] = ()
    ) -> Sequence[AttachedContainer]:
        """Return the `members` attached to any of these networks."""
        return [
            member
            for member in self.members
            if member.addresses.keys() & set(networks) or member.container_id in container_ids
        ]

    async def inspect_attached(self, reference: str) -> AttachedContainer | None:
        return next((member for member in self.members if member.container_id == reference), None)

    async def connect_attached(self, container_id: str, network: str, settings: Mapping[str, Any]) -> None:
        self._set_endpoint(container_id, network, settings)

    def _set_endpoint(self, container_id: str, network: str, settings: Mapping[str, Any]) -> None:
        for index, member in enumerate(self.members):
            if member.container_id == container_id:
                endpoints = {
                    name: item for name, item in {**member.endpoints, network: settings}.items() if item
                }
                addresses = {name: item["IPAMConfig"]["IPv4Address"] for name, item in endpoints.items()}
                self.members[index] = msgspec.structs.replace(
                    member, endpoints=endpoints, addresses=addresses
                )

    async def watch_attached(self) -> AsyncGenerator[None]:
        """Yield whenever the test sets `changed`."""
        async for _ in self.changed.values():
            yield

    async def list_networks(self, label: str) -> Sequence[BridgeNetwork]:
        if self.is_silent:
            raise EngineError("the engine does not answer")
        return [network for network in self.networks.values() if label in network.labels]
