"""HTTP ingress types: service specs and the proxy configuration that nodes receive.

A service maps hostnames and paths to task ports (`Web`). For each task port, the leader allocates a port on
127.0.0.1 of every node. It is published like any other port, so readiness and draining apply. Each node's
proxy forwards requests to these ports, and gets its certificates and ACME challenge data from
`WebProxyConfig`.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import Literal

from msgspec import field
from msgspec.structs import replace

from shoal_common.api.values import Value
from shoal_common.text.hostnames import parse_route_url

# Node problems are stored as text, and managers of all versions match on these strings. Do not reword them.
INGRESS_UNAVAILABLE_PREFIX = "no host name is served here: "
"""Prefix of the problem that a node reports when its proxy is not running. The reason follows."""
HAPROXY_INSTALL_COMMAND = "apt-get install haproxy"
"""Appears in the reason if HAProxy is not installed."""
HAPROXY_TOO_OLD = "is too old: Shoal needs"
"""Appears in the reason if HAProxy is older than the minimum version."""
URL_CHECK_PATH, URL_CHECK_MARKER = "/.well-known/shoal-url-check", "reached"
"""Below every route, the proxy answers this path with the marker, the visitor's scheme and the thumbprint."""
LATENCY_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the latency histogram, in seconds."""

# -- trusted proxies -----------------------------------------------------------------------------------------
TRUSTED_PROXIES_LABEL = "io.shoal.web-balancers"
"""Cluster label listing the load balancers in front of the nodes, e.g. `10.0.0.5,192.0.2.0/24=proxy`."""
FORWARDED_HEADERS, PROXY_PROTOCOL = "headers", "proxy"
"""How a trusted proxy passes the client address: `X-Forwarded-For` and `-Proto`, or the PROXY protocol."""
CONSOLE_LABEL = "io.shoal.console"
"""Cluster label with the hostname at which nodes serve the console. Disabled if empty or missing."""
PathMatchType = Literal["below", "beginning", "inside", "exact"]
"""How a route's path is matched.

For `/api`, "below" matches /api and /api/v1, "beginning" also matches /apix, "exact" matches only /api, and
"inside" matches only subpaths.
"""


def parse_trusted_proxies(labels: Mapping[str, str]) -> dict[str, str]:
    """Map each trusted proxy subnet to FORWARDED_HEADERS or PROXY_PROTOCOL. Raises ValueError."""
    proxies = {}
    for entry in labels.get(TRUSTED_PROXIES_LABEL, "").replace(",", " ").split():
        address, _, mode = entry.partition("=")
        if mode not in ("", FORWARDED_HEADERS, PROXY_PROTOCOL):
            raise ValueError(
                f"label {TRUSTED_PROXIES_LABEL}: unknown mode {mode[:80]!r}: expected ADDRESS, or "
                f"ADDRESS={PROXY_PROTOCOL} for the PROXY protocol"
            )
        try:
            proxies[str(ip_network(address))] = mode or FORWARDED_HEADERS
        except ValueError as error:
            raise ValueError(
                f"label {TRUSTED_PROXIES_LABEL}: {str(error)[:200]}. Specify an IP address or subnet, such "
                "as 10.0.0.5 or 192.0.2.0/24"
            ) from error
    return proxies


def parse_console_hostname(labels: Mapping[str, str]) -> str:
    """Return the normalized console hostname, or "" if it is not set. Raises ValueError."""
    value = labels.get(CONSOLE_LABEL, "")
    if not value:
        return ""
    host, path = "", ""
    # On a parse error, `path` stays empty and fails the check below.
    with suppress(ValueError):
        host, path = parse_route_url(value)
    if path != "/" or host.startswith("*") or "." not in host:
        raise ValueError(
            f"invalid console hostname {value[:80]!r}: expected a name such as console.example.org"
        )
    return host


# -- access control and middleware ---------------------------------------------------------------------------
class WebLogin(Value, frozen=True, kw_only=True):
    """Forward auth settings. The authenticator is either a service or the cluster's user accounts.

    The proxy consults it before each request, like Traefik's ForwardAuth and nginx's `auth_request`.
    """

    accounts: bool = False
    """Authenticate with console accounts. If set, `service`, `port`, `path` and `page` are unused."""
    teams: tuple[str, ...] = ()
    """Restrict access to administrators and members of these teams. If empty, any account is allowed."""
    service: str = ""
    """Name of the auth service. It must have a hostname, where users sign in."""
    port: int = 0
    """Task port of the auth service. If 0, `service` is a hostname and its route determines the port."""
    path: str = "/"
    """Path and query of the auth request."""
    free: tuple[str, ...] = ()
    """Paths, including their subpaths, that are exempt from authentication."""
    headers: tuple[str, ...] = ()
    """Auth response headers to forward to the application.

    If empty, the identity headers of common auth services are forwarded.
    """
    page: str = ""
    """Sign-in URL to redirect to on a bare 401 response. The original URL is appended."""


FORWARD_AUTH_HOST = "sign-on"
"""Internal hostname for forward auth requests from nodes to the console.

