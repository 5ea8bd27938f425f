"""Type validation for the container fields that the proxy inspects. No I/O.

The other passthrough modules use untyped JSON, because they forward most of it unchanged. Validating first
prevents a mistyped field from causing an internal error. The engine validates all other fields.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.errors import InvalidArgument
from shoal_common.api.values import Value


class _BindOptions(Value, frozen=True, kw_only=True):
    propagation: str | None = None


class _Mount(Value, frozen=True, kw_only=True):
    type: str | None = None
    source: str | None = None
    target: str | None = None
    consistency: str | None = None
    bind_options: _BindOptions | None = None
    volume_options: Mapping[str, Any] | None = None
    tmpfs_options: Mapping[str, Any] | None = None


class _IpamConfig(Value, frozen=True, kw_only=True):
    ipv4_address: str | None = msgspec.field(default=None, name="IPv4Address")


class _Endpoint(Value, frozen=True, kw_only=True):
    aliases: tuple[str, ...] | None = None
    mac_address: str | None = None
    driver_opts: Mapping[str, Any] | None = None
    ipam_config: _IpamConfig | None = None


class _HostConfig(Value, frozen=True, kw_only=True):
    network_mode: str | None = None
    pid_mode: str | None = msgspec.field(default=None, name="PidMode")
    ipc_mode: str | None = msgspec.field(default=None, name="IpcMode")
    volumes_from: tuple[str, ...] | None = None
    binds: tuple[str, ...] | None = None
    mounts: tuple[_Mount, ...] | None = None
    dns: tuple[str, ...] | None = msgspec.field(default=None, name="Dns")


class _NetworkingConfig(Value, frozen=True, kw_only=True):
    endpoints_config: Mapping[str, _Endpoint | None] | None = None


class _Body(Value, frozen=True, kw_only=True):
    """Body of a container create or network connect request."""

    hostname: str | None = None
    mac_address: str | None = None
    healthcheck: Mapping[str, Any] | None = None
    host_config: _HostConfig | None = None
    networking_config: _NetworkingConfig | None = None
    container: str | None = None
    endpoint_config: _Endpoint | None = None


def validate_container_body(body: Mapping[str, Any]) -> None:
    """Raise InvalidArgument for the first field that has the wrong type."""
    try:
        msgspec.convert(body, type=_Body)
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"invalid JSON: {error}", code="invalid_json") from error
