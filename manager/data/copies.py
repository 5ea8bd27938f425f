"""Which copy a replica last wrote, and which copies no task may mount. Pure.

The leader stores a claim a moment after a task has started (`manager.data.recording`). `find_claim` returns
what that claim is about to say, so no decision depends on which controller runs first.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import format_claim_id, list_claims
from manager.data.external_volumes import is_node_copy
from manager.data.mount_index import iter_candidate_tasks
from manager.data.mounts import (
    DataMount,
    Storage,
    Writers,
    describe_task_data,
    get_replica_claim,
    has_replicas,
)
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Volume
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.states import Kind, NodeState, TaskState
from shoal_common.api.storage.claims import PRIMARY_COPY, Claim
from shoal_common.api.storage.databases import has_one_replica
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volumes import Separation, StaleCopy

MAX_EARLIER_COPIES = 5


# -- what a replica has written ------------------------------------------------------------------------------
def has_started(task: Task) -> bool:
    """Return True if the task's process has run. One that was shut down may only have been prepared."""
    if task.state is TaskState.SHUTDOWN:
        return task.was_ready or bool(task.status.uptime)
    return task.has_run and bool(task.node_id)


def is_live(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is known to be running, and should keep running."""
    node = snapshot.nodes.get(task.node_id)
    is_running = task.state is TaskState.RUNNING and task.is_desired
    return is_running and node is not None and node.status.state is NodeState.READY


def find_mount(snapshot: Snapshot, task: Task, name: str, *, writable: bool = False) -> DataMount | None:
    mounts = describe_task_data(snapshot, task)
    return next((data for data in mounts if data.name == name and (data.is_claimed or not writable)), None)


def find_claim(snapshot: Snapshot, service_id: Id, slot: int, data: DataMount) -> Claim | None:
    """Return the copy that the replica last wrote, or None. Only services with replicas have one."""
    service = snapshot.services.get(service_id)
    if service is None or not has_replicas(service):
        return None
    claim = get_replica_claim(snapshot, service_id, slot, data.name)
    if claim is not None:
        claim = settle(snapshot, data.volume, claim)
    for task in _list_writers(snapshot, snapshot.tasks_of_slot(service_id, slot), claim):
        claim = _add_write(snapshot, (service.spec.name, slot), claim, task, data)
    if claim is None:
        # A pre-start hook may fill the volume before the only replica's first task is placed.
        for task in _list_writers(snapshot, list_hook_tasks(snapshot, service), None):
            claim = _add_write(snapshot, (service.spec.name, slot), claim, task, data)
    if claim is not None and data.storage is Storage.HOST_PATH:
        # The last writer keeps reporting until it has stopped.
        for task in snapshot.tasks_of_slot(service_id, slot):
            if (task.created_at, task.node_id) == (claim.written_at, claim.node_id):
                claim = replace(claim, has_files=data.source in task.status.filled_mounts)
    return claim


def _list_writers(snapshot: Snapshot, tasks: Iterable[Task], claim: Claim | None) -> list[Task]:
    """Return the tasks that the claim may not account for, oldest first. One that still runs writes last."""
    since = -1 if claim is None else claim.written_at
    writers = (
        task for task in tasks if is_live(snapshot, task) or (task.created_at > since and has_started(task))
    )
    return sorted(writers, key=lambda task: (is_live(snapshot, task), task.created_at, task.id))


def _add_write(
    snapshot: Snapshot, replica: tuple[str, int], claim: Claim | None, task: Task, data: DataMount
) -> Claim | None:
    copy, share = locate_task(snapshot, data.volume, task), task.status.shares.get(data.source, "")
    is_known = claim is not None and (claim.node_id, claim.share) == (copy, share)
    if (claim and is_known and task.created_at <= claim.written_at) or not find_mount(
        snapshot, task, data.name, writable=True
    ):
        return claim
    if claim is None or (claim.is_owner and not is_known):
        claim_id = format_claim_id(*replica, data.name)
        first = copy if claim is None else claim.node_id
        claim = Claim(id=claim_id, name=data.name, service_name=replica[0], slot=replica[1], node_id=first)
    earlier = claim.earlier
    # A share is one copy, whichever node mounts it.
    if copy != claim.node_id and not (share and claim.share) and data.storage is not Storage.REMOTE:
        earlier = (*(other for other in earlier if other != copy), claim.node_id)[-MAX_EARLIER_COPIES:]
    written_at = max(claim.written_at, task.created_at)
    return replace(
        claim,
        node_id=copy,
        written_at=written_at,
        earlier=earlier,
        share=share,
        lacking=(),
        lacking_version=0,
    )


def list_hook_tasks(snapshot: Snapshot, service: Service) -> Sequence[Task]:
    """Return the tasks of the pre-start hook of a service with one replica, which use that replica's data."""
    if not service.extensions.pre_start or not has_one_replica(service.spec):
        return ()
    hook = snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name))
    if not isinstance(hook, Service) or hook.hook_run is None or hook.hook_run.service_id != service.id:
        return ()
    return [*snapshot.tasks_of(hook.id).values()]


