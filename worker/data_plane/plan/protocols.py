"""The backend protocols and path rewrites of a service's routes while an update changes them. No I/O.

The proxy chooses a request's protocol and path before the kernel chooses its task. Routes therefore use those
of most ready tasks, and lead only to those tasks. All nodes agree, because they go by the managers' list.
"""

from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from shoal_common.api.ingress.web import WebRoute, WebRules, WebSite
from shoal_common.api.network.endpoint import Backend, Rewrite, ServiceEndpoint

Protocols = tuple[tuple[tuple[str, str], ...], tuple[Rewrite, ...]]
"""(`Backend.protocols`, `Backend.rewrites`)"""


def select_protocols(backends: Iterable[Backend]) -> Protocols:
    """Return the protocols of the tasks that get the requests. A tie goes to the outdated ones."""
    ready, reserves, fallbacks = Counter[Protocols](), Counter[Protocols](), Counter[Protocols]()
    for backend in backends:
        if backend.ready or backend.fallback:
            others = reserves if backend.reserve else fallbacks
            group = ready if backend.ready or backend.closed_ports else others
            group[backend.protocols, backend.rewrites] += 1
    counts = ready or reserves or fallbacks
    return max(counts, key=lambda protocols: (counts[protocols], protocols), default=((), ()))


def resolve_site(service: ServiceEndpoint) -> WebSite | None:
    """Return the service's site with the protocols that are in use."""
    if service.web is None or not service.has_protocol_changes:
        return service.web
    selected = select_protocols(service.backends)
    return replace(service.web, routes=tuple(_resolve_route(route, selected) for route in service.web.routes))


def _resolve_route(route: WebRoute, selected: Protocols) -> WebRoute:
    protocols, rewrites = selected
    for address, matches, strip, add in rewrites:
        if (address, matches) == (route.address, route.matches) and (route.rules or route.port):
            rules = replace(route.rules or WebRules(port=route.port), strip=strip, add=add)
            route = replace(route, port=0, rules=rules)
    return replace(route, protocol=dict(protocols).get(route.address, route.protocol))
