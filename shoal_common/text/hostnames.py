"""Normalization of hostnames and URL paths to the canonical form used to store and compare routes. No I/O.

Accepts input as users type or paste it, such as `https://App.Example.org./api/` or `münchen.example`.
"""

import re
from urllib.parse import quote

lazy import idna

_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")
_SCHEMES = ("", "http", "https", "ws", "wss")
_PORTS = ("", "80", "443")
_IP_ADDRESS_ERROR = "{!r} is an IP address, not a hostname. To serve traffic by IP address, publish a port"
MAX_ROUTE_PATH_LENGTH = 1024
H2C = "h2c"
"""Cleartext HTTP/2. Specified as a suffix to a route's port."""
HTTPS = "https"
"""Port suffix for backends that only accept TLS."""
PROTOCOLS = ("", H2C, HTTPS)


def parse_route_url(text: str) -> tuple[str, str]:
    """Split a URL into its normalized hostname and path. Raises ValueError.

    Example: `https://App.Example.org:443/api/` becomes `app.example.org` and `/api`.
    """
    scheme, is_url, rest = text.strip().rpartition("://")
    if scheme.lower() not in _SCHEMES or (is_url and not scheme):
        raise ValueError(f"{text!r} must start with a hostname, such as app.example.org")
    host, _, path = rest.partition("/")
    if host.startswith("["):
        raise ValueError(_IP_ADDRESS_ERROR.format(host))
    host, _, port = host.partition(":")
    if port not in _PORTS:
        raise ValueError(f"HTTP ingress supports only ports 80 and 443. Remove :{port} from {text!r}")
    return normalize_hostname(host), parse_route_path(f"/{path}")


def normalize_hostname(text: str) -> str:
    """Convert a hostname to lowercase ASCII without a trailing dot. Raises ValueError.

    Example: `Äpfel.Example.` becomes `xn--pfel-koa.example`.
    """
    wildcard = "*." if text.startswith("*.") else ""
    name = _to_idna(text.removeprefix(wildcard)).lower().removesuffix(".")
    labels = name.split(".")
    # Top-level domains are never numeric, so this is an IPv4 address.
    if labels[-1].isdigit():
        raise ValueError(_IP_ADDRESS_ERROR.format(text))
    if len(name) > 253 or not all(map(_LABEL.fullmatch, labels)):
        raise ValueError(
            f"invalid hostname {text!r}: expected a name such as app.example.org or a wildcard such as "
            "*.example.org"
        )
    return wildcard + name


def _to_idna(name: str) -> str:
    if name.isascii():
        return name
    try:
        # UTS 46 normalization, as in browsers.
        return idna.encode(name, uts46=True).decode()
    except idna.IDNAError as error:
        raise ValueError(f"invalid hostname {name!r}: {error}") from error


def parse_route_path(text: str) -> str:
    """Parse a user-supplied route path. Raises ValueError.

    Routes match by prefix, so a trailing wildcard is dropped: `/api/*` becomes `/api`.
    """
    return normalize_route_path(text.removesuffix("*") if text.endswith("/*") else text)


def normalize_route_path(text: str) -> str:
    """Percent-encode a path as browsers do, with a leading slash and no trailing slash. Raises ValueError."""
    # Leave `%` alone: the path may already be encoded.
    path = quote(text.strip("/"), safe="/%:@!$&'()*+,;=~")
    is_plain = not path or not {"", ".", ".."} & set(path.split("/"))
    if not is_plain or "?" in text or "#" in text or len(path) >= MAX_ROUTE_PATH_LENGTH:
        raise ValueError(f"invalid URL path {text!r}: expected a path such as /api")
    return f"/{path}"
