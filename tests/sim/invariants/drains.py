"""A drain of a settled cluster does what its preview said, for each service that works."""

import asyncio
from collections import Counter

from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.store.indexes import slot_of
from shoal_common.api.specs import SECOND, Reservations
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import Availability
from tests.sim.invariants.convergence import explain_outage, find_obstacle, list_services
from tests.sim.invariants.violation import Violation
from tests.sim.operations import update_node

TIMEOUT = DEFAULT_PROGRESS_DEADLINE / SECOND + 180
"""A task waits until its deadline for a dependent that a disruption budget holds."""
STABLE_SECONDS = 3.0
"""An outcome such as `stays` holds from the start, so it must also last."""


async def check_drain(world):
    before = world.snapshot
    working = {service.id for service in list_services(before) if _is_undisturbed(world, service)}
    load = Counter(
        task.node_id for task in before.tasks.values() if task.is_desired and task.service_id in working
    )
    nodes = [
        node
        for node in before.nodes.values()
        if node.spec.availability is Availability.ACTIVE and load[node.id]
    ]
    # A node can still be silent when the services have converged.
    if (
        not nodes
        or world.settings.only_blips
        or not all(node.is_responsive for node in before.nodes.values())
    ):
        return
    # Convergence doesn't wait for the move or restore of a blocked service's volume, which can stop others.
    if any(volume.move or volume.restore for volume in before.volumes.values()):
        return
    # Each failure of a task frees its reservation, and no preview can tell who gets that room.
    if any(_reserves_room(service) and find_obstacle(world, service) for service in list_services(before)):
        return
    node = max(nodes, key=lambda node: (load[node.id], node.id))
    preview = preview_drain(before, node)
    effects = [effect for effect in preview.tasks if effect.task.service_id in working]
    checker = _AvailabilityChecker([item for item in preview.services if item.service.id in working], effects)
    world.log(f"draining {node.called}: {[(effect.name, effect.outcome.value) for effect in preview.tasks]}")
    world.entry_checkers.append(checker)
    await update_node(world, node.id, availability=Availability.DRAIN)
    started_at = agreed_at = world.loop.now
    while world.loop.now < agreed_at + STABLE_SECONDS:
        await asyncio.sleep(0.5)
        for effect in effects:
            if (
                (outcome := _observe(world.snapshot, effect.task, before))
                is not effect.outcome
                is not TaskOutcome.HELD
            ):
                agreed_at = world.loop.now
                if agreed_at > started_at + TIMEOUT:
                    raise Violation(
                        "drain-preview", f"{effect.name} {outcome}, but the preview said {effect.outcome}"
                    )
    world.entry_checkers.remove(checker)
    world.counts.update(f"previewed task {effect.outcome}" for effect in effects)


def _is_undisturbed(world, service):
    """Schedules, the autoscaler and failovers change a service's tasks by themselves."""
    options = service.extensions
    return not (
        explain_outage(world, service)
        or find_obstacle(world, service)
        or service.job_status
        or options.autoscale
        or options.auto_update
    )


def _reserves_room(service):
    resources = service.spec.task_template.resources
    return resources is not None and resources.reservations not in (None, Reservations())


def _observe(snapshot, task, before):
    """Return what has become of a task, or None while its replacement starts."""
    slot = [other for other in snapshot.tasks_of_slot(*slot_of(task)) if not other.state.is_terminal]
    others = [other for other in slot if other.id != task.id and other.is_reserve == task.is_reserve]
    # A canary and the stable task of its slot don't replace each other.
    is_placed = any(
        other.node_id for other in others if other.canary_of == task.canary_of or other.id not in before.tasks
    )
    if any(other.id == task.id for other in slot):
        return (
            None
            if is_placed or snapshot.tasks[task.id].assigned_state > task.assigned_state
            else TaskOutcome.STAYS
        )
    if is_placed:
        return TaskOutcome.MOVES
    return TaskOutcome.WAITS if task.slot and not task.is_reserve else TaskOutcome.ENDS


class _AvailabilityChecker:
    def __init__(self, services, effects):
        held = {effect.task.service_id for effect in effects if effect.outcome is TaskOutcome.HELD}
        self._services = [item for item in services if item.service.id not in held]

    def check_entry(self, entry):
        for item in self._services:
            tasks = entry.after.tasks_of(item.service.id).values()
            ready = sum(task.is_ready and (task.is_desired or task.is_reserve) for task in tasks)
            if ready < item.min_running:
                name = item.service.spec.name
                raise Violation(
                    "drain-preview",
                    f"{name} has {ready} ready tasks, but the preview said {item.min_running}",
                )
