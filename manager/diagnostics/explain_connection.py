"""Why a service can't reach another service or an outside host, for `service why --to`. Pure.

A node tries the connection from one of the service's tasks. The cluster's state then tells the causes apart:
a name that doesn't resolve, for example, can mean a missing network or an egress list.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple, assert_never

from manager.diagnostics.explain_service import Cause
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import is_node_lost
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import is_ip_address
from shoal_common.api.network.connections import ConnectionAttempt, Outcome
from shoal_common.api.network.port_mismatch import Listeners, format_port_list
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.egress import format_destination
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.services.sidecars import NETWORK, parse_main_service
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.text.humanize import format_names
from shoal_common.text.suggestion import Suggestion

DEFAULT_PORT = 443
_MAX_LISTED = 8
_ROLLBACK_STATES = (UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED, UpdateState.ROLLBACK_COMPLETED)


class Connection(NamedTuple):
    """A connection, and what the nodes have reported about it."""

    source: Service
    host: str
    port: int
    target: Service | None = None
    task: Task | None = None
    """The source's task from which it was tried."""
    attempt: ConnectionAttempt | None = None
    listeners: Listeners | None = None
    """Those of one of the target's tasks."""


# -- choosing tasks ------------------------------------------------------------------------------------------
def find_target(snapshot: Snapshot, source: Service, host: str) -> Service | None:
    """Return the service that a name stands for in the source's tasks, or would on a common network."""
    stack = source.spec.labels.get(STACK_LABEL, "")
    for name in (f"{stack}_{host}", host) if stack else (host,):
        if isinstance(service := snapshot.get_by_name(Kind.SERVICE, name), Service):
            return service
    for network_id in _list_networks(_get_network_owner(snapshot, source)):
        for service in map(snapshot.services.get, sorted(snapshot.services_on(network_id))):
            for network in service.spec.task_template.networks if service else ():
                if network.target == network_id and host in map(str.lower, network.aliases):
                    return service
    return None


def select_running_task(snapshot: Snapshot, service: Service) -> Task | None:
    """Prefer a ready task of the newest version. One that fails its checks can still be examined."""
    tasks = (
        task
        for task in snapshot.tasks_of(service.id).values()
        if TaskState.STARTING <= task.state <= TaskState.RUNNING and task.is_desired
        if task.status.container is not None and not is_node_lost(snapshot, task.node_id)
    )
    return min(tasks, key=lambda task: (not task.is_ready, -task.template_version, task.slot), default=None)


def get_network_task_id(snapshot: Snapshot, task: Task) -> Id:
    """Return the task that owns this task's network namespace, and so its egress list."""
    shares_network = NETWORK in parse_main_service(snapshot.template_of(task).companion_of).namespaces
    return task.main_task_id if task.main_task_id and shares_network else task.id


def list_limited_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    """Return the tasks whose blocked destinations matter, including hooks' tasks, newest first.

    An ended task counts, because a blocked connection often makes a task exit. It doesn't once the list has
    changed, unless a rollback changed it.
    """
    is_rolled_back = service.update_status is not None and service.update_status.state in _ROLLBACK_STATES
    hook_job = snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name))
    tasks = [
        task
        for owner in filter(None, (service, hook_job))
        if any(
            snapshot.templates[owner.id, version].egress is not None
            for version in snapshot.template_versions.get(owner.id, ())
        )
        for task in snapshot.tasks_of(owner.id).values()
        if task.state >= TaskState.STARTING and task.node_id and not is_node_lost(snapshot, task.node_id)
        if (egress := snapshot.template_of(task).egress) is not None
        if is_rolled_back or not task.state.is_terminal or egress == service.extensions.egress
    ]
    return sorted(tasks, key=lambda task: -task.created_at)


def _get_network_owner(snapshot: Snapshot, service: Service) -> Service:
    """Return the main service for a sidecar that shares its network."""
    main = parse_main_service(service.extensions.companion_of)
    owner = (
        snapshot.get_by_name(Kind.SERVICE, main.name) if main.name and NETWORK in main.namespaces else None
    )
    return owner if isinstance(owner, Service) else service


def _list_networks(service: Service) -> list[Id]:
    return [network.target for network in service.spec.task_template.networks]


# -- causes --------------------------------------------------------------------------------------------------
def explain_blocked(destinations: Iterable[str]) -> Cause | None:
    if not (blocked := list(dict.fromkeys(destinations))):
        return None
    message = f"egress: blocked {format_names(blocked, _MAX_LISTED)}. Add what the service needs to its list"
    return Cause("egress_blocked", "", message, frozendict(destinations=blocked))


def explain_connection(snapshot: Snapshot, connection: Connection) -> list[Cause]:
    """Return why the connection fails. For one that succeeded, return why others may not."""
    source, target, attempt = connection.source, connection.target, connection.attempt
    causes = []
    if connection.task is None:
        name = source.spec.name
        message = f"{name} has no running task to try it from. Run `{Suggestion('service why', name)}`"
        causes.append(Cause("no_running_task", "", message))
    partitions = [*_explain_partitions(snapshot, connection)]
    if attempt is not None and attempt.outcome is Outcome.CONNECTED:
        return partitions
    if target is not None:
        causes += _explain_target(snapshot, connection, target)
    if attempt is None or causes:
        return [*causes, *partitions]
    if partitions and attempt.outcome in (Outcome.TIMED_OUT, Outcome.NO_ROUTE):
        return partitions
    return [_explain_attempt(snapshot, connection, attempt), *partitions]


