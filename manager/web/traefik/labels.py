"""Translates Traefik service labels into ingress routes and resolves router priorities. No I/O.

    traefik.http.routers.app.rule=Host(`app.example.org`) && PathPrefix(`/api`)
    traefik.http.services.app.loadbalancer.server.port=3000

Translation fails closed. Unless a router is fully supported, the requests that it matches are denied and do
not fall through to other routers: dropping an auth middleware would expose the site. As in Traefik, the
matching router with the highest priority wins, across all services.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from manager.web.traefik.middlewares import (
    LABEL_PROVIDERS,
    UnsupportedMiddleware,
    find_referenced_middlewares,
    split_comma_list,
    translate_middlewares,
)
from manager.web.traefik.rules import MatchScope, parse_rule
from shoal_common.api.ingress.web import Web, WebRoute, WebRules
from shoal_common.text.hostnames import H2C, HTTPS
from shoal_common.text.ports import is_port

_V1_RULE_LABEL = "traefik.frontend.rule"
"""Traefik 1 had one rule per service."""
ROUTER_PREFIX, _SERVICE_PREFIX, MIDDLEWARE_PREFIX = (
    f"traefik.http.{kind}." for kind in ("routers", "services", "middlewares")
)
_TCP_ROUTER_PREFIX = "traefik.tcp.routers."
HTTP_ENTRYPOINTS, HTTPS_ENTRYPOINTS = (
    frozenset(("web", "http")),
    frozenset(("websecure", "web-secure", "https")),
)
"""Conventional entry point names. Any other entry point is a separate, possibly restricted, port."""
_TRUE_VALUES, _FALSE_VALUES = ("1", "t", "true"), ("0", "f", "false")
_ROUTER_OPTIONS = (
    *("rule", "rulesyntax", "entrypoints", "middlewares", "service", "priority"),
    *("tls", "tls.certresolver", "tls.domains", "observability"),
)
"""Router options that are supported or do not restrict access.

`tls.options` is excluded because it can require client certificates.
"""
_SERVICE_OPTIONS = (
    *("server.port", "server.scheme", "server.weight", "sticky", "healthcheck", "passivehealthcheck"),
    *("passhostheader", "responseforwarding", "serverstransport", "strategy"),
)
"""Service options that are supported or only affect the connection from the proxy to the tasks."""
_FILE_MARKER = "file"
"""Synthetic option that marks a router from a configuration file."""
Options = dict[str, str]
Middlewares = Mapping[str, Options]
RouterKey = tuple[str, str]
"""(service key, router label prefix)"""


class TraefikTranslation(NamedTuple):
    """The result of translating one service's labels."""

    web: Web | None
    """Routes with port 0 deny all requests."""
    unsupported: tuple[str, ...]
    """Why routers were skipped. Each message starts with the offending label."""
    access_control_labels: tuple[str, ...] = ()
    """The labels through which routers restrict access."""


EMPTY_TRANSLATION = TraefikTranslation(None, ())


class Router(NamedTuple):
    label: str
    """Common prefix of the router's labels."""
    scopes: tuple[MatchScope, ...]
    """The requests that the router may match."""
    priority: float
    is_secure: bool
    """True if the router serves, or may serve, HTTPS."""
    port: int = 0
    """Backend port; 0 if the router is unsupported or only redirects."""
    protocol: str = ""
    sticky: bool = False
    compress: bool = False
    rules: WebRules | None = None
    host_redirects: Mapping[str, str] = {}
    """Maps each redirected host to its target host."""
    redirects_to_https: bool = False
    """True if the router only redirects to HTTPS."""
    unsupported: str = ""
    """The offending label and the reason, if the router is unsupported."""

    @property
    def has_target(self) -> bool:
        return bool(self.port or self.host_redirects)


class _UnsupportedLabel(Exception):
    """A router option is unsupported or invalid. `label` is relative to the router's prefix."""

    def __init__(self, label: str, reason: str) -> None:
        super().__init__(reason)
        self.label = label


