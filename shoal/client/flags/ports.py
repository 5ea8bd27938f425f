"""Parser for a service's --publish flag.

    [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]     ranges allowed
    target=...,published=...

ADDRESS is a Shoal extension that restricts the port to one host address. The Docker API has no field for it,
so `extensions.publish_on` sends it in a header. See `port_bindings` for standalone containers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from ipaddress import AddressValueError, IPv4Address
from typing import Any

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType

PROTOCOLS = frozenset({"tcp", "udp", "sctp"})
_FEW_PORTS = 1000


def parse_service_ports(text: str) -> list[dict[str, Any]]:
    """Parse a --publish value. A range expands to several ports."""
    return _parse_long_syntax(text) if "=" in text else _parse_short_syntax(text)


def _check_service_ports(count: int) -> None:
    if count > _FEW_PORTS:
        from shoal_common.api.services.spec_size import check_port_count  # noqa: PLC0415 - lazy import for startup time

        check_port_count(count)


def check_host_ports(count: int) -> None:
    if count > len(PROTOCOLS) << 16:
        raise ValueError(f"the ranges add up to {count} ports, which is more than a host has")


def _parse_long_syntax(text: str) -> list[dict[str, Any]]:
    """Parse the key=value syntax.

    Only this syntax supports mode=host, where each task publishes the port on its node without load
    balancing.
    """
    port: dict[str, Any] = {"Protocol": "tcp", "PublishMode": "ingress"}
    for field in values.split_fields(text):
        key, equals, value = field.partition("=")
        if not equals or not value:
            raise ValueError(f"invalid field: {field.lower()}")
        if key.lower() not in _FIELDS:
            raise ValueError(f"invalid field key: {key}")
        api_field, parse = _FIELDS[key.lower()]
        port[api_field] = parse(value.lower())
    if not port.get("TargetPort"):
        raise ValueError(f"missing mandatory field 'target' in '{text}'")
    # The address is sent separately, keyed by the published port.
    if "HostIP" in port and not port.get("PublishedPort"):
        raise ValueError(f"invalid port '{text}': a host address requires a published port")
    return [port]


def _parse_short_syntax(text: str) -> list[dict[str, Any]]:
    """Parse [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL].

    Ranges must have equal lengths, except that a single target can be published on a whole range.
    """
    spec, slash, protocol = text.partition("/")
    protocol = protocol.lower() if slash else "tcp"
    if protocol not in PROTOCOLS:
        raise ValueError(f"invalid proto: {protocol}")
    # Split from the right, because IPv6 addresses contain colons.
    published_text, _, target_text = spec.rpartition(":")
    address_text, _, published_text = published_text.rpartition(":")
    if address_text and not published_text:
        raise ValueError(f"invalid port '{text}': a host address requires a published port")
    address = _parse_host_ip(address_text) if address_text else ""

    first, last = parse_port_range(target_text, "containerPort", text)
    targets = range(first, last + 1)
    if not published_text:
        return [_build_port_config(target, 0, protocol) for target in targets]
    low, high = parse_port_range(published_text, "hostPort", text)
    published = range(low, high + 1)
    if len(targets) == 1:
        return [_build_port_config(first, port, protocol, address) for port in published]
    if len(targets) != len(published):
        raise ValueError(
            f"invalid ranges specified for container and host Ports: {target_text} and {published_text}"
        )
    pairs = zip(targets, published, strict=True)
    return [_build_port_config(target, port, protocol, address) for target, port in pairs]


def _build_port_config(target: int, published: int, protocol: str, address: str = "") -> dict[str, Any]:
    """Build an API port config. If `PublishedPort` is omitted, the managers allocate one."""
    port: dict[str, Any] = {"Protocol": protocol, "TargetPort": target, "PublishMode": "ingress"}
    if published:
        port["PublishedPort"] = published
    if address:
        port["HostIP"] = address
    return port


def _parse_host_ip(text: str) -> str:
    try:
        return str(IPv4Address(text))
    except AddressValueError:
        raise ValueError(f"invalid address {text}: expected an IPv4 host address") from None


def parse_port_range(text: str, port_kind: str, flag_value: str) -> tuple[int, int]:
    """Parse PORT or FIRST-LAST.

    `port_kind` and `flag_value` are used in error messages, which match the Docker CLI.
    """
    low, dash, high = text.partition("-")
    if not text:
        raise ValueError(f"no port specified: {flag_value}<empty>")
    try:
        first = int(low)
        last = int(high) if dash else first
        if not (0 <= first <= 65535 and 0 <= last <= 65535):
            raise ValueError
    except ValueError:
        raise ValueError(f"invalid {port_kind}: {text}") from None
    if last < first:
        raise ValueError(f"invalid {port_kind}: {text}")
    return first, last


# -- long syntax fields --------------------------------------------------------------------------------------
def _parse_port_number(text: str, port_kind: str) -> int:
    try:
        number = int(text)
        if not 0 <= number <= 65535:
            raise ValueError
    except ValueError:
        raise ValueError(
            f"invalid {port_kind} port ({text}): value must be an integer from 0 to 65535"
        ) from None
    return number


def _parse_protocol(value: str) -> str:
    if value not in PROTOCOLS:
        raise ValueError(f"invalid protocol value '{value}'")
    return value


def _parse_publish_mode(value: str) -> str:
    if value not in {"ingress", "host"}:
        raise ValueError(f"invalid publish mode value ({value}): must be either 'ingress' or 'host'")
    return value


_FIELDS: Mapping[str, tuple[str, Callable[[str], Any]]] = {
    "protocol": ("Protocol", _parse_protocol),
    "mode": ("PublishMode", _parse_publish_mode),
    "target": ("TargetPort", lambda value: _parse_port_number(value, "target")),
    "published": ("PublishedPort", lambda value: _parse_port_number(value, "published")),
    "address": ("HostIP", _parse_host_ip),
}
PORTS = FlagType("port", parse_service_ports, repeatable=True, flatten=True, check_count=_check_service_ports)
REMOVED_PORTS = FlagType(
    "port", parse_service_ports, repeatable=True, flatten=True, check_count=check_host_ports
)
