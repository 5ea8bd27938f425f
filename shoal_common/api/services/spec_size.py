"""The size limit of a service's spec, and the explanation of what exceeds it. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec

MAX_SPEC_BYTES = 500 * 1024
"""Every update writes the spec to the Raft log, and the store also retains the previous spec. Messages
between managers are limited to 4 MiB.
"""
_MIN_PORT_BYTES, _USUAL_PORT_BYTES = 43, 65
"""An encoded port without and with a published port number."""


def check_port_count(count: int) -> None:
    """Raise ValueError if no spec can have this many ports."""
    if count * _MIN_PORT_BYTES > MAX_SPEC_BYTES:
        raise ValueError(_describe_ports(count))


def explain_spec_size(spec: Mapping[str, Any]) -> tuple[str, str]:
    """Return the Compose key of the largest part of a spec that is too large, and the error message."""
    container = (spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}
    ports = (spec.get("EndpointSpec") or {}).get("Ports") or ()
    parts = {
        "ports": ports,
        "environment": container.get("Env"),
        "labels": (spec.get("Labels"), container.get("Labels")),
        "command": (container.get("Command"), container.get("Args")),
        "volumes": container.get("Mounts"),
    }
    sizes = {key: len(msgspec.json.encode(part)) for key, part in parts.items()}
    key = max(sizes, key=sizes.__getitem__)
    problem = f"service spec exceeds the size limit of {MAX_SPEC_BYTES >> 10} KiB"
    if sizes[key] < MAX_SPEC_BYTES / 2:
        return "", f"{problem}. Remove settings, or move file contents into configs"
    if key == "ports":
        return key, _describe_ports(len(ports))
    remedy = "Mount fewer volumes" if key == "volumes" else "Move file contents into configs"
    return key, f"{problem}, mostly with its {key}. {remedy}"


def _describe_ports(count: int) -> str:
    return (
        f"cannot publish {count} ports: a service's size limit of {MAX_SPEC_BYTES >> 10} KiB has room for "
        f"about {MAX_SPEC_BYTES // _USUAL_PORT_BYTES // 100 * 100}. Publish smaller port ranges, or use the "
        "host's network"
    )