def has_traefik_routers(labels: Mapping[str, str]) -> bool:
    """Return True if the labels define Traefik routers and `traefik.enable` is not false."""
    has_routers = any(
        name.lower().startswith((ROUTER_PREFIX, _TCP_ROUTER_PREFIX, _V1_RULE_LABEL)) for name in labels
    )
    return has_routers and get_label(labels, "traefik.enable").lower() in ("", *_TRUE_VALUES)


def is_true(value: str) -> bool:
    return value.lower() in _TRUE_VALUES


def translate_labels(
    labels: Mapping[str, str], external_middlewares: Middlewares | None = None
) -> TraefikTranslation:
    """Translate one service's labels in isolation, given the middlewares that other services define."""
    return translate_services({"": labels}, {"": external_middlewares or {}})[""]


def collect_middlewares(services: Iterable[Mapping[str, str]]) -> dict[str, Options]:
    """Return the middlewares defined in these services' labels, which every service may use.

    As in Traefik, a middleware with conflicting definitions is invalid.
    """
    middlewares: dict[str, Options] = {}
    for labels in services:
        for name, options in group_options(labels, MIDDLEWARE_PREFIX).items():
            if middlewares.setdefault(name, options) != options:
                # The empty middleware type is invalid, so routers that use this entry are rejected.
                middlewares[name] = {"": "is defined twice"}
    return middlewares


def file_routers_to_labels(routers: Mapping[str, Mapping[str, str]]) -> Options:
    """Convert routers from a file to labels marked as unsupported, so that they only reserve their scopes."""
    labels: Options = {}
    for name, options in routers.items():
        labels |= {f"{ROUTER_PREFIX}{name}.{option}": value for option, value in options.items()}
        labels[f"{ROUTER_PREFIX}{name}.{_FILE_MARKER}"] = ""
    return labels


# -- per-service parsing -------------------------------------------------------------------------------------
def get_label(labels: Mapping[str, str], name: str) -> str:
    """Return a label's value. Traefik label names are case-insensitive."""
    return next((value.strip() for label, value in labels.items() if label.lower() == name), "")


def _get_routers(labels: Mapping[str, str], external_middlewares: Middlewares) -> tuple[Router, ...]:
    """Return the routers defined in one service's labels."""
    referenced = list[str]()
    for router in group_options(labels, ROUTER_PREFIX).values():
        referenced += split_comma_list(router.get("middlewares", ""))
    if not referenced:
        return _parse_routers(tuple(labels.items()), ())
    # Key the cache on the referenced middlewares only, so that unrelated changes do not invalidate it.
    used = find_referenced_middlewares(
        referenced, {**external_middlewares, **group_options(labels, MIDDLEWARE_PREFIX)}
    )
    middlewares = tuple((name, tuple(options.items())) for name, options in used.items())
    return _parse_routers(tuple(labels.items()), middlewares)


@lru_cache(maxsize=4096)
def _parse_routers(
    labels: tuple[tuple[str, str], ...],
    middleware_definitions: tuple[tuple[str, tuple[tuple[str, str], ...]], ...],
) -> tuple[Router, ...]:
    label_map, services = dict(labels), group_options(dict(labels), _SERVICE_PREFIX)
    middlewares = {name: dict(options) for name, options in middleware_definitions}
    routers = group_options(label_map, ROUTER_PREFIX)
    http_routers = [
        _parse_router(f"{ROUTER_PREFIX}{name}", router, services, middlewares)
        for name, router in routers.items()
    ]
    return (*http_routers, *_parse_tcp_routers(label_map))


def group_options(labels: Mapping[str, str], prefix: str) -> dict[str, Options]:
    """Group the labels under `prefix` by router, service or middleware name. Option names are lowercased."""
    by_name: dict[str, Options] = {}
    for label, value in labels.items():
        if label.lower().startswith(prefix):
            name, _, option = label[len(prefix) :].partition(".")
            by_name.setdefault(name, {})[option.lower()] = value.strip()
    return by_name