def locate_task(snapshot: Snapshot, volume: Volume | None, task: Task) -> Id:
    """Return the copy that the task has mounted: PRIMARY_COPY, or its node."""
    if volume is not None and task.node_id != volume.primary_node and is_live(snapshot, task):
        return task.node_id
    return _locate(volume, task.node_id, task.created_at)


def _locate(volume: Volume | None, node_id: Id, at: int) -> Id:
    """What a node had before its copy became stale is now in the primary copy, or was given up."""
    if volume is None:
        return node_id
    was_primary = any(copy.node_id == node_id and at <= copy.since for copy in volume.stale_copies)
    return PRIMARY_COPY if was_primary or node_id == volume.primary_node else node_id


def settle(snapshot: Snapshot, volume: Volume | None, claim: Claim) -> Claim | None:
    """Return the claim in terms of the volume's current record, or None if its copy was removed."""
    if volume is None:
        if claim.node_id == PRIMARY_COPY:
            return None
        if PRIMARY_COPY in claim.earlier:
            return replace(claim, earlier=tuple(filter(None, claim.earlier)))
        return claim
    if claim.node_id == PRIMARY_COPY or _locate(volume, claim.node_id, claim.written_at) != PRIMARY_COPY:
        return claim
    if claim.node_id != volume.primary_node:
        writers = iter_mounting_tasks(snapshot, volume.id, claim.node_id, writable=True)
        if any(is_live(snapshot, task) for task in writers):
            return claim
    return replace(claim, node_id=PRIMARY_COPY, earlier=tuple(filter(None, claim.earlier)))


def get_claimed_node(volume: Volume | None, claim: Claim) -> Id:
    """Return the node that has the claim's copy now. It is empty if a user has given up the primary copy."""
    return claim.node_id or ("" if volume is None else volume.primary_node)


def is_local(snapshot: Snapshot, data: DataMount, node_id: Id, share: str) -> bool:
    """Return True if the node's copy is known not to be on shared storage."""
    if data.storage is Storage.VOLUME:
        return data.volume is not None or is_node_copy(snapshot, data.name, node_id, share)
    # Even on a share, a path that is named after the node is another directory on each one.
    return data.storage is Storage.HOST_PATH and (data.volume is not None or ".Node." in data.name)


def find_expected_shares(snapshot: Snapshot, task: Task) -> dict[str, str]:
    """Return the shares that a database's replica last wrote to, by the source of their mounts.

    A node that has never run the database can't know that the share with its data isn't mounted.
    """
    if not snapshot.template_of(task).spec.container.mounts:
        return {}
    mounts = describe_task_data(snapshot, task)
    if not any(data.is_database and data.writers is Writers.ONE for data in mounts):
        return {}
    claims = ((data, find_claim(snapshot, task.service_id, task.slot, data)) for data in mounts)
    return {data.source: claim.share for data, claim in claims if claim is not None and claim.share}


def iter_mounting_tasks(
    snapshot: Snapshot, name: str, node_id: Id, *, writable: bool = False
) -> Iterator[Task]:
    """Yield the tasks that mount the node's copy, whatever their service, and also those that have ended."""
    tasks = iter_candidate_tasks(snapshot, name, node_id)
    return (task for task in tasks if find_mount(snapshot, task, name, writable=writable))


class StrandedData(NamedTuple):
    """Volumes whose data remained on another node when a task was rescheduled."""

    volumes: tuple[str, ...]
    node: Node


