"""Diagnostic checks for HTTP ingress: failing nodes, forward auth, open ports and ignored Traefik routers."""

from collections.abc import Iterator, Sequence

from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.queries.nodes.messages import Message
from manager.queries.services.sites import get_allocated_routes
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.web.auth_checks import find_auth_errors
from manager.web.open_ports import describe_bypass, is_closed, list_bypasses, list_open_nodes
from manager.web.routes import (
    find_ingress_port_conflict,
    get_console_hostname,
    get_requested_web,
    get_traefik_routes,
    group_failed_ingress_nodes,
    list_ingress_nodes,
)
from shoal_common.api.cluster_spec import WEB_NODES_LABEL
from shoal_common.api.ingress.web import HAPROXY_INSTALL_COMMAND
from shoal_common.api.objects import Node, Service
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

_INGRESS_DOWN_TITLE = "HTTP ingress is unavailable on all nodes"
"""Title for problems that affect every hostname."""


def check_ingress_nodes(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield the problems that prevent nodes from serving HTTP ingress, grouping nodes by cause."""
    # The proxy is only needed if a service or the console has a hostname.
    sites = snapshot.find_services(ServiceKey.WEB)
    if not get_console_hostname(snapshot) and not any(map(get_allocated_routes, sites)):
        return
    node_constraint = snapshot.settings.get(WEB_NODES_LABEL, "")
    ingress_nodes, failing_by_reason = list_ingress_nodes(snapshot), group_failed_ingress_nodes(snapshot)
    if node_constraint and not ingress_nodes:
        remediation = Remediation(
            code="change_ingress_nodes",
            text="Select different ingress nodes",
            command=Suggestion("swarm update --web-nodes CONDITION"),
        )
        yield _ingress_problem(
            _INGRESS_DOWN_TITLE,
            f"no ready node matches --web-nodes {node_constraint}",
            list(snapshot.nodes.values()),
            remediation,
        )
    port_conflict = find_ingress_port_conflict(snapshot)
    if port_conflict:
        remediation = Remediation(
            code="free_ingress_ports",
            text="Expose the conflicting service through HTTP ingress, or unpublish its ports",
            command=Suggestion("service update --publish-rm PORT SERVICE"),
        )
        yield _ingress_problem(_INGRESS_DOWN_TITLE, port_conflict, ingress_nodes, remediation)
        return
    is_total_outage = sum(map(len, failing_by_reason.values())) == len(ingress_nodes)
    for reason, nodes in failing_by_reason.items():
        names = format_name_list(sorted(node.called for node in nodes))
        remediation = Remediation(
            code="run_doctor", text="Run diagnostics on each affected node", command="shoal doctor"
        )
        if Message.HAPROXY_MISSING.match(reason):
            remediation = Remediation(
                code="install_haproxy",
                text="Install HAProxy on each affected node",
                command=HAPROXY_INSTALL_COMMAND,
            )
        elif Message.HAPROXY_TOO_OLD.match(reason):
            remediation = Remediation(
                code="upgrade_haproxy",
                text="Upgrade HAProxy on the affected nodes, or select different ingress nodes",
                command=Suggestion("swarm update --web-nodes CONDITION"),
            )
        if is_total_outage:
            title = _INGRESS_DOWN_TITLE
        else:
            title = f"HTTP ingress is unavailable on {names}"
        yield _ingress_problem(title, reason, nodes, remediation)


def check_forward_auth(cluster_snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    """Yield a problem for each service that denies all requests because its auth service is unusable.

    The auth service may belong to another team, so it is looked up in the unfiltered `cluster_snapshot`.
    """
    for service in services:
        reason = next(find_auth_errors(cluster_snapshot, service), "")
        if reason:
            yield Problem(
                type_key="no-login",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"Forward auth is unavailable for {service.spec.name}, so all requests are denied",
                reason=reason,
                remediation=Remediation(
                    code="explain_service",
                    text="View details",
                    command=Suggestion("service why", service.spec.name),
                    details={"services": [service.spec.name]},
                ),
                details={"service": service.spec.name},
            )


def check_open_ports(cluster_snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    """Yield a problem for each port that bypasses a route's access rules, or a note if it is closed."""
    for service in services:
        name = service.spec.name
        web = get_requested_web(cluster_snapshot, service)
        for bypass in list_bypasses(cluster_snapshot, service, web):
            port, open_nodes = bypass.port, list_open_nodes(cluster_snapshot, service, bypass)
            is_note = is_closed(cluster_snapshot, bypass) and not open_nodes
            type_name = "bypass-closed" if is_note else "port-bypass"
            yield Problem(
                type_key=f"{type_name} {port.published_port}:{port.target_port}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"A published port of {name} {'is closed' if is_note else 'bypasses its access rules'}",
                reason=describe_bypass(cluster_snapshot, service, bypass),
                remediation=Remediation(
                    code="unpublish_port",
                    text="Unpublish the port, also in the service's file. To let everyone use it, set "
                    "--web-open-port instead",
                    command=Suggestion("service update --publish-rm", port.target_port, name),
                    details={"service": name},
                ),
                is_note=is_note,
                details={"service": name},
            )


def check_traefik_labels(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield an informational note for each service whose Traefik labels define an ignored router.

    The cause is otherwise hard to find after a migration from Traefik.
    """
    for service_id, routers in sorted(get_traefik_routes(snapshot).items()):
        service = snapshot.services.get(service_id)
        if service is None or not routers.unsupported:
            continue
        reason = f"cannot apply label {routers.unsupported[0]}"
        if len(routers.unsupported) > 1:
            reason += f" (and {len(routers.unsupported) - 1} more)"
        yield Problem(
            type_key="router-left-out",
            kind=Kind.SERVICE,
            ids=(service_id,),
            title=f"A Traefik router in the labels of {service.spec.name} is ignored",
            reason=reason,
            remediation=Remediation(
                code="configure_ingress",
                text=(
                    "Configure the hostname with --web. This overrides the Traefik labels, so also "
                    "configure any basic auth"
                ),
                command=Suggestion("service update --web NAME=PORT --web-auth SECRET", service.spec.name),
                details={"service": service.spec.name},
            ),
            is_note=True,
            details={"service": service.spec.name},
        )


def _ingress_problem(title: str, reason: str, nodes: list[Node], remediation: Remediation) -> Problem:
    return Problem(
        type_key=f"no-host-names {reason}",
        kind=Kind.NODE,
        ids=tuple(node.id for node in nodes),
        title=title,
        reason=reason,
        remediation=remediation,
    )
