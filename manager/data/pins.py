"""Which copy a replica's next task uses, and so where it may run. Pure.

A label makes a volume exist once in the cluster. Without one, each node has its own volume of a name, as in
Swarm, and stack files rely on that. The record then covers only the first copy that a replica stayed with,
the *primary copy*. A replica that stays with its data returns to the copy that it last wrote. One that has
written none joins the primary copy, unless it is a further replica, another instance of the same server, or
already runs or must run elsewhere.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from manager.data.claims import (
    ONLY_REPLICA,
    format_claim_id,
    get_claim,
    get_relocation_time,
    is_automatic,
    list_claims,
)
from manager.data.copies import (
    find_claim,
    find_fenced_nodes,
    find_mount,
    get_claimed_node,
    has_started,
    is_local,
    list_hook_tasks,
    locate_task,
    settle,
)
from manager.data.mount_index import MountIndex
from manager.data.mounts import (
    OPT_OUT,
    Copies,
    DataMount,
    Reason,
    Storage,
    describe_data,
    describe_service_data,
    describe_task_data,
    find_path_record,
    get_image_name,
    get_replica_claim,
    has_replicas,
    is_occupied,
)
from manager.store.memo import cache_latest
from manager.store.one_offs import find_run_source
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import InvalidConstraint, matches_constraints, parse_constraints
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Template, Volume
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import Placement
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.cluster_backups import PENDING_RESTORE_NODE
from shoal_common.api.storage.databases import has_one_replica, list_server_mounts
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_options import get_host_path
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, MOVE_VOLUMES

_WITHOUT_PRIMARY_COPY = frozenset({Reason.GLOBAL, Reason.HOST_PATH})

type _Sharer = tuple[Service, int, DataMount]


# -- the primary copy ----------------------------------------------------------------------------------------
def uses_primary_copy(
    snapshot: Snapshot, template: Template, service_id: Id, slot: int, data: DataMount
) -> bool:
    """Return True if the slot's tasks must run on the primary node of the mount's volume."""
    volume = data.volume
    if data.copies is Copies.CLUSTER:
        return True
    if volume is None or data.reason in _WITHOUT_PRIMARY_COPY:
        return False
    is_relocating = (
        volume.move is not None or volume.restore is not None or _goes_along(snapshot, data, volume)
    )
    if not is_relocating and (data.declines or (not data.stays and pins_nobody(snapshot, volume))):
        return False
    if volume.is_blocked and _may_open_primary_copy(snapshot, service_id, slot, volume):
        return True
    service = snapshot.services.get(service_id)
    if service is not None and (
        owner := find_hook_owner(snapshot, service) or _find_lender(snapshot, service)
    ):
        for own in describe_service_data(snapshot, *owner):
            if own.name == data.name:
                return uses_primary_copy(snapshot, template, owner[0].id, owner[1], own)
    claim = find_claim(snapshot, service_id, slot, data) if data.is_claimed else None
    copy = _find_last_copy(snapshot, service_id, slot, volume) if claim is None else claim.node_id
    if copy is None and volume.is_advisory and volume.primary_node == PENDING_RESTORE_NODE:
        copy = PRIMARY_COPY  # a reader has no claim, and a restored cluster has no tasks
    if copy == PRIMARY_COPY and (is_relocating or (claim is not None and data.stays)):
        return True  # every task that has the directory open must stop for a move or a restore
    if copy or data.declines or not allows_node(snapshot, template.spec.placement, volume.primary_node):
        return False
    if service is None or not has_replicas(service):
        return True
    is_server = bool(list_server_mounts(template.spec.container))
    if volume.replica is not None and not is_server:
        return True  # its own copy would have no replica
    if not has_one_replica(service.spec) and not (is_server and slot == 1):
        return False
    return (copy == PRIMARY_COPY and not is_server) or not _has_rival(snapshot, service, data, volume)


def _goes_along(snapshot: Snapshot, data: DataMount, volume: Volume) -> bool:
    """Return True if the primary copy is about to get another node, and the mount's tasks with it.

    It leaves a drained node, or a restored cluster has only its backup.
    """
    if data.declines and data.reason is not Reason.PROXY:
        return False
    if volume.primary_node == PENDING_RESTORE_NODE:
        return volume.is_advisory
    primary = snapshot.nodes.get(volume.primary_node)
    return (
        primary is not None and primary.status.state is not NodeState.DOWN and is_leaving(primary, volume.id)
    )


def pins_nobody(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if the record exists only because a drain has moved the volume, or has tried to."""
    if not volume.is_advisory or volume.replica is not None:
        return False
    known = _get_known_needs(snapshot)
    if volume.id not in known:
        known[volume.id] = is_needed(snapshot, volume)
    return not known[volume.id]