def _parse_router(
    label: str, router: Options, services: Mapping[str, Options], middlewares: Mapping[str, Options]
) -> Router:
    rule = parse_rule(router.get("rule", ""))
    # Fail closed: the router gets a port only after every option has been validated.
    base = Router(label, rule.scopes, priority=parse_priority(router), is_secure=is_secure_router(router))
    try:
        if rule.unsupported:
            raise _UnsupportedLabel("rule", rule.unsupported)
        _check_supported_options(router, _ROUTER_OPTIONS)
        if base.priority == float("inf"):
            raise _UnsupportedLabel("priority", f"{router['priority']} is not a number")
        _check_entry_points(router)
        try:
            effects = translate_middlewares(split_comma_list(router.get("middlewares", "")), middlewares)
        except UnsupportedMiddleware as error:
            raise _UnsupportedLabel("middlewares", str(error)) from error
        if effects.redirects_to_https and not base.is_secure:
            return base._replace(redirects_to_https=True)
        hosts = {scope.host for scope in rule.scopes}
        host_redirects = {host: target for host in hosts if (target := effects.get_redirect_target(host))}
        # Redirect-only routers need no backend, and often refer to a no-op service.
        if host_redirects.keys() == hosts:
            return base._replace(host_redirects=host_redirects)
        service = _resolve_service(router, services)
    except _UnsupportedLabel as error:
        return base._replace(unsupported=f"{label}.{error.label}: {error}")
    scheme = service.get("loadbalancer.server.scheme", "").lower()
    return base._replace(
        port=int(service["loadbalancer.server.port"]),
        protocol="" if scheme == "http" else scheme,
        sticky=_is_enabled(service, "loadbalancer.sticky"),
        compress=effects.compress,
        rules=effects.rules,
        host_redirects=host_redirects,
    )


def _is_enabled(options: Options, prefix: str) -> bool:
    """Return True if any option with this prefix is set and not false."""
    return any(
        key.startswith(prefix) and value.lower() not in _FALSE_VALUES for key, value in options.items()
    )


def parse_priority(router: Options) -> float:
    """Return the router's priority, which defaults to the rule's length, or infinity if it is invalid."""
    try:
        # Traefik treats 0 as unset.
        return int(router.get("priority") or 0) or len(router.get("rule", "").encode())
    except ValueError:
        return float("inf")


def is_secure_router(router: Options) -> bool:
    entrypoints = {entrypoint.lower() for entrypoint in split_comma_list(router.get("entrypoints", ""))}
    # A router without entry points listens on all of them.
    return not entrypoints or not entrypoints <= HTTP_ENTRYPOINTS or has_tls_option(router)


def has_tls_option(router: Options) -> bool:
    return any(
        key.partition(".")[0] == "tls" and value.lower() not in _FALSE_VALUES for key, value in router.items()
    )


def _check_supported_options(options: Options, supported: Collection[str], prefix: str = "") -> None:
    """Raise _UnsupportedLabel for any option that is not in the allowlist."""
    # Nested options are allowed by prefix, except for those of `tls`, which are listed individually.
    nested_prefixes = tuple(f"{option}." for option in supported if option != "tls")
    for key in options:
        # Only `tls.domains` takes an index. As in Traefik, `middlewares[0]` is invalid.
        option = key.removeprefix(prefix).replace("tls.domains[", "tls.domains.")
        if not key.startswith(prefix) or not (option in supported or option.startswith(nested_prefixes)):
            raise _UnsupportedLabel(key, "unsupported option")


def _check_entry_points(router: Options) -> None:
    supported = HTTP_ENTRYPOINTS | HTTPS_ENTRYPOINTS
    for entrypoint in split_comma_list(router.get("entrypoints", "")):
        if entrypoint.lower() not in supported:
            names = ", ".join(sorted(supported))
            raise _UnsupportedLabel(
                "entrypoints",
                f"unsupported entry point {entrypoint}: expected one of {names} (ports 80 and 443)",
            )


