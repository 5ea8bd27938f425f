"""What a node knows about its standalone containers that the engine can't store. It survives a reboot."""

from collections.abc import Mapping
from typing import Any

from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class EndpointRecord(Value, frozen=True, kw_only=True):
    """A container's membership of a swarm network."""

    network_name: str
    address: str
    """The current address, or the last one."""
    is_static: bool | None = None
    """True if the user chose the address, or None if that is unknown."""
    is_released: bool = False
    """True while the container is disconnected from the engine's bridge, and has no address."""
    settings: Mapping[str, Any] = {}
    """The engine's endpoint settings at the time of the release."""


class ContainerRecord(Value, frozen=True, kw_only=True):
    endpoints: Mapping[Id, EndpointRecord] = {}
    """Keyed by network ID."""
    upstreams: tuple[str, ...] | None = None
    """The user's nameservers, if the engine has a network's DNS server in their place."""

    @property
    def released(self) -> dict[Id, EndpointRecord]:
        return {key: endpoint for key, endpoint in self.endpoints.items() if endpoint.is_released}


Records = Mapping[str, ContainerRecord]
"""Keyed by container ID."""
NO_RECORD = ContainerRecord()
