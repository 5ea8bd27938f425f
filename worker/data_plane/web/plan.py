"""Builds HAProxy's runtime state: routing maps, credentials, certificates and ACME challenge data. No I/O."""

import hashlib
import re
from base64 import encodebytes
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from urllib.parse import unquote

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from shoal_common.api.ingress.web import LOG_ALL, WebCertificate, WebProxyConfig, WebRoute, WebRules, WebSite
from shoal_common.api.values import Value
from shoal_common.text.hostnames import H2C, HTTPS
from worker.data_plane.plan.published_ports import sticky_slot_address
from worker.data_plane.plan.shards import diff_keys
from worker.data_plane.web.certificate_list import map_http2_hosts, to_wildcard
from worker.data_plane.web.rules import CONSOLE_PORT, SitesByName, encode_rules, iter_public_routes

SITES_MAP, USERS_MAP, TOKENS_MAP, STICKY_MAP, TRUSTED_PROXIES_MAP, PEERS_MAP = (
    "sites",
    "users",
    "tokens",
    "seats",
    "balancers",
    "others",
)
"""HAProxy map names."""
HTTP2_MAP = "http2-hosts"
"""Has 1 for each hostname that needs HTTP/2 or asks for it, and 0 for the others. Empty if none does."""
MAP_NAMES = (USERS_MAP, STICKY_MAP, HTTP2_MAP, SITES_MAP, TOKENS_MAP, TRUSTED_PROXIES_MAP, PEERS_MAP)
"""In update order: credentials must be loaded before the site that requires them."""
ACME_ACCOUNT_KEY = "account"
"""Key of the ACME account thumbprint in `TOKENS_MAP`."""
PEER_COUNT_KEY = "count"
"""Key of the peer count in `PEERS_MAP`. The peers are keyed by index."""
StickyBackends = Mapping[int, Collection[int]]
"""Task numbers by port, for sites with session affinity."""
NO_STICKY_BACKENDS: StickyBackends = {}
_MAX_STICKY_CHANGES = 64
"""The commands must fit in one of HAProxy's buffers."""

SECURE_FLAG, PLAIN_FLAG, BASIC_AUTH_FLAG, COMPRESS_FLAG, STICKY_FLAG, HTTP2_FLAG, TLS_FLAG = (
    "secure",
    "plain",
    "locked",
    "compressed",
    "sticky",
    "http2",
    "tls",
)
"""Per-route flags that follow the port in `SITES_MAP` values."""
UNCERTIFIED_FLAG = "uncertified"
"""Marks a route that asks for credentials, and whose certificate has yet to be issued."""
LOG_FLAG = "log="
"""Precedes the site's log mode, if it has one."""
RATE_FLAG = "rate@"
"""Precedes a rate limit, as in `rate@20@1@` for 20 requests in 1 second."""
OPTIONS_MARKER = ";"
"""Precedes the flags that need request processing beyond a redirect."""
RULES_MARKER = "^"
"""Precedes the encoded request rules."""
REDIRECT_MARKER = ">"
"""Precedes the redirect target."""
CONSOLE_FLAG = "console"
"""Marks the console's hostname."""
_NO_BACKEND = "0"
"""Placeholder port for a path that is rejected although its host is served."""
INVALID_PATH = ".."
"""Replaces a path that is malformed or traverses upward, and so cannot be routed safely."""
_SPACES = re.compile(r"[\s\x00-\x1f\x7f]")
_SERVER_AUTH_TRUST = bytes.fromhex("300c300a06082b06010505070301")
"""DER suffix that marks a certificate as trusted for serverAuth (`openssl x509 -addtrust`)."""


class CertificateFile(Value, frozen=True, kw_only=True):
    """A certificate as stored for HAProxy, with a content-addressed file name."""

    file: str
    names: tuple[str, ...]
    pem: bytes

    def __repr__(self) -> str:
        return f"CertificateFile({self.file}, names={self.names})"


