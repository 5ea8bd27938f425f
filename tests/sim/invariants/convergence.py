"""What must hold once the faults have ended: every service works, unless a user's own choice prevents it."""

from itertools import chain
from pathlib import Path

from manager.data.volumes import get_pinned_volumes, get_pinned_volumes_with_sidecars
from manager.orchestrator.dry_run import find_update_refusal
from manager.store.templates import build_task_template
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.specs import SECOND, Mode, replica_count, service_mode
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE, DeploymentState
from shoal_common.api.states import Availability, Kind, NodeState, Role, TaskState, UpdateState
from tests.sim.engine import BROKEN_IMAGES, FAILING_COMMAND, get_image_kind, runs
from tests.sim.services import get_definition, list_volumes
from worker.tasks.hostname_address import HOSTS_FILE

CONVERGENCE_BOUND = 420.0
"""Seconds. The longest restart backoff is five minutes."""
_WAITS_FOR_DEPENDENT = "waits for a dependent on a drained node"


def get_bound(reason):
    """As documented, a drain waits for a dependent until the progress deadline."""
    return CONVERGENCE_BOUND + (DEFAULT_PROGRESS_DEADLINE / SECOND if _WAITS_FOR_DEPENDENT in reason else 0)


def list_services(snapshot):
    return sorted(
        (item for item in snapshot.services.values() if item.hook_run is None), key=lambda item: item.id
    )


def explain_divergence(world):
    """Return what has not converged yet, or an empty string."""
    return next(chain(_check_nodes(world, world.snapshot), _check_workloads(world, world.snapshot)), "")


def _check_nodes(world, snapshot):
    if world.leader is None:
        yield "there is no leader"
    for host in world.hosts:
        node = snapshot.nodes.get(host.id)
        if node is None or node.status.state is not NodeState.READY or node.description.engine_unavailable:
            yield f"node {host.name} is not ready: {node and node.status}"
        if (host.manager is not None) != (node.spec.role is Role.MANAGER and node.member is not None):
            yield f"{host.name} has not become a {node.spec.role}"
        if host.manager is not None and host.manager.local_snapshot().version < snapshot.version - 10:
            yield f"{host.name} lags behind the leader"


def _check_workloads(world, snapshot):
    stored = {
        task.id for task in snapshot.tasks.values() if TaskState.STARTING <= task.state <= TaskState.RUNNING
    }
    for container in world.running:
        if container.task_id not in stored:
            yield f"{container} runs without a running task"
    for task in snapshot.tasks.values():
        service = snapshot.services.get(task.service_id)
        if task.is_reserve and service and (_awaits_user(service) or find_obstacle(world, service)):
            continue
        if not task.state.is_terminal and (not task.is_desired or task.service_id not in snapshot.services):
            yield f"task {task.id} should have stopped, but is {task.state.api_name}"
    for volume in snapshot.volumes.values():
        if (volume.move or volume.restore) and not _is_volume_user_blocked(world, volume):
            yield f"volume {volume.id} is still busy: {volume.move or volume.restore}"
    for deployment in snapshot.deployments.values():
        if deployment.state is DeploymentState.RUNNING and not _is_suspended(world, deployment):
            yield f"deployment {deployment.id} has not ended"
    for service in list_services(snapshot):
        reason = (
            explain_outage(world, service)
            or (not _is_budget_used_by_sidecar(world, service) and _explain_pending_update(snapshot, service))
            or _explain_outdated_secret(world, service)
        )
        if reason and not find_obstacle(world, service):
            tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
            states = [f"{task.slot}: {task.state.api_name} {task.status.err}" for task in tasks]
            yield f"service {service.spec.name} {reason}: {sorted(states)}"


def explain_outage(world, service):
    """Return how the service's real containers fall short of its spec, or an empty string."""
    snapshot, mode = world.snapshot, service_mode(service.spec)
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
    if mode in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB):
        is_stuck = any(task.state < TaskState.STARTING for task in tasks)
        return "has a task that does not start" if is_stuck else ""
    running = {container.task_id for container in world.running}
    ready = {task.slot or task.node_id for task in tasks if task.is_ready and task.id in running}
    if mode is Mode.GLOBAL:
        missing = {
            node.id for node in snapshot.nodes.values() if node.spec.availability is Availability.ACTIVE
        } - ready
        missing |= _list_paused_nodes_with_pending_task(snapshot, tasks) - ready
        return f"does not run on {sorted(missing)}" if missing else ""
    main = snapshot.get_by_name(Kind.SERVICE, service.extensions.companion_of) or service
    wanted = min(replica_count(service.spec), replica_count(main.spec))  # extra sidecars wait, as documented
    return f"has {len(ready)} of {wanted} replicas" if len(ready) < wanted else ""


