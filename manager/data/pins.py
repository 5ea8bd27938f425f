"""Default pins: which tasks follow data that Shoal has pinned without being asked. Pure.

A label makes a volume exist once in the cluster. A default pin claims less, because Swarm gives each node its
own volume of a name, and stack files rely on that. Its record names the replica that has the primary copy
(`Volume.pinned_for`), and the copy that each other pinned replica uses (`Volume.used_by`). Further replicas,
other instances of a server, and services that already run elsewhere or must run elsewhere use their own
copies. `manager.volumes.default_pins` writes the records. Until then, a slot's last task shows where its data
is.
"""

import posixpath
from collections.abc import Iterator

from manager.data.external_volumes import is_node_volume
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.constraints import InvalidConstraint, matches_constraints, parse_constraints
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template, Volume
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.services.templates import TemplateContext, TemplateError, expand_template
from shoal_common.api.specs import ContainerSpec, Mount, Placement
from shoal_common.api.states import Kind, TaskState
from shoal_common.api.storage.databases import has_one_replica, list_data_mounts, list_server_mounts
from shoal_common.api.storage.default_pins import declines_pins, get_image_name, list_kept_mounts
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.template.values import Struct

PRIMARY_COPY = ""
"""In `Volume.used_by`, for a replica that uses the primary copy wherever that is."""


def format_replica(service_name: str, slot: int) -> str:
    """Return the replica's key in `Volume.used_by`."""
    return f"{service_name}.{slot}"


def list_service_mounts(service: Service, container: ContainerSpec | None = None) -> list[Mount]:
    """Return the mounts that the service's replicas stay with. Jobs and one-off containers have none."""
    is_server = service.job_status is None and RUN_OF not in service.spec.labels
    return list_kept_mounts(service.spec, container) if is_server else []


def resolve_source(source: str, template: Template, service_id: Id, slot: int) -> str:
    """Expand a volume name or a host path for a slot. Returns "" if it also depends on the node or task."""
    if "{{" not in source:
        return source
    service = Struct(
        {"ID": service_id, "Name": template.service_name, "Labels": dict(template.service_labels)}
    )
    context = TemplateContext(data={"Service": service, "Task": Struct({"Slot": str(slot)})})
    try:
        return expand_template(source, context, where="mount")
    except TemplateError:
        return ""


def resolve_host_path(mount: Mount, template: Template, service_id: Id, slot: int) -> str:
    return resolve_source(get_host_path(mount), template, service_id, slot)


# -- the primary copy ----------------------------------------------------------------------------------------
def follows_pin(snapshot: Snapshot, template: Template, service_id: Id, slot: int, volume: Volume) -> bool:
    """Return True if the slot uses the volume on its primary node, and False if it has its own copy."""
    service = snapshot.services.get(service_id)
    if service is not None and declines_pins(service.spec):
        return False
    if _holds_primary_copy(snapshot, template, service_id, slot, volume):
        return True
    if uses_other_copy(snapshot, template, service_id, slot, volume):
        return False
    if not allows_node(snapshot, template.spec.placement, volume.primary_node):
        return False
    if service is None or service.job_status is not None:
        return True
    has_run_here = bool(_find_last_node(snapshot, service_id, slot))
    if has_run_here and (volume.move is not None or volume.restore is not None):
        return True  # every task that writes to the directory has to stop
    is_server = bool(list_server_mounts(template.spec.container))
    if volume.replica is not None and not is_server:
        return True  # its own copy could be the one that replication overwrites
    if not has_one_replica(service.spec) and not (is_server and slot == 1):
        return False
    return (has_run_here and not is_server) or not _has_rival(snapshot, service, volume)


def _holds_primary_copy(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int, volume: Volume
) -> bool:
    claim, name = volume.pinned_for, template.service_name
    if claim is not None and claim.service_name == name:
        return slot == _get_claiming_slot(snapshot, service_id, claim.slot)
    return volume.used_by.get(format_replica(name, slot)) == PRIMARY_COPY


def _get_claiming_slot(snapshot: Snapshot, service_id: Id, claimed: int) -> int:
    """A service that was removed or scaled to zero starts again with slot 1."""
    tasks = () if claimed == 1 else snapshot.tasks_of_slot(service_id, claimed)
    return claimed if any(task.desired_state is not TaskState.REMOVE for task in tasks) else 1


