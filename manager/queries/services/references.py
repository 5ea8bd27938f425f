"""Reference checks for the objects that an in-progress update needs in order to roll back. Pure."""

from collections.abc import Iterator

from manager.store.indexes import get_published_ports, get_spec_references
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import PortConfig, ServiceSpec
from shoal_common.api.states import Kind, UpdateState

PREDEFINED_NETWORKS = ("host", "bridge", "none")
"""Networks built into every engine. Services can reference them, but they have no store object."""
ROLLBACK = "rollback"


def find_unusable_references(snapshot: Snapshot, service_id: Id, spec: ServiceSpec) -> Iterator[str]:
    """Yield a reason for each removed object or port conflict that prevents the service from using a spec."""
    container = spec.task_template.container
    for secret in container.secrets:
        if secret.secret_id not in snapshot.secrets:
            yield f"secret {secret.secret_name} was removed"
    for config in container.configs:
        if config.config_id and config.config_id not in snapshot.configs:
            yield f"config {config.config_name} was removed"
    for kind, target in sorted(get_spec_references(spec)):
        if kind is not Kind.NETWORK or target in PREDEFINED_NETWORKS:
            continue
        network = snapshot.networks.get(target)
        if network is None:
            yield f"network {target} was removed"
        elif network.pending_delete:
            yield f"network {network.spec.name} was removed"
    for port in get_published_ports(spec):
        if port.published_port:
            yield from _find_port_conflicts(snapshot, service_id, port)


def _find_port_conflicts(snapshot: Snapshot, service_id: Id, port: PortConfig) -> Iterator[str]:
    """Yield conflicts on a port. Ingress ports are open on every node, so they conflict with host ports."""
    modes = ("ingress",) if port.publish_mode == "host" else ("ingress", "host")
    for mode in modes:
        for owner in snapshot.port_owners(mode, (port.protocol, port.published_port)):
            if owner != service_id:
                yield f"port {port.published_port} is in use by service {snapshot.services[owner].spec.name}"


def find_rollback_users(snapshot: Snapshot, kind: Kind, object_id: Id) -> list[str]:
    """Return the names of the services that would need the object if their current update rolled back."""
    users = (snapshot.services[key] for key in snapshot.indexes.previous_users.get((kind, object_id), ()))
    return sorted(service.spec.name for service in users if may_roll_back(snapshot, service))


def may_roll_back(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service has a pending or in-progress update that can still roll back."""
    config, status = service.spec.update_config, service.update_status
    if service.canaries is not None:
        return True  # most tasks still run the previous spec
    if config is None or config.failure_action != ROLLBACK or service.previous_spec is None:
        return False
    # Paused and completed updates never roll back automatically.
    if status is not None:
        return status.state is UpdateState.UPDATING
    for task in snapshot.tasks_of(service.id).values():
        # The orchestrator has not started the update yet, but will if any task is out of date.
        if task.template_version != service.template_version and task.is_desired:
            return True
    return False
