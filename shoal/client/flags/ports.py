"""Parser for a service's --publish flag.

    [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]     ranges allowed
    target=...,published=...

ADDRESS is a Shoal extension that restricts the port to one host address. The Docker API has no field for it,
so `extensions.publish_on` sends it in a header. See `port_bindings` for standalone containers.
"""

from collections.abc import Callable, Mapping
from ipaddress import AddressValueError, IPv4Address
from typing import Any

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType
from shoal_common.text.ports import PROTOCOLS, PortError, PortSpec, parse_port_spec
lazy from shoal_common.api.services.spec_size import check_port_count

_FEW_PORTS = 1000


def parse_service_ports(text: str) -> list[dict[str, Any]]:
    """Parse a --publish value. A range expands to several ports."""
    return _parse_long_syntax(text) if "=" in text else _parse_short_syntax(text)


def _check_service_ports(count: int) -> None:
    if count > _FEW_PORTS:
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
    spec = parse_port_flag(text)
    if spec.address and not spec.published:
        raise ValueError(f"invalid port '{text}': a host address requires a published port")
    address = _parse_host_ip(spec.address) if spec.address else ""
    return [
        _build_port_config(target, published, spec.protocol, address)
        for target in spec.target
        for published in spec.get_published(target) or (0,)
    ]


def parse_port_flag(text: str) -> PortSpec:
    """Parse the short syntax, with the Docker CLI's error messages. Numbers may have a sign or spaces."""
    try:
        return parse_port_spec(text, int)
    except PortError as error:
        raise ValueError(error.docker_message) from None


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