def _resolve_service(router: Options, services: Mapping[str, Options]) -> Options:
    """Return the validated options of the router's Traefik service, which include a port."""
    requested, _, provider = router.get("service", "").partition("@")
    if provider == "internal":
        raise _UnsupportedLabel("service", f"internal Traefik service {router['service']} is not supported")
    if provider not in ("", *LABEL_PROVIDERS):
        raise _UnsupportedLabel("service", f"{router['service']} is not defined by labels")
    # The service name is optional if the labels define only one.
    name = requested or next(iter(services), "")
    if len(services) > 1 and "service" not in router:
        raise _UnsupportedLabel(
            "service", f"required when multiple services are defined ({', '.join(services)})"
        )
    service = services.get(name, {})
    port = service.get("loadbalancer.server.port", "")
    if not is_port(port):
        label = f"{_SERVICE_PREFIX}{name or 'NAME'}.loadbalancer.server.port"
        raise _UnsupportedLabel("service", f"{label} is {'invalid' if port else 'missing'}")
    scheme = service.get("loadbalancer.server.scheme", "http")
    if scheme.lower() not in ("http", H2C, HTTPS):
        raise _UnsupportedLabel(
            "service", f"unsupported backend scheme {scheme}: expected http, {HTTPS} or {H2C}"
        )
    try:
        _check_supported_options(service, _SERVICE_OPTIONS, prefix="loadbalancer.")
    except _UnsupportedLabel as error:
        raise _UnsupportedLabel(
            "service", f"{_SERVICE_PREFIX}{name}.{error.label} is not supported"
        ) from error
    return service


def _parse_tcp_routers(labels: Mapping[str, str]) -> Iterator[Router]:
    """Yield the TCP routers on ports 80 and 443, where they take precedence over all HTTP routers."""
    for name, router in group_options(labels, _TCP_ROUTER_PREFIX).items():
        entrypoints = {entrypoint.lower() for entrypoint in split_comma_list(router.get("entrypoints", ""))}
        # It listens only on other ports.
        if entrypoints and not entrypoints & (HTTP_ENTRYPOINTS | HTTPS_ENTRYPOINTS):
            continue
        # HostSNI matches like Host, but on the TLS server name.
        rule = parse_rule(router.get("rule", "").replace("HostSNI", "Host"))
        scopes = tuple(scope for scope in rule.scopes if scope.host != "*")
        if scopes:
            reason = f"{_TCP_ROUTER_PREFIX}{name}.rule: TCP routers are not supported"
            yield Router(
                f"{_TCP_ROUTER_PREFIX}{name}",
                scopes,
                priority=float("inf"),
                is_secure=True,
                unsupported=reason,
            )


# -- cross-service resolution --------------------------------------------------------------------------------
class _Claim(NamedTuple):
    """A service's router, ranked against competing routers."""

    service: str
    router: Router
    rank: tuple[float, bool, int]
    """The highest rank wins. At equal priority, an unsupported router wins, then the older service."""