@cache_latest
def _get_known_needs(_: Snapshot) -> dict[str, bool]:
    """Each replica that mounts the volume asks, and the answer depends on all of them."""
    return {}


def _may_open_primary_copy(snapshot: Snapshot, service_id: Id, slot: int, volume: Volume) -> bool:
    """A task that has yet to start or to stop there must be gone too, although no claim shows it."""
    node = snapshot.nodes.get(volume.primary_node)
    if node is None or node.status.state is NodeState.DOWN:
        return False
    tasks = snapshot.tasks_of_slot(service_id, slot)
    return any(task.node_id == node.id and not task.state.is_terminal for task in tasks)


def _find_last_copy(snapshot: Snapshot, service_id: Id, slot: int, volume: Volume) -> Id | None:
    """For a slot without a claim on the volume, return the copy on the node where it runs, if it has one."""
    task = _find_last_container(snapshot, service_id, slot)
    return None if task is None else locate_task(snapshot, volume, task)


def _find_last_container(snapshot: Snapshot, service_id: Id, slot: int) -> Task | None:
    tasks = (
        task
        for task in snapshot.tasks_of_slot(service_id, slot)
        if task.status.container is not None and task.node_id in snapshot.nodes
        if task.has_run or not task.state.is_terminal
    )
    return max(
        tasks, key=lambda task: (has_started(task), task.is_desired, task.created_at, task.id), default=None
    )


def _has_rival(snapshot: Snapshot, service: Service, data: DataMount, volume: Volume) -> bool:
    """Return True if another instance of the same server has the primary copy, or is about to take it."""
    for other, slot, theirs in _group_sharers(snapshot, data).get(_get_kind(service), ()):
        if not theirs.is_claimed or other.id == service.id:
            continue
        if (claim := find_claim(snapshot, other.id, slot, theirs)) is not None:
            if claim.node_id == PRIMARY_COPY:
                return True
        elif (other.created_at, other.id) < (service.created_at, service.id) and allows_node(
            snapshot, other.spec.task_template.placement, volume.primary_node
        ):
            return True
    return False


def _get_kind(service: Service) -> str:
    """All database servers are of one kind. So are an image's services, which may be unknown databases."""
    container = service.spec.task_template.container
    return "" if list_server_mounts(container) else get_image_name(container)


@cache_latest
def _get_known_sharers(_: Snapshot) -> dict[tuple[str, str], Mapping[str | None, Sequence[_Sharer]]]:
    """Each of a thousand services that mount one name asks about the others."""
    return {}


def _group_sharers(snapshot: Snapshot, data: DataMount) -> Mapping[str | None, Sequence[_Sharer]]:
    """Return the services that mount the name, by kind. Those that only read it have no kind."""
    known, key = _get_known_sharers(snapshot), (data.mount.source, data.name)
    if key not in known:
        groups: dict[str | None, list[_Sharer]] = {}
        for other, slot, theirs in _iter_sharers(snapshot, data):
            kind = _get_kind(other) if theirs.is_claimed else None
            groups.setdefault(kind, []).append((other, slot, theirs))
        known[key] = groups
    return known[key]


def _iter_sharers(snapshot: Snapshot, data: DataMount) -> Iterator[_Sharer]:
    """Yield the first replica of each service that mounts the name and doesn't decline it."""
    same_source = snapshot.indexes.mount_users.get(data.mount.source, ())
    if "{{" in data.mount.source:  # a thousand services can have one template for as many names
        candidates = MountIndex.of(snapshot).candidates.get(data.name, ())
        service_ids = {service_id for (service_id, _), _ in candidates if service_id in same_source}
    else:
        service_ids = {*same_source}
    for name in {claim.service_name for claim in list_claims(snapshot, data.name)}:
        if (claimant := snapshot.get_by_name(Kind.SERVICE, name)) is not None:
            service_ids.add(claimant.id)
    for other in map(snapshot.services.__getitem__, sorted(service_ids)):
        if has_replicas(other):
            slot = _find_first_slot(snapshot, other, data.name) or 1
            for theirs in describe_service_data(snapshot, other, slot):
                if theirs.name == data.name and not theirs.declines:
                    yield other, slot, theirs


