"""Dry run of a node's reboot: the tasks that cannot move, and the budgets that they exceed. Pure."""

from msgspec import Struct
from msgspec.structs import replace

from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.diagnostics.drain import DrainedTask, TaskOutcome, preview_drain
from manager.maintenance.reboot import build_drained_spec
from manager.queries.availability.disruption import find_budgets
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.humanize import join_names


class RebootPreview(Struct, frozen=True, kw_only=True, gc=False):
    moved_tasks: int = 0
    pinned: tuple[tuple[str, str], ...] = ()
    """The name of each task that is down until the node is back, and the reason."""
    exceeded_budgets: tuple[str, ...] = ()
    """Names of the services whose pinned replicas leave no budget for stopping the others."""


def preview_reboot(snapshot: Snapshot, node: Node) -> RebootPreview:
    if not snapshot.tasks_on(node.id):
        return RebootPreview()
    tasks = preview_drain(snapshot, replace(node, spec=build_drained_spec(node.spec)), force=True).tasks
    pinned = [one for one in tasks if one.outcome is not TaskOutcome.MOVES]
    pinned_ids = {one.task.id for one in pinned}
    exceeded = []
    for budget in find_budgets(snapshot, (one.task for one in pinned)):
        ready = [one for one in tasks if one.task.service_id == budget.main.id and one.task.is_ready]
        if len(ready) > budget.limit and sum(one.task.id in pinned_ids for one in ready) >= budget.limit:
            exceeded.append(budget.main.spec.name)
    return RebootPreview(
        moved_tasks=len(tasks) - len(pinned),
        pinned=tuple(_describe_pinned(snapshot, one) for one in pinned),
        exceeded_budgets=tuple(exceeded),
    )


def _describe_pinned(snapshot: Snapshot, drained: DrainedTask) -> tuple[str, str]:
    task = drained.task
    if not task.slot:
        return snapshot.template_of(task).service_name, "global service"
    if volumes := get_pinned_volumes_with_sidecars(snapshot, task):
        return drained.name, join_names([describe_volume(name) for name in sorted(volumes)])
    return drained.name, drained.reason or "no other node can run it"