def translate_services(
    services: Mapping[str, Mapping[str, str]], external_middlewares: Mapping[str, Middlewares] | None = None
) -> dict[str, TraefikTranslation]:
    """Translate the labels of all services, resolving conflicts between their routers.

    `services` must be ordered oldest first. `external_middlewares` holds, for each service, the middlewares
    defined elsewhere.
    """
    claims: list[_Claim] = []
    for index, (key, labels) in enumerate(services.items()):
        if has_traefik_routers(labels):
            for router in _get_routers(labels, (external_middlewares or {}).get(key, {})):
                claims.append(_Claim(key, router, (router.priority, not router.has_target, -index)))

    # Assign each scope to one router, and record the winner for the others.
    routes: dict[str, set[WebRoute]] = {key: set() for key in services}
    lost_to_file: dict[RouterKey, list[str]] = {}
    """Scopes lost to file routers, which are not reported on any other service."""
    serving: set[RouterKey] = set()
    shadowed_by: dict[RouterKey, _Claim] = {}
    for scope, winner, others in _resolve_claims(claims):
        for other in others:
            shadowed_by.setdefault((other.service, other.router.label), winner)
        if winner.router.has_target:
            serving.add((winner.service, winner.router.label))
            routes[winner.service].add(_build_route(scope, winner.router))
        for other in _find_claims_to_block(winner, others):
            routes[other.service].add(_build_route(scope))
            reasons = lost_to_file.setdefault((other.service, other.router.label), [])
            reasons += _explain_file_conflict(other.router, winner.router, scope)

    results = {}
    for key, labels in services.items():
        unsupported = []
        if has_traefik_routers(labels) and get_label(labels, _V1_RULE_LABEL):
            unsupported.append(f"{_V1_RULE_LABEL}: Traefik v1 rules are not supported")
        in_use, access_control_labels = list[Router](), list[str]()
        for router in [claim.router for claim in claims if claim.service == key]:
            if (key, router.label) in serving:
                in_use.append(router)
                unsupported += lost_to_file.get((key, router.label), ())
            else:
                unsupported += _explain_unused_router(router, shadowed_by.get((key, router.label)))
            if _has_access_control(router):
                access_control_labels.append(f"{router.label}.middlewares")
        results[key] = TraefikTranslation(
            _build_web(in_use, routes[key]), tuple(unsupported), tuple(access_control_labels)
        )
    return results


def _find_claims_to_block(winner: _Claim, others: Iterable[_Claim]) -> Iterator[_Claim]:
    """Yield the claims that need a blocking route so that they never serve the winner's requests.

    Requests would fall through if the winner is unsupported, or while its service has no port on the nodes.
    """
    if winner.router.has_target and not _has_access_control(winner.router):
        return
    for other in others:
        is_same_service = winner.router.has_target and other.service == winner.service
        if other.router.has_target and not is_same_service:
            yield other


def _explain_file_conflict(router: Router, winner: Router, scope: MatchScope) -> Iterator[str]:
    if winner.unsupported.startswith(f"{winner.label}.{_FILE_MARKER}:"):
        yield f"{router.label}.rule: {winner.label} takes precedence for {scope.host}{scope.path}"


def _has_access_control(router: Router) -> bool:
    return router.rules is not None and router.rules.has_access_control


def find_protected_scopes(
    services: Mapping[str, Mapping[str, str]], external_middlewares: Mapping[str, Middlewares]
) -> Iterator[MatchScope]:
    """Yield the scopes of routers that restrict access, or might because they are unsupported.

    See `translate_services` for the arguments.
    """
    for key, labels in services.items():
        if not has_traefik_routers(labels):
            continue
        for router in _get_routers(labels, external_middlewares.get(key, {})):
            if router.unsupported or _has_access_control(router):
                yield from router.scopes


def build_blocking_routes(route: WebRoute, scopes: Iterable[MatchScope]) -> Iterator[WebRoute]:
    """Yield blocking routes for the protected scopes that lie within a native route."""
    route_scope, is_wildcard = MatchScope(route.host, route.path), route.host.startswith("*.")
    for scope in scopes:
        if scope.matches_host(route.host):
            host_scope = scope._replace(host=route.host)
            if scope.path != route.path and route_scope.contains(host_scope):
                yield _build_route(host_scope)
        elif (
            is_wildcard and not scope.host.startswith("*") and scope.host.partition(".")[2] == route.host[2:]
        ):
            # A wildcard never matches a host that has its own route, so the whole host is blocked.
            yield _build_route(scope)


def _build_route(scope: MatchScope, router: Router | None = None) -> WebRoute:
    """Return the route for a scope. Without a router, the route denies all requests."""
    route = WebRoute(host=scope.host, path=scope.path)
    if router is not None and scope.host in router.host_redirects:
        route = replace(route, to=router.host_redirects[scope.host])
    elif router is not None:
        route = replace(route, port=router.port, protocol=router.protocol, rules=router.rules)
    if scope.exact:
        return replace(route, matches="exact")
    if scope.path == "/":
        return route
    if scope.path.endswith("/"):
        return replace(route, path=scope.path.rstrip("/"), matches="inside")
    return replace(route, matches="beginning")