def _list_paused_nodes_with_pending_task(snapshot, tasks):
    """A paused node takes no new task, so a global service's task that ends there can't be replaced."""
    paused = {node.id for node in snapshot.nodes.values() if node.spec.availability is Availability.PAUSE}
    return paused & {task.node_id for task in tasks if not task.slot and task.state is TaskState.PENDING}


def _awaits_user(service):
    if service.update_status and service.update_status.state in (
        UpdateState.PAUSED,
        UpdateState.ROLLBACK_PAUSED,
    ):
        return True
    return service.canaries is not None and not service.extensions.update_promote_after


def _is_suspended(world, deployment):
    """As documented, the deadline does not run during a pause, or while a drain uses up a budget."""
    snapshot = world.snapshot
    for service in list_services(snapshot):
        if _awaits_user(service):
            return True
        wait = service.id in deployment.services.values() and find_update_refusal(snapshot, service)
        if wait and wait.is_external and find_obstacle(world, service):
            return True
    return False


def _explain_pending_update(snapshot, service):
    if _awaits_user(service) or service.job_status is not None:
        return ""
    if service.update_status and service.update_status.state in (
        UpdateState.UPDATING,
        UpdateState.ROLLBACK_STARTED,
    ):
        return f"is still updating ({service.update_status.message})"
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
    if service_mode(service.spec) is Mode.REPLICATED and len(tasks) > replica_count(service.spec):
        return "has too many tasks"
    wanted = service.spec.task_template.container
    for task in tasks:
        node = snapshot.nodes.get(task.node_id)
        if node and node.spec.availability is Availability.PAUSE and not task.slot:
            continue  # As in Swarm, a global service's update skips a paused node.
        container = snapshot.template_of(task).spec.container
        if container.image != wanted.image or not task.has_current_files:
            return "has an outdated task"
        if node and node.spec.availability is Availability.DRAIN:
            is_needed = _has_dependent_on(snapshot, service, node)
            return _WAITS_FOR_DEPENDENT if is_needed else "has a task on a drained node"
    return ""


def _has_dependent_on(snapshot, service, node):
    return any(
        dependency.service == service.spec.name
        for task in snapshot.tasks_on(node.id).values()
        if task.state is TaskState.RUNNING and task.service_id in snapshot.services
        for dependency in snapshot.services[task.service_id].extensions.depends_on
    )


def _explain_outdated_secret(world, service):
    if _awaits_user(service) or service.job_status is not None or service.skipped_data_versions:
        return ""
    for container in world.running:
        paths = [source for source, target, _ in container.plan.files if target != HOSTS_FILE]
        if container.service_id != service.id or not paths:
            continue
        if Path(paths[0]).read_bytes() != world.snapshot.secrets["token"].spec.data:
            return f"has an outdated secret in {container}"
    return ""


def find_obstacle(world, service, seen=()):
    """Return a choice of the user that can keep the service from working, or an empty string."""
    snapshot = world.snapshot
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
    templates = [build_task_template(service.spec, service.extensions), *map(snapshot.template_of, tasks)]
    hooks = [*service.extensions.pre_start, *(hook for item in templates for hook in item.post_start)]
    if any(get_image_kind(item.spec.container.image) in BROKEN_IMAGES for item in templates):
        return "broken image"
    if any(runs((*hook.command, *hook.args), FAILING_COMMAND) for hook in hooks):
        return "failing hook"
    if _awaits_user(service) and service.extensions.pre_start:
        return "paused before its hook succeeded"
    if _list_paused_nodes_with_pending_task(snapshot, tasks):
        return "its node is paused"

    active = {node.id for node in snapshot.nodes.values() if node.spec.availability is Availability.ACTIVE}
    sidecars = [item for item in list_services(snapshot) if item.extensions.companion_of == service.spec.name]
    if any(
        _is_unreachable(world, volume, active)
        for item in (service, *sidecars)
        for volume in _get_volumes(snapshot, item)
    ):
        return "no active node has its data"
    if any(_is_apart_from_shared_volume(snapshot, task, tasks) for task in tasks):
        return "its replicas share a volume, but their main tasks are on different nodes"
    if any(_was_apart_from_the_start(world, task) for task in tasks):
        return "it became a sidecar although its data and its main task were on different nodes"
    if job := snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name)):
        tasks += snapshot.tasks_of(job.id).values()
    templates += [build_task_template(item.spec, item.extensions) for item in sidecars]
    is_pending = any(task.state is TaskState.PENDING for task in tasks)
    if not active or (is_pending and any(map(_needs_scarce_resource, templates))):
        return "no node has room"

    mains = {item.companion_of for item in templates} - {"", service.spec.name}
    for name in sorted(mains | {dependency.service for dependency in service.extensions.depends_on}):
        other = snapshot.get_by_name(Kind.SERVICE, name)
        if other is None or other.job_status is not None or not replica_count(other.spec):
            return f"{name} does not run"
        if name in mains and service_mode(other.spec) is not service_mode(service.spec):
            return f"{name} has another mode than its sidecar"
        if name not in seen and find_obstacle(world, other, (*seen, name)):
            return f"{name} is blocked"
    return ""