def uses_other_copy(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int, volume: Volume
) -> bool:
    """Return True if the slot last used the volume's name on a node that has never had the primary copy."""
    if _holds_primary_copy(snapshot, template, service_id, slot, volume):
        return False
    recorded = volume.used_by.get(format_replica(template.service_name, slot), "")
    node_id = _find_last_node(snapshot, service_id, slot) or recorded
    if node_id in ("", volume.primary_node):
        return False
    return node_id == recorded or all(copy.node_id != node_id for copy in volume.stale_copies)


def _find_last_node(snapshot: Snapshot, service_id: Id, slot: int) -> Id:
    task, tasks = find_last_task(snapshot, service_id, slot), snapshot.tasks_of_slot(service_id, slot)
    if tasks and all(each.desired_state is TaskState.REMOVE for each in tasks):
        task = max(tasks, key=lambda each: (each.state is TaskState.RUNNING, each.created_at, each.id))
    return "" if task is None or task.status.container is None else task.node_id


def _has_rival(snapshot: Snapshot, service: Service, volume: Volume) -> bool:
    """Return True if another instance of the same server has the primary copy, or is about to take it."""
    kind = _get_kind(service)
    for other in _iter_writers(snapshot, service, volume):
        if _get_kind(other) != kind:
            continue
        copy = volume.used_by.get(format_replica(other.spec.name, 1))
        is_first = copy is None and (other.created_at, other.id) < (service.created_at, service.id)
        if (
            other is find_claimant(snapshot, volume)
            or copy == PRIMARY_COPY
            or (is_first and allows_node(snapshot, other.spec.task_template.placement, volume.primary_node))
        ):
            return True
    return False


def _get_kind(service: Service) -> str:
    """All database servers are of one kind. So are an image's services, which may be unknown databases."""
    container = service.spec.task_template.container
    return "" if list_server_mounts(container) else get_image_name(container)


def _iter_writers(snapshot: Snapshot, service: Service, volume: Volume) -> Iterator[Service]:
    """Yield the services that stay with the volume's name. One may be yielded twice."""
    if (claimant := find_claimant(snapshot, volume)) is not None:
        yield claimant
    for mount in list_data_mounts(service.spec.task_template.container):
        if _find_record(snapshot, mount) is volume:
            others = map(snapshot.services.__getitem__, snapshot.indexes.mount_users.get(mount.source, ()))
            yield from (other for other in others if _stays_with(snapshot, other, volume))


def find_claimant(snapshot: Snapshot, volume: Volume) -> Service | None:
    """Return the service that has the pin. None once it has given up the data, so that another takes over."""
    claim = volume.pinned_for
    service = None if claim is None else snapshot.get_by_name(Kind.SERVICE, claim.service_name)
    return service if isinstance(service, Service) and _stays_with(snapshot, service, volume) else None


def _stays_with(snapshot: Snapshot, service: Service, volume: Volume) -> bool:
    """Unlike `list_service_mounts`, this also holds after a scale-up."""
    if service.job_status is not None or declines_pins(service.spec):
        return False
    mounts = list_data_mounts(service.spec.task_template.container)
    return any(
        "{{" in mount.source or _find_record(snapshot, mount) is volume
        for mount in mounts
        if mount.labels.get(STICKY_LABEL) != "false"
    )


