"""Default pins: which tasks follow data that Shoal has pinned without being asked. Pure.

A label makes a volume exist once in the cluster. A default pin claims less, because Swarm gives each node its
own volume of a name, and stack files rely on that. Its record names the replica that has the data
(`Volume.pinned_for`). Further replicas, other servers, and services that already run elsewhere or must run
elsewhere use their own copies. `manager.volumes.default_pins` creates the records.
"""

import posixpath

from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import InvalidConstraint, matches_constraints, parse_constraints
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template, Volume
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.databases import (
    has_one_replica,
    is_exempt,
    is_single_database,
    list_database_mounts,
    list_server_mounts,
)
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume


def follows_pin(snapshot: Snapshot, template: Template, service_id: Id, slot: int, volume: Volume) -> bool:
    """Return True if the slot uses the volume on its primary node, and False if it has its own copy."""
    service, claim = snapshot.services.get(service_id), volume.pinned_for
    if service is not None and is_exempt(service.spec):
        return False
    if claim is not None and claim.service_name == template.service_name:
        return slot == _get_claiming_slot(snapshot, service_id, claim.slot)
    is_job = service is not None and service.job_status is not None
    is_server = not is_job and bool(list_server_mounts(template.spec.container))
    if is_server and (_is_claim_in_use(snapshot, volume) or (service and not has_one_replica(service.spec))):
        return False
    known = {volume.primary_node, *(copy.node_id for copy in volume.stale_copies)}
    tasks = snapshot.tasks_of_slot(service_id, slot)
    if any(task.status.container is not None and task.node_id not in known for task in tasks):
        return False
    return _allows_node(snapshot, template, volume.primary_node)


def find_pinned_slot(snapshot: Snapshot, service: Service) -> int:
    """Return the slot of the service that has a default pin, or 0."""
    for volume in snapshot.volumes.values():
        if volume.pinned_for is not None and volume.pinned_for.service_name == service.spec.name:
            return _get_claiming_slot(snapshot, service.id, volume.pinned_for.slot)
    return 0


def _get_claiming_slot(snapshot: Snapshot, service_id: Id, claimed: int) -> int:
    """A service that was removed or scaled to zero starts again with slot 1."""
    tasks = () if claimed == 1 else snapshot.tasks_of_slot(service_id, claimed)
    return claimed if any(task.desired_state is not TaskState.REMOVE for task in tasks) else 1


def _is_claim_in_use(snapshot: Snapshot, volume: Volume) -> bool:
    """Return False once the claiming service has given up the data, so that a renamed one takes it over."""
    claim = volume.pinned_for
    service = None if claim is None else snapshot.get_by_name(Kind.SERVICE, claim.service_name)
    return isinstance(service, Service) and any(
        volume.id in (mount.source, get_host_path(mount)) for mount in list_database_mounts(service.spec)
    )


def _allows_node(snapshot: Snapshot, template: Template, node_id: Id) -> bool:
    node, placement = snapshot.nodes.get(node_id), template.spec.placement
    if node is None or placement is None:
        return True
    try:
        return matches_constraints(parse_constraints(placement.constraints), node)
    except InvalidConstraint:  # only possible in specs from an old Raft log
        return True


def find_path_record(snapshot: Snapshot, path: str) -> Volume | None:
    """Return the record of a host path, or that of a directory which contains it."""
    own = snapshot.volumes.get(path)
    while len(path) > 1:
        if (volume := snapshot.volumes.get(path)) is not None and volume.primary_node:
            return volume
        path = posixpath.dirname(path)
    return own


def list_recorded_paths(snapshot: Snapshot, template: Template) -> list[Volume]:
    """Return the records of the host paths in which the template's database server keeps its data."""
    container = template.spec.container
    if not snapshot.volumes or not any(
        find_path_record(snapshot, get_host_path(mount)) for mount in container.mounts
    ):
        return []  # spares most templates the costly recognition
    records = (find_path_record(snapshot, get_host_path(mount)) for mount in list_server_mounts(container))
    return [record for record in records if record is not None]


def has_local_data(snapshot: Snapshot, template: Template) -> bool:
    """Return True for a database whose data is known not to be on shared storage."""
    mounts = list_server_mounts(template.spec.container)
    return any(is_local_volume(mount) or find_path_record(snapshot, get_host_path(mount)) for mount in mounts)


def find_last_task(snapshot: Snapshot, service: Service) -> Task | None:
    """Return the task that has a single database's latest data, or else one that is about to create it.

    Returns None until a scale-down has chosen a slot.
    """
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.desired_state < TaskState.REMOVE]
    if len({task.slot for task in tasks}) != 1:
        return None

    def rank(task: Task) -> tuple[bool, bool, int, Id]:
        # A task that was shut down may only have been prepared.
        has_started = task.was_ready or (task.has_run and task.state is not TaskState.SHUTDOWN)
        return has_started, task.is_desired, task.created_at, task.id

    placed = (task for task in tasks if task.node_id in snapshot.nodes)
    return max(
        (task for task in placed if task.has_run or not task.state.is_terminal), key=rank, default=None
    )


def _find_hook_task(snapshot: Snapshot, service: Service) -> Task | None:
    """A pre-start hook may fill the volume before the database's first task is placed."""
    hook = snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name))
    is_own = (
        isinstance(hook, Service) and hook.hook_run is not None and hook.hook_run.service_id == service.id
    )
    return find_last_task(snapshot, hook) if isinstance(hook, Service) and is_own else None


def find_database(snapshot: Snapshot, task: Task) -> Service | None:
    """Return the single database that the task, or the pre-start hook that it runs, belongs to."""
    service = snapshot.services.get(task.service_id)
    if service is not None and service.hook_run is not None:
        service = snapshot.services.get(service.hook_run.service_id)
    return service if service and service.job_status is None and is_single_database(service.spec) else None


def find_local_predecessor(snapshot: Snapshot, service: Service) -> Task | None:
    """Return the task on whose node a single database has local data.

    It keeps the database there without a record: before that exists, or if another service has the name's.
    """
    if service.job_status is not None or not is_single_database(service.spec):
        return None
    if (task := find_last_task(snapshot, service) or _find_hook_task(snapshot, service)) is None:
        return None
    template = snapshot.template_of(task)
    sources = {mount.source for mount in list_database_mounts(service.spec)}
    is_same = any(mount.source in sources for mount in template.spec.container.mounts)
    # Whether a host path is shared is known only once a task has run.
    return task if is_same and (not task.has_run or has_local_data(snapshot, template)) else None
