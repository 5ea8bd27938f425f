"""In-memory fake of the task network sandbox.

Records calls and can inject errors, but sets up no networking.
"""

import asyncio
import errno
from collections.abc import Iterable, Sequence

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.network.port_mismatch import Listeners
from worker.interfaces import ContainerState, SandboxError, SandboxPlan


class MemorySandbox:
    """Fake sandbox that returns the same `plan` for every task."""

    def __init__(self, plan: SandboxPlan = SandboxPlan()) -> None:  # noqa: B008 - immutable default
        self.plan = plan
        self.calls: list[str] = []
        self.served: dict[Id, OverlayNetwork] = {}
        self.attached: dict[Id, int] = {}
        """Container PID by task ID."""
        self.conflicts: dict[Id, str] = {}
        self.egress_errors: dict[Id, str] = {}
        self.hosts_files: dict[Id, str] = {}
        self.proxy_connections: dict[Id, int] = {}
        """How many of a task's `connections` come from HTTP ingress."""
        self.requests_ended: dict[Id, asyncio.Event] = {}
        self.connections: dict[Id, int] = {}
        self.listings = 0
        self.ports: dict[Id, frozenset[int]] = {}
        self.unaccepted_ports: set[int] = set()
        """Ports on which the kernel completes connections, but no process accepts them."""
        self.demoted: dict[Id, bool] = {}
        self.refusals: dict[Id, str] = {}
        self.asked: list[tuple[Id, int, bytes]] = []
        self.answers: dict[int, bytes | OSError | None] = {}
        """Probe response by port, shared by all tasks. None accepts the connection but never responds.
        Unlisted ports refuse connections.
        """

    async def prepare(self, task: AssignedTask, networks: Sequence[OverlayNetwork]) -> SandboxPlan:
        self.served.update((network.network_id, network) for network in networks)
        self.calls.append(f"prepare {task.id}")
        if task.id in self.refusals:
            raise SandboxError(self.refusals[task.id])
        return self.plan

    async def write_hosts_file(self, task_id: Id, text: str) -> str:
        self.hosts_files[task_id] = text
        return f"/tasks/{task_id}/hosts"

    async def find_address_conflict(self, task_id: Id) -> str:
        return self.conflicts.get(task_id, "")

    async def enforce_egress(self, task_id: Id) -> str:
        if task_id in self.egress_errors:
            raise SandboxError(self.egress_errors[task_id])
        return ""

    async def repair(self) -> None:
        self.calls.append("repair")

    async def attach(self, task: AssignedTask, container: ContainerState) -> None:
        self.calls.append(f"attach {task.id}")
        self.attached[task.id] = container.pid

    async def deregister(self, task_id: Id, *, is_stopping: bool = False) -> None:
        self.calls.append(f"withdraw {task_id}")

    async def block_remote_traffic(self, task_id: Id) -> None:
        self.calls.append(f"close {task_id}")

    async def set_demoted(self, task_id: Id, *, demoted: bool) -> None:
        self.demoted[task_id] = demoted

    async def reregister(self, task_id: Id) -> None:
        self.calls.append(f"return {task_id}")

    async def probe(self, task: AssignedTask, container: ContainerState, port: int, request: bytes) -> bytes:
        self.asked.append((task.id, port, request))
        response = self.answers.get(port, ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused"))
        if response is None:
            await asyncio.Event().wait()
        if isinstance(response, OSError):
            raise response
        return response or b""

    async def fetch_response(
        self, task: AssignedTask, container: ContainerState, port: int, request: bytes
    ) -> bytes:
        if port in self.unaccepted_ports:
            await asyncio.Event().wait()
        return await self.probe(task, container, port, request)

    async def count_connections(self, task_id: Id) -> int:
        return self.connections.get(task_id, 0)

    def has_ready_peer(self, task_id: Id) -> bool:
        return True

    async def close_idle_connections(self, task_id: Id) -> None:
        self.connections.pop(task_id, None)

    async def wait_for_requests(self, task_id: Id) -> None:
        if task_id in self.requests_ended:
            await self.requests_ended[task_id].wait()

    async def close_proxy_connections(self, task_id: Id) -> None:
        if task_id in self.proxy_connections:
            await self.wait_for_requests(task_id)
            self.connections[task_id] -= self.proxy_connections.pop(task_id)

    async def get_listeners(self, task_id: Id, pid: int) -> Listeners | None:
        self.listings += 1
        return Listeners(ports=self.ports[task_id]) if task_id in self.ports else None

    def find_open_ports(self, task_id: Id, pid: int, ports: Iterable[int]) -> frozenset[int] | None:
        return self.ports[task_id].intersection(ports) if task_id in self.ports else None

    async def remove(self, task_id: Id) -> None:
        self.calls.append(f"remove {task_id}")
        self.attached.pop(task_id, None)
