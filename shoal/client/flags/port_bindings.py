"""Parsers for a container's --publish and --expose flags.

    [[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]       ranges allowed
    target=...,published=...

`ports` parses the same syntax for services, which use a different API type and different range semantics.
"""

import ipaddress
from collections.abc import Iterable, Mapping, Sequence

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType
from shoal.client.flags.ports import check_host_ports, parse_port_flag
from shoal_common.text.ports import format_port_range

Binding = tuple[str, Mapping[str, str]]
"""A container PORT/PROTOCOL and its host binding."""


def parse_port_bindings(text: str) -> list[Binding]:
    """Parse a --publish value.

    Given a host port range for a single container port, the engine picks one free port, whereas a service
    would publish on all of them.
    """
    spec = parse_port_flag(_to_short_syntax(text) if "=" in text else text)
    # With no address, the port binds to all host addresses.
    host_binding = {"HostIp": _parse_host_ip(spec.address)} if spec.address else {}
    bindings: list[Binding] = []
    for target in spec.target:
        host_port = {"HostPort": format_port_range(spec.get_published(target))} if spec.published else {}
        bindings.append((f"{target}/{spec.protocol}", {**host_binding, **host_port}))
    return bindings


def parse_exposed_ports(text: str) -> list[str]:
    """Parse an --expose value: PORT[/PROTOCOL] or FIRST-LAST[/PROTOCOL]."""
    if ":" in text:
        raise ValueError(f"invalid port format for --expose: {text}")
    spec = parse_port_flag(text)
    return [f"{port}/{spec.protocol}" for port in spec.target]


def build_port_map(published: Iterable[Binding]) -> dict[str, list[Mapping[str, str]]]:
    """Build the API's PortBindings map. A port can have several bindings."""
    ports: dict[str, list[Mapping[str, str]]] = {}
    for port, host_binding in published:
        ports.setdefault(port, []).append(host_binding)
    return ports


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
