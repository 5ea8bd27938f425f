"""Invariant checks for a cluster after fault injection under client load.

No acknowledged write is lost, the history is linearizable, all replicas are identical, and no log contains a
traceback.
"""

from collections.abc import Sequence

from msgspec import Struct

from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.objects import Task, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.state_digest import StateDigest
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.snapshot_archive import ArchiveReader
from shoal_common.api.storage.volumes import MovePhase, RestorePhase
from testkit.api_client import stream_response
from testkit.cluster_rig import Daemon
from testkit.consensus.histories import NamedObjectModel
from testkit.consensus.linearizability import check_linearizability
from testkit.recording_clients import Clients
from testkit.waits import wait_until


def assert_cluster_invariants(managers: Sequence[Daemon], clients: Clients) -> None:
    state = wait_equal(managers)
    for daemon in managers:
        assert clients.missing(daemon) == set(), f"{daemon.name} lacks what was acknowledged"
    verdict = check_linearizability(clients.history, NamedObjectModel())
    assert verdict is None, str(verdict)
    failures = [f"{daemon.name}: {text}" for daemon in managers for text in read_tracebacks(daemon)]
    assert not failures, "a daemon failed in a way that it does not know:\n" + "\n".join(failures)
    print(
        f"{len(clients.acknowledged)} writes acknowledged and kept; {len(clients.history)} requests for "
        "shared names are linearizable; "
        f"replicas equal at index {state.index}: {state.digest[:16]}",
        flush=True,
    )


def check_stateful_identity(snapshot: Snapshot) -> None:
    """Raise AssertionError if two tasks of one stateful replica may be running, on any node, up or down.

    A task may be running from when it is allowed to start until it is terminal or its node is removed.
    Replicas are identified by name, so the tasks of a removed and a recreated service also conflict.
    """
    holders: dict[tuple[str, int], Task] = {}
    for task in snapshot.tasks.values():
        if task.state.is_terminal or task.state < TaskState.ASSIGNED or task.node_id not in snapshot.nodes:
            continue
        # A stopping task that has not reported a start is indistinguishable from one that was only prepared.
        if task.desired_state is not TaskState.RUNNING and task.state < TaskState.STARTING:
            continue
        template = snapshot.template_of(task)
        if template.stateful:
            other = holders.setdefault((template.service_name.lower(), task.slot), task)
            assert other is task, (
                f"two tasks of {template.service_name}.{task.slot} may be running: {other.id} on "
                f"{other.node_id} ({other.state.name}) and {task.id} on {task.node_id} ({task.state.name})"
            )


def check_disruption_budget(before: Snapshot, after: Snapshot) -> None:
    """Raise AssertionError if a log entry voluntarily takes a service beyond its `--max-unavailable`.

    The snapshots must be consecutive. This deliberately shares no code with `manager.queries.availability.disruption`.
    """
    if before.tasks is after.tasks and before.volumes is after.volumes:
        return
    for service in before.services.values():
        limit = service.extensions.max_unavailable or int(service.extensions.stateful)
        if not limit or service.spec.mode.replicated is None or service.id not in after.services:
            continue
        available = {task.slot for task in after.tasks_of(service.id).values() if _is_available(after, task)}
        stopped = [
            task.id
            for task in before.tasks_of(service.id).values()
            if task.slot not in available
            and _is_available(before, task)
            and _is_stopped_voluntarily(before, after, task)
        ]
        replicas = replica_count(service.spec)
        assert not stopped or replicas - len(available) <= limit, (
            f"entry {after.version} stops {', '.join(stopped)}, which leaves {service.spec.name} with "
            f"replicas {sorted(available)} of {replicas}, but only {limit} may be unavailable"
        )


def _is_available(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    if node is None or node.status.state is NodeState.DOWN:
        return False
    if task.desired_state is not TaskState.RUNNING or not task.is_ready:
        return False
    if task.main_task_id:
        main = snapshot.tasks.get(task.main_task_id)
        if main is None or main.desired_state > TaskState.RUNNING or main.state > TaskState.RUNNING:
            return False
    return not _list_held_volumes(snapshot, task)


def _list_held_volumes(snapshot: Snapshot, task: Task) -> list[Volume]:
    """Return the task's volumes whose move or restore has gone beyond copying in the background."""
    volumes = (snapshot.volumes.get(name) for name in get_pinned_volumes_with_sidecars(snapshot, task))
    return [
        volume
        for volume in filter(None, volumes)
        if (volume.move is not None and volume.move.phase is MovePhase.SWITCHING)
        or (volume.restore is not None and volume.restore.phase is not RestorePhase.FILLING)
        or (volume.restore is not None and volume.restore.undo_node == volume.primary_node)
    ]


def _is_stopped_voluntarily(before: Snapshot, after: Snapshot, task: Task) -> bool:
    """Return True for a stop that is neither a failure, nor a removal of the replica, nor forced."""
    spec = before.nodes[task.node_id].spec
    if spec.availability is Availability.DRAIN and spec.labels.get(DRAIN_FORCE) == "true":
        return False
    for task_id in filter(None, (task.id, task.main_task_id)):
        changed = after.tasks.get(task_id)
        if changed is None or changed.status != before.tasks[task_id].status:
            return False
        if changed.desired_state is TaskState.SHUTDOWN:
            # A task from when the service was a sidecar stops under the budget of its main task.
            return task_id == task.id
    return any(
        not (volume.move and volume.move.force) and not (volume.restore and volume.restore.service_name)
        for volume in _list_held_volumes(after, task)
    )


def read_tracebacks(daemon: Daemon) -> Sequence[str]:
    """Return the tracebacks in a daemon's log, with surrounding lines."""
    lines = daemon.log.read_text(errors="replace").splitlines()
    return [
        "\n".join(lines[max(index - 1, 0) : index + 60])
        for index, line in enumerate(lines)
        if "Traceback" in line
    ]


class ReplicaState(Struct, frozen=True):
    index: int
    digest: str


def fetch_replica_state(daemon: Daemon) -> ReplicaState:
    """Return the Raft index and digest of the state that `shoal cluster snapshot save` would save on the
    daemon.
    """
    digest = StateDigest()
    with stream_response(daemon, "/shoal/snapshot") as read:
        reader = ArchiveReader(read)
        for frame in reader.frames():
            digest.update(frame)
    return ReplicaState(reader.manifest.raft_index, digest.hexdigest())


def wait_equal(managers: Sequence[Daemon]) -> ReplicaState:
    """Wait until all replicas reach the same Raft index. Raises AssertionError if their states differ."""

    def at_one_index() -> Sequence[ReplicaState] | None:
        states = [fetch_replica_state(daemon) for daemon in managers]
        return states if len({state.index for state in states}) == 1 else None

    states: Sequence[ReplicaState] = wait_until(at_one_index, what="all managers are at one index")
    assert len(set(states)) == 1, f"the managers hold different states at index {states[0].index}: {states}"
    return states[0]
