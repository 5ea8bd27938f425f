"""A task's internal ports: those that its image or service exposes, but that no route or published port uses.

An exposed port says little by itself, because a worker often shares the image of an API. So each task reports
the ones that it has open, and its successor must accept a connection on those, as on the port of a route. The
wait ends after `FIRST_PORT_TIMEOUT` without an error, since a release may drop a port on purpose.
"""

from collections.abc import Set

from shoal_common.api.network.port_mismatch import FIRST_PORT_TIMEOUT, list_open_ports, parse_tcp_ports
from shoal_common.api.specs import SECOND
from worker.interfaces import ContainerState
from worker.tasks.context import RunnerContext
from worker.tasks.recorder import TaskRecorder

MAX_LOOKUPS = 32
"""Beyond this number of exposed ports, listing all sockets is cheaper than looking each port up."""


class InternalPorts:
    """Observes the internal ports of one task."""

    def __init__(self, recorder: TaskRecorder, context: RunnerContext, container: ContainerState) -> None:
        self._recorder = recorder
        self._context = context
        self._pid = container.pid
        self._image_ports = parse_tcp_ports(container.exposed_ports)
        self._has_health_check = bool(container.health)

    def list_awaited(self, accepting: Set[int], elapsed: float) -> tuple[int, ...]:
        """Return the predecessor's ports that still keep the task from becoming ready for the first time."""
        was_ready = self._recorder.record.status.internal_ports is not None
        if was_ready or self._has_health_check or self.get_time_left(elapsed) <= 0:
            return ()
        return tuple(port for port in self._recorder.task.inherited_ports if port not in accepting)

    def get_time_left(self, elapsed: float) -> float:
        # A daemon restart resets `elapsed`.
        return FIRST_PORT_TIMEOUT - max(elapsed, self._get_age())

    def is_opening(self) -> bool:
        status = self._recorder.record.status
        is_listening = status.internal_ports or status.open_ports
        return not is_listening and self._get_age() < FIRST_PORT_TIMEOUT and bool(self._list_candidates())

    async def read_open(self) -> frozenset[int] | None:
        """Return the open ports, which may include others, or None if they are unknown."""
        sandbox, task_id, ports = self._context.sandbox, self._recorder.task.id, self._list_candidates()
        if not ports:
            return ports
        found = sandbox.find_open_ports(task_id, self._pid, ports) if len(ports) <= MAX_LOOKUPS else None
        if found is None and (listeners := await sandbox.get_listeners(task_id, self._pid)) is not None:
            return listeners.ports
        return found

    def report(self, listening: Set[int]) -> None:
        """Report the open ports. That there are none matters only if some were open or expected."""
        ports = list_open_ports(self._list_candidates() & listening, ())
        if ports or self._recorder.task.inherited_ports or self._recorder.record.status.internal_ports:
            self._recorder.report_internal_ports(ports)

    def _list_candidates(self) -> frozenset[int]:
        task = self._recorder.task
        exposed = self._image_ports.union(task.declared_ports, task.inherited_ports)
        return exposed.difference(task.listen_ports, (port.target_port for port in task.host_ports))

    def _get_age(self) -> float:
        return (self._context.clock.wall() - self._recorder.record.status.timestamp) / SECOND
