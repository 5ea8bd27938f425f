"""The `egress` option: the outside hosts that a service's tasks may reach. No I/O.

An entry is a name, an address or a subnet, with an optional port. The empty list is stored as `none`, so that
no client that omits empty values can turn it into no limit at all.
"""

import re
from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec

NO_HOSTS, ANY_HOST = "none", "any"
"""The only entry of an empty list, and the value that removes the option."""
ANY_PORT = 0
MAX_ENTRIES = 256
_MAX_NAME_LENGTH = 253
_LABEL = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
_BYPASSING_CAPABILITIES = ("ALL", "NET_ADMIN", "NET_RAW")


class Destination(NamedTuple):
    host: str | IPv4Network | IPv6Network
    """A name is in lowercase, and may begin with `*.`."""
    port: int = ANY_PORT


def parse_destination(text: str) -> Destination:
    """Parse `HOST[:PORT]`. An IPv6 address needs brackets before a port. Raises ValueError."""
    if "://" in text:
        raise ValueError(f"invalid destination {text!r}: expected HOST[:PORT], not a URL")
    host, port = text.lower(), None
    if match := re.fullmatch(r"\[([^\]:]*:[^\]]*)\](?::(.*))?", host) or re.fullmatch(
        r"([^:]*):([^:]*)", host
    ):
        host, port = match.groups()
    if port is not None and not (re.fullmatch(r"[0-9]{1,5}", port) and 0 < int(port) < 1 << 16):
        raise ValueError(f"invalid port in {text!r}: expected 1 to 65535")
    try:
        return Destination(_parse_host(host), int(port or ANY_PORT))
    except ValueError as error:
        raise ValueError(f"invalid destination {text!r}: {error}") from None


def _parse_host(host: str) -> str | IPv4Network | IPv6Network:
    name = host.removesuffix(".")
    labels = name.removeprefix("*.").split(".")
    if len(name) <= _MAX_NAME_LENGTH and all(map(_LABEL.fullmatch, labels)) and not labels[-1].isdigit():
        return name
    try:
        network = ip_network(host, strict=False)
    except ValueError:
        network = None
    if network is None or "%" in host:
        raise ValueError(
            "expected a name, an address or a subnet, such as api.example.com:443, *.example.com or "
            "192.0.2.0/24"
        )
    if network.network_address != ip_network(host.partition("/")[0]).network_address:
        raise ValueError(f"the subnet has host bits set. Use {network}, or omit the prefix length")
    return network


def parse_egress(entries: Iterable[str]) -> tuple[Destination, ...]:
    """Parse a stored list. Raises ValueError."""
    entries = tuple(entries)
    if entries == (NO_HOSTS,):
        return ()
    if word := next((entry for entry in entries if entry.lower() in (NO_HOSTS, ANY_HOST)), None):
        raise ValueError(f"{word} is not a host, and cannot be part of a list")
    if len(entries) > MAX_ENTRIES:
        raise ValueError(f"a service can have at most {MAX_ENTRIES} destinations")
    return tuple(map(parse_destination, entries))


def has_name(entries: Iterable[str], name: str) -> bool:
    """Return True if an entry matches a lowercase name, on any port."""
    return any(
        isinstance(host, str) and (host == name or (host.startswith("*.") and name.endswith(host[1:])))
        for host, _ in parse_egress(entries)
    )


def format_destination(host: str, port: int) -> str:
    if port == ANY_PORT:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def find_bypass(container: ContainerSpec, run: RunOptions | None) -> tuple[str, str] | None:
    """Return the option and API field that let a container send packets under another MAC address."""
    if run is not None and run.privileged:
        return "privileged", "Run.Privileged"
    for name in container.capability_add:
        if name.upper().removeprefix("CAP_") in _BYPASSING_CAPABILITIES:
            return f"cap-add {name}", "TaskTemplate.ContainerSpec.CapabilityAdd"
    return None
