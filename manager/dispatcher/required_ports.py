"""The ports on which a task must listen to become ready, and to stay ready. Pure."""

from manager.queries.availability.update_order import get_update_config
from manager.queries.services.sites import get_allocated_routes
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.network.port_mismatch import PortHistory
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.sidecars import NETWORK, parse_main_service
from shoal_common.api.specs import START_FIRST

_MIN_RANGE_LENGTH = 5


def list_required_ports(snapshot: Snapshot, service: Service, task: Task) -> tuple[int, ...]:
    """Return the ports of the service's ingress routes, and the published ports that were in use."""
    history = task.port_history or PortHistory()
    routed = {route.port for route in get_allocated_routes(service) if route.port}
    # A version that has served some of its routes keeps doing so after a restart.
    required = routed.intersection(history.same_version) or routed
    if history.served and service.spec.endpoint_spec is not None:
        published = (port for port in service.spec.endpoint_spec.ports if port.protocol in ("", "tcp"))
        required |= {port.target_port for port in published}.intersection(history.served)
    if not required:
        return ()
    # While two main tasks overlap, the sidecar stays with the old one.
    overlaps = bool(task.replaces) or get_update_config(service).order == START_FIRST
    if _has_late_sidecar(snapshot, service, overlaps=overlaps):
        return ()
    return tuple(sorted(required))


def list_inherited_ports(snapshot: Snapshot, service: Service, task: Task) -> tuple[int, ...]:
    """Return the internal ports that the task's predecessors had open, unless they may be a sidecar's."""
    ports = () if task.port_history is None else task.port_history.internal
    return () if not ports or _has_late_sidecar(snapshot, service, overlaps=True) else ports


def list_watched_ports(snapshot: Snapshot, service: Service, task: Task) -> tuple[int, ...]:
    """Return the ports that make the task unready if it closes them after it has served them."""
    watched = {route.port for route in get_allocated_routes(service) if route.port}
    # A replica may close a published port when its role or its peers change.
    if not service.extensions.stateful and service.extensions.primary is None:
        ports = () if service.spec.endpoint_spec is None else service.spec.endpoint_spec.ports
        published = (port for port in ports if port.publish_mode != "host")
        all_ports = (*published, *snapshot.template_of(task).host_ports)
        watched |= _without_ranges({port.target_port for port in all_ports if port.protocol in ("", "tcp")})
    # A sidecar that waits for a ready task could never reopen its port.
    if not watched or _has_late_sidecar(snapshot, service, overlaps=False):
        return ()
    return tuple(sorted(watched))


def _without_ranges(ports: set[int]) -> set[int]:
    """Omit port ranges, which servers such as FTP open and close for each client."""
    windows = (range(port, port + _MIN_RANGE_LENGTH) for port in ports)
    return ports.difference(*(window for window in windows if ports.issuperset(window)))


def _has_late_sidecar(snapshot: Snapshot, service: Service, *, overlaps: bool) -> bool:
    """Return True if the ports may belong to a sidecar that starts only after the task is ready."""
    for sidecar_id, template in find_sidecars(snapshot, service.id).items():
        dependencies = snapshot.services[sidecar_id].extensions.depends_on
        is_late = overlaps or any(dependency.condition == "service_healthy" for dependency in dependencies)
        if is_late and NETWORK in parse_main_service(template.companion_of).namespaces:
            return True
    return False