def _find_first_slot(snapshot: Snapshot, service: Service, name: str) -> int:
    """Return the slot that has the data from when the service had one replica, or 0."""
    claim = get_claim(snapshot, name, format_claim_id(service.spec.name, ONLY_REPLICA, name))
    if claim is None:
        return 0
    return claim.slot if is_occupied(snapshot, service.id, claim.slot) else 1


def find_pinned_slot(snapshot: Snapshot, service: Service) -> int:
    """Return the slot that a scale-down keeps because its data has no label to protect it, or 0."""
    slots = set[int]()
    for data in describe_service_data(snapshot, service):
        if data.reason in (Reason.DATABASE, Reason.ONLY_REPLICA, Reason.FIRST_REPLICA, Reason.REPLICAS):
            has_claim = data.stays and data.volume is not None and find_claim(snapshot, service.id, 1, data)
            slots.add(_find_first_slot(snapshot, service, data.name) or int(bool(has_claim)))
    return min(slots - {0}, default=0)


def iter_staying_claims(snapshot: Snapshot, volume: Volume) -> Iterator[Claim]:
    """Yield the claims of the existing replicas that stay with a copy of the volume."""
    # The first replica exists even while its service is stopped, and its claim may not be stored yet.
    slots = {(service_id, 1) for service_id in snapshot.indexes.mount_users.get(volume.id, ())}
    for stored in list_claims(snapshot, volume.id):
        service = snapshot.get_by_name(Kind.SERVICE, stored.service_name)
        if service is not None and stored.slot:
            slots.add((service.id, stored.slot if is_occupied(snapshot, service.id, stored.slot) else 1))
    for service_id, slot in sorted(slots):
        mounts = describe_service_data(snapshot, snapshot.services[service_id], slot)
        data = next(
            (data for data in mounts if data.name == volume.id and data.stays and data.is_claimed), None
        )
        if data is not None and (claim := find_claim(snapshot, service_id, slot, data)) is not None:
            # Slot 1 has no say while another slot is the only replica.
            is_succeeded = (
                slot == 1 and _find_first_slot(snapshot, snapshot.services[service_id], volume.id) > 1
            )
            if not is_succeeded or is_occupied(snapshot, service_id, slot):
                yield claim


