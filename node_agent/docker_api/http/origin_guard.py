"""Cross-origin request protection for the Engine API.

Any web page can make a browser send requests to this host, with the browser's client certificates, and the
API grants root access. Such requests are detected by Sec-Fetch-Site or, in older browsers, Origin, which a
page can neither forge nor remove.

DNS rebinding would make a page appear same-origin, so over plain TCP the Host header must name this host.
Over TLS, certificate verification ensures that.
"""

import socket
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from shoal_common.api.errors import Forbidden
from shoal_common.api.network.addresses import is_ip_address
from shoal_common.http.protocol import Headers

ALLOWED_FETCH_SITES = frozenset({"same-origin", "none"})
"""Sec-Fetch-Site values for same-origin pages, such as behind a reverse proxy, and for direct navigation."""
LOCAL_HOSTNAMES = frozenset(
    {"localhost", "host.docker.internal", "gateway.docker.internal", "host.containers.internal"}
)
"""Hostnames that an attacker cannot serve a page from."""


# -- cross-origin detection ----------------------------------------------------------------------------------
def detect_cross_origin(headers: Headers, *, is_unix: bool = False) -> str:
    """Return the origin of a cross-origin browser request, or "" for any other request.

    Reverse proxies connect through the Unix socket and forward headers, so only Sec-Fetch-Site is checked
    there. WebSocket requests are also checked by Origin, because some browsers omit Sec-Fetch-Site for them.
    """
    site, origin = headers.get("sec-fetch-site").lower(), headers.get("origin")
    if site in ALLOWED_FETCH_SITES:
        return ""
    if site:
        return origin or "another site"
    # No Sec-Fetch-Site: an old browser or a non-browser client.
    if not origin or "x-forwarded-for" in headers:  # a page cannot set this header
        return ""
    if is_unix and headers.get("upgrade").lower() != "websocket":
        return ""
    is_same_origin = _strip_default_port(origin.partition("://")[2]) == _strip_default_port(
        headers.get("host")
    )
    return "" if is_same_origin else origin


def _strip_default_port(host: str) -> str:
    """Browsers omit the default port from Origin."""
    return host.lower().removesuffix(":80").removesuffix(":443")


# -- Host header validation ----------------------------------------------------------------------------------
def parse_host_header(host: str) -> str:
    """Return the hostname in a Host header, without the port or brackets."""
    if host.startswith("["):  # IPv6 literal
        name = host[1:].partition("]")[0]
    else:
        name = host.partition(":")[0]
    return name.lower().rstrip(".")


def is_allowed_host(name: str, get_hostnames: Callable[[], frozenset[str]]) -> bool:
    """Return True if `name` is a name of this host, or an IP address, which cannot be rebound."""
    if not name or name in LOCAL_HOSTNAMES or name.endswith(".localhost"):
        return True
    return is_ip_address(name.partition("%")[0]) or name in get_hostnames()


def collect_hostnames(hostnames: Iterable[str], *, hosts: str, resolv_conf: str) -> frozenset[str]:
    """Return this host's short and qualified names, and all names in /etc/hosts."""
    names = {name for name in hostnames if name}
    names |= {name.partition(".")[0] for name in names}
    names |= {f"{name}.{domain}" for name in names for domain in _parse_search_domains(resolv_conf)}
    for line in hosts.splitlines():
        _address, *aliases = line.partition("#")[0].split() or [""]
        names.update(aliases)
    return frozenset(name.lower().rstrip(".") for name in names)


def _parse_search_domains(resolv_conf: str) -> list[str]:
    domains: list[str] = []
    for line in resolv_conf.splitlines():
        keyword, *values = line.split() or [""]
        if keyword in {"search", "domain"}:
            domains += values
    return domains


class OriginGuard:
    """Rejects cross-origin and DNS rebinding requests from browsers."""

    def __init__(self, *names: str, files: Mapping[str, str] | None = None) -> None:
        """`names` are accepted in addition to the system hostname."""
        self._names = names
        self._files = files or {"hosts": "/etc/hosts", "resolv_conf": "/etc/resolv.conf"}

    def check_request(self, headers: Headers, *, is_unix: bool, is_plain_tcp: bool) -> None:
        """Raise Forbidden if the request may come from a web page, with a hint for legitimate clients."""
        if site := detect_cross_origin(headers, is_unix=is_unix):
            raise Forbidden(
                f"cross-origin request from {site} denied: web pages cannot access this API. Non-browser "
                "clients must not send Origin or Sec-Fetch-Site headers",
                code="cross_origin_request",
                origin=site,
            )
        if is_plain_tcp and not is_allowed_host(
            name := parse_host_header(headers.get("host")), self._read_hostnames
        ):
            raise Forbidden(
                f"hostname {name} is not allowed (DNS rebinding protection). Connect by IP address or to "
                "localhost, or add the hostname to /etc/hosts on the daemon's host",
                code="host_not_allowed",
                host=name,
            )

    def _read_hostnames(self) -> frozenset[str]:
        """Read the allowed hostnames. Not cached, because few requests need this lookup."""
        contents = {key: _read_or_empty(path) for key, path in self._files.items()}
        return collect_hostnames((socket.gethostname(), *self._names), **contents)


def _read_or_empty(path: str) -> str:
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