It has no dot and so cannot be a public hostname, which proves that the request is not from an external
client.
"""
FORWARD_AUTH_COOKIE = "__Host-shoal-pass"
"""Session cookie that identifies a console user on an application's hostname."""
RATE_LIMIT_WINDOW_SECONDS = 10
"""Window over which the proxy counts requests for a rate limit from Traefik labels."""
RATE_LIMIT_UNITS = {"s": 1, "m": 60, "h": 3600}
"""Windows of `Web.rate_limit`, in seconds."""
MAX_RATE_LIMIT = 1_000_000
LOG_ERRORS, LOG_ALL, LOG_OFF = LOG_MODES = ("errors", "all", "off")
"""Which requests are logged. `LOG_ERRORS` is the default, and includes slow requests."""


def parse_rate_limit(text: str) -> tuple[int, int] | None:
    """Parse a limit such as `20/s` into requests and seconds, or None if it is off. Raises ValueError."""
    if text in ("", "0", "off"):
        return None
    match = re.fullmatch(r"([0-9]{1,7})/([smh])", text)
    if match is None or not 1 <= int(match[1]) <= MAX_RATE_LIMIT:
        raise ValueError(
            f"invalid rate limit {text[:80]!r}: expected 1 to {MAX_RATE_LIMIT} requests per second, minute "
            "or hour, such as 20/s, 100/m or 1000/h, or off"
        )
    return int(match[1]), RATE_LIMIT_UNITS[match[2]]


class WebRules(Value, frozen=True, kw_only=True):
    """Access control and middleware settings of a route."""

    port: int = 0
    """The route's port, as sent to nodes. See `encode_route_fail_closed`."""
    login: WebLogin | None = None
    allow: tuple[str, ...] = ()
    """Allowed client subnets. If empty, all are allowed."""
    # Except for `strip` and `response`, the remaining fields are set only from Traefik labels.
    users: tuple[str, ...] = ()
    """Basic auth entries in htpasswd format (`name:hash`). If empty, basic auth is disabled."""
    most: int = 0
    """Maximum requests per client address in `RATE_LIMIT_WINDOW_SECONDS`. 0 means unlimited."""
    strip: tuple[str, ...] = ()
    """Path prefixes to strip. Only the first match is removed."""
    add: str = ""
    """Prefix to prepend to the path."""
    request: tuple[str, ...] = ()
    """Request headers to set, as `Name: value`. An empty value removes the header."""
    response: tuple[str, ...] = ()
    """Response headers to set, in the same format."""
    origins: tuple[str, ...] = ()
    """Allowed CORS origins, or `*`."""
    preflight: tuple[str, ...] = ()
    """Response headers for CORS preflight requests."""

    @property
    def has_access_control(self) -> bool:
        return bool(self.login or self.allow or self.users)


# -- service spec --------------------------------------------------------------------------------------------
class WebRoute(Value, frozen=True, kw_only=True):
    """Routes requests that match `host` and `path` to `port` of the service's tasks."""

    host: str = ""
    """Lowercase hostname without a port.

    `*.example.org` matches any direct subdomain of example.org that has no explicit route.
    """
    path: str = "/"
    port: int = 0
    """If 0 and `to` is empty, requests are denied.

    Routes with an unsupported Traefik label fail closed this way, because the label might restrict access.
    """
    protocol: str = ""
    """Backend protocol: `h2c` (cleartext HTTP/2, as gRPC requires), `https`, or empty for HTTP/1.1."""
    to: str = ""
    """Hostname to redirect to instead of proxying to a port. The path is preserved."""
    matches: PathMatchType = "below"
    """Only Traefik labels set other values."""
    rules: WebRules | None = None

    @property
    def has_target(self) -> bool:
        """False if the route denies all requests."""
        return bool(self.port or self.to)

    @property
    def address(self) -> str:
        """Hostname and path, e.g. `app.example.org/api`."""
        return self.host + self.path.removesuffix("/")


class Web(Value, frozen=True, kw_only=True):
    """HTTP ingress settings of a service: its routes, and the options that apply to all of them."""

    routes: tuple[WebRoute, ...] = ()
    sticky: bool = False
    """Enable cookie-based session affinity."""
    auth: str = ""
    """Name of a secret with `user:password` lines for basic auth."""
    cert: str = ""
    """Name of a secret with a certificate chain and its key in one PEM file.

    If empty, a certificate is requested from the cluster's configured ACME CA.
    """
    compress: bool = False
    plain: bool = False
    """Serve plain HTTP only, without an HTTPS redirect or a certificate."""
    login: WebLogin | None = None
    allow: tuple[str, ...] = ()
    """See `WebRules`."""
    rate_limit: str = ""
    """Requests that each client may send to each node. See `parse_rate_limit`."""
    log: str = ""
    """One of `LOG_MODES`, or empty for the default."""
    strip_prefix: bool = False
    """Remove each route's path from the requests that it matches."""
    headers: Mapping[str, str] = {}
    """Headers to set in the tasks' responses. An empty value removes the header."""

    @property
    def has_access_control(self) -> bool:
        return bool(self.auth or self.login or self.allow)