def build_proxy_maps(
    sites: Iterable[WebSite],
    config: WebProxyConfig,
    sticky_backends: StickyBackends = NO_STICKY_BACKENDS,
    *,
    tls_hosts: Collection[str] = (),
    peer_addresses: Sequence[str] = (),
) -> dict[str, dict[str, str]]:
    """Return the entries of every HAProxy map, keyed by map name.

    `tls_hosts` lists the hostnames for which the proxy has a certificate.
    """
    sites = tuple(sites)
    sites_by_name: dict[str, list[WebSite]] = {}
    for site in sites:
        for name in {site.service, *(route.host for route in site.routes)}:
            sites_by_name.setdefault(name, []).append(site)
    public_routes: dict[str, str] = {}
    blocked_routes: dict[str, str] = {}
    routes: dict[str, str] = {}
    users: dict[str, str] = {}
    encode_target = partial(_encode_target, tls_hosts=tls_hosts, sites_by_name=sites_by_name, config=config)
    for site in sites:
        for route in site.routes:
            if route.to:
                # The port only attributes the redirect to its service.
                owner = f"{max(site.ports.values(), default=0)}{_encode_log_mode(site)}"
                origin = _redirect_origin(route.to, tls_hosts, sites_by_name)
                routes |= dict.fromkeys(_route_keys(route), f"{owner}{REDIRECT_MARKER}{origin}")
            elif route.rules is not None:
                if route.rules.port in site.ports:
                    routes |= dict.fromkeys(_route_keys(route), encode_target(site, route))
                    for public_route in iter_public_routes(route):
                        public_routes |= dict.fromkeys(
                            _route_keys(public_route), encode_target(site, public_route)
                        )
            elif not route.port:
                blocked_routes |= dict.fromkeys(_route_keys(route), _NO_BACKEND)
            elif route.port in site.ports:
                routes |= dict.fromkeys(_route_keys(route), encode_target(site, route))
        for port in site.ports.values():
            users |= {f"{port}.{user}": "1" for user in site.users}
    sticky_entries: dict[str, str] = {}
    for port, numbers in sticky_backends.items():
        sticky_entries |= _build_sticky_entries(port, numbers)
    if config.console:
        secure = f":{SECURE_FLAG}" if _has_certificate(config.console, tls_hosts) else ""
        routes[f"{config.console}/"] = f"{CONSOLE_PORT}{secure}{OPTIONS_MARKER}:{CONSOLE_FLAG}"
    http2 = map_http2_hosts(sites)
    return {
        # Later entries win: a route with a target overrides a blocked path, which overrides a path exempt
        # from forward auth.
        SITES_MAP: {
            **_build_fallback_entries((*blocked_routes, *routes)),
            **public_routes,
            **blocked_routes,
            **routes,
        },
        USERS_MAP: users,
        HTTP2_MAP: {host: str(int(wants)) for host, wants in http2.items()} if any(http2.values()) else {},
        TOKENS_MAP: {ACME_ACCOUNT_KEY: config.thumbprint} if config.thumbprint else {},
        TRUSTED_PROXIES_MAP: dict(config.trusted_proxies),
        STICKY_MAP: sticky_entries,
        PEERS_MAP: {
            PEER_COUNT_KEY: str(len(peer_addresses)),
            **{str(index): addr for index, addr in enumerate(peer_addresses)},
        }
        if peer_addresses
        else {},
    }


def block_oversized_routes(routes: Mapping[str, str], max_length: int) -> tuple[dict[str, str], list[str]]:
    """Block the routes whose entries exceed `max_length`. Returns the new map and the blocked addresses.

    HAProxy would drop such an entry, and its requests would fall through to the parent path.
    """
    keys = [key for key, value in routes.items() if len(key) + len(value) > max_length]
    addresses = dict.fromkeys(key.rstrip("/?") for key in keys)
    return {**routes, **dict.fromkeys(keys, _NO_BACKEND)}, list(addresses)


# -- routes --------------------------------------------------------------------------------------------------
def _route_keys(route: WebRoute) -> tuple[str, ...]:
    """Return a route's map keys, which are matched by longest prefix.

    A request's lookup key is its host and decoded path, followed by a question mark:
    `app.example.org/api/v1?`.
    """
    path = _SPACES.sub("+", unquote(route.path))  # whitespace terminates a map key
    prefix = f"{route.host}{path}"
    match route.matches:
        case "beginning":
            return (prefix,)
        case "inside":
            return (f"{prefix}/",)
        case "exact":
            return (f"{prefix}?",)
        case _ if path == "/":
            return (prefix,)
        case _:
            return f"{prefix}?", f"{prefix}/"


def _redirect_origin(host: str, tls_hosts: Collection[str], served_hosts: Container[str]) -> str:
    """Return the scheme and host of a redirect target.

    External hosts may not support HTTPS, so they get a scheme-relative URL.
    """
    if _has_certificate(host, tls_hosts):
        return f"https://{host}"
    if host in served_hosts or to_wildcard(host) in served_hosts:
        return f"http://{host}"
    return f"//{host}"


def _has_certificate(host: str, tls_hosts: Collection[str]) -> bool:
    return host in tls_hosts or to_wildcard(host) in tls_hosts


def _encode_target(
    site: WebSite,
    route: WebRoute,
    *,
    tls_hosts: Collection[str],
    sites_by_name: SitesByName,
    config: WebProxyConfig,
) -> str:
    """Encode a route's map value: its loopback port, followed by its rules and flags."""
    rules = route.rules
    target = str(site.ports[route.port if rules is None else rules.port])
    if site.plain:
        target += f":{PLAIN_FLAG}"
    elif _has_certificate(route.host, tls_hosts):
        target += f":{SECURE_FLAG}"
    elif config.uses_acme and (site.users or (rules is not None and (rules.users or rules.login))):
        target += f":{UNCERTIFIED_FLAG}"
    target += _encode_log_mode(site)
    if site.rate_limit is not None:
        requests, seconds = site.rate_limit
        target += f":{RATE_FLAG}{requests}@{seconds}@"
    if rules is not None and (text := encode_rules(rules, sites_by_name, config.console)):
        target += f"{RULES_MARKER}{text}"
    options = {
        BASIC_AUTH_FLAG: bool(site.users),
        COMPRESS_FLAG: site.compress,
        STICKY_FLAG: site.sticky,
        HTTP2_FLAG: route.protocol == H2C,
        TLS_FLAG: route.protocol == HTTPS,
    }
    flags = "".join(f":{flag}" for flag, enabled in options.items() if enabled)
    if not flags:
        return target
    cookie_path = f"|{route.path.partition(':')[0]}" if site.sticky else ""
    return f"{target}{OPTIONS_MARKER}{flags}{cookie_path}"


