"""Whether a change of specs would drop an access rule, which an automatic rollback must never do. Pure.

A rule is dropped if a request that reaches a service both before and after the change no longer needs the
same login, TLS or client address. Traefik routers are read as they are written, because an external Traefik
supports more than the translation does. A middleware counts as a rule unless it is known to admit everyone.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address, ip_network
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from manager.store.indexes import get_published_ports
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.routes import get_service_middlewares, list_scopes, should_use_traefik_labels
from manager.web.traefik import labels as traefik
from manager.web.traefik.middlewares import (
    UnsupportedMiddleware,
    expand_chains,
    find_referenced_middlewares,
    split_comma_list,
)
from manager.web.traefik.rules import MATCH_ALL, MatchScope, parse_rule
from shoal_common.api.ingress.certificates import parse_acme_settings
from shoal_common.api.ingress.web import Web, is_subpath
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.specs import Labels, PortConfig
from shoal_common.api.states import Kind

_LOGIN, _ADDRESSES = "its login", "its address restriction"
_OPEN_MIDDLEWARES = (
    *("addprefix", "stripprefix", "replacepath", "redirect", "headers", "contenttype", "errors", "grpcweb"),
    *("compress", "buffering", "ratelimit", "inflight", "retry", "circuitbreaker", "passtlsclientcert"),
)
"""Prefixes of the middleware types that admit every visitor."""
_CLIENT_MATCHERS = re.compile(r"!?\b(?:ClientIP|Header|Query)\w*\([^)]*\)?", re.IGNORECASE)


class _Rule(NamedTuple):
    name: str
    settings: object = None
    ranges: tuple[str, ...] = ()

    def implies(self, other: _Rule) -> bool:
        is_narrower = {*self.ranges} <= {*other.ranges, *intersect_ranges(self.ranges, other.ranges)}
        return (self.name, self.settings) == (other.name, other.settings) and is_narrower


_TLS, _CERTIFICATE = _Rule("TLS"), _Rule("its TLS certificate")


class _Route(NamedTuple):
    scope: MatchScope
    priority: tuple[float, ...]
    rules: tuple[_Rule, ...]
    entry_point: str = ""
    """Empty for Shoal's own proxy."""
    condition: str = ""
    """The router's rule, if it matches only a part of the scope."""


def explain_lost_access(snapshot: Snapshot, targets: Mapping[str, DeployedService]) -> str:
    """Return what would lose an access rule if the named services got these specs together, or ""."""
    services, affected = snapshot.services, list[Service]()
    for name, target in targets.items():
        if isinstance(live := snapshot.get_by_name(Kind.SERVICE, name), Service):
            services = services.set(live.id, replace(live, spec=target.spec, extensions=target.extensions))
            affected.append(live)
    after = replace(snapshot, services=services)
    middlewares = traefik.collect_middlewares(target.spec.labels for target in targets.values())
    if middlewares != traefik.collect_middlewares(service.spec.labels for service in affected):
        affected += snapshot.find_services(ServiceKey.TRAEFIK_LABELS)
    for service in affected:
        changed = services[service.id]
        if loss := _compare_routes(_list_routes(snapshot, service), _list_routes(after, changed)):
            return loss
        for port in get_published_ports(changed.spec):
            address = find_address(get_published_ports(service.spec), port)
            if address and address != port.host_ip and not is_loopback(port.host_ip):
                number = port.published_port or port.target_port
                return f"port {number} of {service.spec.name} would no longer be limited to {address}"
    return ""


def warn_lost_access(snapshot: Snapshot, targets: Mapping[str, DeployedService]) -> Iterator[str]:
    if loss := explain_lost_access(snapshot, targets):
        yield f"this rollback drops an access rule: {loss}"


def intersect_ranges(first: Iterable[str], second: Iterable[str]) -> Iterator[str]:
    """Yield the address ranges of either list that the other list contains."""
    for texts in product(first, second):
        with suppress(ValueError):
            one, other = (ip_network(text, strict=False) for text in texts)
            if one.overlaps(other):
                yield texts[one.prefixlen < other.prefixlen]


def find_address(ports: Sequence[PortConfig], port: PortConfig) -> str | None:
    """Return the address at which `ports` publish the same port or else its target, or None if they don't."""
    ports = [other for other in ports if other.protocol == port.protocol]
    same = [other for other in ports if other.published_port == port.published_port != 0]
    same = same or [other for other in ports if other.target_port == port.target_port]
    return min((other.host_ip for other in same), key=lambda ip: (ip != port.host_ip, ip), default=None)


def is_loopback(address: str) -> bool:
    return bool(address) and ip_address(address).is_loopback


@lru_cache(maxsize=64)
def _compare_routes(before: tuple[_Route, ...], after: tuple[_Route, ...]) -> str:
    for host in sorted({route.scope.host for route in (*before, *after)}) if before != after else ():
        old, new = ([route for route in side if route.scope.matches_host(host)] for side in (before, after))
        requests = {(route.scope._replace(host=host), route.condition) for route in (*old, *new)}
        for scope, condition in sorted(requests):
            previous = _select_routes(old, scope, condition) or [
                route._replace(rules=(*route.rules, *_iter_client_rules(route)))
                for route in old
                if route.scope.contains(scope)
            ]
            for route in _select_routes(new, scope, condition):
                kept = (*route.rules, *_iter_client_rules(route))
                same = [other for other in previous if other.entry_point == route.entry_point]
                losses = [
                    [rule for rule in other.rules if not any(own.implies(rule) for own in kept)]
                    for other in same or previous
                ]
                if losses and all(losses):
                    return f"{host}{scope.path.rstrip('/')} would lose {losses[0][0].name}"
    return ""