# -- proxy configuration -------------------------------------------------------------------------------------
class WebSite(Value, frozen=True, kw_only=True):
    """Ingress configuration of a service as nodes receive it, in its `ServiceEndpoint`."""

    service: str = ""
    """Service name, which other sites use to reference it for forward auth. Sent along with the endpoint."""
    routes: tuple[WebRoute, ...] = ()
    ports: Mapping[int, int] = {}
    """Maps each task port to its port on 127.0.0.1 of every node."""
    sticky: bool = False
    users: tuple[str, ...] = ()
    """Lowercase hex SHA-256 of each accepted `Authorization` header. If empty, basic auth is disabled."""
    compress: bool = False
    plain: bool = False
    rate_limit: tuple[int, int] | None = None
    """Requests, and the window in seconds. Not in `WebRules`, which would make the routes non-public."""
    log: str = ""
    http2: bool = False
    """True if the service asks for HTTP/2 with any version of HAProxy."""


def is_subpath(path: str, parent: str) -> bool:
    """Return True if `path` equals `parent` or is below it."""
    return f"{path}/".startswith(f"{parent.rstrip('/')}/")


def find_forward_auth_port(login: WebLogin, sites: Iterable[WebSite]) -> int:
    """Return the auth service's port on 127.0.0.1, or 0 if it has no eligible route.

    Only public routes are eligible. Otherwise forward auth could expose pages protected by rules or a
    password, and services that authenticate through each other would loop.

    `sites` are the sites of the auth service, or those that serve its hostname.
    """
    path, longest, port = login.path.partition("?")[0], -1, 0
    for site in sites:
        for route in site.routes:
            is_candidate = bool(login.port) or route.host == login.service
            # As for client requests, the longest matching route wins, even if a shorter one is public.
            if is_candidate and is_subpath(path, route.path) and len(route.path) > longest:
                longest = len(route.path)
                rules = route.rules or WebRules()
                task_port = route.port or rules.port
                # Auth requests skip the rules, so a public URL with a stripped prefix has the wrong path.
                harmless = WebRules(
                    port=rules.port, response=rules.response, strip=rules.strip if login.port else ()
                )
                is_public = rules == harmless and not site.users and login.port in (0, task_port)
                port = site.ports.get(task_port, 0) if is_public else 0
    return port


def encode_route_fail_closed(route: WebRoute) -> WebRoute:
    """Return the route as sent to nodes, with its port moved into its rules if it has any.

    Code that overlooks the rules then finds no port, and denies all requests.
    """
    if route.rules is None:
        return route
    return replace(route, port=0, rules=replace(route.rules, port=route.port))


class WebCertificate(Value, frozen=True, kw_only=True):
    """A TLS certificate and its key. Like a secret, it exists only in memory and in the encrypted Raft log,
    and is never displayed.
    """

    names: tuple[str, ...] = ()
    pem: bytes = field(default=b"", name="PEM")
    """The chain, leaf first, then the private key."""

    # The default repr would leak the private key into logs.
    def __repr__(self) -> str:
        return f"WebCertificate(names={self.names})"


class WebProxyConfig(Value, frozen=True, kw_only=True):
    """Cluster-wide configuration of the ingress proxies.

    In an `EndpointUpdate` it carries only changed certificates, because a thousand of them would exceed the
    message size limit.
    """

    enabled: bool = field(default=True, name="Serves")
    """False on nodes that the cluster settings exclude from ingress. Their proxy serves no hostnames."""
    certificates: tuple[WebCertificate, ...] = ()
    removed_certificates: tuple[tuple[str, ...], ...] = field(default=(), name="Gone")
    """In an update, the hostnames of each removed certificate."""
    thumbprint: str = ""
    """Thumbprint of the cluster's ACME account key, or empty if there is no account.

    It lets the proxy respond to any HTTP-01 challenge without knowing the token in advance (RFC 8555, section
    8.3).
    """
    uses_acme: bool = False
    """True if certificates come from an ACME CA, even if the cluster has no account there yet."""
    trusted_proxies: Mapping[str, str] = field(default={}, name="Balancers")
    """See `parse_trusted_proxies`."""
    console: str = ""
    """See `parse_console_hostname`."""

    def diff(self, previous: WebProxyConfig | None) -> WebProxyConfig:
        """Return the incremental update that turns `previous` into this configuration."""
        # Certificates are keyed by their hostnames, which stay the same on renewal.
        previous_by_names = {
            certificate.names: certificate for certificate in (previous or WebProxyConfig()).certificates
        }
        names = {certificate.names for certificate in self.certificates}
        return replace(
            self,
            certificates=tuple(new for new in self.certificates if previous_by_names.get(new.names) != new),
            removed_certificates=tuple(
                old_names for old_names in previous_by_names if old_names not in names
            ),
        )

    def apply_update(self, update: WebProxyConfig) -> WebProxyConfig:
        """Return this configuration with an update from `diff` applied."""
        certificates = {certificate.names: certificate for certificate in self.certificates}
        for names in update.removed_certificates:
            certificates.pop(names, None)
        for certificate in update.certificates:
            certificates[certificate.names] = certificate
        return replace(update, certificates=tuple(certificates.values()), removed_certificates=())
