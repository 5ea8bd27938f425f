"""Replica count of an autoscaled service after a spec update or rollback. Pure."""

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.autoscale import Autoscale, resolve_autoscale
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import Mode, ReplicatedMode, ServiceMode, ServiceSpec, replica_count, service_mode


def resolve_replica_count(
    snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions, current: Service | None = None
) -> ServiceSpec:
    """Return the spec with its replica count adjusted for autoscaling.

    The requested count is only an initial value: the current count is preserved while it is within the
    autoscaling range. A count of 0 stops the service until a client scales it up again.
    """
    autoscale, requested = get_autoscale_policy(snapshot, spec, extensions), replica_count(spec)
    if autoscale is None or not requested:
        return spec
    replicas = 0
    if current is not None and get_autoscale_policy(snapshot, current.spec, current.extensions) is not None:
        replicas = replica_count(current.spec)
    # If the current count is unset or out of range, clamp the requested count instead.
    if not autoscale.min <= replicas <= autoscale.max:
        replicas = min(max(requested, autoscale.min), autoscale.max)
    if replicas == requested:
        return spec
    return replace(spec, mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)))


def get_autoscale_policy(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions) -> Autoscale | None:
    """Return the service's autoscaling policy, or None if it is not autoscaled."""
    if service_mode(spec) is not Mode.REPLICATED:
        return None
    specs = (service.spec for service in snapshot.services.values())
    return resolve_autoscale(spec, extensions.autoscale, specs)
