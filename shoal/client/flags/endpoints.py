"""Parser for a container's --network flag: NAME or name=NAME,alias=...,ip=...

Each value yields endpoint settings: the container's addresses and aliases on that network. Services use the
more limited `attachments.parse_network_flag`, because the managers allocate task addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType

PREDEFINED_NETWORKS = frozenset({"", "default", "bridge", "host", "none"})
"""Built-in engine networks. They have no embedded DNS and do not support aliases or static addresses."""


class Attachment(NamedTuple):
    """A network name and the container's endpoint settings on that network."""

    network: str
    endpoint: Mapping[str, Any]


def parse_attachment(text: str) -> Attachment:
    """Parse a --network value."""
    if "=" not in text:
        return Attachment(text, {})
    endpoint: dict[str, Any] = {}
    name = ""
    for field in values.split_fields(text):
        key, equals, value = field.partition("=")
        key = key.lower()
        if not equals:
            raise ValueError(f"invalid field {field}: must be a key=value pair")
        if key == "name":
            name = value
        elif key not in _FIELD_PATHS:
            raise ValueError(f"invalid field key {key}")
        else:
            _set_field(endpoint, _FIELD_PATHS[key], value)
    if not name:
        raise ValueError("network name/id is not specified")
    return Attachment(name, endpoint)


def _set_field(endpoint: dict[str, Any], field_path: str, value: str) -> None:
    """Set an endpoint field. A path ending in [] appends to a list, and one ending in {} adds to a map."""
    *parents, field = field_path.strip("[]{}").split(".")
    for part in parents:
        endpoint = endpoint.setdefault(part, {})
    if field_path.endswith("[]"):
        endpoint.setdefault(field, []).append(value)
    elif field_path.endswith("{}"):
        endpoint.setdefault(field, {}).update(values.parse_key_values([value]))
    else:
        endpoint[field] = values.parse_int(value) if field == "GwPriority" else value


def is_user_defined_network(network: str) -> bool:
    """Return True for a user-defined network, on which containers resolve each other by name.

    `container:NAME` shares another container's network stack and does not count.
    """
    return network not in PREDEFINED_NETWORKS and not network.startswith("container:")


_FIELD_PATHS: Mapping[str, str] = {
    "alias": "Aliases[]",
    "driver-opt": "DriverOpts{}",
    "gw-priority": "GwPriority",
    "ip": "IPAMConfig.IPv4Address",
    "ip6": "IPAMConfig.IPv6Address",
    "link-local-ip": "IPAMConfig.LinkLocalIPs[]",
    "mac-address": "MacAddress",
}
ATTACHMENT = FlagType("network", parse_attachment, repeatable=True)
