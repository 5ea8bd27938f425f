"""The verdict on a service that opens none of its published ports. Pure.

An image may leave published ports unused, and nothing tells a first deployment which. Its tasks therefore
become ready after a short wait, so that they can serve other services and start their dependents. But the
service is not healthy until one of its tasks has opened one of those ports, and it fails once they have all
had `FIRST_PORT_TIMEOUT` to do so. A service that sets its own progress deadline gets that long instead.

Two kinds of service need no TCP port: one that also publishes a UDP port, and one that passes its own health
or readiness check while it listens nowhere else, such as a worker with a debugger's port. Only the node knows
the image's health check, so it applies the second exception (`PortMismatch.never_opened`).
"""

from manager.queries.services.sites import get_allocated_routes
from manager.store.snapshot import Snapshot
from manager.web.routes import list_target_ports
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.values import Value


class UnopenedPorts(Value, frozen=True, kw_only=True):
    task_id: Id
    message: str
    has_failed: bool


def find_unopened_ports(snapshot: Snapshot, service: Service) -> UnopenedPorts | None:
    """Return the verdict if none of the service's ready tasks has opened a published port."""
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired and task.is_ready]
    mismatches = [found for task in tasks if (found := task.status.port_mismatch) and found.never_opened]
    if not tasks or service.job_status is not None or len(mismatches) < len(tasks):
        return None
    published = () if service.spec.endpoint_spec is None else service.spec.endpoint_spec.ports
    if any(port.protocol not in ("", "tcp") for port in published):
        return None
    mismatch = mismatches[0]
    if not set(mismatch.closed).issubset(list_target_ports(service, get_allocated_routes(service))):
        return None  # the ports were changed, and the node has not reported since
    if service.extensions.update_progress_deadline or not all(item.is_overdue for item in mismatches):
        return UnopenedPorts(task_id=tasks[0].id, message=mismatch.message, has_failed=False)
    if mismatch.elsewhere:
        advice = ""  # part of the message
    elif mismatch.loopback:
        advice = ". Configure the application to listen on 0.0.0.0"
    elif mismatch.listening:
        advice = ". Publish the port that the application serves"
    else:
        advice = ". If the service starts slowly or doesn't need the port, give it a health check"
    return UnopenedPorts(task_id=tasks[0].id, message=mismatch.message + advice, has_failed=True)