def _is_apart_from_shared_volume(snapshot, task, siblings):
    """As documented, adding a sidecar does not move the main tasks."""
    main, names = snapshot.tasks.get(task.main_task_id), set(get_pinned_volumes(snapshot, task))
    return main is not None and any(
        other.node_id not in ("", main.node_id) and names.intersection(get_pinned_volumes(snapshot, other))
        for other in siblings
    )


def _was_apart_from_the_start(world, task):
    """As documented, a main task that runs or has another volume is not moved to a sidecar's data."""
    snapshot, main = world.snapshot, world.snapshot.tasks.get(task.main_task_id)
    if main is None:
        return False
    before = world.store_checker.became_sidecar[task.service_id]
    is_tied = any(
        name in snapshot.volumes and snapshot.volumes[name].primary_node == main.node_id
        for name in get_pinned_volumes_with_sidecars(snapshot, main)
    )
    # Only a move to the main task's node unites them. After that, no new move may part them again.
    has_joined = task.service_id in world.store_checker.joined_mains
    return (main.id in before.tasks or is_tied) and any(
        first.primary_node
        and current
        and main.node_id != current
        and (current in (first.primary_node, first.move and first.move.target) or not has_joined)
        for name in get_pinned_volumes(snapshot, task)
        if name in before.volumes and name in snapshot.volumes
        for first, current in [(before.volumes[name], snapshot.volumes[name].primary_node)]
    )


def _needs_scarce_resource(template):
    return (
        template.host_ports
        or template.device_requests
        or template.spec.placement
        or template.spec.resources.reservations
    )


def _get_volumes(snapshot, service):
    definition = get_definition(service)
    replicas = max(definition["replicas"], replica_count(service.spec))  # the autoscaler may have added some
    main = snapshot.get_by_name(Kind.SERVICE, service.extensions.companion_of)
    if main and main.extensions.stateful:  # As documented, sidecars mount the volumes of their replica.
        definition = definition | {"stateful": "true"}
    names = list_volumes(service.spec.name, definition | {"replicas": replicas})
    return [snapshot.volumes[name] for name in names if name in snapshot.volumes]


def _is_unreachable(world, volume, active):
    if not volume.primary_node:
        return active <= {copy.node_id for copy in volume.stale_copies}
    if volume.primary_node not in active:
        return True
    # A user may have named a node that does not have the volume.
    return world.ledger.is_unverified(volume.id) and not world.find_host(volume.primary_node).volumes.exists(
        volume.id
    )


def _is_volume_user_blocked(world, volume):
    """A service's restore covers its sidecars' volumes too, and waits for all of their tasks."""
    job = volume.restore or volume.move
    return any(
        find_obstacle(world, item) or _is_budget_used_by_sidecar(world, item)
        for item in list_services(world.snapshot)
        for other in _get_volumes(world.snapshot, item)
        if other and (other_job := other.restore or other.move) and other_job.id == job.id
    )


def _is_budget_used_by_sidecar(world, service):
    """As documented, a replica is unavailable while its sidecar is, here because of a user's choice."""
    return bool(service.extensions.stateful or service.extensions.max_unavailable) and any(
        explain_outage(world, item) and find_obstacle(world, item)
        for item in list_services(world.snapshot)
        if item.extensions.companion_of == service.spec.name
    )


def find_leak(world):
    """Return something that is left over although all services were removed, or an empty string."""
    snapshot = world.snapshot
    leftovers = {
        "services": list(snapshot.services),
        "tasks": list(snapshot.tasks),
        "templates": list(snapshot.templates),
    }
    for host in world.hosts:
        leftovers |= {
            f"containers on {host.name}": [container.name for container in host.engine.containers()],
            f"network sandboxes on {host.name}": sorted(host.runtime_files),
            f"secret files on {host.name}": [path.name for path in host.secrets_directory.glob("*")],
            f"fencing leases on {host.name}": host.watchdog.leases and host.watchdog.leases.timeouts,
            f"task runners on {host.name}": host.daemon and list(host.daemon.worker._runners),
        }
    return next((f"{kind} are left: {items}" for kind, items in leftovers.items() if items), "")
