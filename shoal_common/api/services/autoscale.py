"""Autoscaling settings of a service: replica bounds and per-task metric targets."""

import re
from collections.abc import Iterable, Mapping

from shoal_common.api.specs import SECOND, Limits, Reservations, Resources, ServiceSpec
from shoal_common.api.values import Value

DEFAULT_SCALE_UP_DELAY, DEFAULT_SCALE_DOWN_DELAY = 15 * SECOND, 300 * SECOND
"""Stabilization windows: how long the load must call for more or fewer replicas before scaling. Scaling up is
faster because underprovisioning is the greater risk.
"""


class Autoscale(Value, frozen=True, kw_only=True):
    """Autoscaling policy. With multiple targets, the one that requires the most replicas wins."""

    min: int = 1
    max: int = 0
    cpu: int = 0
    """Target CPU utilization, as a percentage of the limit, else the reservation, else one CPU."""
    memory: int = 0
    """Target memory utilization, as a percentage of the limit, else the reservation."""
    connections: int = 0
    """Target number of open connections per task."""
    test: tuple[str, ...] = ()
    """Custom metric probe, in readiness check syntax: `CMD-SHELL` and a command line, or `HTTP` and
    `8080/path`.
    """
    target: float = 0
    """Target value of a custom metric that each task reports for itself."""
    per_task: float = 0
    """Target value per task of a custom metric that covers the whole service. Alternative to `target`."""
    up_after: int | None = None
    down_after: int | None = None
    host: str = ""
    """Host header for an HTTP probe, as in `Readiness.host`."""


class MetricsRequest(Value, frozen=True, kw_only=True):
    """Metrics that a node collects for a task in addition to CPU and memory usage."""

    connections: bool = False
    test: tuple[str, ...] = ()
    host: str = ""


def build_metrics_request(autoscale: Autoscale | None) -> MetricsRequest | None:
    """Return the additional metrics that the policy needs, or None if CPU and memory suffice."""
    if autoscale is None or not (autoscale.connections or autoscale.test):
        return None
    return MetricsRequest(connections=bool(autoscale.connections), test=autoscale.test, host=autoscale.host)


def cpu_baseline(resources: Resources | None) -> int:
    """Return the nano-CPUs that correspond to 100% utilization."""
    for amount in _limits_and_reservations(resources):
        if amount.nano_cpus:
            return amount.nano_cpus
    return 1_000_000_000


def memory_baseline(resources: Resources | None) -> int:
    """Return the bytes that correspond to 100% utilization, or 0 without a limit or reservation."""
    for amount in _limits_and_reservations(resources):
        if amount.memory_bytes:
            return amount.memory_bytes
    return 0


def _limits_and_reservations(resources: Resources | None) -> list[Limits | Reservations]:
    """Return whichever of the limits and reservations are set, limits first."""
    if resources is None:
        return []
    return [amount for amount in (resources.limits, resources.reservations) if amount is not None]


# -- Labels of third-party autoscalers -----------------------------------------------------------------------
AUTOSCALER_LABEL, AUTOSCALER_MIN_LABEL, AUTOSCALER_MAX_LABEL = (
    "swarm.autoscaler",
    "swarm.autoscaler.minimum",
    "swarm.autoscaler.maximum",
)
LABEL_CPU_TARGET = 75
"""Third-party autoscalers scale up above 85% of the CPU limit. With our tolerance, this target is equivalent.
"""
_REPLICA_COUNT = re.compile("[1-9][0-9]{0,4}")
_AUTOSCALER_IMAGES = ("autoscale", "scalebee")
"""Substrings that identify an autoscaler by the last component of its image name, in any registry."""


def resolve_autoscale(
    spec: ServiceSpec, autoscale: Autoscale | None, other_services: Iterable[ServiceSpec]
) -> Autoscale | None:
    """Return the service's autoscaling policy, falling back to third-party autoscaler labels.

    The labels are ignored if one of `other_services` runs such an autoscaler.
    """
    if autoscale is not None or spec.mode.replicated is None or spec.labels.get(AUTOSCALER_LABEL) != "true":
        return autoscale
    from_labels = _parse_autoscaler_labels(spec.labels)
    # Two autoscalers would conflict.
    if from_labels is None or any(map(is_external_autoscaler, other_services)):
        return None
    return from_labels


def _parse_autoscaler_labels(labels: Mapping[str, str]) -> Autoscale | None:
    """Return the policy that the labels define, or None if invalid. Admission does not check labels."""
    minimum, maximum = labels.get(AUTOSCALER_MIN_LABEL, "1"), labels.get(AUTOSCALER_MAX_LABEL, "")
    if not (_REPLICA_COUNT.fullmatch(minimum) and _REPLICA_COUNT.fullmatch(maximum)) or int(minimum) > int(
        maximum
    ):
        return None
    return Autoscale(min=int(minimum), max=int(maximum), cpu=LABEL_CPU_TARGET)


def is_external_autoscaler(spec: ServiceSpec) -> bool:
    """Return True if the service runs a known third-party autoscaler."""
    image = spec.task_template.container.short_image
    return any(name in image for name in _AUTOSCALER_IMAGES)