def is_needed(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if an existing replica stays with the primary copy, or a user has asked for the record."""
    return not is_automatic(volume) or any(
        claim.node_id == PRIMARY_COPY for claim in iter_staying_claims(snapshot, volume)
    )


def find_successor(snapshot: Snapshot, volume: Volume) -> Claim | None:
    """Return the replica whose copy must become the primary, because it has left that copy to nobody."""
    if volume.move is not None or volume.restore is not None:
        return None
    claims = [*iter_staying_claims(snapshot, volume)]
    if any(claim.node_id == PRIMARY_COPY for claim in claims):
        return None
    # 2.0.0 didn't record who wrote to a sticky volume, so a later write elsewhere is all the evidence.
    is_unclaimed = not is_automatic(volume) and all(
        claim.node_id for claim in list_claims(snapshot, volume.id)
    )
    chosen_at = max(volume.created_at, get_relocation_time(volume))
    left = (
        claim
        for claim in claims
        if claim.node_id in snapshot.nodes and not claim.share
        if PRIMARY_COPY in claim.earlier or (is_unclaimed and claim.written_at > chosen_at)
    )
    return min(left, key=lambda claim: (claim.slot, claim.id), default=None)


def find_earlier_copies(snapshot: Snapshot, volume: Volume) -> dict[Id, Claim]:
    """Return the nodes on which an only replica that stays with its data has left a copy."""
    if not any(claim.earlier for claim in list_claims(snapshot, volume.id)):
        return {}
    return {
        node_id: claim
        for claim in iter_staying_claims(snapshot, volume)
        if claim.is_only
        for copy in claim.earlier
        if (node_id := copy or volume.primary_node) in snapshot.nodes
        and node_id != get_claimed_node(volume, claim)
    }


def allows_node(snapshot: Snapshot, placement: Placement | None, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    if node is None or placement is None:
        return True
    try:
        return matches_constraints(parse_constraints(placement.constraints), node)
    except InvalidConstraint:  # only possible in specs from an old Raft log
        return True


def is_draining_volumes(node: Node) -> bool:
    """Return True if the node is draining and its volumes are to be moved to other nodes.

    The node keeps running their tasks until the volumes have moved.
    """
    return (
        node.spec.availability is Availability.DRAIN and node.spec.labels.get(DRAIN_VOLUMES) == MOVE_VOLUMES
    )


def is_carrying(node: Node, name: str) -> bool:
    """Return True if the node's drain moves the volume without being asked to, and hasn't given up."""
    return node.carried.get(name) == ""


def is_leaving(node: Node, name: str) -> bool:
    """Return True if the node's drain moves the volume, whose tasks keep running there until then."""
    return is_draining_volumes(node) or is_carrying(node, name)


# -- host paths ----------------------------------------------------------------------------------------------
def list_recorded_paths(snapshot: Snapshot, template: Template) -> list[Volume]:
    """Return the records of the host paths in which the template's database server keeps its data."""
    mounts = list_server_mounts(template.spec.container) if snapshot.volumes else ()
    return [*filter(None, (find_path_record(snapshot, get_host_path(mount)) for mount in mounts))]


def has_local_data(snapshot: Snapshot, task: Task) -> bool:
    """Return True for a database whose data is known not to be on shared storage."""
    return any(
        data.is_database and is_local(snapshot, data, task.node_id, task.status.shares.get(data.source, ""))
        for data in describe_task_data(snapshot, task)
    )


# -- a replica's own copy ------------------------------------------------------------------------------------
def list_slots(snapshot: Snapshot, service_id: Id) -> list[int]:
    tasks = snapshot.tasks_of(service_id).values()
    return sorted({task.slot for task in tasks if task.desired_state < TaskState.REMOVE})


def find_hook_owner(snapshot: Snapshot, hook: Service) -> tuple[Service, int] | None:
    """Return the only replica whose data a pre-start hook uses."""
    service = None if hook.hook_run is None else snapshot.services.get(hook.hook_run.service_id)
    if service is None or not has_one_replica(service.spec):
        return None
    return service, min(list_slots(snapshot, service.id), default=1)


def find_owner(snapshot: Snapshot, task: Task) -> tuple[Service, int] | None:
    """Return the replica whose data the task uses: its own, or the only one that it is a hook of."""
    service = snapshot.services.get(task.service_id)
    if service is None or not service.spec.task_template.container.mounts:
        return None
    if service.hook_run is not None:
        return find_hook_owner(snapshot, service)
    return (service, task.slot) if has_replicas(service) else None


def list_kept_data(snapshot: Snapshot, service: Service, slot: int) -> list[DataMount]:
    """Return the mounts that the replica stays with although nobody has asked for that."""
    if not service.spec.task_template.container.mounts:
        return []
    return [data for data in describe_service_data(snapshot, service, slot) if data.copies is Copies.REPLICA]


def suggest_opt_out(snapshot: Snapshot, task: Task) -> str:
    """Return the sentence for a waiting task's error, if nobody has asked for it to stay with its data."""
    owner = find_owner(snapshot, task)
    mounts = () if owner is None else describe_service_data(snapshot, *owner)
    if any(data.copies is Copies.CLUSTER for data in mounts) or not any(
        data.stays or data.volume for data in mounts
    ):
        return ""
    return f"To start without the data, label the service {OPT_OUT}"


def locate_kept_data(snapshot: Snapshot, service: Service, slot: int) -> dict[str, Id]:
    """Return the node of each local copy that the replica stays with, or is about to create."""
    nodes = {}
    for data in list_kept_data(snapshot, service, slot):
        if (claim := find_claim(snapshot, service.id, slot, data)) is not None:
            node_id = get_claimed_node(data.volume, claim)
            if node_id in snapshot.nodes and is_local(snapshot, data, node_id, claim.share):
                nodes[data.name] = node_id
        elif node_id := _find_placed_node(snapshot, service, slot, data.name):
            nodes[data.name] = node_id
    return nodes


def _find_placed_node(snapshot: Snapshot, service: Service, slot: int, name: str) -> Id:
    """Return the node of a task that may start at any moment. Whether it has a share isn't known yet."""
    tasks = (*snapshot.tasks_of_slot(service.id, slot), *list_hook_tasks(snapshot, service))
    placed = (
        task
        for task in tasks
        if task.node_id in snapshot.nodes and not task.state.is_terminal
        if task.desired_state < TaskState.REMOVE and find_mount(snapshot, task, name)
    )
    task = max(placed, key=lambda task: (task.is_desired, task.created_at, task.id), default=None)
    return "" if task is None else task.node_id


def find_own_node(snapshot: Snapshot, service: Service, slot: int) -> Id:
    """Return the node that has the replica's data if it follows no primary copy, or "" if it may move."""
    return next(iter(locate_kept_data(snapshot, service, slot).values()), "")


def find_own_copy(snapshot: Snapshot, task: Task) -> tuple[Service, Id] | None:
    """Like `find_own_node`, for the data of a task or of its sidecars. Also returns the data's service."""
    sidecars = ((snapshot.services[each], task.slot) for each in find_sidecars(snapshot, task.service_id))
    for service, slot in filter(None, (find_owner(snapshot, task), *sidecars)):
        if node_id := find_own_node(snapshot, service, slot):
            return service, node_id
    return None


def find_own_copies(snapshot: Snapshot, task: Task) -> dict[str, Id]:
    """Return the nodes of the copies that the task's replica has written and stays with, except primaries."""
    if (owner := find_owner(snapshot, task)) is None:
        return {}
    claims = (
        (data, find_claim(snapshot, owner[0].id, owner[1], data)) for data in list_kept_data(snapshot, *owner)
    )
    return {
        data.name: claim.node_id
        for data, claim in claims
        if claim and claim.node_id in snapshot.nodes and is_local(snapshot, data, claim.node_id, claim.share)
    }


def find_unrecorded_writer(snapshot: Snapshot, service: Service, slot: int) -> Task | None:
    """Return the task that is the only evidence of where the replica's data is, until it has a claim."""
    for data in describe_service_data(snapshot, service, slot) if slot else ():
        claim = find_claim(snapshot, service.id, slot, data) if data.is_claimed else None
        stored = claim and get_replica_claim(snapshot, service.id, slot, data.name)
        stored = stored and settle(snapshot, data.volume, stored)
        if claim is None or (stored is not None and stored.node_id == claim.node_id):
            continue
        if data.copies is not Copies.CLUSTER or claim.node_id != PRIMARY_COPY:
            tasks = snapshot.tasks_of_slot(service.id, slot)
            return next((task for task in tasks if task.created_at == claim.written_at), None)
    return None


# -- other replicas' copies ----------------------------------------------------------------------------------
def find_partner_node(snapshot: Snapshot, task: Task, placed: Mapping[tuple[Id, int], Id]) -> Id:
    """Return the node of a replica whose copy the task would join if that copy already had a record.

    `placed` has the nodes that the scheduler is about to give to replicas.
    """
    for service, data, other in _iter_partners(snapshot, task):
        number = min(list_slots(snapshot, other.id), default=1)
        node_id = placed.get((other.id, number)) or _find_placed_node(snapshot, other, number, data.name)
        # Without a record, there is no data to wait for.
        if not node_id or snapshot.nodes[node_id].spec.availability is not Availability.ACTIVE:
            continue
        if allows_node(snapshot, service.spec.task_template.placement, node_id):
            return node_id if is_local(snapshot, data, node_id, "") else ""
    return ""


def find_partnerless_nodes(snapshot: Snapshot, task: Task) -> set[Id]:
    """Return the nodes on which a replica that would share the task's new volume can't run."""
    placements = (other.spec.task_template.placement for _, _, other in _iter_partners(snapshot, task))
    distinct = {one.constraints: one for one in placements if one is not None and one.constraints}
    return {
        node_id
        for placement in distinct.values()
        for node_id in snapshot.nodes
        if not allows_node(snapshot, placement, node_id)
    }


def _iter_partners(snapshot: Snapshot, task: Task) -> Iterator[tuple[Service, DataMount, Service]]:
    """Yield the task's service, a volume without a record, and each service that is to share it."""
    if (owner := find_owner(snapshot, task)) is None or not has_one_replica(owner[0].spec):
        return
    service, slot = owner
    for data in describe_service_data(snapshot, service, slot):
        if data.storage is not Storage.VOLUME or data.volume is not None or not _would_join(data):
            continue
        own_kind = _get_kind(service) if data.is_claimed else None
        for kind, sharers in _group_sharers(snapshot, data).items():
            for other, _, theirs in sharers if kind != own_kind else ():
                if other.id != service.id and _are_partners(service, data, other, theirs):
                    yield service, data, other


def starts_together(snapshot: Snapshot, service: Service, other: Service, name: str) -> bool:
    """Return True if the two services will use one copy of a volume that has no record yet."""
    own, theirs = (
        next((data for data in describe_service_data(snapshot, one) if data.name == name), None)
        for one in (service, other)
    )
    if own is None or theirs is None or own.volume is not None or list_claims(snapshot, name):
        return False
    constraints = {(one.spec.task_template.placement or Placement()).constraints for one in (service, other)}
    return len(constraints) == 1 and _are_partners(service, own, other, theirs)


def _are_partners(service: Service, own: DataMount, other: Service, theirs: DataMount) -> bool:
    """Return True if one of two only replicas would follow the other's pin."""
    if not all(has_one_replica(one.spec) for one in (service, other)) or not all(
        map(_would_join, (own, theirs))
    ):
        return False
    return _get_kind(service) != _get_kind(other) if own.stays and theirs.stays else own.stays or theirs.stays


def _would_join(data: DataMount) -> bool:
    return data.copies is Copies.REPLICA or data.reason is Reason.READER


def find_moved_node(snapshot: Snapshot, task: Task, mounts: Sequence[DataMount]) -> Id:
    """Return the node to which the copy that the task's replica last used has moved since, or ""."""
    for data in mounts:
        volume = data.volume
        if volume is None or data.storage is not Storage.VOLUME:
            continue
        moved_at = max((get_relocation_time(volume), *(stale.since for stale in volume.stale_copies)))
        if not moved_at:
            continue
        if (claim := find_claim(snapshot, task.service_id, task.slot, data)) is not None:
            copy, used_at = claim.node_id, claim.written_at
        elif (last := _find_last_container(snapshot, task.service_id, task.slot)) is not None:
            copy, used_at = locate_task(snapshot, volume, last), last.created_at
        else:
            continue
        if copy == PRIMARY_COPY and used_at <= moved_at:
            return volume.primary_node
    return ""


def _find_lender(snapshot: Snapshot, job: Service) -> tuple[Service, int] | None:
    """Return the replica whose data a command from `service run` uses."""
    if (source := find_run_source(snapshot, job.spec.name, job.spec.labels)) is None:
        return None
    return source, find_pinned_slot(snapshot, source) or min(list_slots(snapshot, source.id), default=1)


def find_source_node(snapshot: Snapshot, task: Task) -> tuple[Id, bool]:
    """For a command from `service run`, return a node that runs the service, and so has its image.

    Also returns True if the command would see other files on any other node.
    """
    job = snapshot.services.get(task.service_id)
    if job is None or (lender := _find_lender(snapshot, job)) is None:
        return "", False
    source, slot = lender
    running = (
        other
        for other in snapshot.tasks_of(source.id).values()
        if other.state is TaskState.RUNNING and other.is_desired
    )
    first = min(running, key=lambda other: (other.slot != slot, other.slot, other.id), default=None)
    if first is None:
        return "", False
    # Any of a global service's nodes is as good as another.
    has_data = bool(first.slot) and any(
        data.storage in (Storage.VOLUME, Storage.HOST_PATH)
        and not (data.declines or data.copies is Copies.TASK or first.status.shares.get(data.source))
        for data in describe_task_data(snapshot, first)
    )
    return first.node_id, has_data


def find_borrowed_node(snapshot: Snapshot, task: Task, mounts: Sequence[DataMount]) -> Id:
    """For a one-off container, return the node of the first replica that wrote to one of its volumes."""
    if RUN_OF not in snapshot.template_of(task).service_labels:
        return ""
    names = (data.name for data in mounts if data.storage is Storage.VOLUME and data.volume is None)
    claims = (
        claim for name in names for claim in list_claims(snapshot, name) if claim.node_id in snapshot.nodes
    )
    claim = min(claims, key=lambda claim: (not claim.slot, claim.slot, claim.id), default=None)
    return "" if claim is None else claim.node_id


def describe_slot_data(snapshot: Snapshot, task: Task) -> list[DataMount]:
    """Describe the data of a task and of its sidecars, which run on the same node."""
    mounts = [*describe_task_data(snapshot, task)]
    for service_id, template in find_sidecars(snapshot, task.service_id).items():
        mounts += describe_data(snapshot, template, service_id, task.slot)
    return mounts


def list_fences(snapshot: Snapshot, mounts: Iterable[DataMount]) -> dict[Id, str]:
    """Return the nodes on which one of the mounts would be a stale or unfinished copy, with the reason.

    A proxy fails over without its data, so an older copy is better for it than no node.
    """
    return {
        node_id: f"{snapshot.get_node_name(node_id)} has {what} of {describe_volume(data.name)}"
        for data in mounts
        if data.volume is not None
        for node_id, what in find_fenced_nodes(
            snapshot, data.volume, accepts_older=data.reason is Reason.PROXY
        ).items()
    }
