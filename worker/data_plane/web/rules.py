"""Encodes a route's request rules for `rules.lua`. No I/O.

The rules follow the port in the route's map value, so that HAProxy updates both atomically. Routes fail
closed: if a dependency such as the forward auth service is missing, all requests are denied.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from urllib.parse import quote, urlencode

from msgspec.structs import replace

from shoal_common.api.ingress.web import (
    FORWARD_AUTH_COOKIE,
    FORWARD_AUTH_HOST,
    WebLogin,
    WebRoute,
    WebRules,
    WebSite,
    find_forward_auth_port,
    is_subpath,
)

RULES_SCRIPT = Path(__file__).with_name("rules.lua").read_bytes()
IDENTITY_HEADERS = (
    *("remote-user", "remote-groups", "remote-name", "remote-email", "remote-sub"),
    *("x-auth-request-*", "x-authentik-*", "x-forwarded-user", "x-forwarded-email", "x-forwarded-groups"),
)
"""Identity headers set by Authelia, oauth2-proxy, authentik and others. `*` matches any suffix."""
CONSOLE_PORT = 1
"""Sentinel port for the console. Nothing listens on it."""
RATE_LIMIT_KEY = "most"

SitesByName = Mapping[str, Sequence[WebSite]]


def encode_rules(rules: WebRules, sites: SitesByName, console: str) -> str:
    """Encode the rules as a query string, escaping characters that are special in the map.

    `sites` is keyed by both service name and hostname. `console` is the console's hostname.
    """
    params: list[tuple[str, str]] = []
    if rules.most:
        params.append((RATE_LIMIT_KEY, str(rules.most)))  # must come first: HAProxy parses it without Lua
    params += _pairs("from", rules.allow)
    params += _pairs("user", rules.users)
    if rules.login is not None:
        forward_auth = rules.login
        params += (
            _console_auth_params(forward_auth, console)
            if forward_auth.accounts
            else _service_auth_params(forward_auth, sites)
        )
        params += _pairs("take", map(str.lower, forward_auth.headers or IDENTITY_HEADERS))
        if forward_auth.headers:
            # Strip the other identity headers: a client could spoof them through a load balancer.
            params += _pairs("drop", IDENTITY_HEADERS)
        if forward_auth.page:
            params.append(("page", forward_auth.page))
    params += _pairs("strip", rules.strip)
    if rules.add:
        params.append(("add", rules.add))
    params += _pairs("request", rules.request)
    params += _pairs("response", rules.response)
    params += _pairs("origin", rules.origins)
    params += _pairs("preflight", rules.preflight)
    return "&".join(f"{key}={quote(value, safe='')}" for key, value in params)


def _pairs(key: str, values: Iterable[str]) -> Iterator[tuple[str, str]]:
    for value in values:
        yield key, value


def _service_auth_params(forward_auth: WebLogin, sites: SitesByName) -> Iterator[tuple[str, str]]:
    """Yield the parameters for forward auth against a service."""
    yield "ask", forward_auth.path
    yield "port", str(find_forward_auth_port(forward_auth, sites.get(forward_auth.service, ())))
    yield "host", f"{forward_auth.service}:{forward_auth.port}" if forward_auth.port else forward_auth.service


def _console_auth_params(forward_auth: WebLogin, console: str) -> Iterator[tuple[str, str]]:
    """Yield the parameters for forward auth against the console. Fails closed if there is no console."""
    # The console server needs its own hostname to build the login redirect.
    yield "ask", f"/?{urlencode([('console', console), *(('team', team) for team in forward_auth.teams)])}"
    yield "port", str(CONSOLE_PORT if console else 0)
    yield "host", FORWARD_AUTH_HOST
    # The result depends only on this cookie, so HAProxy can cache it.
    yield "cookie", FORWARD_AUTH_COOKIE


def iter_public_routes(route: WebRoute) -> Iterator[WebRoute]:
    """Yield a route for each subpath that is exempt from forward auth."""
    rules = route.rules
    if rules is None or rules.login is None:
        return
    for path in rules.login.free:
        if is_subpath(path, route.path):
            yield replace(route, path=path, rules=replace(rules, login=None))