def _resolve_claims(claims: Iterable[_Claim]) -> Iterator[tuple[MatchScope, _Claim, list[_Claim]]]:
    """Yield (scope, winning claim, shadowed claims) for the scopes of all hosts.

    Ingress redirects HTTP to HTTPS, so an HTTP-only router wins only where no HTTPS router matches.
    """
    by_host: dict[str, list[tuple[MatchScope, _Claim]]] = {}
    for claim in claims:
        for scope in claim.router.scopes:
            by_host.setdefault(scope.host, []).append((scope, claim))
    positions = {host: position for position, host in enumerate(by_host)}
    suffix_lengths = {len(host) - 1 for host in by_host if host.startswith("*")}
    for host in by_host:
        if host.startswith("*") and not host.startswith("*."):
            continue  # host suffix from an unsupported regular expression
        wildcards = {f"*{host[len(host) - length :]}" for length in suffix_lengths if length <= len(host)}
        wider = sorted((wildcards & by_host.keys()) - {host}, key=positions.__getitem__)
        yield from _resolve_host_claims(host, [entry for key in (host, *wider) for entry in by_host[key]])


def _resolve_host_claims(
    host: str, candidates: Iterable[tuple[MatchScope, _Claim]]
) -> Iterator[tuple[MatchScope, _Claim, list[_Claim]]]:
    """`candidates` are the host's own scopes and claims, followed by those of matching wildcards."""
    by_scope: dict[MatchScope, list[tuple[int, _Claim]]] = {}
    for position, (scope, claim) in enumerate(candidates):
        by_scope.setdefault(scope._replace(host=host), []).append((position, claim))
    lengths = sorted({len(scope.path) for scope in by_scope})
    winners: dict[MatchScope, _Claim] = {}
    # Go from widest to narrowest. A scope needs no route if its winner also wins the enclosing one.
    for scope in sorted(by_scope, key=lambda scope: (len(scope.path), scope.exact)):
        prefixes = (MatchScope(host, scope.path[:length]) for length in lengths if length <= len(scope.path))
        enclosing = [wider for wider in prefixes if wider in winners]
        matching = [
            claim for _, claim in sorted(entry for key in (*enclosing, scope) for entry in by_scope[key])
        ]
        secure = [claim for claim in matching if claim.router.is_secure]
        winner = winners[scope] = max(secure or matching, key=lambda claim: claim.rank)
        if not enclosing or winners[enclosing[-1]] is not winner:
            yield scope, winner, [claim for claim in matching if claim is not winner]


def _build_web(serving_routers: Collection[Router], routes: Iterable[WebRoute]) -> Web | None:
    """Return a service's ingress configuration, merging the options of its routers."""
    if not serving_routers:
        return None
    return Web(
        routes=tuple(sorted(routes, key=lambda route: (route.host, route.path, route.matches))),
        sticky=any(router.sticky for router in serving_routers),
        compress=any(router.compress for router in serving_routers),
        plain=not any(router.is_secure for router in serving_routers),
    )


def _explain_unused_router(router: Router, winner: _Claim | None) -> Iterator[str]:
    """Yield a warning for a router that serves no requests, unless the HTTPS redirect makes it redundant.
    `winner` is the claim that shadows it.
    """
    if winner is not None and winner.router.is_secure and not router.is_secure:
        return  # HTTP redirects to HTTPS, which another router serves
    if router.unsupported:
        yield router.unsupported
    elif router.redirects_to_https:
        yield (
            f"{router.label}.entrypoints: the router only redirects to HTTPS, but no HTTPS router matches "
            "its address"
        )
    elif winner is not None:
        yield f"{router.label}.rule: shadowed by {winner.router.label}"
