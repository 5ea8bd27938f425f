"""Port numbers, and the short syntax of published ports: [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL].

80                      container port, published on a port that is assigned
8080:80/udp             published port, container port and protocol
127.0.0.1:8080:80       bound to one host address; for IPv6, [::1]:8080:80
8000-8002:80-82         ranges, mapped one to one
8000-8010:80            all of the ports for a service, and the first free one for a container
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple
lazy from ipaddress import ip_address

PROTOCOLS = ("tcp", "udp", "sctp")
MAX_PORT = 65535


class PortError(ValueError):
    """An invalid port. Flags report `docker_message`, which is the Docker CLI's wording."""

    def __init__(self, message: str, docker_message: str) -> None:
        super().__init__(message)
        self.docker_message = docker_message


class PortSpec(NamedTuple):
    """One entry in the short syntax."""

    address: str
    """As written, or empty for all addresses. Each caller validates it for the families that it supports."""
    published: range
    """Empty if the ports are to be assigned."""
    target: range
    protocol: str

    def get_published(self, target: int) -> range:
        """Return the published ports of one container port."""
        if len(self.target) == 1:
            return self.published
        offset = target - self.target.start
        return self.published[offset : offset + 1]


def is_port(text: str) -> bool:
    """Return True for a decimal number from 1 to 65535."""
    try:
        return 0 < _parse_digits(text) <= MAX_PORT
    except ValueError:
        return False


def _parse_digits(text: str) -> int:
    if not (text.isascii() and text.isdigit()):
        raise ValueError(f"expected digits, got {text!r}")
    return int(text)


def parse_port_spec(text: str, parse_number: Callable[[str], int] = _parse_digits) -> PortSpec:
    """Parse the short syntax. Raises PortError."""
    ports, _, protocol = text.partition("/")
    if (protocol.lower() or "tcp") not in PROTOCOLS:
        raise PortError(
            f"unknown protocol {protocol!r}: expected tcp, udp or sctp", f"invalid proto: {protocol}"
        )
    # Split from the right, because IPv6 addresses contain colons.
    host, _, target_text = ports.rpartition(":")
    address, _, published_text = host.rpartition(":")
    if not target_text:
        raise PortError(f"missing container port in {text!r}", f"no port specified: {text}<empty>")
    target = _parse_range(target_text, parse_number, "container port", "containerPort")
    published = range(0)
    if published_text:
        published = _parse_range(published_text, parse_number, "published port", "hostPort")
    # Many published ports may map to one container port, but not the reverse.
    if published and len(target) not in (1, len(published)):
        raise PortError(
            f"port ranges {published_text} and {target_text} differ in length",
            f"invalid ranges specified for container and host Ports: {target_text} and {published_text}",
        )
    return PortSpec(address, published, target, protocol.lower() or "tcp")


def _parse_range(text: str, parse_number: Callable[[str], int], name: str, docker_name: str) -> range:
    """Parse PORT or FIRST-LAST."""
    docker_message = f"invalid {docker_name}: {text}"
    try:
        ends = [parse_number(end) for end in text.split("-", 1)]
    except ValueError:
        ends = []
    if not ends or not all(0 <= end <= MAX_PORT for end in ends):
        raise PortError(f"invalid {name} {text!r}: must be between 0 and {MAX_PORT}", docker_message)
    if ends[0] > ends[-1]:
        raise PortError(f"invalid port range {text!r}: start is greater than end", docker_message)
    return range(ends[0], ends[-1] + 1)


def format_port_range(ports: range) -> str:
    """Format ports as `80` or `80-82`, and no ports as an empty string."""
    return f"{ports[0]}-{ports[-1]}" if len(ports) > 1 else "".join(map(str, ports))


def parse_host_ip(text: str) -> str:
    """Validate a host IP address and strip its brackets. Raises ValueError."""
    host_ip = text[1:-1] if text.startswith("[") and text.endswith("]") else text
    try:
        ip_address(host_ip)
    except ValueError as error:
        raise ValueError(f"invalid IP address {text!r}") from error
    return host_ip
