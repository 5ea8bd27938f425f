"""What containerd has on record of containers, in memory: in the place of a `Link` to one."""

from collections.abc import Awaitable, Callable
from typing import Any, cast

from worker.engines.containerd.client import ContainerdClient, ContainerdError, ObjectNotFound
from worker.engines.containerd.messages import (
    CREATE_CONTAINER,
    CREATE_SANDBOX,
    CREATE_TASK,
    CREATED,
    DELETE_CONTAINER,
    DELETE_SANDBOX,
    DELETE_TASK,
    GET_CONTAINER,
    GET_TASK,
    KILL,
    LIST_CONTAINERS,
    LIST_SANDBOXES,
    LIST_TASKS,
    REMOVE_SNAPSHOT,
    WAIT,
    Container,
    ContainerMessage,
    CreateTaskResponse,
    Empty,
    GetTaskResponse,
    ListContainersResponse,
    ListSandboxesResponse,
    ListTasksResponse,
    Method,
    Sandbox,
    TaskProcess,
    WaitResponse,
)


class MemoryContainerd:
    """`refuses`: calls that fail. `meanwhile` happens before each call that it is given for."""

    def __init__(self) -> None:
        self.containers: dict[str, Container] = {}
        self.list_sandbox_ids: set[str] = set()
        self.tasks: dict[str, TaskProcess] = {}
        self.release = "2.1"
        self.refuses: set[Method[Any, Any]] = set()
        self.meanwhile: dict[Method[Any, Any], Callable[[], Awaitable[None]]] = {}

    @property
    def link(self) -> ContainerdClient:
        return cast("ContainerdClient", self)

    async def fetch_version(self) -> str:
        return self.release

    async def call(self, method: Method[Any, Any], asked: Any, **_: object) -> object:
        if method in self.meanwhile:
            await self.meanwhile.pop(method)()
        if method in self.refuses:
            raise ContainerdError(f"no {method.path}")
        return self._lists(method, asked) or self._changes(method, asked)

    def _lists(self, method: Method[Any, Any], asked: Any) -> object:
        if method == LIST_CONTAINERS:
            wanted = "".join(asked.filters)
            return ListContainersResponse(
                containers=tuple(
                    one
                    for one in self.containers.values()
                    if not wanted or any(f'"{it}"' in wanted for it in one.labels)
                )
            )
        if method == LIST_SANDBOXES:
            return ListSandboxesResponse(sandboxes=tuple(Sandbox(id=one) for one in self.list_sandbox_ids))
        return ListTasksResponse(tasks=tuple(self.tasks.values())) if method == LIST_TASKS else None

    def _changes(self, method: Method[Any, Any], asked: Any) -> object:
        if method == CREATE_CONTAINER:
            self.containers[asked.container.id] = asked.container
        elif method == CREATE_SANDBOX:
            self.list_sandbox_ids.add(asked.sandbox.id)
        elif method == CREATE_TASK:
            self.tasks[asked.container_id] = TaskProcess(id=asked.container_id, pid=1 << 30, status=CREATED)
            return CreateTaskResponse(pid=1 << 30)
        elif method == GET_CONTAINER:
            return ContainerMessage(container=self.containers[asked.id])
        elif method in (GET_TASK, KILL, WAIT):
            if asked.container_id not in self.tasks:
                raise ObjectNotFound(f"task {asked.container_id} not found")
            return {
                GET_TASK: GetTaskResponse(process=self.tasks[asked.container_id]),
                WAIT: WaitResponse(exit_status=137),
            }.get(method, Empty())
        elif method == DELETE_TASK:
            self.tasks.pop(asked.id, None)
        elif method == DELETE_CONTAINER:
            self.containers.pop(asked.id, None)
        elif method == DELETE_SANDBOX:
            self.list_sandbox_ids.discard(asked.id)
        else:
            assert method == REMOVE_SNAPSHOT, method
        return Empty()