def _encode_log_mode(site: WebSite) -> str:
    return f":{LOG_FLAG}{site.log}" if site.log == LOG_ALL else ""


def disable_keep_alive(target: str) -> str:
    """Return a `SITES_MAP` value with an added rule that closes the client's connection after a response."""
    if REDIRECT_MARKER in target:
        return target
    head, marker, options = target.partition(OPTIONS_MARKER)
    rule = encode_rules(WebRules(response=("Connection: close",)), {}, "")
    return f"{head}{'&' if RULES_MARKER in head else RULES_MARKER}{rule}{marker}{options}"


def _build_sticky_entries(port: int, slots: Collection[int]) -> dict[str, str]:
    """Return a site's session affinity entries: the task count, and each task's index and address."""
    entries = {str(port): str(len(slots))}
    for index, number in enumerate(sorted(slots)):
        entries[f"{port}/{index}"] = f"{port}.{number}"
        entries[f"{port}.{number}"] = sticky_slot_address(number)
    return entries


def diff_sticky_entries(
    entries: Mapping[str, str], before: StickyBackends, after: StickyBackends
) -> list[tuple[str, str]] | None:
    """Return the (key, value) changes to the sticky map, or None if it should be replaced instead.

    An empty value deletes the key. The last task fills the gap of one that leaves, and every index below the
    count leads to a task after each step.
    """
    if before.keys() != after.keys():
        return None
    current, changes = dict(entries), list[tuple[str, str]]()
    for port, slots in after.items():
        added, removed = diff_keys(before[port], slots)
        if len(changes) + 4 * (len(added) + len(removed)) > _MAX_STICKY_CHANGES or str(port) not in current:
            return None
        for number in (*added, *removed):
            seat, count = f"{port}.{number}", int(current[str(port)])
            if number in slots:
                step = [
                    (seat, sticky_slot_address(number)),
                    (f"{port}/{count}", seat),
                    (str(port), str(count + 1)),
                ]
            else:
                gap, last = next(compress(current, map(seat.__eq__, current.values()))), f"{port}/{count - 1}"
                step = [(gap, current[last]), (str(port), str(count - 1)), (last, ""), (seat, "")]
            current.update(step)
            changes += step
    return changes


def _build_fallback_entries(keys: Iterable[str]) -> dict[str, str]:
    """Return blocking entries for the root and `INVALID_PATH` of each host with path routes.

    Without them, unmatched paths would fall through to a wildcard host, and malformed paths could bypass the
    path routes.
    """
    hosts = {key.partition("/")[0] for key in keys if not key.endswith("/") or key.count("/") > 1}
    return {f"{host}/{rest}": _NO_BACKEND for host in hosts for rest in ("", f"{INVALID_PATH}?")}


# -- certificates --------------------------------------------------------------------------------------------
def to_certificate_file(certificate: WebCertificate) -> CertificateFile:
    names = [name.encode() for name in certificate.names]
    digest = hashlib.sha256(b"\0".join((*names, certificate.pem)))
    # A blank line would terminate the Runtime API payload.
    pem = b"\n".join(line for line in certificate.pem.splitlines() if line.strip())
    return CertificateFile(file=f"{digest.hexdigest()[:24]}.pem", names=certificate.names, pem=pem)


def build_console_ca_bundle(config: WebProxyConfig) -> bytes:
    """Return the CA bundle for verifying other nodes under the console's hostname, or b"" if there is none.

    All nodes share one certificate, whose CA may not be in the system trust store. Only the issuers in its
    chain are trusted.
    """
    for certificate in config.certificates:
        if config.console and _has_certificate(config.console, certificate.names):
            # HAProxy fails to start with an unparsable CA file.
            with suppress(ValueError):
                leaf, *issuers = x509.load_pem_x509_certificates(certificate.pem)
                return b"".join(map(_to_trusted_pem, issuers or (leaf,)))
    return b""


def _to_trusted_pem(certificate: x509.Certificate) -> bytes:
    """Encode a certificate as an OpenSSL trust anchor, at which chain building stops."""
    text = encodebytes(certificate.public_bytes(Encoding.DER) + _SERVER_AUTH_TRUST)
    return b"-----BEGIN TRUSTED CERTIFICATE-----\n" + text + b"-----END TRUSTED CERTIFICATE-----\n"
