"""In a script that has only short pauses and link cuts, every slot keeps its first container.

No job runs twice, then, and no task leaves its volume behind. Only an extra copy may start and stop.
"""

from shoal_common.api.states import Kind, NodeState
from tests.sim.invariants.violation import Violation


class BlipChecker:
    def __init__(self, world):
        self._world = world
        self._slots = set()

    def check_entry(self, entry):
        for _, node in entry.get_changed(Kind.NODE):
            self._world.counts["silent nodes"] += node.is_silent
            if node.status.state is NodeState.DOWN:
                raise Violation("no-needless-restart", f"{node.called} was marked as down")
        for old, task in entry.get_changed(Kind.TASK):
            if task is None or task.service_id not in entry.after.services:
                continue
            if task.stands_in_for:
                self._world.counts["extra copies"] += old is None
            elif not task.is_desired and not task.state.is_terminal:
                raise Violation("no-needless-restart", f"task {task.id} was stopped")

    def check_start(self, container):
        task = self._world.snapshot.tasks[container.task_id]
        slot = (task.service_id, task.slot or task.node_id)
        is_harmless = task.stands_in_for and container.service_name == "web"
        if slot in self._slots and not is_harmless:
            raise Violation("no-needless-restart", f"{container} is the second container of its slot")
        self._slots.add(slot)
