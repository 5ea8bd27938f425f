"""Published port allocation, either as requested or dynamically from 30000-32767. Pure."""

from collections.abc import Iterable, Mapping
from itertools import chain
from zlib import crc32

from msgspec.structs import replace

from manager.store.indexes import PortKey, get_published_ports
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import PortConfig

DYNAMIC_PORTS = range(30000, 32768)
_PREFERRED_WEB_PORTS = DYNAMIC_PORTS[-1000:]
"""HTTP ingress prefers the end of the dynamic range, which users rarely request."""

INGRESS = "ingress"


class PortUnavailable(Exception):
    """A requested port is in use, or the dynamic range is exhausted."""


class PortAllocator:
    """Port allocator for one allocation pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._now = snapshot
        self._allocated: dict[PortKey, Id] = {}

    def allocate_ingress_ports(
        self, service: Service, requested: Iterable[PortConfig]
    ) -> tuple[PortConfig, ...]:
        """Allocate a service's ingress ports, preserving existing assignments.

        Raises PortUnavailable and allocates nothing if any port is unavailable. Host-mode ports are skipped:
        they belong to tasks, and are checked by the scheduler and bound by the engine.
        """
        # Roll back on failure, so that other services can use the remaining ports.
        checkpoint = dict(self._allocated)
        try:
            return tuple(self._allocate_port(service, port) for port in filter_ingress_ports(requested))
        except PortUnavailable:
            self._allocated = checkpoint
            raise

    def allocate_web_ports(
        self, service: Service, targets: Iterable[int], moves: Mapping[int, int] = {}
    ) -> Mapping[int, int]:
        """Map each HTTP ingress target port to a port on 127.0.0.1, preserving existing assignments.

        `moves` maps a target to the one that it replaces and whose port it takes over, so that nodes need not
        switch at the same moment. Raises PortUnavailable if no port is free.
        """
        current: Mapping[int, int] = {}
        if service.endpoint is not None and service.endpoint.web is not None:
            current = service.endpoint.web.ports
        ports: dict[int, int] = {}
        targets = set(targets)
        for target in sorted(targets):
            number = current.get(target, 0)
            if not number and target in moves and moves[target] not in targets:
                number = current.get(moves[target], 0)
            # Reuse the current port to avoid breaking connections.
            if not number or not self._can_reuse(("tcp", number), service):
                number = self._find_free_web_port(service, target)
            self._allocated["tcp", number] = service.id
            ports[target] = number
        return ports

    def _can_reuse(self, key: PortKey, service: Service) -> bool:
        """Return True if the port is neither allocated in this pass nor held by another service."""
        return key not in self._allocated and self._find_other_owner(key, service.id) is None

    def _find_free_web_port(self, service: Service, target: int) -> int:
        """Return a free port for HTTP ingress.

        The search starts at a per-service offset to avoid reuse. Proxies keep connections to a removed
        service's tasks until they exit, and would use them for the next service on the same port.
        """
        first = crc32(service.id.encode()) % len(_PREFERRED_WEB_PORTS)
        for number in chain(_PREFERRED_WEB_PORTS[first:], _PREFERRED_WEB_PORTS, reversed(DYNAMIC_PORTS)):
            if self._is_free(("tcp", number)):
                return number
        raise PortUnavailable(
            f"no free port in range {DYNAMIC_PORTS.start}-{DYNAMIC_PORTS.stop - 1} for HTTP ingress to port "
            f"{target}"
        )

    def _is_free(self, key: PortKey) -> bool:
        if key in self._allocated:
            return False
        return not self._now.port_owners(INGRESS, key) and not self._now.port_owners("host", key)

    def _allocate_port(self, service: Service, port: PortConfig) -> PortConfig:
        """Allocate one published port. Raises PortUnavailable on failure."""
        protocol = port.protocol or "tcp"
        number = port.published_port
        if not number:
            number = self._choose_dynamic_port(service, protocol, port.target_port)
        else:
            owner = self._find_other_owner((protocol, number), service.id)
            if owner is not None:
                owner_name = self._describe_service(owner)
                raise PortUnavailable(
                    f"port '{number}/{protocol}' is already in use by {owner_name} as an ingress port"
                )
        self._allocated[(protocol, number)] = service.id
        return replace(port, protocol=protocol, published_port=number, publish_mode=INGRESS)

    def _choose_dynamic_port(self, service: Service, protocol: str, target: int) -> int:
        """Return the service's current dynamic port for this target, or a free one."""
        current = () if service.endpoint is None else service.endpoint.ports
        for port in current:
            is_same = (port.protocol, port.target_port, port.publish_mode) == (protocol, target, INGRESS)
            key = (port.protocol, port.published_port)
            # Keep the port stable for clients. A port outside the range came from an explicit request that
            # has since been removed.
            if is_same and port.published_port in DYNAMIC_PORTS and self._can_reuse(key, service):
                return port.published_port
        for number in DYNAMIC_PORTS:
            if self._is_free((protocol, number)):
                return number
        raise PortUnavailable(
            f"no free port in range {DYNAMIC_PORTS.start}-{DYNAMIC_PORTS.stop - 1} to publish "
            f"{target}/{protocol}"
        )

    def _find_other_owner(self, key: PortKey, service_id: Id) -> Id | None:
        """Return the ID of another service that holds the port. Pending requests do not count."""
        owner_id = self._allocated.get(key)
        if owner_id is not None and owner_id != service_id:
            return owner_id
        for other_id in self._now.port_owners(INGRESS, key):
            other = self._now.services.get(other_id)
            # If several services request a port, the first to be allocated owns it.
            if other_id != service_id and other is not None and _has_allocated_port(other, key):
                return other_id
        return None

    def _describe_service(self, service_id: Id) -> str:
        service = self._now.services.get(service_id)
        name = service_id if service is None else service.spec.name
        return f"service '{name}' ({service_id})"


def filter_ingress_ports(ports: Iterable[PortConfig]) -> list[PortConfig]:
    return [port for port in ports if (port.publish_mode or INGRESS) == INGRESS]


def get_port_key(port: PortConfig) -> PortKey:
    return port.protocol or "tcp", port.published_port


def find_handed_over(snapshot: Snapshot, service: Service) -> set[PortKey]:
    """Return the ports that are allocated to this service, and that only other services request."""
    if service.endpoint is None:
        return set()
    # A dynamic port stays with its service.
    dropped = {*map(get_port_key, service.endpoint.spec.ports)}
    dropped.difference_update(map(get_port_key, get_published_ports(service.spec)))
    others = {owner for key in dropped for owner in snapshot.port_owners(INGRESS, key)} - {service.id}
    return {
        key
        for owner in others
        for key in map(get_port_key, get_published_ports(snapshot.services[owner].spec))
        if key in dropped and owner in snapshot.port_owners(INGRESS, key)
    }


def _has_allocated_port(service: Service, key: PortKey) -> bool:
    if service.endpoint is None:
        return False
    allocated = (port for port in service.endpoint.all_ports if port.publish_mode == INGRESS)
    return any((port.protocol, port.published_port) == key for port in allocated)
