"""Health check for running tasks that refuse connections on their service's exposed ports. No I/O."""

from collections.abc import Iterator

from manager.diagnostics.checks.services.services import is_in_project
from manager.diagnostics.checks.services.slot_scan import SLOW_START_THRESHOLD, SlotScan, has_closed_port
from manager.diagnostics.explain_task import explain_ipv6_mismatch
from manager.diagnostics.problem import Problem, Remediation
from manager.queries.services.sites import get_allocated_routes
from manager.store.snapshot import Snapshot
from manager.web.routes import list_target_ports
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion


def check_task_ports(snapshot: Snapshot, scan: SlotScan, now: int) -> Iterator[Problem]:
    """Yield the problems and notes about each service's ports.

    A task with no listening sockets may still be starting, so at first it gets only a note. Images may
    leave some published ports unused, so only `service why` reports that case.
    """
    for service_id, task in sorted(scan.port_mismatches.items()):
        service, mismatch = snapshot.services.get(service_id), task.status.port_mismatch
        if service is None or mismatch is None:
            continue
        name, routes = service.spec.name, get_allocated_routes(service)
        if not set(mismatch.closed).issubset(list_target_ports(service, routes)):
            continue  # the ports were changed, and the node has not reported since
        breaks_hostname = any(route.port in mismatch.closed for route in routes)
        has_started = (
            bool(mismatch.listening)
            or not mismatch.all_closed
            or mismatch.is_overdue
            or has_closed_port(task)
            or now - task.state_since > SLOW_START_THRESHOLD
        )
        # The task's readiness error describes a port that it has closed.
        is_reported = has_closed_port(task) and not task.is_ready
        if (mismatch.is_misconfigured or mismatch.all_closed or breaks_hostname) and not is_reported:
            yield Problem(
                type_key="port-closed",
                kind=Kind.SERVICE,
                ids=(service_id,),
                title=f"{name} is running but refusing connections",
                reason=mismatch.message,
                context=_describe_serving_tasks(snapshot, task),
                remediation=_suggest_port_fix(snapshot, service, mismatch),
                is_note=not (mismatch.is_misconfigured or has_started),
                details={"service": name, "ports": [str(port) for port in mismatch.closed]},
            )
        if hint := explain_ipv6_mismatch(snapshot, task):
            yield Problem(
                type_key="ipv4-only",
                kind=Kind.SERVICE,
                ids=(service_id,),
                title=f"{name} is not reachable over IPv6",
                reason=hint,
                is_note=True,
                details={"service": name},
            )


def _describe_serving_tasks(snapshot: Snapshot, refusing: Task) -> str:
    is_old_serving = not refusing.is_ready and any(
        task.is_desired and task.is_ready and task.template_version != refusing.template_version
        for task in snapshot.tasks_of(refusing.service_id).values()
    )
    return "the previous version is still serving" if is_old_serving else ""


def _suggest_port_fix(snapshot: Snapshot, service: Service, mismatch: PortMismatch) -> Remediation:
    name = service.spec.name
    if mismatch.loopback or mismatch.elsewhere:
        return Remediation(
            code="listen_on_all_addresses", text="Configure the application to listen on 0.0.0.0"
        )
    if len(mismatch.listening) != 1 or len(mismatch.closed) != 1:
        text = "Expose the port that the application listens on. Check its logs for the port number"
        return Remediation(
            code="view_logs", text=text, command=Suggestion("service logs", name), details={"service": name}
        )
    (closed_port,), (port,) = mismatch.closed, mismatch.listening
    text = f"If the application serves on port {port}, change the target port"
    if is_in_project(snapshot, service):
        return Remediation(
            code="change_target_port", text=f"{text} in the Compose file", details={"port": port}
        )
    routes = get_allocated_routes(service)
    published = service.spec.endpoint_spec.ports if service.spec.endpoint_spec else ()
    # Only suggest a command in simple cases. Otherwise it would drop existing options.
    if len(routes) == 1 and not published and not routes[0].protocol and service.extensions.web is not None:
        return Remediation(
            code="change_target_port",
            text=text,
            command=Suggestion("service update --web", f"{routes[0].address}={port}", name),
            details={"port": port},
        )
    if len(published) == 1 and not routes and published[0].published_port:
        flags = ("--publish-rm", closed_port, "--publish-add", f"{published[0].published_port}:{port}")
        return Remediation(
            code="change_target_port",
            text=text,
            command=Suggestion("service update", *flags, name),
            details={"port": port},
        )
    return Remediation(code="change_target_port", text=text, details={"port": port})
