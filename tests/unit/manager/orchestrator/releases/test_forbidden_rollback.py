"""Rollbacks don't restore host access that the cluster now forbids, unless the service still has it."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from shoal_common.api.changes import Put
from shoal_common.api.commands import UpdateService
from shoal_common.api.errors import Forbidden
from shoal_common.api.services.extensions import Device, Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    Mount,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from shoal_common.api.update_codes import get_update_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.orchestrator.conftest import World, breaks, web

NONE = Extensions()
PRIVILEGED = Extensions(run=RunOptions(privileged=True))
KVM = Extensions(devices=(Device(path_on_host="/dev/kvm"),))


def spec(image: str, **container: object) -> ServiceSpec:
    template = TaskSpec(
        container_spec=ContainerSpec(image=image, **container), restart_policy=RestartPolicy(delay=0)
    )
    config = UpdateConfig(parallelism=1, monitor=5 * SECOND, failure_action="rollback")
    return replace(web(replicas=3, update_config=config), task_template=template)


def update(
    world: World, wanted: ServiceSpec, extensions: Extensions | None = None, *, rollback: bool = False
) -> None:
    version = world.now.services["s1"].version
    command = UpdateService(
        request_id=f"r{version}",
        id="s1",
        version=version,
        spec=wanted,
        extensions=extensions,
        rollback=rollback,
    )
    world.do(*admit(world.now, command).changes)


def forbid(world: World, **more: str) -> None:
    cluster = world.now.cluster
    assert cluster is not None
    labels = {"io.shoal.allow-privileged": "false", **more}
    world.do(Put(object=replace(cluster, spec=replace(cluster.spec, labels=labels)), base=cluster.version))


def fail(world: World, before: ServiceSpec, had: Extensions, after: Extensions, **rules: str) -> set[str]:
    """The update to image b fails in a swarm that has new rules since it began; returns the tasks that ran
    before.
    """
    world.create(before, extensions=had)
    world.settle()
    old = {task.id for task in world.running()}
    update(world, spec("b"), after)
    forbid(world, **rules)
    world.script = breaks(world, "b")
    world.wait(30)
    return old


@pytest.mark.parametrize(
    ("container", "had", "what"),
    [
        ({}, PRIVILEGED, "privileged"),
        ({}, KVM, "device /dev/kvm"),
        ({"capability_add": ("CAP_SYS_ADMIN",)}, NONE, "cap-add CAP_SYS_ADMIN"),
        ({"mounts": (Mount(type="bind", source="/srv", target="/srv"),)}, NONE, "a mount of /srv"),
    ],
)
def test_rollback_to_forbidden_access_is_withheld_with_the_reason(
    world: World, container: dict[str, object], had: Extensions, what: str
) -> None:
    old = fail(world, spec("a", **container), had, NONE)
    assert {task.id for task in world.tasks() if world.image(task) == "a"} <= old
    state, message = world.status()
    assert state == "paused"
    assert get_update_code(world.now.services["s1"]) == "task_failed"
    assert what in message
    assert message in [cause.message for cause in of_service(world.now, world.now.services["s1"]).causes]
    (trouble,) = status(world.now, at=world.at.wall).problems
    assert (trouble.code, trouble.details["outcome"]) == ("rollback_withheld", "kept")
    assert trouble.reason.startswith("failure or early termination of task")
    assert what in trouble.context
    assert trouble.remediation is not None
    assert trouble.remediation.code == "explain_service"
    with pytest.raises(Forbidden):
        update(world, spec("a"), rollback=True)


@pytest.mark.parametrize(
    ("had", "after", "rules"),
    [(PRIVILEGED, PRIVILEGED, {}), (KVM, NONE, {"io.shoal.allow-host-paths": "/dev/kvm"})],
)
def test_rollback_succeeds_if_the_access_is_unchanged_or_allowed(
    world: World, had: Extensions, after: Extensions, rules: dict[str, str]
) -> None:
    fail(world, spec("a"), had, after, **rules)
    assert world.images() == ["a"] * 3
    assert world.status()[0] == "rollback_completed"


@pytest.mark.parametrize("by_hand", [True, False])
def test_canary_rollback_succeeds_although_the_old_tasks_have_forbidden_access(
    world: World, by_hand: bool
) -> None:
    if by_hand:
        world.create(spec("a"), extensions=PRIVILEGED)
        world.settle()
        old = {task.id for task in world.running()}
        update(world, spec("b"), Extensions(update_canary="1"))
        world.settle()
        forbid(world)
        update(world, spec("b"), rollback=True)
        world.wait(30)
    else:
        old = fail(world, spec("a"), PRIVILEGED, Extensions(update_canary="1"))
    assert {task.id for task in world.running()} == old
    assert world.status()[0] == "rollback_completed"
