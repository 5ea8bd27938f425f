"""The backend protocol of a service's routes while an update changes it. No I/O.

The proxy chooses a request's protocol before the kernel chooses its task. Routes therefore use the protocol
of most ready tasks, and lead only to those tasks. All nodes agree, because they go by the managers' list.
"""

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from shoal_common.api.ingress.web import WebSite
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint

Protocols = tuple[tuple[str, str], ...]


def select_protocols(backends: Iterable[Backend]) -> Protocols:
    """Return the `Backend.protocols` of the tasks that get the requests. A tie goes to the outdated ones."""
    ready, fallbacks = Counter[Protocols](), Counter[Protocols]()
    for backend in backends:
        if backend.ready or backend.fallback:
            (ready if backend.ready or backend.closed_ports else fallbacks)[backend.protocols] += 1
    counts = ready or fallbacks
    return max(counts, key=lambda protocols: (counts[protocols], protocols), default=())


def resolve_site(service: ServiceEndpoint) -> WebSite | None:
    """Return the service's site with the protocols that are in use."""
    if service.web is None or not service.has_protocol_changes:
        return service.web
    protocols = dict(select_protocols(service.backends))
    routes = (
        replace(route, protocol=protocols.get(route.address, route.protocol)) for route in service.web.routes
    )
    return replace(service.web, routes=tuple(routes))
