"""Parsing of the container defaults in an image config."""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.specs import ContainerSpec, HealthConfig
from shoal_common.api.values import Value
from worker.engines.signals import parse_signal
from worker.interfaces import EngineError

_HEALTHCHECK_DEFAULTS = HealthConfig(
    interval=30_000_000_000, timeout=30_000_000_000, retries=3, start_interval=5_000_000_000
)
"""Docker's defaults, in nanoseconds."""
_HEALTHCHECK_DISABLED = "NONE"
"""Healthcheck test value that disables the check."""


class ImageConfig(Value, frozen=True, kw_only=True):
    """Container defaults defined by an image."""

    env: tuple[str, ...] = ()
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    user: str = ""
    working_dir: str = msgspec.field(default="", name="Folder")
    volumes: tuple[str, ...] = ()
    """Paths at which each container gets an anonymous volume."""
    stop_signal: str = ""
    healthcheck: HealthConfig | None = None
    exposed_ports: tuple[str, ...] = ()
    """For example `80/tcp`."""
    labels: Mapping[str, str] = {}
    passwd: str = ""
    """Contents of the image's /etc/passwd."""
    group: str = ""
    """Contents of the image's /etc/group."""


class _RawImageConfig(msgspec.Struct, frozen=True, rename="pascal"):
    """The image config as stored.

    Builders write null for unset fields, and old builders write a string instead of a list.
    """

    env: tuple[str, ...] | None = None
    entrypoint: tuple[str, ...] | str | None = None
    cmd: tuple[str, ...] | str | None = None
    user: str | None = None
    working_dir: str | None = None
    volumes: Mapping[str, object] | None = None
    stop_signal: str | None = None
    exposed_ports: Mapping[str, object] | None = None
    healthcheck: Mapping[str, object] | None = None
    labels: Mapping[str, str] | None = None


def parse_image_config(config: Mapping[str, Any], *, passwd: str = "", group: str = "") -> ImageConfig:
    """Parse the `config` field of an image configuration. Raises EngineError if it is malformed."""
    try:
        raw = msgspec.convert(config, _RawImageConfig)
        health_fields = {name: value for name, value in (raw.healthcheck or {}).items() if value is not None}
        healthcheck = msgspec.convert(health_fields, HealthConfig) if health_fields else None
    except msgspec.ValidationError as error:
        raise EngineError(
            f"invalid image config: {error}. Rebuild the image", code="invalid_image"
        ) from error
    return ImageConfig(
        env=raw.env or (),
        entrypoint=_to_argv(raw.entrypoint),
        command=_to_argv(raw.cmd),
        user=raw.user or "",
        working_dir=raw.working_dir or "",
        volumes=tuple(sorted(raw.volumes or ())),
        stop_signal=raw.stop_signal or "",
        healthcheck=healthcheck,
        exposed_ports=tuple(sorted(raw.exposed_ports or ())),
        labels=raw.labels or {},
        passwd=passwd,
        group=group,
    )


def _to_argv(value: tuple[str, ...] | str | None) -> tuple[str, ...]:
    """Normalize a command to a tuple. Old images use a single string."""
    return (value,) if isinstance(value, str) else value or ()


def resolve_stop_signal(spec: ContainerSpec, image: ImageConfig) -> str:
    """Return the stop signal of the task or the image, defaulting to SIGTERM.

    Raises EngineError if the task's signal is invalid, because the container could not be stopped later.
    """
    if spec.stop_signal:
        parse_signal(spec.stop_signal)
    return spec.stop_signal or image.stop_signal or "SIGTERM"


def resolve_health_check(spec: ContainerSpec, image: ImageConfig) -> HealthConfig | None:
    """Return the effective healthcheck, or None if it is disabled or undefined.

    Fields that the service leaves unset fall back to the image, then to Docker's defaults.
    """
    # Later layers take precedence.
    layers = [
        config
        for config in (_HEALTHCHECK_DEFAULTS, image.healthcheck, spec.healthcheck)
        if config is not None
    ]
    values: dict[str, Any] = {}
    for layer in layers:
        values |= {name: value for name, value in msgspec.structs.asdict(layer).items() if value}
    merged = HealthConfig(**values)
    return None if not merged.test or merged.test[0] == _HEALTHCHECK_DISABLED else merged
