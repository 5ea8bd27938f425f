"""Maps a change set to the tasks, services and nodes whose sessions need an update.

The cost is proportional to the change, not to the size of the store.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct
from msgspec.structs import replace

from manager.access.teams.container_names import iter_affected_services
from manager.data.mounts import get_default_inputs
from manager.dispatcher.nodes import is_node_lost
from manager.dispatcher.peers import data_plane_settings
from manager.dispatcher.service_endpoints import expects_task, is_expected, task_to_backend
from manager.dispatcher.shared_addresses import find_address_sharers
from manager.queries.nodes.peers import build_peer
from manager.queries.services.secret_versions import get_hot_reload_option
from manager.queries.services.sites import get_allocated_routes
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Changes, Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend
from shoal_common.api.network.port_mismatch import EXPOSE_LABEL
from shoal_common.api.network.wireguard import WireGuardPhase
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.states import NodeState, TaskState


class AffectedObjects(Struct, frozen=True, kw_only=True, gc=False):
    tasks: dict[Id, set[Id]]
    """Changed tasks, by current or previous node."""
    services: frozenset[Id]
    """Services whose settings may have changed, or whose endpoint must be evicted."""
    backends: dict[Id, set[Id]]
    """Tasks whose backend entry changed, by service. Empty if only `expects_task` has changed."""
    dependencies: frozenset[Id]
    """Changed secrets and configs."""
    all_nodes: bool
    """True if peer addresses or cluster settings changed, which affects every node.

    Node state changes and network changes do not set this flag. Otherwise, a thousand reconnecting nodes
    would cause a million messages.
    """
    web: bool
    """True if the shared HTTP ingress configuration may have changed."""
    networks: frozenset[Id]
    """Networks whose nodes need an update."""
    nodes: frozenset[Id]
    """Nodes that changed or whose network attachments changed."""
    removed_nodes: frozenset[Id]


def find_affected_objects(previous: Snapshot, snapshot: Snapshot, changes: Changes) -> AffectedObjects:
    tasks: dict[Id, set[Id]] = {}
    backends: dict[Id, set[Id]] = {
        key: set() for key in _find_changed_expectations(previous, snapshot, changes)
    }
    services = set(changes.services)
    for task_id in changes.tasks:
        old, new = previous.tasks.get(task_id), snapshot.tasks.get(task_id)
        if not _is_status_only_change(old, new):
            # Check both versions: the task may have just been assigned or deleted.
            _add_by_node(tasks, [task for task in (old, new) if task is not None])
        if new is None and old is not None and is_service_gone(snapshot, old.service_id):
            services.add(old.service_id)
        for task in _find_changed_backends(previous, snapshot, old, new):
            backends.setdefault(task.service_id, set()).add(task.id)
    for service_id in changes.services:
        if _assignment_fields(previous.services.get(service_id)) != _assignment_fields(
            snapshot.services.get(service_id)
        ):
            # Service settings are embedded in each task assignment.
            _add_by_node(tasks, snapshot.select_tasks(service_id, lambda task: not task.state.is_terminal))
    # Nodes report on a service's directories only once the managers can store that.
    writers = (
        snapshot.find_services(ServiceKey.MOUNTS) if previous.feature_level != snapshot.feature_level else ()
    )
    for service in (*iter_affected_services(previous, snapshot, changes), *writers):
        _add_by_node(tasks, snapshot.select_tasks(service.id, lambda task: not task.state.is_terminal))
    for node_id in changes.nodes:
        if _backend_fields(previous.nodes.get(node_id)) != _backend_fields(snapshot.nodes.get(node_id)):
            for task in snapshot.tasks_on(node_id).values():
                backends.setdefault(task.service_id, set()).add(task.id)
    if changes.secrets:
        # Services reference auth secrets by name. A created or removed secret exists in only one snapshot.
        secrets = (state.secrets.get(key) for key in changes.secrets for state in (previous, snapshot))
        secret_names = {secret.spec.name for secret in secrets if secret is not None}
        services.update(_find_services_using_auth_secrets(snapshot, secret_names))

    has_hostname = any(
        _has_hostname(previous.services.get(service_id)) or _has_hostname(snapshot.services.get(service_id))
        for service_id in changes.services
    )
    have_peers_changed = any(
        build_peer(previous.nodes.get(node_id), previous.cluster)
        != build_peer(snapshot.nodes.get(node_id), snapshot.cluster)
        for node_id in changes.nodes
    )
    networks = changes.networks
    if _is_mesh_encrypted(previous) is not _is_mesh_encrypted(snapshot):
        # Mesh encryption replaces per-network encryption, so any network may be affected.
        networks = frozenset(snapshot.networks)
    # During a WireGuard migration, the settings depend on the managers' node objects.
    is_migrating = (
        snapshot.cluster is not None and snapshot.cluster.wireguard_phase is not WireGuardPhase.COMPLETE
    )
    may_differ = bool(changes.networks) or (is_migrating and bool(changes.nodes))
    have_settings_changed = may_differ and data_plane_settings(previous) != data_plane_settings(snapshot)
    return AffectedObjects(
        tasks=tasks,
        services=frozenset(services),
        backends=backends,
        dependencies=changes.secrets | changes.configs,
        all_nodes=changes.cluster or have_settings_changed or have_peers_changed,
        web=has_hostname or changes.cluster or bool(changes.secrets or changes.certificates),
        networks=networks,
        nodes=changes.nodes
        | _attached_nodes(previous, changes.networks)
        | _attached_nodes(snapshot, changes.networks),
        removed_nodes=frozenset(node_id for node_id in changes.nodes if node_id not in snapshot.nodes),
    )


def is_service_gone(snapshot: Snapshot, service_id: Id) -> bool:
    """Return True if the service was removed and has no tasks left."""
    return service_id not in snapshot.services and not snapshot.tasks_of(service_id)


def _find_changed_expectations(previous: Snapshot, snapshot: Snapshot, changes: Changes) -> Iterator[Id]:
    """Yield the services whose `expects_task` has changed, which a task without a node can cause."""
    pairs = ((previous.tasks.get(key), snapshot.tasks.get(key)) for key in changes.tasks)
    tasks = (new or old for old, new in pairs if is_expected(old) != is_expected(new))
    for service_id in {task.service_id for task in tasks if task is not None}:
        if expects_task(previous, service_id) != expects_task(snapshot, service_id):
            yield service_id


def _find_changed_backends(
    previous: Snapshot, snapshot: Snapshot, old: Task | None, new: Task | None
) -> Iterator[Task]:
    """Yield the tasks whose backend entries differ as a result of one task's change."""
    task = new or old
    if task is None:
        return
    # Most state transitions, such as PREPARING, do not affect other nodes' data planes.
    if _to_backend(previous, old) != _to_backend(snapshot, new):
        yield task
    # The change may move a stateful replica's address to or from another of its tasks.
    for other in find_address_sharers(snapshot, task):
        if _to_backend(previous, previous.tasks.get(other.id)) != _to_backend(snapshot, other):
            yield other


