"""The site and routes that the allocator has assigned to a service. Pure."""

from shoal_common.api.ingress.web import WebRoute, WebSite
from shoal_common.api.objects import Service


def get_allocated_site(service: Service) -> WebSite | None:
    """Return the site that the allocator assigned to the service."""
    return None if service.endpoint is None else service.endpoint.web


def get_allocated_routes(service: Service) -> tuple[WebRoute, ...]:
    """Return the allocated routes that the service serves, excluding blocking routes."""
    site = get_allocated_site(service)
    if site is None:
        return ()
    return tuple(route for route in site.routes if route.has_target)
