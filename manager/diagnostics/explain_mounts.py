"""Explanations of why tasks wait for a disk or share on their node. Pure. See `worker.tasks.mount_gate`."""

from manager.diagnostics.node_removal import format_node_ref
from manager.diagnostics.problem import Remediation
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.text.suggestion import Suggestion


def is_awaiting_mount(snapshot: Snapshot, task: Task) -> bool:
    node = snapshot.nodes.get(task.node_id)
    return bool(task.status.mount_wait) and task.is_desired and node is not None and node.is_responsive


def suggest_mount_fix(snapshot: Snapshot, task: Task) -> Remediation:
    assert task.status.mount_wait is not None
    node = format_node_ref(snapshot, snapshot.nodes[task.node_id])
    if not (mount_point := task.status.mount_wait.absent):
        text = f"Repair the disk or share on {node}, and the task starts by itself"
        return Remediation(code="repair_mount", text=text, details={"node": node})
    return Remediation(
        code="forget_mount",
        text=f"Mount {mount_point} on {node}, and the task starts by itself. If the mount is gone for good, "
        "accept what the path contains now",
        command=Suggestion("node forget-mount", node, mount_point),
        details={"node": node, "mount": mount_point},
    )
