"""Explanations of why tasks wait for a mount or an external volume. Pure."""

from shlex import quote

from manager.data.directories import DataDirectories
from manager.data.external_volumes import lacks_volume, list_defining_nodes
from manager.data.mounts import OPT_OUT
from manager.data.pins import allows_node
from manager.diagnostics.node_removal import format_node_ref
from manager.diagnostics.problem import Remediation
from manager.scheduler.explain import find_data_node_id, get_candidate_nodes
from manager.scheduler.feasibility_cache import is_schedulable
from manager.scheduler.filters import Filter, check_node_filters
from manager.scheduler.requirements import build_task_requirements
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.states import TaskState
from shoal_common.text.suggestion import Suggestion


def is_awaiting_mount(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    wait = task.status.mount_wait
    # The leader ends a task that waits for files at once, and its replacement has the explanation.
    return (
        wait is not None
        and not wait.filled_on
        and task.is_desired
        and node is not None
        and node.is_responsive
    )


def suggest_mount_fix(snapshot: Snapshot, task: Task) -> Remediation:
    assert task.status.mount_wait is not None
    if volume := task.status.mount_wait.dropped:
        return Remediation(
            code="migrate_data",
            text="Deploy the previous image, and export the data. To start empty and leave the old volume on "
            "disk, add this label until the new task runs",
            command=Suggestion(
                "service update --label-add", OPT_OUT, snapshot.template_of(task).service_name
            ),
            details={"volume": volume},
        )
    node = format_node_ref(snapshot, snapshot.nodes[task.node_id])
    if not (mount_point := task.status.mount_wait.absent):
        text = f"Repair the disk or share on {node}, and the task starts by itself"
        if task.status.mount_wait.remote:
            text = f"Check that {node} reaches the storage. The task starts by itself once that responds"
        return Remediation(code="repair_mount", text=text, details={"node": node})
    return Remediation(
        code="forget_mount",
        text=f"Mount {mount_point} on {node}, and the task starts by itself. If the mount is gone for good, "
        "accept what the path contains now",
        command=Suggestion("node forget-mount", node, mount_point),
        details={"node": node, "mount": mount_point},
    )


def suggest_own_directory(snapshot: Snapshot, task: Task) -> Remediation | None:
    """Return the remedy for a pending task whose only nodes have another server on its data directory."""
    if task.state is not TaskState.PENDING or task.service_id not in snapshot.services:
        return None
    if not (occupied := DataDirectories(snapshot, find_data_node_id).find_occupied(task)):
        return None
    if only := task.node_id or find_data_node_id(snapshot, task):
        nodes = [only]
    else:
        placement = snapshot.template_of(task).spec.placement
        active = (node.id for node in snapshot.nodes.values() if is_schedulable(node))
        nodes = [node_id for node_id in active if allows_node(snapshot, placement, node_id)]
    if not nodes or not occupied.keys() >= {*nodes} or (occupant := occupied[min(nodes)]).is_unreported:
        return None
    return Remediation(
        code="separate_data", text=occupant.remedy, details={"volume": occupant.directory.source}
    )


def suggest_creating_volume(snapshot: Snapshot, task: Task) -> Remediation | None:
    """Suggest creating an external volume on a node that is otherwise eligible for the pending task."""
    if task.state is not TaskState.PENDING:
        return None
    sidecars = find_sidecars(snapshot, task.service_id).values()
    required = build_task_requirements(snapshot, snapshot.template_of(task), sidecars).node_requirements
    nodes = get_candidate_nodes(snapshot, task) if required.volumes else ()
    for node in sorted(filter(is_schedulable, nodes), key=lambda node: node.called):
        if check_node_filters(required, node) is Filter.VOLUMES:
            name = next(name for name in required.volumes if lacks_volume(node, name))
            source = min(other.called for other in list_defining_nodes(snapshot, name))
            return Remediation(
                code="create_volume",
                text=f"Create the volume on {node.called}, with the driver and options that it has on "
                f"{source}",
                command=f"docker volume create --driver DRIVER --opt KEY=VALUE {quote(name)}",
                details={"volume": name, "node": node.called},
            )
    return None