def _explain_target(snapshot: Snapshot, connection: Connection, target: Service) -> Iterator[Cause]:
    source, name = _get_network_owner(snapshot, connection.source), target.spec.name
    owner = _get_network_owner(snapshot, target)
    if owner is not target:
        host = "localhost" if owner is source else owner.spec.name
        yield Cause(
            "sidecar_target", "", f"{name} is a sidecar, and has no name of its own. Connect to {host}"
        )
        return
    networks = [snapshot.networks[key] for key in _list_networks(target) if key in snapshot.networks]
    if not any(network.id in _list_networks(source) for network in networks):
        advice = "Attach both to an overlay network"
        if networks:
            advice = f"Attach {source.spec.name} to network {networks[0].spec.name}"
        yield Cause("no_common_network", "", f"{source.spec.name} and {name} share no network. {advice}")
    if not _list_ready_tasks(snapshot, target):
        message = f"{name} has no ready task. Run `{Suggestion('service why', name)}`"
        yield Cause("no_ready_task", "", message)


def _list_ready_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    return [
        task
        for task in snapshot.tasks_of(service.id).values()
        if task.is_desired and task.is_ready and not is_node_lost(snapshot, task.node_id)
    ]


def _explain_partitions(snapshot: Snapshot, connection: Connection) -> Iterator[Cause]:
    """Check all pairs of nodes, because only one task has tried the connection."""
    if connection.target is None:
        return
    sources, targets = (
        {task.node_id for task in _list_ready_tasks(snapshot, service)}
        for service in (connection.source, connection.target)
    )
    sources |= {connection.task.node_id} if connection.task else set()
    pairs = {
        " and ".join(sorted(map(snapshot.get_node_name, (node_id, other))))
        for nodes, others in ((sources, targets), (targets, sources))
        for node_id in filter(snapshot.nodes.__contains__, nodes)
        for other in others.intersection(snapshot.nodes[node_id].description.unreachable)
    }
    if pairs:
        listed = "; ".join(sorted(pairs)[:_MAX_LISTED])
        message = f"the nodes of these tasks cannot reach each other: {listed}. Run `{Suggestion('status')}`"
        yield Cause("nodes_unreachable", "", message)


def _explain_attempt(snapshot: Snapshot, connection: Connection, attempt: ConnectionAttempt) -> Cause:
    source, host, target = _get_network_owner(snapshot, connection.source), connection.host, connection.target
    name, destination = source.spec.name, format_destination(attempt.address or host, connection.port)
    if target is None and attempt.outcome in (Outcome.BLOCKED, Outcome.UNKNOWN_NAME, Outcome.NO_ROUTE):
        if not attempt.address and "." not in host:
            return Cause("unknown_name", "", f"no service is named {host}, and the name does not resolve")
        if _has_only_internal_networks(snapshot, source):
            message = f"{name} is only on internal networks. Attach it to one that isn't internal"
            return Cause("internal_networks", "", message)
    match attempt.outcome:
        case Outcome.BLOCKED if target is None:
            # A name from the hosts file is never looked up, so listing it would change nothing.
            is_listed = is_ip_address(host) or format_destination(host, connection.port) in (
                source.extensions.egress or ()
            )
            entry = destination if is_listed else format_destination(host, connection.port)
            message = f"the egress list of {name} does not allow it. Add {entry} to the list"
            return Cause("egress_blocked", "", message, frozendict(destinations=[entry]))
        case Outcome.BLOCKED | Outcome.UNKNOWN_NAME:
            advice = f". Use {target.spec.name}" if target and target.spec.name.lower() != host else ""
            return Cause("unknown_name", "", f"the name {host} does not resolve{advice}")
        case Outcome.NO_DNS_ANSWER:
            message = f"no DNS server answers for {host}. Check the name servers of the service and its node"
            return Cause("dns_failed", "", message)
        case Outcome.REFUSED | Outcome.CONNECTED:
            if target is None:
                return Cause("port_closed", "", f"{destination} refuses the connection")
            return Cause(
                "port_closed", "", _describe_closed_port(target, connection.port, connection.listeners)
            )
        case Outcome.TIMED_OUT:
            message = (
                f"{destination} does not answer. It is down or overloaded, or a firewall drops the packets"
            )
            return Cause("connection_timed_out", "", message)
        case Outcome.NO_ROUTE:
            return Cause("no_route", "", f"there is no route to {attempt.address}, or that host is down")
        case _:
            assert_never(attempt.outcome)


def _has_only_internal_networks(snapshot: Snapshot, service: Service) -> bool:
    networks: Sequence[Id] = _list_networks(service)
    has_ports = service.endpoint is not None and service.endpoint.all_ports
    is_internal = (key in snapshot.networks and snapshot.networks[key].spec.internal for key in networks)
    return bool(networks) and not has_ports and all(is_internal)


def _describe_closed_port(target: Service, port: int, listeners: Listeners | None) -> str:
    name = target.spec.name
    if listeners is None or (port in listeners.ports and port not in listeners.one_network):
        return f"a task of {name} refuses connections to port {port}"
    if port in listeners.loopback or port in listeners.elsewhere or port in listeners.one_network:
        address = listeners.elsewhere.get(port, listeners.address if port in listeners.ports else "localhost")
        return f"{name} listens on port {port} only at {address}. Configure it to listen on 0.0.0.0"
    if not listeners.ports:
        return f"{name} listens on no TCP port"
    others = format_port_list(tuple(sorted(listeners.ports)[:_MAX_LISTED]))
    return f"{name} does not listen on port {port}, but on {others}"
