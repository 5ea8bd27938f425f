"""Parser for the short syntax of published ports.

80                      container port, published on an ephemeral host port
8080:80/udp             host port, container port and protocol
127.0.0.1:8080:80       bound to one host address; for IPv6, [::1]:8080:80
8000-8002:80-82         range of three ports
8000-8010:80            one port, published on the first free host port in the range
"""

import re
from ipaddress import ip_address

from stack_specs.yaml_scalars import Value

_SHORT_SYNTAX = re.compile(
    r"(?:(?P<address>.*):)?(?P<published>[^:]*):(?P<target>[^:/]*)(?:/(?P<protocol>[^:]*))?"
)
"""Matches [ADDRESS:]PUBLISHED:TARGET[/PROTOCOL]."""
_RANGE = re.compile(r"([0-9]+)(?:-([0-9]+))?")
_MAX_PORT = 65535
_PROTOCOLS = ("tcp", "udp", "sctp")


def parse_ports(text: str) -> list[Value]:
    """Expand a short-syntax port to long-syntax entries, in Compose's order. Raises ValueError."""
    parts = _split(text)
    protocol = (parts["protocol"] or "tcp").lower()
    if protocol not in _PROTOCOLS:
        raise ValueError(f"unknown protocol {protocol!r}; expected tcp, udp or sctp")
    common: dict[str, Value] = {"mode": "ingress", "protocol": protocol}
    if parts["address"]:
        common["host_ip"] = parse_host_ip(parts["address"])
    targets = _parse_range(parts["target"], text)
    published = _parse_published(parts["published"], len(targets), text)
    # Sort as strings (10 before 9), like the Docker client library that Compose uses.
    pairs = sorted(zip(targets, published, strict=True), key=lambda pair: str(pair[0]))
    long_forms: list[Value] = []
    for target, port in pairs:
        long_form = {**common, "target": target}
        if port:
            long_form["published"] = port
        long_forms.append(long_form)
    return long_forms


def count_ports(text: str) -> int:
    """Return the length of `parse_ports(text)` without building it. Raises ValueError."""
    return len(_parse_range(_split(text)["target"], text))


def _split(text: str) -> re.Match[str]:
    parts = _SHORT_SYNTAX.fullmatch(text if ":" in text else f":{text}")
    if parts is None:
        raise ValueError(f"invalid port {text!r}; use a format such as 8080:80")
    return parts


def parse_host_ip(text: str) -> str:
    """Validate a host IP address and strip its brackets. Raises ValueError."""
    host_ip = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    try:
        ip_address(host_ip)
    except ValueError as error:
        raise ValueError(
            f"invalid host IP address {text!r}; use a format such as 127.0.0.1:8080:80"
        ) from error
    return host_ip


def _parse_published(text: str, count: int, spec: str) -> list[str]:
    """Return the host port for each of `count` container ports. An empty string means ephemeral."""
    if not text:
        return [""] * count
    numbers = _parse_range(text, spec)
    if len(numbers) == count:
        return [str(number) for number in numbers]
    # The host picks the first free port in the range.
    if count == 1:
        return [text]
    raise ValueError(
        f"{spec!r} maps {len(numbers)} host port(s) to {count} container ports; use ranges of equal length"
    )


def _parse_range(text: str, spec: str) -> range:
    """Parse a single port or a range such as 80-82."""
    bounds = _RANGE.fullmatch(text)
    if bounds is None:
        raise ValueError(f"invalid port {text!r} in {spec!r}; use a format such as 8080:80")
    first, last = int(bounds[1]), int(bounds[2] or bounds[1])
    if not first <= last <= _MAX_PORT:
        raise ValueError(
            f"invalid port range {text!r} in {spec!r}; ports must be in ascending order and at most "
            f"{_MAX_PORT}"
        )
    return range(first, last + 1)
