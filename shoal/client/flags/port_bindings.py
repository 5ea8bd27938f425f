"""Parsers for a container's --publish and --expose flags.

    [[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]       ranges allowed
    target=...,published=...

`ports` parses the same syntax for services, which use a different API type and different range semantics.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType
from shoal.client.flags.ports import PROTOCOLS, check_host_ports, parse_port_range

Binding = tuple[str, Mapping[str, str]]
"""A container PORT/PROTOCOL and its host binding."""


def parse_port_bindings(text: str) -> list[Binding]:
    """Parse a --publish value.

    Given a host port range for a single container port, the engine picks one free port, whereas a service
    would publish on all of them.
    """
    spec, protocol = _split_protocol(_to_short_syntax(text) if "=" in text else text)
    # Split from the right, because IPv6 addresses contain colons.
    host_part, _, container_part = spec.rpartition(":")
    address, _, published = host_part.rpartition(":")
    first, last = parse_port_range(container_part, "containerPort", text)
    ports = range(first, last + 1)
    # With no address, the port binds to all host addresses.
    host_binding = {"HostIp": _parse_host_ip(address)} if address else {}
    if not published:
        return [(f"{port}/{protocol}", host_binding) for port in ports]
    low, high = parse_port_range(published, "hostPort", text)
    if len(ports) == 1:
        host_port = str(low) if low == high else f"{low}-{high}"
        return [(f"{first}/{protocol}", {**host_binding, "HostPort": host_port})]
    if high - low != last - first:
        raise ValueError(
            f"invalid ranges specified for container and host Ports: {container_part} and {published}"
        )
    return [(f"{port}/{protocol}", {**host_binding, "HostPort": str(low + port - first)}) for port in ports]


def parse_exposed_ports(text: str) -> list[str]:
    """Parse an --expose value: PORT[/PROTOCOL] or FIRST-LAST[/PROTOCOL]."""
    spec, protocol = _split_protocol(text)
    if ":" in spec:
        raise ValueError(f"invalid port format for --expose: {text}")
    first, last = parse_port_range(spec, "containerPort", text)
    return [f"{port}/{protocol}" for port in range(first, last + 1)]


def build_port_map(published: Iterable[Binding]) -> dict[str, list[Mapping[str, str]]]:
    """Build the API's PortBindings map. A port can have several bindings."""
    ports: dict[str, list[Mapping[str, str]]] = {}
    for port, host_binding in published:
        ports.setdefault(port, []).append(host_binding)
    return ports


def _split_protocol(text: str) -> tuple[str, str]:
    """Split PORT[/PROTOCOL]. The protocol defaults to TCP."""
    spec, slash, protocol = text.partition("/")
    if slash and protocol.lower() not in PROTOCOLS:
        raise ValueError(f"invalid proto: {protocol}")
    return spec, protocol.lower() or "tcp"


def _to_short_syntax(text: str) -> str:
    fields = dict(field.partition("=")[::2] for field in values.split_fields(text))
    if unknown := fields.keys() - _FIELDS:
        raise ValueError(f"invalid field key: {min(unknown)}")
    if not fields.get("target"):
        raise ValueError(f"missing mandatory field 'target' in '{text}'")
    published = f"{fields['published']}:" if fields.get("published") else ""
    return f"{published}{fields['target']}/{fields.get('protocol', 'tcp')}"


def _parse_host_ip(text: str) -> str:
    """Parse a host IP address, with optional brackets for IPv6."""
    try:
        return str(ipaddress.ip_address(text.removeprefix("[").removesuffix("]")))
    except ValueError:
        raise ValueError(f"invalid IP address: {text}") from None


_FIELDS: Sequence[str] = ("target", "published", "protocol", "mode")
PUBLISH = FlagType("list", parse_port_bindings, repeatable=True, flatten=True, check_count=check_host_ports)
EXPOSE = FlagType("list", parse_exposed_ports, repeatable=True, flatten=True, check_count=check_host_ports)
