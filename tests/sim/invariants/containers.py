"""Invariants of the containers that really run, whatever the store says about them."""

from shoal_common.api.commands import RebuildReplica
from shoal_common.api.states import Kind, NodeState
from tests.sim.invariants.violation import Violation


class ContainerChecker:
    def __init__(self, world):
        self._world = world
        self._started = set()
        self._rebuilt = set()

    def check_entry(self, entry):
        for _, task in entry.get_changed(Kind.TASK):
            # A node reports an exit only after it has happened. The leader may presume one for a lost node.
            if task is not None and task.state.is_terminal and task.status.container is not None:
                node = entry.after.nodes.get(task.node_id)
                is_running = any(container.task_id == task.id for container in self._world.running)
                if is_running and node is not None and node.status.state is NodeState.READY:
                    raise Violation(
                        "task-lifecycle", f"task {task.id} is {task.state.api_name}, but still runs"
                    )
        if any(isinstance(command, RebuildReplica) for command in entry.commands):
            for task, _ in entry.get_changed(Kind.TASK):
                node = entry.before.nodes.get(task.node_id)
                if node is not None and node.status.state is NodeState.DOWN:
                    self._rebuilt.add(task.id)

    def check_start(self, container):
        if container.task_id in self._started:
            raise Violation("task-lifecycle", f"{container} was started twice")
        self._started.add(container.task_id)
        claims = self._get_claims(container)
        for other in self._world.running:
            for claim in sorted(claims & self._get_claims(other)):
                if not self._is_written_off(other) and not self._is_written_off(container):
                    invariant = "unique-identity" if claim[0] == "replica" else "unique-allocation"
                    raise Violation(invariant, f"{container} started while {other} has {claim}")

    def _get_claims(self, container):
        plan, host = container.plan, container.host.name
        claims = {("host port", host, port.published_port) for port in plan.host_ports}
        claims |= {("GPU", host, gpu) for request in plan.device_requests for gpu in request.device_ids}
        claims |= {
            ("address", network.name, network.address) for network in plan.sandbox.networks if network.address
        }
        if container.task_id in self._world.store_checker.stateful_tasks:
            claims.add(("replica", container.service_name, container.slot))
        return claims

    def _is_written_off(self, container):
        """Return True if a user has declared the container gone, by removing its node or giving up its data."""
        world = self._world
        return (
            container.task_id in self._rebuilt
            or container.node_id not in world.snapshot.nodes
            or world.ledger.is_abandoned(container)
        )