def allows_node(snapshot: Snapshot, placement: Placement | None, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    if node is None or placement is None:
        return True
    try:
        return matches_constraints(parse_constraints(placement.constraints), node)
    except InvalidConstraint:  # only possible in specs from an old Raft log
        return True


def find_pinned_slot(snapshot: Snapshot, service: Service) -> int:
    """Return the first slot of the service that uses the primary copy of a default pin, or 0."""
    name, slots = service.spec.name, set[int]()
    for volume in snapshot.volumes.values():
        if volume.pinned_for is not None and volume.pinned_for.service_name == name:
            slots.add(_get_claiming_slot(snapshot, service.id, volume.pinned_for.slot))
        elif format_replica(name, 1) in volume.used_by:
            slots.add(1)
    return min(slots, default=0)


# -- host paths ----------------------------------------------------------------------------------------------
def _find_record(snapshot: Snapshot, mount: Mount) -> Volume | None:
    if is_local_volume(mount):
        return snapshot.volumes.get(mount.source)
    return find_path_record(snapshot, get_host_path(mount))


def _find_slot_record(
    snapshot: Snapshot, mount: Mount, template: Template, service_id: Id, slot: int
) -> Volume | None:
    if is_local_volume(mount):
        return snapshot.volumes.get(resolve_source(mount.source, template, service_id, slot))
    return find_path_record(snapshot, resolve_host_path(mount, template, service_id, slot))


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


def has_local_data(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a database whose data is known not to be on shared storage."""
    mounts = list_server_mounts(snapshot.template_of(task).spec.container)
    return any(_is_local(snapshot, task, mount) for mount in mounts)


def _is_local(snapshot: Snapshot, task: Task, mount: Mount) -> bool:
    # Even on a share, a path that is named after the node is another directory on each one.
    if is_node_volume(snapshot, task, mount) or ".Node." in get_host_path(mount):
        return True
    return bool(_find_slot_record(snapshot, mount, snapshot.template_of(task), task.service_id, task.slot))


# -- a replica's own copy ------------------------------------------------------------------------------------
def find_last_task(snapshot: Snapshot, service_id: Id, slot: int) -> Task | None:
    """Return the task that has the slot's latest data, or else one that is about to create it."""

    def rank(task: Task) -> tuple[bool, bool, int, Id]:
        # A task that was shut down may only have been prepared.
        has_started = task.was_ready or (task.has_run and task.state is not TaskState.SHUTDOWN)
        return has_started, task.is_desired, task.created_at, task.id

    tasks = (
        task for task in snapshot.tasks_of_slot(service_id, slot) if task.desired_state < TaskState.REMOVE
    )
    placed = (task for task in tasks if task.node_id in snapshot.nodes)
    return max(
        (task for task in placed if task.has_run or not task.state.is_terminal), key=rank, default=None
    )


def list_slots(snapshot: Snapshot, service_id: Id) -> list[int]:
    tasks = snapshot.tasks_of(service_id).values()
    return sorted({task.slot for task in tasks if task.desired_state < TaskState.REMOVE})


def find_owner(snapshot: Snapshot, task: Task) -> tuple[Service, int] | None:
    """Return the replica whose data the task uses: its own, or the only one that it is a hook of."""
    service, slot = snapshot.services.get(task.service_id), task.slot
    if service is not None and service.hook_run is not None:
        service = snapshot.services.get(service.hook_run.service_id)
        if service is None or not has_one_replica(service.spec):
            return None
        slot = min(list_slots(snapshot, service.id), default=1)
    return (service, slot) if service is not None and list_service_mounts(service) else None


def _find_hook_task(snapshot: Snapshot, service: Service) -> Task | None:
    """A pre-start hook may fill the volume before the only replica's first task is placed."""
    hook = snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name))
    if not isinstance(hook, Service) or hook.hook_run is None or hook.hook_run.service_id != service.id:
        return None
    slots = list_slots(snapshot, hook.id) if has_one_replica(service.spec) else []
    return find_last_task(snapshot, hook.id, slots[-1]) if slots else None


def find_local_predecessor(snapshot: Snapshot, service: Service, slot: int) -> Task | None:
    """Return the task on whose node the replica has local data that it stays with."""
    if not (sources := {mount.source for mount in list_service_mounts(service)}):
        return None
    if (task := find_last_task(snapshot, service.id, slot) or _find_hook_task(snapshot, service)) is None:
        return None
    mounts = [mount for mount in snapshot.template_of(task).spec.container.mounts if mount.source in sources]
    # Whether a host path is shared is known only once a task has run.
    return task if any(not task.has_run or _is_local(snapshot, task, mount) for mount in mounts) else None


def find_own_node(snapshot: Snapshot, service: Service, slot: int) -> Id:
    """Return the node that has the replica's data if it follows no primary copy, or "" if it may move."""
    if (task := find_local_predecessor(snapshot, service, slot)) is not None:
        return task.node_id
    if not (mounts := list_service_mounts(service)):
        return ""
    template = build_task_template(service.spec, service.extensions)
    records = (_find_slot_record(snapshot, mount, template, service.id, slot) for mount in mounts)
    nodes = (volume.used_by.get(format_replica(service.spec.name, slot), "") for volume in records if volume)
    return next((node_id for node_id in nodes if node_id in snapshot.nodes), "")


def find_own_copy(snapshot: Snapshot, task: Task) -> tuple[Service, Id] | None:
    """Like `find_own_node`, for the data of a task or of its sidecars. Also returns the data's service."""
    sidecars = ((snapshot.services[each], task.slot) for each in find_sidecars(snapshot, task.service_id))
    for service, slot in filter(None, (find_owner(snapshot, task), *sidecars)):
        if node_id := find_own_node(snapshot, service, slot):
            return service, node_id
    return None
