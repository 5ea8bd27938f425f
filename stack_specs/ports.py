"""Parser for short port syntax: [address:][published:]target[/protocol]. Ports may be ranges."""

import re
from ipaddress import ip_address

import msgspec

from stack_specs.yaml_scalars import Value

_DECIMAL = re.compile(r"[0-9]+")
_PROTOCOLS = ("tcp", "udp", "sctp")


class Port(msgspec.Struct, frozen=True, kw_only=True):
    """A published port."""

    mode: str = ""
    target: int = 0
    published: int = 0
    protocol: str = ""
    address: str = ""
    """Host address to publish on, or "" for all. The Docker CLI drops it with a warning."""


class ParsedPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The ports and warnings produced by one short-syntax entry."""

    ports: tuple[Port, ...]
    warnings: tuple[str, ...] = ()


class _Range(msgspec.Struct, frozen=True):
    """An inclusive port range."""

    first: int
    last: int

    @property
    def span(self) -> int:
        return self.last - self.first

    def __str__(self) -> str:
        return f"{self.first}-{self.last}" if self.span else str(self.first)


# -- parsing -------------------------------------------------------------------------------------------------
def check_port_spec(value: Value) -> str | None:
    """Return an error message for invalid short port syntax, or None."""
    if not isinstance(value, int | str):
        return "must be an integer or a string such as 8080:80"
    try:
        _parse_ranges(str(value))
    except ValueError as error:
        return f"{error}; use a format such as 8080:80, 8080:80/udp or 8000-8003:80-83"
    return None


def parse_port_spec(text: str) -> ParsedPorts:
    """Parse short port syntax. Raises ValueError.

    80                  target port with a dynamically assigned published port
    8080:80/udp         fixed published port
    8000-8001:80-81     ranges mapped one to one
    8000-8001:80        two published ports for the same target
    127.0.0.1:8080:80   published on one address only
    """
    return _expand_ranges(*_parse_ranges(text))


def count_ports(text: str) -> int:
    """Return the number of ports in `parse_port_spec(text)` without building them. Raises ValueError."""
    _, published, target, _ = _parse_ranges(text)
    return (published or target).span + 1


def _parse_ranges(text: str) -> tuple[str, _Range | None, _Range, str]:
    """Return the address, the published ports, the target ports and the protocol."""
    *prefix, container = text.split(":")
    published_text = prefix.pop() if prefix else ""
    # IPv6 addresses contain colons.
    address = ":".join(prefix)
    target_text, _, protocol = container.partition("/")
    protocol = (protocol.partition("/")[0] or "tcp").lower()
    if not target_text:
        raise ValueError(f"missing container port in {text!r}")
    if address:
        _check_address(address)
    target = _parse_range(target_text, "container port")
    published = _parse_range(published_text, "published port") if published_text else None
    # Many published ports may map to one target port, but not the reverse.
    if published is not None and published.span != target.span and target.span:
        raise ValueError(f"port ranges {published_text} and {target_text} differ in length")
    if protocol not in _PROTOCOLS:
        raise ValueError(f"unknown protocol {protocol!r}: expected tcp, udp or sctp")
    return address, published, target, protocol


def _expand_ranges(address: str, published: _Range | None, target: _Range, protocol: str) -> ParsedPorts:
    """Expand the ranges into individual ports."""
    host_ip = ip_address(address.strip("[]")) if address else None
    # 0.0.0.0 and [::] are equivalent to no address.
    is_specific = host_ip is not None and not host_ip.is_unspecified
    # Binding to a specific address requires IPv4 and a fixed published port.
    is_supported = is_specific and host_ip is not None and host_ip.version == 4 and published is not None
    ports: list[Port] = []
    warnings: list[str] = []
    # Sort as strings, like the Docker CLI, so 10000 precedes 9999.
    for target_port in sorted(range(target.first, target.last + 1), key=lambda port: f"{port}/{protocol}"):
        host = _map_to_published(target_port, published, target)
        # Fall back to all addresses, with the same warning as Docker.
        if is_specific and not is_supported:
            host_name = f"[{address.strip('[]')}]" if ":" in address else address
            mapping = f"{host_name}:{host if published is not None else ''}:{target_port}/{protocol}"
            warnings.append(f"ignoring IP-address ({mapping}) service will listen on '0.0.0.0'")
        for host_port in range(host.first, host.last + 1):
            ports.append(
                Port(
                    mode="ingress",
                    target=target_port,
                    published=host_port,
                    protocol=protocol,
                    address=str(host_ip) if is_supported else "",
                )
            )
    return ParsedPorts(ports=tuple(ports), warnings=tuple(warnings))


def _map_to_published(target_port: int, published: _Range | None, target: _Range) -> _Range:
    """Return the published ports for one target port. 0 means dynamically assigned."""
    if published is None:
        return _Range(0, 0)
    if published.span and not target.span:
        return published  # many-to-one mapping
    port = published.first + target_port - target.first
    return _Range(port, port)


def _check_address(text: str) -> None:
    """Raise ValueError unless `text` is an IP address, optionally in brackets."""
    inner = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    try:
        ip_address(inner)
    except ValueError as error:
        raise ValueError(f"invalid IP address {text!r}") from error


def _parse_range(text: str, description: str) -> _Range:
    """Parse a port or port range. Raises ValueError."""
    first, *others = text.split("-")
    last = others[0] if others else first
    for end in (first, last):
        if not _DECIMAL.fullmatch(end) or int(end) > 65535:
            raise ValueError(f"invalid {description} {text!r}: must be between 0 and 65535")
    if int(last) < int(first):
        raise ValueError(f"invalid port range {text!r}: start is greater than end")
    return _Range(int(first), int(last))