def _select_routes(routes: Iterable[_Route], scope: MatchScope, condition: str) -> list[_Route]:
    """Return the route that gets a request at each entry point."""
    matches = [
        route for route in routes if route.scope.contains(scope) and route.condition in ("", condition)
    ]
    return [
        *{route.entry_point: route for route in sorted(matches, key=lambda route: route.priority)}.values()
    ]


def _iter_client_rules(route: _Route) -> Iterator[_Rule]:
    return (
        _Rule(f"its {text.partition('(')[0]} matcher", text)
        for text in _CLIENT_MATCHERS.findall(route.condition)
    )


def _list_routes(snapshot: Snapshot, service: Service) -> tuple[_Route, ...]:
    web, labels, has_acme = service.extensions.web, service.spec.labels, False
    with suppress(ValueError):
        has_acme = parse_acme_settings(snapshot.settings) is not None
    tls = (_TLS, _CERTIFICATE) if has_acme or (web and web.cert) else (_TLS,)
    routes = () if web is None else tuple(_iter_native_routes(web, tls))
    is_translated = should_use_traefik_labels(snapshot)
    if not traefik.has_traefik_routers(labels) or (web and is_translated):
        return routes
    routers = tuple(_iter_routers(labels, get_service_middlewares(snapshot, service), "http"))
    if not is_translated:
        return (*routes, *routers, *_iter_routers(labels, {}, "tcp"))
    # Shoal's proxy redirects the whole site to HTTPS if any router may serve it.
    is_secure = any(
        map(traefik.is_secure_router, traefik.group_options(labels, traefik.ROUTER_PREFIX).values())
    )
    return tuple(
        route._replace(
            rules=(*(rule for rule in route.rules if rule not in (_TLS, _CERTIFICATE)), *(tls * is_secure)),
            priority=(route.entry_point != "http", *route.priority),
            entry_point="",
        )
        for route in routers
    )


def _iter_native_routes(web: Web, tls: tuple[_Rule, ...]) -> Iterator[_Route]:
    rules = (_Rule(_ADDRESSES, (), web.allow),) * bool(web.allow) + tls * (not web.plain)
    login = web.auth or (web.login and replace(web.login, free=(), headers=(), page=""))
    free = web.login.free if web.login else ()
    for route in web.routes:
        for path in (
            (route.path, *(path for path in free if is_subpath(path, route.path))) if route.port else ()
        ):
            own = (_Rule(_LOGIN, login), *rules) if login and path not in free else rules
            for scope in list_scopes(replace(route, path=path)):
                yield _Route(scope, (not route.host.startswith("*"), len(path)), own)


def _iter_routers(labels: Labels, shared: traefik.Middlewares, protocol: str) -> Iterator[_Route]:
    definitions = {**shared, **traefik.group_options(labels, f"traefik.{protocol}.middlewares.")}
    for router in traefik.group_options(labels, f"traefik.{protocol}.routers.").values():
        text = router.get("rule", "")
        rule = parse_rule(text.replace("HostSNI", "Host"))
        rules = [*_iter_middleware_rules(router.get("middlewares", ""), definitions)]
        if "tls.options" in router:
            rules.append(_Rule("its TLS options", router["tls.options"]))
        for name in split_comma_list(router.get("entrypoints", "").lower()) or ("http", "https"):
            is_http, is_https = name in traefik.HTTP_ENTRYPOINTS, name in traefik.HTTPS_ENTRYPOINTS
            has_tls = is_https or traefik.has_tls_option(router)
            if _TLS in rules and not has_tls:
                continue  # it only redirects
            own = (*rules, *(_TLS, _CERTIFICATE) * has_tls)
            entry_point = "https" if has_tls else "http"
            if not (is_http or is_https):
                own, entry_point = (*own, _Rule(f"its restriction to entry point {name}")), name
            for scope in rule.scopes or (MATCH_ALL,):
                yield _Route(
                    scope, (traefik.parse_priority(router),), own, entry_point, rule.unsupported and text
                )


def _iter_middleware_rules(names: str, definitions: traefik.Middlewares) -> Iterator[_Rule]:
    for name in split_comma_list(names):
        try:
            for key, kind, options in expand_chains([name], definitions):
                settings = tuple(sorted(item for item in options.items() if item[0] != "sourcerange"))
                if kind in ("ipallowlist", "ipwhitelist"):
                    yield _Rule(_ADDRESSES, settings, tuple(split_comma_list(options.get("sourcerange", ""))))
                elif kind.endswith("auth"):
                    yield _Rule(_LOGIN, tuple(map(options.get, ("users", "usersfile", "address"))))
                elif kind == "redirectscheme":
                    yield _TLS
                elif not kind.startswith(_OPEN_MIDDLEWARES):
                    yield _Rule(f"middleware {key}", settings)
        except UnsupportedMiddleware:
            known = find_referenced_middlewares([name], definitions)
            yield _Rule(f"middleware {name.partition('@')[0]}", repr(known))
