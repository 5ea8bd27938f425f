"""State of a Docker swarm, as read from a manager's API."""

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from shoal_common.api.specs import PREDEFINED_NETWORKS

Json = Mapping[str, Any]


class OldSwarm(Struct, frozen=True, kw_only=True):
    """The state of the Docker swarm being migrated, as raw API responses.

    Apart from `secrets_data` and `registry_auths`, the join tokens are the only sensitive data.
    """

    taken_at: int
    """Wall-clock time in nanoseconds."""
    info: Json
    """`/info` response of the queried manager, which has more detail than `/version`."""
    swarm: Json
    nodes: Sequence[Json] = ()
    services: Sequence[Json] = ()
    """Includes `ServiceStatus`."""
    tasks: Sequence[Json] = ()
    networks: Sequence[Json] = ()
    """Swarm-scoped networks only, in inspect format."""
    secrets: Sequence[Json] = ()
    configs: Sequence[Json] = ()
    unlock_key: str = ""
    secrets_data: Mapping[str, bytes] = {}
    """Secret data by ID. Templates are not rendered."""
    registry_auths: Mapping[str, str] = {}
    """X-Registry-Auth value by service ID."""
    warnings: Sequence[str] = ()
    """One line for each item that could not be read."""

    @property
    def overlays(self) -> Sequence[Json]:
        """User-created networks, excluding `ingress` and the predefined host-local networks."""
        return [
            network
            for network in self.networks
            if not network.get("Ingress") and network["Name"] not in PREDEFINED_NETWORKS
        ]
