"""Parser for the secret that holds the DNS server and TSIG key for ACME DNS-01 challenges.

The secret consists of NAME=VALUE lines. The RFC 2136 settings of certbot and lego are also accepted, with
each client's defaults.
"""

import re
from base64 import b64decode
from collections.abc import Iterator, Mapping
from typing import NamedTuple

DEFAULT_TTL, MAX_TTL = 60, 86400
DNS_KEY_HINT = "expected server=HOST, key=NAME and secret=BASE64 on separate lines"
_MD5 = "hmac-md5.sig-alg.reg.int"
TSIG_ALGORITHMS: Mapping[str, str] = {
    "hmac-md5": _MD5,
    _MD5: _MD5,
    "hmac-sha1": "hmac-sha1",
    "hmac-sha224": "hmac-sha224",
    "hmac-sha256": "hmac-sha256",
    "hmac-sha384": "hmac-sha384",
    "hmac-sha512": "hmac-sha512",
}
"""Maps accepted algorithm names to their TSIG names (RFC 8945)."""
# The first matching prefix wins, so longer prefixes come first.
_DEFAULT_ALGORITHM_BY_PREFIX: Mapping[str, str] = {
    "dns_rfc2136_": "hmac-md5",  # certbot
    "rfc2136_tsig_": "hmac-sha1",  # lego
    "rfc2136_": "hmac-sha1",
    "dnsupdate_tsig_": "hmac-sha1",
    "dnsupdate_": "hmac-sha1",
    "tsig_": "hmac-sha256",
}
"""Setting name prefix of each ACME client, and that client's default algorithm."""
_DEFAULT_ALGORITHM = "hmac-sha256"
_SETTING_ALIASES: Mapping[str, str] = {
    "server": "server",
    "nameserver": "server",
    "port": "port",
    "key": "key",
    "name": "key",
    "secret": "secret",
    "algorithm": "algorithm",
    "sign_query": "sign_query",
    "ttl": "ttl",
    "name_servers": "name_servers",
}


class DnsKey(NamedTuple):
    """Dynamic DNS server and the TSIG key that signs updates."""

    host: str
    port: int
    key: str
    secret: str
    algorithm: str
    signs_queries: bool = False
    """Sign queries as well as updates. BIND can select a view by key."""
    ttl: int = DEFAULT_TTL
    """Of new address records, in seconds."""
    name_servers: tuple[str, ...] = ()
    """Asked instead of those in the zone's NS records, to confirm a failover."""


# -- Parsing -------------------------------------------------------------------------------------------------
def parse_dns_key(data: bytes) -> DnsKey:
    """Parse the secret's data. Raises ValueError, whose message never includes key material."""
    settings: dict[str, str] = {}
    default_algorithm = _DEFAULT_ALGORITHM
    for name, value in iter_settings(data):
        prefix = next((prefix for prefix in _DEFAULT_ALGORITHM_BY_PREFIX if name.startswith(prefix)), "")
        setting = _SETTING_ALIASES.get(name.removeprefix(prefix))
        # Skip comments and unrelated settings.
        if setting is None:
            continue
        settings[setting] = value
        default_algorithm = _DEFAULT_ALGORITHM_BY_PREFIX.get(prefix, default_algorithm)
    for name in ("server", "key", "secret"):
        if not settings.get(name):
            raise ValueError(f"missing {name}=...; {DNS_KEY_HINT}")
    host, port = _parse_server(settings["server"], settings.get("port") or "53")
    try:
        ttl = parse_ttl(settings.get("ttl", ""))
    except ValueError:
        ttl = DEFAULT_TTL  # existing secrets may have any value, which 1.0 ignored
    return DnsKey(
        host=host,
        port=port,
        key=settings["key"],
        secret=_validate_key(settings["secret"]),
        algorithm=_parse_algorithm(settings.get("algorithm") or default_algorithm),
        signs_queries=settings.get("sign_query", "").lower() == "true",
        ttl=ttl,
        name_servers=parse_name_servers(settings.get("name_servers", "")),
    )


def iter_settings(data: bytes) -> Iterator[tuple[str, str]]:
    """Yield the lowercase name and the value of each NAME=VALUE line. Accepts shell syntax."""
    # Shoal 1.5.0 stored credentials in UTF-16, or with comments in another encoding.
    encoding = "utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"
    for line in data.decode(encoding, "replace").splitlines():
        name, equals, value = line.partition("=")
        if equals:
            yield name.strip().lower().removeprefix("export ").strip(), _parse_value(value)


def parse_ttl(text: str) -> int:
    if text and not (re.fullmatch("[0-9]{1,5}", text) and 2 <= int(text) <= MAX_TTL):
        raise ValueError(f"invalid ttl: expected a number of seconds from 2 to {MAX_TTL}")
    return int(text or DEFAULT_TTL)


def parse_name_servers(text: str) -> tuple[str, ...]:
    return tuple(text.replace(",", " ").split())


def _parse_server(host: str, port: str) -> tuple[str, int]:
    """Return the host and port. A port in `host` (`HOST:PORT` or `[IPV6]:PORT`) overrides `port`."""
    if host.startswith("[") and not host.endswith("]"):
        host, _, port = host.rpartition(":")
    elif host.count(":") == 1:
        host, _, port = host.partition(":")
    if not (port.isascii() and port.isdecimal() and 0 < int(port) < 1 << 16):
        raise ValueError("invalid server port: expected a number from 1 to 65535")
    return host.strip("[]"), int(port)


def _parse_value(text: str) -> str:
    """Strip quotes and any trailing comment from a value."""
    text = text.strip()
    if quoted := re.match(r"""(["'])(.*?)\1""", text):
        return quoted[2]
    return re.split(r"(?<!\s)\s+[#;]", text, maxsplit=1)[0]


def _parse_algorithm(text: str) -> str:
    name = text.lower().rstrip(".")
    if name not in TSIG_ALGORITHMS:
        supported = ", ".join(algorithm for algorithm in TSIG_ALGORITHMS if algorithm != _MD5)
        if text.isascii() and text.isprintable():
            display_name = text[:40]
        else:
            display_name = "(unprintable)"
        raise ValueError(
            f"unsupported TSIG algorithm {display_name}. Create a key on the DNS server with one of "
            f"{supported}, and set that key and algorithm in the secret"
        )
    return TSIG_ALGORITHMS[name]


def _validate_key(text: str) -> str:
    try:
        b64decode(text, validate=True)
    except ValueError:
        raise ValueError(
            "the TSIG key is not valid base64. Copy the `secret` value from the DNS server's configuration"
        ) from None
    return text