def find_stranded_data(snapshot: Snapshot, task: Task) -> StrandedData | None:
    """Return the volumes that were created empty, although the task's replica has written them elsewhere."""
    stranded: dict[str, Node] = {}
    for data in describe_task_data(snapshot, task) if task.status.new_volumes else ():
        # If a new volume has a record, the user has deliberately discarded its old data.
        is_discarded = data.volume is not None and not (data.volume.is_advisory and data.declines)
        if data.name not in task.status.new_volumes or is_discarded:
            continue
        if (claim := find_claim(snapshot, task.service_id, task.slot, data)) is not None:
            primary = "" if data.volume is None else data.volume.primary_node
            copies = (copy or primary for copy in (*claim.earlier, claim.node_id))
            left = [node_id for node_id in copies if node_id != task.node_id]
            # A replica that was scaled away or removed in between isn't expected to find its files.
            nodes = {other.node_id for other in snapshot.tasks_of_slot(task.service_id, task.slot)}
            if left and left[-1] in nodes and left[-1] in snapshot.nodes:
                stranded[data.name] = snapshot.nodes[left[-1]]
    return StrandedData((*stranded,), next(iter(stranded.values()))) if stranded else None


class CopyWriters(NamedTuple):
    replicas: list[str]
    """Those that last wrote to this copy."""
    former: list[str]
    """Those that have written to another copy since."""


def list_copies(snapshot: Snapshot, name: str) -> dict[Id, CopyWriters]:
    """Return the nodes that have a written copy of a volume or host path, and whose data each is."""
    volume, copies = snapshot.volumes.get(name), defaultdict[Id, CopyWriters](lambda: CopyWriters([], []))
    for claim in filter(None, (settle(snapshot, volume, stored) for stored in list_claims(snapshot, name))):
        current = get_claimed_node(volume, claim)
        copies[current].replicas.append(format_replica(claim))
        for node_id in {get_claimed_node(volume, replace(claim, node_id=copy)) for copy in claim.earlier} - {
            current
        }:
            copies[node_id].former.append(format_replica(claim))
    return {
        node_id: CopyWriters(sorted({*copy.replicas}), sorted({*copy.former}))
        for node_id, copy in copies.items()
        if node_id in snapshot.nodes
    }


def list_writers_of_copy(snapshot: Snapshot, name: str, node_id: Id) -> list[str]:
    """Return the replicas that write to the node's copy, or have written to it."""
    copy = list_copies(snapshot, name).get(node_id)
    return [] if copy is None else copy.replicas or copy.former


def format_replica(claim: Claim) -> str:
    return f"{claim.service_name}.{claim.slot}" if claim.slot else claim.service_name


# -- copies that no task may mount ---------------------------------------------------------------------------
def is_same_host(snapshot: Snapshot, node_id: Id, hostname: str, node: Node) -> bool:
    """Return True if `node` is on the same host as an earlier node that was removed or left the cluster."""
    previous = snapshot.nodes.get(node_id)
    return (previous is None or previous.has_left) and hostname == node.description.hostname


def is_copy_on(snapshot: Snapshot, copy: StaleCopy, node: Node) -> bool:
    """Return True if the node holds the stale copy.

    A host that leaves and rejoins the cluster gets a new node ID, but keeps its hostname and the copy.
    """
    return copy.node_id == node.id or is_same_host(snapshot, copy.node_id, copy.hostname, node)


def is_in_use(snapshot: Snapshot, volume: Volume, copy: StaleCopy) -> bool:
    """Return True if a task has written to a stale copy, which makes it that replica's own."""
    if copy.name:
        return False
    claims = list_claims(snapshot, volume.id)
    return any(claim.node_id == copy.node_id and claim.written_at > copy.since for claim in claims) or any(
        is_live(snapshot, task) or (task.created_at > copy.since and has_started(task))
        for task in iter_mounting_tasks(snapshot, volume.id, copy.node_id, writable=True)
    )


def find_fenced_nodes(snapshot: Snapshot, volume: Volume, *, accepts_older: bool = False) -> dict[Id, str]:
    """Return the nodes whose copy no task may mount, each with what that copy is."""
    fenced: dict[Id, str] = {}
    for copy in volume.stale_copies:
        # The same path on two nodes can be one directory.
        is_shared = copy.separation is Separation.SHARED and copy.compared_with == volume.primary_node
        if (is_shared and is_host_path(volume.id)) or (accepts_older and copy.is_whole):
            continue
        holder = snapshot.nodes.get(copy.node_id)
        nodes = snapshot.nodes.values() if holder is None or holder.has_left else (holder,)
        fenced |= {node.id: "a stale copy" for node in nodes if is_copy_on(snapshot, copy, node)}
    if volume.replica is not None and volume.replica.node_id:
        fenced[volume.replica.node_id] = "the replica"
    fenced |= {job.target: "an unfinished copy" for job in (volume.move, volume.restore) if job is not None}
    fenced.pop(volume.primary_node, None)
    if volume.is_blocked and volume.primary_node:
        fenced[volume.primary_node] = "an outgoing copy"
    return fenced
