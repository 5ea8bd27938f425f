"""The ports on which a task must listen before it is ready, however long that takes. Pure."""

from cluster.api.objects import Service, Task
from cluster.api.port_mismatch import PortHistory
from cluster.api.sidecars import NETWORK, parse_main_service
from cluster.api.specs import START_FIRST
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.store.update_order import get_update_config
from manager.web.routes import get_allocated_routes


def list_required_ports(snapshot: Snapshot, service: Service, task: Task) -> tuple[int, ...]:
    """Return the ports of the service's ingress routes, and the published ports that were in use."""
    history = task.port_history or PortHistory()
    routed = {route.port for route in get_allocated_routes(service) if route.port}
    # A version that has served some of its routes keeps doing so after a restart.
    required = routed.intersection(history.same_version) or routed
    if history.served and service.spec.endpoint_spec is not None:
        published = (port for port in service.spec.endpoint_spec.ports if port.protocol in ("", "tcp"))
        required |= {port.target_port for port in published}.intersection(history.served)
    if not required or _has_late_sidecar(snapshot, service, task):
        return ()
    return tuple(sorted(required))


def _has_late_sidecar(snapshot: Snapshot, service: Service, task: Task) -> bool:
    """Return True if the ports may belong to a sidecar that starts only after the task is ready."""
    # While two main tasks overlap, the sidecar stays with the old one.
    overlaps = bool(task.replaces) or get_update_config(service).order == START_FIRST
    for sidecar_id, template in find_sidecars(snapshot, service.id).items():
        dependencies = snapshot.services[sidecar_id].extensions.depends_on
        is_late = overlaps or any(dependency.condition == "service_healthy" for dependency in dependencies)
        if is_late and NETWORK in parse_main_service(template.companion_of).namespaces:
            return True
    return False