def _add_by_node(tasks_by_node: dict[Id, set[Id]], changed_tasks: Iterable[Task]) -> None:
    for task in changed_tasks:
        if task.node_id:
            tasks_by_node.setdefault(task.node_id, set()).add(task.id)


def _is_status_only_change(old: Task | None, new: Task | None) -> bool:
    """Return True if only the status of a live task changed, which its node already knows."""
    # The node must still be sent a newly assigned task, and be notified when a task terminates.
    if old is None or new is None or new.state.is_terminal or not old.state >= TaskState.ASSIGNED:
        return False
    return old == replace(
        new,
        status=old.status,
        version=old.version,
        updated_at=old.updated_at,
        unchanged_since=old.unchanged_since,
        was_ready=old.was_ready,
    )


def _has_hostname(service: Service | None) -> bool:
    return service is not None and bool(get_allocated_routes(service))


def _attached_nodes(snapshot: Snapshot, networks: Iterable[Id]) -> frozenset[Id]:
    """Return the nodes with an attachment to any of the networks."""
    existing = [snapshot.networks[network_id] for network_id in networks if network_id in snapshot.networks]
    return frozenset(attachment.node_id for network in existing for attachment in network.attachments)


def _is_mesh_encrypted(snapshot: Snapshot) -> bool:
    """Return True if WireGuard encrypts the traffic of all networks."""
    return snapshot.cluster is not None and snapshot.cluster.wireguard_encrypts


def _to_backend(snapshot: Snapshot, task: Task | None) -> Backend | None:
    """Return the part of a task that is visible to other nodes."""
    return None if task is None else task_to_backend(snapshot, task, "")


def _find_services_using_auth_secrets(snapshot: Snapshot, secret_names: set[str]) -> Iterator[Id]:
    """Yield the services whose HTTP ingress uses one of the named secrets for basic auth."""
    for name in secret_names:
        for service in snapshot.find_services(ServiceKey.WEB_SECRET, name):
            if service.web_secrets[0] == name:
                yield service.id


def _assignment_fields(service: Service | None) -> object:
    """Return the service fields that are embedded in its task assignments, for comparison."""
    if service is None:
        return None
    return (
        service.registry_auth,
        service.extensions,
        service.kept_checks and (service.kept_checks, service.template_version),
        service.spec.endpoint_spec,
        service.spec.labels.get(EXPOSE_LABEL),
        get_default_inputs(service),
        service.spec.task_template.container.grace,
        get_allocated_routes(service),
        get_hot_reload_option(service),
    )


def _backend_fields(node: Node | None) -> object:
    """Return the facts about a node that its tasks' backend entries depend on, for comparison."""
    if node is None:
        return None
    return node.status.state is NodeState.DOWN, is_node_lost(node), node.is_silent, node.has_left
