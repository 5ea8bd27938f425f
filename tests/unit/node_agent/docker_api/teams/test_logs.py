"""A member reads the logs of their own services, until one may hold the secret of another team."""

from collections.abc import AsyncIterator
from typing import Any, cast

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from manager.store.snapshot import Snapshot
from manager.streams.logs.selection import LogRequest, RemovedSelector, ServiceSelector, StackSelector
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.assignment import LogChunk
from shoal_common.api.changes import Put, Remove
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.objects import Secret, Service, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.secret_references import FileTarget
from shoal_common.api.services.log_retention import UNKNOWN_FILE, LogOrigin
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    SecretReference,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, TaskState
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

TEAMS = Teams(teams=(Team(name="shop", stacks=("shop",), members={"eve": TeamRole.VIEW}),))


class Swarm:
    """Its logs go on for ever."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.now = snapshot

    def local_snapshot(self) -> Snapshot:
        return self.now

    async def logs(self, _: LogRequest) -> AsyncIterator[LogChunk]:
        while True:
            yield LogChunk(stream="x", task_id="t", formatted=True, content=b"line")


async def test_a_log_ends_before_a_secret_of_others_is_in_it() -> None:
    secret = Secret(id="x", spec=SecretSpec(name="bank_key", data=b"1"))
    service = Service(
        id="s",
        spec=ServiceSpec(name="shop_web", task_template=TaskSpec(container_spec=ContainerSpec(image="x"))),
    )
    swarm = Swarm(
        snapshot_with(
            new_cluster(teams=TEAMS), secret, service, Service(id="b", spec=ServiceSpec(name="bank_web"))
        )
    )
    scope = get_user_scope(swarm.now.cluster, "eve")
    assert scope is not None
    own = TeamSwarm(cast("Any", swarm), scope)
    with pytest.raises(NotFound):
        own.logs(LogRequest(selector=ServiceSelector("b")))
    lines = own.logs(LogRequest(selector=ServiceSelector("s")))
    assert (await anext(lines)).content == b"line"
    reference = SecretReference(secret_id="x", secret_name="bank_key", file=FileTarget(name="key"))
    container = ContainerSpec(image="x", secrets=(reference,))
    after = replace(service, spec=replace(service.spec, task_template=TaskSpec(container_spec=container)))
    swarm.now = apply_changes(swarm.now, Put(object=after, base=swarm.now.services["s"].version))
    with raises_code(Forbidden, "logs_access_denied", kind="secret"):
        await anext(lines)
    with pytest.raises(Forbidden):
        own.logs(LogRequest(selector=ServiceSelector("s")))


async def test_the_log_of_a_stack_is_open_to_its_team() -> None:
    reference = SecretReference(secret_id="x", secret_name="bank_key", file=FileTarget(name="key"))
    closed = TaskSpec(container_spec=ContainerSpec(image="x", secrets=(reference,)))
    secret = Secret(id="x", spec=SecretSpec(name="bank_key", data=b"1"))
    of_shop, of_bank = {STACK_LABEL: "shop"}, {STACK_LABEL: "bank"}
    web = Service(id="s", spec=ServiceSpec(name="shop_web", labels=of_shop))
    agent = Service(id="a", spec=ServiceSpec(name="shop_agent", labels=of_shop, task_template=closed))
    other = Service(id="b", spec=ServiceSpec(name="bank_web", labels=of_bank))
    swarm = Swarm(snapshot_with(new_cluster(teams=TEAMS), secret, web, other))
    scope = get_user_scope(swarm.now.cluster, "eve")
    assert scope is not None
    own = TeamSwarm(cast("Any", swarm), scope)
    assert (await anext(own.logs(LogRequest(selector=StackSelector("shop"))))).content == b"line"
    for name in ("bank", "none"):
        with pytest.raises(NotFound):
            own.logs(LogRequest(selector=StackSelector(name)))
    swarm.now = snapshot_with(new_cluster(teams=TEAMS), secret, web, agent)
    with raises_code(Forbidden, "logs_access_denied", kind="secret"):
        own.logs(LogRequest(selector=StackSelector("shop")))


class Removed(Swarm):
    """What its nodes have kept: a line of each of these tasks."""

    def __init__(self, snapshot: Snapshot, *writers: LogOrigin) -> None:
        super().__init__(snapshot)
        self.writers = writers

    async def logs(self, _: LogRequest) -> AsyncIterator[LogChunk]:
        for writer in self.writers:
            yield LogChunk(
                stream="x", task_id="n", formatted=True, content=writer.task_id.encode(), writer=writer
            )


async def test_of_removed_tasks_only_those_are_read_that_could_print_nothing_of_others() -> None:
    secret = Secret(id="x", spec=SecretSpec(name="key", labels={STACK_LABEL: "bank"}))
    swarm = Removed(
        snapshot_with(new_cluster(teams=TEAMS), secret),
        LogOrigin("own", "s", "shop_web", files=(("secret", "gone", "shop_key"),)),
        LogOrigin("by label", "s", "web", stack="shop"),
        LogOrigin("of others", "s", "bank_web"),
        LogOrigin("of others by label", "s", "shop_web", stack="bank"),
        LogOrigin("with a secret of others", "s", "shop_web", files=(("secret", "x", "key"),)),
        LogOrigin("with a removed one", "s", "shop_web", files=(("config", "gone", "bank_conf"),)),
        LogOrigin("known by its labels only", "s", "shop_web", files=(UNKNOWN_FILE,)),
    )
    scope = get_user_scope(swarm.now.cluster, "eve")
    assert scope is not None
    own = TeamSwarm(cast("Any", swarm), scope)
    lines = [
        chunk.content async for chunk in own.logs(LogRequest(selector=RemovedSelector(), retained_id="web"))
    ]
    assert lines == [b"own", b"by label"]


class Tasks(Swarm):
    """Two lines of each task. The task with the secret is deleted while its lines are in transit."""

    async def logs(self, _):
        self.now = apply_changes(self.now, Remove(kind=Kind.TASK, id="old"))
        for task_id in ("old", "new") * 2:
            yield LogChunk(stream="x", task_id=task_id, formatted=True, content=task_id.encode())


@pytest.mark.parametrize("selector", [ServiceSelector("s"), StackSelector("shop")])
async def test_earlier_task_with_a_foreign_secret_withholds_only_its_own_lines(selector):
    reference = SecretReference(secret_id="x", secret_name="bank_key", file=FileTarget(name="key"))
    snapshot = snapshot_with(
        new_cluster(teams=TEAMS), Secret(id="x", spec=SecretSpec(name="bank_key", data=b"1"))
    )
    status = TaskStatus(state=TaskState.RUNNING, container=ContainerStatus(container_id="c"))
    for task_id, secrets in (("old", (reference,)), ("new", ())):
        template = TaskSpec(container_spec=ContainerSpec(image="x", secrets=secrets))
        spec = ServiceSpec(name="shop_web", labels={STACK_LABEL: "shop"}, task_template=template)
        service = replace(snapshot.services.get("s", Service(id="s")), spec=spec)
        snapshot = apply_changes(snapshot, Put(object=service, base=service.version))
        version = snapshot.services["s"].template_version
        task = Task(id=task_id, service_id="s", template_version=version, node_id="n", status=status)
        snapshot = apply_changes(snapshot, Put(object=task))
    own = TeamSwarm(Tasks(snapshot), get_user_scope(snapshot.cluster, "eve"))
    chunks = [chunk async for chunk in own.logs(LogRequest(selector=selector))]
    assert [(chunk.task_id, chunk.content, bool(chunk.error)) for chunk in chunks] == [
        ("old", b"", True),
        *[("new", b"new", False)] * 2,
    ]
