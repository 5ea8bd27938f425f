"""Builds the HTTP ingress configuration for nodes: per-service routes and shared proxy settings. No I/O."""

from collections.abc import Iterator, Mapping
from contextlib import suppress

from msgspec.structs import replace

from manager.queries.nodes import peers
from manager.queries.services.sites import get_allocated_routes
from manager.secrets.secret_consumers import get_usable_secret_data
from manager.secrets.web_secrets import get_allowed_auth_digests, parse_basic_auth, parse_certificate_bundle
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web import routes as web_routes
from manager.web.certificates import challenges
from manager.web.certificates.plan import get_acme_settings
from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import (
    WebCertificate,
    WebProxyConfig,
    WebRoute,
    WebSite,
    encode_route_fail_closed,
    parse_rate_limit,
    parse_trusted_proxies,
)
from shoal_common.api.objects import Service


def build_web_site(snapshot: Snapshot, service: Service) -> WebSite | None:
    """Return the service's ingress configuration, including any basic auth password hashes."""
    site = None if service.endpoint is None else service.endpoint.web
    if site is None:
        return None
    routes = tuple(map(encode_route_fail_closed, site.routes))
    site = replace(site, service=service.spec.name, routes=routes, http2=service.extensions.web_http2)
    if not all(route.has_target for route in routes):
        # A node ignores a route with rules unless its port is in `ports`, and deny-all routes have port 0.
        site = replace(site, ports={**site.ports, 0: 0})
    if (web := service.extensions.web) is not None:
        site = replace(site, rate_limit=parse_rate_limit(web.rate_limit), log=web.log)
    auth, _ = service.web_secrets
    if not auth:
        return site
    return replace(
        site, users=get_allowed_auth_digests(get_usable_secret_data(snapshot, auth, parse_basic_auth))
    )


def build_ingress_config(snapshot: Snapshot) -> WebProxyConfig | None:
    """Return the settings shared by all proxies, or None if no service or console has a hostname."""
    routes_by_service = {}
    for service in snapshot.find_services(ServiceKey.WEB):
        routes = get_allocated_routes(service)
        if routes:
            routes_by_service[service.id] = routes
    console = web_routes.get_console_hostname(snapshot)
    if not routes_by_service and not console:
        return None
    # Nodes key certificates by hostnames, so deduplicate on those.
    candidates = (
        *challenges.iter_web_certificates(snapshot),
        *_iter_user_certificates(snapshot, routes_by_service),
    )
    certificates = {certificate.names: certificate for certificate in candidates}
    trusted_proxies: dict[str, str] = {}
    with suppress(ValueError):  # another version may have stored a value that is invalid here
        trusted_proxies = parse_trusted_proxies(snapshot.settings)
    return WebProxyConfig(
        certificates=tuple(certificates.values()),
        thumbprint=challenges.get_account_thumbprint(snapshot),
        uses_acme=get_acme_settings(snapshot) is not None,
        trusted_proxies=trusted_proxies,
        console=console,
    )


def _iter_user_certificates(
    snapshot: Snapshot, routes_by_service: Mapping[Id, tuple[WebRoute, ...]]
) -> Iterator[WebCertificate]:
    """Yield the user-provided certificates from secrets, each with the hostnames that use it."""
    hosts: dict[str, set[str]] = {}
    for service_id, routes in routes_by_service.items():
        _, cert = snapshot.services[service_id].web_secrets
        if cert:
            hosts.setdefault(cert, set()).update(route.host for route in routes)
    for secret, names in sorted(hosts.items()):
        data = get_usable_secret_data(snapshot, secret, parse_certificate_bundle)
        with suppress(ValueError):
            if data is not None:
                yield WebCertificate(names=tuple(sorted(names)), pem=parse_certificate_bundle(data))


def is_ingress_node(snapshot: Snapshot, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    return node is not None and peers.is_ingress_node(node, snapshot.cluster)
