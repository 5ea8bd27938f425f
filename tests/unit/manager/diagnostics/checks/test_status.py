"""What needs attention is reported once, with its reason and its cure; what goes well is not reported."""

from typing import Any

import pytest
from msgspec.structs import replace

from manager.controlapi.storage.volumes import remove_volume_copy
from manager.data.needs import has_node_local_data
from manager.diagnostics.checks.cluster.managers import list_unreachable_managers
from manager.diagnostics.explain_service import explain_unschedulable_update
from manager.diagnostics.problem import Problem, RemediationAction, format_name_list
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import EncryptionConfig
from shoal_common.api.commands import RemoveVolumeCopy
from shoal_common.api.objects import JobStatus, NodeStatus, RaftMember, Task, UpdateStatus, Volume
from shoal_common.api.reports import MANAGER_FAILURE_PREFIX, UNREACHABLE_MANAGERS_PREFIX, ContainerStatus
from shoal_common.api.services.extensions import Dependency, Device, Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    IPAM,
    SECOND,
    STACK_LABEL,
    ContainerSpec,
    DiscreteResource,
    DriverConfig,
    GenericResource,
    GlobalJobMode,
    GlobalMode,
    IPAMConfig,
    Mount,
    NetworkAttachmentConfig,
    NodeSpec,
    Placement,
    ReplicatedJobMode,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, Role, TaskState, UpdateState
from shoal_common.api.storage.volume_replicas import VolumeFailover, VolumeReplica
from shoal_common.api.storage.volumes import RestorePhase, StaleCopy, VolumeBackup, VolumeRestore
from tests.remedies.admission import of_service, status
from tests.unit.manager.assertions import assert_problem, assert_wording
from tests.unit.manager.orchestrator.conftest import Script, World, runs, web

AT_ONCE = RestartPolicy(delay=0)
EVERYWHERE = ServiceMode(global_=GlobalMode())


def troubles(world: World) -> tuple[Problem, ...]:
    return status(world.now, at=world.at.wall).problems


def only(world: World) -> Problem:
    (problem,) = troubles(world)
    return problem


def titles(world: World) -> list[str]:
    return [one.title for one in troubles(world)]


def failing(world: World, image: str, *slots: int) -> Script:
    """Tasks of an image fail as soon as they run, in these slots or in all."""

    def script(task: Task) -> TaskState | None:
        is_bad = world.image(task) == image and (not slots or task.slot in slots)
        return TaskState.FAILED if is_bad and task.state is TaskState.RUNNING else runs(task)

    return script


def change(world: World, node_id: str, **fields: object) -> None:
    node = world.now.nodes[node_id]
    world.do(Put(object=replace(node, **fields), base=node.version))


def test_nothing_is_the_matter_while_services_are_made_scaled_updated_and_moved() -> None:
    world = World()
    world.create(web(replicas=4, update_config=UpdateConfig(parallelism=1, monitor=SECOND)))
    steps = [
        lambda: world.scale(6),
        lambda: world.update(
            replace(web("b", replicas=6), update_config=UpdateConfig(parallelism=1, monitor=SECOND))
        ),
        lambda: world.change_node("n1", availability=Availability.DRAIN),
    ]
    for step in (lambda: None, *steps):
        step()
        for _ in range(20):
            for part in (world.orchestrate, world.equip, world.place, world.work):
                part()
                assert titles(world) == []
            world.time += 0.5
    found = status(world.now, at=world.at.wall)
    assert (found.nodes, found.services, found.scan.ready_tasks) == (3, 1, 6)


def test_a_crash_loop_is_told_without_a_break_and_goes_back_to_what_was_before() -> None:
    world = World()
    world.create(web("shop/pay:1", replicas=5))
    world.settle()
    world.script = failing(world, "shop/pay:2", 2, 3)
    world.update(
        web(
            "shop/pay:2",
            replicas=5,
            update_config=UpdateConfig(parallelism=0, failure_action="continue"),
            restart_policy=AT_ONCE,
        )
    )
    world.wait(30)
    for _ in range(30):
        world.wait(1)
        (trouble,) = troubles(world)
        assert_problem(trouble, "crash_loop", affected_tasks=2, total_tasks=5)
        assert_wording("problems", "crash loop, some tasks", trouble.title)
        assert trouble.reason.startswith("failed")
    assert trouble.remediation is not None
    assert_problem(trouble.remediation, "roll_back_service", image="pay:1")
    assert (trouble.remediation.action, trouble.remediation.command) == (
        RemediationAction.ROLL_BACK,
        "shoal service rollback web",
    )
    world.update(web("shop/pay:3", replicas=5))
    world.wait(30)
    assert titles(world) == []


def test_one_task_that_fails_is_named_and_a_single_failure_is_nobodys_business() -> None:
    world = World()
    world.create(web(replicas=2, restart_policy=AT_ONCE))
    world.settle()
    world.report(world.running()[0].id, TaskState.FAILED)
    world.settle()
    assert titles(world) == []
    world.script = failing(world, "a", 1)
    world.wait(20)
    (trouble,) = troubles(world)
    assert_problem(trouble, "crash_loop", task="web.1")
    assert_wording("problems", "crash loop, one task", trouble.title)
    assert any(node in trouble.context for node in world.now.nodes)
    assert trouble.remediation is not None
    assert trouble.remediation.action is None


def test_a_task_that_no_node_can_even_make_ready_fails_too() -> None:
    world = World()
    world.create(web("none"))
    world.script = lambda task: TaskState.REJECTED if task.state < TaskState.RUNNING else None
    world.wait(40)
    for _ in range(60):
        world.wait(1)
        assert_problem(only(world), "crash_loop", task="web.1")


def test_a_service_that_fails_on_every_node_is_told_after_its_first_failures() -> None:
    """The report does not wait for the third failure of one task if each of thirty has failed."""
    world = World(nodes=30)
    world.create(web("none", mode=EVERYWHERE, restart_policy=RestartPolicy(delay=20 * SECOND)))
    world.script = lambda task: TaskState.REJECTED if task.state < TaskState.RUNNING else None
    world.settle()
    for _ in range(60):
        (trouble,) = troubles(world)
        assert_problem(trouble, "crash_loop", affected_tasks=30, total_tasks=30)
        assert_wording("problems", "crash loop, all tasks", trouble.title)
        world.wait(1)


def test_a_node_that_refuses_what_others_take_is_no_trouble() -> None:
    world = World()
    world.create(web(replicas=6))
    world.script = lambda task: (
        TaskState.REJECTED if task.node_id == "n1" and task.state < TaskState.RUNNING else runs(task)
    )
    for _ in range(20):
        for part in (world.orchestrate, world.equip, world.place, world.work):
            part()
            assert titles(world) == []


def test_a_job_that_got_there_in_the_end_is_done() -> None:
    world = World()
    job = ServiceMode(replicated_job=ReplicatedJobMode(total_completions=1))
    world.create(
        web(mode=job, restart_policy=RestartPolicy(condition="on-failure", delay=0)), job_status=JobStatus()
    )
    for _ in range(4):
        world.wait(60)
        world.report(world.running()[0].id, TaskState.FAILED)
    world.wait(60)
    assert_problem(only(world), "crash_loop", task="web.1")
    world.report(world.running()[0].id, TaskState.COMPLETE)
    world.wait(1)
    assert titles(world) == []


@pytest.mark.parametrize("end", [TaskState.REJECTED, TaskState.FAILED])
def test_a_task_that_runs_after_quick_failures_has_recovered(end: TaskState) -> None:
    world = World()
    world.create(web(restart_policy=AT_ONCE))
    world.settle()
    for _ in range(5):
        while not world.running():
            world.wait(1)
        world.report(world.running()[0].id, end)
        world.settle()
    assert_problem(only(world), "crash_loop", task="web.1")
    while not world.running():
        world.wait(1)
    world.wait(15)
    assert titles(world) == []


def test_services_that_are_refused_for_the_same_reason_are_one_problem() -> None:
    world = World()
    for number in range(5):
        world.create(web(name=f"app{number}", restart_policy=AT_ONCE), f"s{number}")
    for _ in range(6):
        world.settle()
        for task in [task for number in range(5) for task in world.running(f"s{number}")]:
            reason = "no such image" if task.service_id == "s4" else "the registry does not answer"
            world.report(task.id, TaskState.REJECTED, err=reason)
        world.wait(3)
    shared, single = troubles(world)
    assert_problem(shared, "crash_loop", services=["app0", "app1", "app2", "app3"])
    assert_problem(single, "crash_loop", task="app4.1")


def test_a_task_that_takes_very_long_says_at_what() -> None:
    world = World()
    world.create(web())
    world.script = lambda task: TaskState.PREPARING if task.state < TaskState.PREPARING else None
    world.wait(60)
    assert titles(world) == []
    world.time += 300
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_slow_start", task="web.1")
    assert "preparing" in trouble.reason


def test_a_task_that_is_not_started_again_is_told() -> None:
    world = World()
    world.create(web(replicas=2, restart_policy=RestartPolicy(condition="none")))
    world.settle()
    world.report(world.running()[0].id, TaskState.FAILED, err="task: non-zero exit (3)")
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_failed", task="web.1")
    assert_wording("problems", "task failed", (trouble.title, trouble.reason))
    assert_wording("problems", "task failed, no restart", trouble.context)


def test_a_task_without_traffic_is_told_once_it_had_time() -> None:
    world = World()
    world.create(web(replicas=1))
    world.settle()
    world.report(world.running()[0].id, TaskState.RUNNING, ready=False, err="GET /healthz: 500")
    assert titles(world) == []
    world.time += 31
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_not_ready", task="web.1")
    assert trouble.reason == "GET /healthz: 500"


def test_a_volume_that_is_not_as_its_service_says_is_told() -> None:
    world = World()
    world.create(web(replicas=1))
    world.settle()
    world.report(
        world.running()[0].id, TaskState.RUNNING, warning="volume data exists on m1 with device=/old"
    )
    (trouble,) = troubles(world)
    assert_problem(trouble, "volume_options_mismatch", task="web.1")
    assert trouble.reason == "volume data exists on m1 with device=/old"


def test_a_task_that_left_its_data_on_another_node_is_told() -> None:
    """Its volume is new where it runs now, and looks as if the data were lost."""
    world = World()
    mounts = (Mount(type="volume", source="data", target="/data"),)
    spec = web(replicas=1)
    world.create(
        replace(
            spec,
            task_template=replace(
                spec.task_template, container_spec=ContainerSpec(image="caddy", mounts=mounts)
            ),
        )
    )
    world.settle()
    [first] = world.running()
    world.report(
        first.id, TaskState.RUNNING, container=ContainerStatus(container_id="c1"), new_volumes=("data",)
    )
    assert titles(world) == [], "it begins there"
    world.time += 1
    world.change_node(first.node_id, state=NodeState.DOWN)
    world.settle()
    [second] = [task for task in world.running() if task.node_id != first.node_id]
    world.report(
        second.id, TaskState.RUNNING, container=ContainerStatus(container_id="c2"), new_volumes=("data",)
    )
    world.change_node(first.node_id, state=NodeState.READY)
    [trouble] = troubles(world)
    assert_problem(trouble, "volume_empty", volumes=["data"], node=second.node_id, data_node=first.node_id)
    assert trouble.remediation is not None
    assert (
        trouble.remediation.command
        == f"shoal service update --constraint-add node.hostname=={first.node_id} web"
    )
    [why] = of_service(world.now, world.now.services["s1"]).tasks
    assert_wording("problems", "empty volume, task reasons", why.reasons)
    world.scale(2)
    world.settle()
    [trouble] = troubles(world)
    assert trouble.remediation.code == "explain_service", "a constraint would move the other replica too"


# -- updates -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("action", "code", "cure"),
    [
        ("pause", "update_paused", RemediationAction.ROLL_BACK),
        ("rollback", "update_rolled_back", None),
    ],
)
def test_an_update_that_failed_says_what_became_of_it(
    action: str, code: str, cure: RemediationAction | None
) -> None:
    world = World()
    config = UpdateConfig(parallelism=1, monitor=5 * SECOND, failure_action=action)
    world.create(web("a", replicas=3, update_config=config))
    world.settle()
    world.script = failing(world, "b")
    world.update(web("b", replicas=3, update_config=config))
    world.wait(60)
    (trouble,) = troubles(world)
    assert trouble.code == code
    assert_wording("problems", f"update failed, {action}", trouble.title)
    assert "failed" in trouble.reason
    assert not [task_id for task_id in world.now.tasks if task_id in trouble.reason], (
        "an id says nothing to anybody"
    )
    assert trouble.remediation is not None
    assert trouble.remediation.action is cure
    world.time += 25 * 3600
    assert [one.code for one in troubles(world)] == ([code] if action == "pause" else [])


def test_a_device_that_no_node_has_is_to_be_taken_back() -> None:
    world = World()
    world.create(web("a"))
    world.settle()
    (old,) = world.running()
    world.script = lambda task: runs(task) if task.id == old.id else TaskState.REJECTED
    options = Extensions(devices=(Device(path_on_host="/dev/nothere"),))
    world.update(web("a"), extensions=options, previous_extensions=Extensions())
    world.wait(30)
    (trouble,) = troubles(world)
    assert_problem(trouble, "update_paused", cause="task_failed", old_version_running=True)
    assert_wording("problems", "update paused, old version running", trouble.title)
    assert trouble.remediation is not None
    assert trouble.remediation.action is RemediationAction.ROLL_BACK


def test_a_failed_step_before_a_new_version_is_one_problem_with_its_log() -> None:
    world = World()
    world.create(web("a"))
    world.settle()
    world.script = failing(world, "b")
    world.update(web("b"), extensions=Extensions(pre_start=(Hook(args=("migrate",)),)))
    world.wait(60)
    (trouble,) = troubles(world)
    assert_problem(
        trouble, "update_paused", cause="pre_start_failed", job="web.pre-start", old_version_running=True
    )
    assert "web.pre-start" in trouble.reason
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal service logs --tail 20 web.pre-start"


def test_an_update_that_somebody_paused_waits_for_somebody() -> None:
    world = World()
    world.create(web(replicas=2))
    world.settle()
    said = "update paused by ann on m1; to go on: service update --continue web"
    world.update(web("b", replicas=2), update_status=UpdateStatus(state=UpdateState.PAUSED, message=said))
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "update_paused", cause="paused", updated_tasks=0, total_tasks=2)
    assert trouble.reason == said
    assert trouble.remediation is not None
    assert trouble.remediation.action is RemediationAction.CONTINUE_UPDATE


def test_an_update_that_paused_at_its_end_has_only_to_be_gone_on_with() -> None:
    world = World()
    world.create(web("a", replicas=2))
    world.settle()
    world.update(
        web("b", replicas=2),
        update_status=UpdateStatus(state=UpdateState.UPDATING, message="update in progress"),
    )
    world.wait(60)
    service = world.now.services["s1"]
    paused = UpdateStatus(
        state=UpdateState.PAUSED, message="update paused due to failure or early termination of task x"
    )
    world.do(Put(object=replace(service, update_status=paused), base=service.version))
    (trouble,) = troubles(world)
    assert_problem(trouble, "update_paused", updated_tasks=2, total_tasks=2)
    assert_wording("problems", "update paused, all tasks updated", (trouble.title, trouble.context))
    assert trouble.remediation is not None
    assert trouble.remediation.action is RemediationAction.CONTINUE_UPDATE


@pytest.mark.parametrize("state", [UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED])
def test_paused_update_counts_a_replica_that_is_between_two_attempts(state):
    world = World()
    world.create(web("a", replicas=2))
    world.settle()
    service = world.now.services["s1"]
    paused = UpdateStatus(state=state, message="update paused")
    world.do(Put(object=replace(service, update_status=paused), base=service.version))
    world.report(world.running()[0].id, TaskState.REJECTED)
    (problem,) = [item for item in troubles(world) if item.code == "update_paused"]
    assert "all tasks" not in problem.title
    assert_problem(problem, "update_paused", updated_tasks=1, total_tasks=2)


def test_paused_update_counts_tasks_of_an_equivalent_template_as_up_to_date():
    world = World()
    world.create(web("a", replicas=2))
    world.settle()
    spec = replace(web("a", replicas=2), labels={"owner": "ann"})
    world.update(spec, update_status=UpdateStatus(state=UpdateState.PAUSED, message="update paused"))
    (trouble,) = troubles(world)
    assert_problem(trouble, "update_paused", updated_tasks=2, total_tasks=2)


def test_who_goes_back_by_hand_knows() -> None:
    world = World()
    world.create(web())
    world.settle()
    world.update(
        web("b"),
        update_status=UpdateStatus(state=UpdateState.ROLLBACK_STARTED, message="manually requested rollback"),
    )
    assert titles(world) == []
    world.wait(30)
    assert (titles(world), world.status()[0]) == ([], "rollback_completed")


# -- what waits ----------------------------------------------------------------------------------------------
def test_a_task_that_only_its_constraint_keeps_off_may_run_anywhere() -> None:
    world = World()
    world.create(web(placement=Placement(constraints=("node.labels.disk==ssd",))))
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_pending", task="web.1")
    assert_wording("problems", "unmet constraint", trouble.reason)
    assert trouble.remediation is not None
    assert (trouble.remediation.code, trouble.remediation.action) == (
        "remove_constraints",
        RemediationAction.REMOVE_CONSTRAINTS,
    )
    assert trouble.remediation.command == "shoal service update --constraint-rm node.labels.disk==ssd web"
    assert trouble.remediation.details["labels"] == ["disk=ssd"]
    world.change_node("n2", availability=Availability.DRAIN, disk="ssd")
    world.settle()
    (trouble,) = troubles(world)
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal node update --availability active n2"


VOLUME = Mount(type="volume", source="data", target="/data")


def keeping(mount: Mount, **fields: object) -> ServiceSpec:
    spec = web(**fields)
    return replace(
        spec,
        task_template=replace(spec.task_template, container_spec=ContainerSpec(image="a", mounts=(mount,))),
    )


def advice(remediation):
    return remediation.details.get("goal", remediation.code)


SHARED = DriverConfig(name="local", options={"type": "nfs", "device": ":/data"})


@pytest.mark.parametrize(
    ("mount", "constraint", "code", "command"),
    [
        (
            VOLUME,
            "node.labels.disk==ssd",
            "label_node",
            "shoal node update --label-add disk=ssd NODE",
        ),
        (VOLUME, "node.hostname==gone", "recover_node", "shoal service why web"),
        (
            Mount(type="bind", source="/srv/db", target="/data"),
            "node.id==gone",
            "recover_node",
            "shoal service why web",
        ),
    ],
)
def test_a_service_is_not_offered_nodes_without_its_data(
    mount: Mount, constraint: str, code: str, command: str
) -> None:
    world = World()
    world.create(keeping(mount, placement=Placement(constraints=(constraint,))))
    world.settle()
    (trouble,) = troubles(world)
    assert trouble.remediation is not None
    assert (advice(trouble.remediation), trouble.remediation.command, trouble.remediation.action) == (
        code,
        command,
        None,
    )


@pytest.mark.parametrize(
    ("change", "code", "command"),
    [
        ({"state": NodeState.DOWN}, "recover_node", "shoal service why web"),
        (
            {"availability": Availability.DRAIN},
            "activate_node",
            "shoal node update --availability active n1",
        ),
        ({}, "add_capacity", "shoal service why web"),
    ],
)
def test_a_task_waits_for_the_node_that_has_its_folder(
    change: dict[str, Any], code: str, command: str
) -> None:
    world = World()
    world.change_node("n1", **change)
    lacking = Resources(reservations=Reservations(memory_bytes=0 if change else 1 << 50))
    folder = Mount(type="bind", source="/srv/db", target="/data")
    world.create(keeping(folder, placement=Placement(constraints=("node.id==n1",)), resources=lacking))
    world.settle()
    (cure,) = (trouble.remediation for trouble in troubles(world) if trouble.ids == ("s1",))
    assert cure is not None
    assert (advice(cure), cure.command) == (code, command)


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        (
            {"placement": Placement(constraints=("node.labels.disk==ssd",))},
            "node.labels.disk==ssd",
        ),
        ({"resources": Resources(reservations=Reservations(memory_bytes=1 << 50))}, "1024 TiB"),
        ({"placement": Placement(constraints=("node.id!=n1",))}, ""),
    ],
)
def test_a_change_after_which_no_node_can_run_the_service_is_known_beforehand(
    fields: dict[str, Any], why: str
) -> None:
    world = World()
    world.create(web())
    world.settle()
    before = world.now
    world.update(web(**fields))
    found = explain_unschedulable_update(before, world.now, "s1")
    assert why in found
    assert bool(found) == bool(why)


def test_a_task_that_waits_for_its_volume_is_no_trouble() -> None:
    """It starts by itself when the restore has ended."""
    world = World()
    restore = VolumeRestore(id="r", backup=VolumeBackup(id="b"), target="n1", phase=RestorePhase.HOLDING)
    world.do(Put(object=Volume(id="data", restore=restore)))
    world.create(keeping(VOLUME))
    world.settle()
    assert world.running() == []
    assert titles(world) == []


def test_the_node_that_has_the_data_is_named() -> None:
    world = World()
    world.create(keeping(VOLUME))
    world.settle()
    (task,) = world.running()
    world.update(keeping(VOLUME, placement=Placement(constraints=("node.labels.disk==ssd",))))
    world.settle()
    world.report(task.id, TaskState.SHUTDOWN, container=ContainerStatus(container_id="c1"))
    (trouble,) = troubles(world)
    assert trouble.remediation is not None
    assert_problem(trouble.remediation, "label_node", node=task.node_id, labels=["disk=ssd"])
    assert trouble.remediation.command == f"shoal node update --label-add disk=ssd {task.node_id}"


@pytest.mark.parametrize(
    "mount",
    [
        replace(VOLUME, volume_options=VolumeOptions(driver_config=SHARED)),
        replace(VOLUME, source=""),
        Mount(type="bind", source="/var/run/docker.sock", target="/var/run/docker.sock"),
        Mount(type="tmpfs", target="/tmp"),
    ],
)
def test_what_is_the_same_on_each_node_keeps_no_service_where_it_is(mount: Mount) -> None:
    assert not has_node_local_data(keeping(mount))


@pytest.mark.parametrize("mode", [EVERYWHERE, ServiceMode(global_job=GlobalJobMode())])
def test_a_service_that_wants_a_task_on_each_node_and_fits_none_is_told(mode: ServiceMode) -> None:
    world = World()
    fields = {} if mode is EVERYWHERE else {"job_status": JobStatus()}
    world.create(web(mode=mode, placement=Placement(constraints=("node.labels.zone==b",))), **fields)
    world.settle()
    found = status(world.now, at=world.at.wall)
    assert bool(found.problems) is (mode is not EVERYWHERE), (
        "a service may wait for the first node that it fits"
    )
    (trouble,) = found.problems + found.notes
    assert_problem(trouble, "no_eligible_node", service="web")
    assert_wording("problems", "no eligible node", (trouble.title, trouble.reason))
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal service update --constraint-rm node.labels.zone==b web"
    world.change_node("n2", zone="b")
    world.settle()
    assert titles(world) == []


def test_a_global_service_for_gpus_may_wait_for_the_first_node_that_has_them() -> None:
    world = World()
    gpus = GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=3))
    needs = Resources(reservations=Reservations(generic_resources=(gpus,)))
    world.create(web(mode=EVERYWHERE, resources=needs))
    world.settle()
    found = status(world.now, at=world.at.wall)
    assert found.problems == ()
    assert [note.code for note in found.notes] == ["no_eligible_node"]
    assert_wording(
        "problems", "no node with enough GPUs", [(note.title, note.reason) for note in found.notes]
    )
    node = world.now.nodes["n2"]
    has = replace(node.description.resources, generic_resources=(gpus,))
    node = replace(node, description=replace(node.description, resources=has))
    world.do(Put(object=node, base=node.version))
    world.settle()
    found = status(world.now, at=world.at.wall)
    assert (len(world.running()), found.problems, found.notes) == (1, (), ())

    job = ServiceMode(global_job=GlobalJobMode())
    world.create(web(name="once", mode=job, resources=needs), "s2", job_status=JobStatus())
    world.settle()
    assert_problem(only(world), "task_pending", service="once", affected_tasks=3, total_tasks=3)


def test_who_waits_for_other_labels_has_a_trouble_of_its_own() -> None:
    world = World()
    wanted = {"db": "node.labels.disk==ssd", "log": "node.labels.disk==hdd", "pay": "node.labels.disk==ssd"}
    wanted |= dict.fromkeys(("web", "worker"), "node.hostname==nowhere")
    for name, constraint in wanted.items():
        world.create(web(name=name, placement=Placement(constraints=(constraint,))), name)
    world.settle()
    assert [(one.ids, one.remediation.code) for one in troubles(world)] == [
        (("db", "pay"), "label_node"),
        (("log",), "remove_constraints"),
        (("web", "worker"), "explain_service"),
    ]
    assert_wording(
        "problems",
        "pending tasks grouped by constraint",
        [(one.title, one.remediation and one.remediation.text) for one in troubles(world)],
    )


def test_all_that_wait_for_the_same_are_one() -> None:
    world = World()
    large = Resources(reservations=Reservations(memory_bytes=1 << 40))
    for number in range(5):
        world.create(web(name=f"big{number}", resources=large, replicas=2), f"s{number}")
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_pending", affected_tasks=10)
    assert_wording("problems", "pending tasks of many services", trouble.title)
    assert (trouble.reason, len(trouble.ids)) == ("no suitable node (insufficient resources on 3 nodes)", 5)


def test_what_a_service_cannot_have_is_told() -> None:
    world = World()
    world.create(
        web(),
        extensions=Extensions(depends_on=(Dependency(service="db"),)),
        pending_reason="port 80/tcp belongs to service old",
    )
    assert [one.code for one in troubles(world)] == ["allocation_failed", "dependency_not_ready"]
    assert_wording(
        "problems",
        "allocation failed and dependency missing",
        [(one.title, one.reason) for one in troubles(world)],
    )


def test_dependency_without_its_stack_prefix_is_reported_with_the_full_name() -> None:
    world, labels = World(), {STACK_LABEL: "shop"}
    world.create(replace(web(name="shop_db"), labels=labels), "s2")
    world.create(
        replace(web(name="shop_web"), labels=labels),
        extensions=Extensions(depends_on=(Dependency(service="db"),)),
    )
    world.settle()
    assert only(world).remediation.text == "Give shop_web the dependency's full name, shop_db"


def test_a_failed_job_is_told_once_with_all_that_waits_for_it() -> None:
    world = World()
    job = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    migration = {"name": "migrate", "mode": job, "restart_policy": RestartPolicy(condition="none")}
    after = Extensions(
        depends_on=(Dependency(service="migrate", condition="service_completed_successfully"),)
    )
    world.script = lambda task: (
        TaskState.COMPLETE if task.service_id == "s2" and task.state is TaskState.RUNNING else runs(task)
    )
    world.create(web("a", **migration), "s2", job_status=JobStatus())
    world.create(web("a"), extensions=after)
    world.settle()
    world.script = failing(world, "broken")
    world.update(web("broken", **migration), "s2", job_status=JobStatus(job_iteration=1))
    world.update(web("b"))
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_failed", task="migrate.1")
    assert_wording("problems", "failed job blocks an update", trouble.context)
    world.create(web(name="api"), "s3", extensions=after)
    world.create(web(name="cron"), "s4", extensions=Extensions(depends_on=(Dependency(service="api"),)))
    world.wait(600, step=100)
    (trouble,) = troubles(world)
    assert_wording("problems", "failed job blocks several services", trouble.context)


def test_an_update_that_waits_for_long_is_told() -> None:
    world = World()
    world.create(web(name="db"), "s2")
    world.create(
        web("a"), extensions=Extensions(depends_on=(Dependency(service="db", condition="service_healthy"),))
    )
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.RUNNING, ready=False)
    world.update(web("b"))
    world.settle()
    assert titles(world) == []
    world.wait(600, step=100)
    assert_problem(only(world), "dependency_not_ready", services=["web"], dependency="db")
    assert_wording("problems", "update waits for a dependency", titles(world))


def test_a_sidecar_without_its_main_service_is_a_problem() -> None:
    world = World(nodes=1)
    world.create(web(), extensions=Extensions(companion_of="vpn"))
    world.settle()
    assert_problem(
        only(world), "dependency_not_ready", services=["web"], dependency="vpn", dependency_exists=False
    )
    world.scale(0)
    assert titles(world) == []
    world.scale(1)
    world.create(web(name="vpn"), "s2")
    world.settle()
    assert titles(world) == []


def test_a_promoted_replica_does_not_imply_that_the_previous_primary_was_lost() -> None:
    world = World()
    failover = VolumeFailover(at=world.at.wall, as_of=world.at.wall - 60 * SECOND, failed_node="n1")
    copies = (StaleCopy(node_id="n1", hostname="n1"),)
    world.do(Put(object=Volume(id="data", primary_node="n2", stale_copies=copies, last_failover=failover)))
    (note,) = (
        note for note in status(world.now, at=world.at.wall).notes if note.code == "volume_failed_over"
    )
    assert_wording("problems", "promoted replica", (note.title, note.reason))

    world.do(
        *remove_volume_copy(world.now, RemoveVolumeCopy(request_id="r", name="data", node_id="n1")).changes
    )
    assert not status(world.now, at=world.at.wall).notes, "the later writes no longer exist"


def test_a_step_on_a_lost_node_is_told_at_once() -> None:
    world = World()
    world.script = lambda task: runs(task) if task.state < TaskState.RUNNING else None
    world.create(web("a"), extensions=Extensions(pre_start=(Hook(args=("migrate",)),)))
    world.settle()
    (job,) = (service for service in world.now.services.values() if service.hook_run is not None)
    (step,) = world.tasks(job.id)
    world.change_node(step.node_id, state=NodeState.DOWN)
    trouble = next(trouble for trouble in troubles(world) if trouble.type_key.startswith("waits-for"))
    assert_problem(trouble, "dependency_not_ready", services=["web"], dependency="web.pre-start")
    assert trouble.remediation is not None
    assert trouble.remediation.command.startswith("shoal node rm --force ")

    # `troubles` checks that each command is admitted, and a manager cannot be removed before its demotion.
    for node in world.now.nodes.values():
        manager = replace(node, spec=replace(node.spec, role=Role.MANAGER), member=RaftMember(addr=node.id))
        world.do(Put(object=manager, base=node.version))
    trouble = next(trouble for trouble in troubles(world) if trouble.type_key.startswith("waits-for"))
    assert trouble.remediation.command == f"shoal node demote {step.node_id}"


def test_tasks_that_lack_an_address_need_a_larger_network() -> None:
    world = World()
    world.network("small", ipam=IPAM(config=(IPAMConfig(subnet="10.60.0.0/29"),)))
    world.create(web(replicas=9, networks=(NetworkAttachmentConfig(target="small"),)))
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "task_pending", affected_tasks=5, total_tasks=9)
    assert_wording("problems", "network full", trouble.reason)
    assert trouble.remediation is not None
    assert_problem(trouble.remediation, "explain_service", goal="enlarge_network")


def test_services_that_lack_the_same_are_one_problem() -> None:
    world = World()
    world.network("small", ipam=IPAM(config=(IPAMConfig(subnet="10.60.0.0/29"),)))
    for number in range(9):
        on_network = (NetworkAttachmentConfig(target="small"),)
        placement = Placement(constraints=("node.role==worker",) if number % 2 else ())
        world.create(web(name=f"many{number}", networks=on_network, placement=placement), f"s{number}")
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(
        trouble, "task_pending", affected_tasks=9, services=[f"many{number}" for number in range(9)]
    )
    assert_wording("problems", "network full", trouble.reason)


def test_a_network_without_addresses_is_told() -> None:
    world = World()
    world.network("front")
    row = world.now.networks["front"]
    world.do(Put(object=replace(row, pending_reason="no free subnet"), base=row.version))
    assert troubles(world)[0].remediation.command == "shoal network rm front"
    on_network = (NetworkAttachmentConfig(target="front"),)
    world.create(web(networks=on_network), pending_reason="network front has no subnet: no free subnet")
    assert_problem(only(world), "network_no_subnet", network="front", services=["web"])
    assert troubles(world)[0].remediation.command == "shoal service update --detach --network-rm front web"


# -- nodes ---------------------------------------------------------------------------------------------------
def test_a_lost_node_says_what_became_of_its_tasks() -> None:
    world = World()
    world.create(web(replicas=3))
    world.settle()
    world.change_node("n1", state=NodeState.DOWN)
    assert_problem(troubles(world)[0], "node_down", replaced_tasks=0, lost_tasks=1)
    world.settle()
    (trouble,) = troubles(world)
    assert_problem(trouble, "node_down", nodes=["n1"], replaced_tasks=1, lost_tasks=1)
    assert_wording("problems", "node down", (trouble.title, trouble.context))
    assert status(world.now, at=world.at.wall).scan.ready_tasks == 3
    world.change_node("n2", state=NodeState.DOWN)
    assert_problem(troubles(world)[0], "node_down", nodes=["n1", "n2"])


def test_a_host_that_left_and_joined_again_is_removed_by_the_id_of_the_node_that_it_was() -> None:
    """Both nodes have its name, which the command would find ambiguous."""
    world = World()
    hostname = world.now.nodes["n1"].description.hostname
    world.change_node("n1", state=NodeState.DOWN)
    assert removal(world) == f"shoal node rm --force {hostname}"
    change(world, "n1", description=replace(world.now.nodes["n1"].description, hostname="twice"))
    change(world, "n2", description=replace(world.now.nodes["n2"].description, hostname="twice"))
    assert removal(world) == "shoal node rm --force n1"


def test_a_lost_manager_becomes_a_worker_before_it_is_removed() -> None:
    world = World()
    for name in ("n1", "n2", "n3"):
        change(world, name, member=RaftMember(addr=name), spec=NodeSpec(role=Role.MANAGER))
    world.change_node("n1", state=NodeState.DOWN)
    assert removal(world) == "shoal node demote n1"


def test_a_manager_of_an_older_version_is_told_as_such() -> None:
    world = World()
    for name in ("n1", "n2", "n3"):
        change(world, name, member=RaftMember(addr=name))
    trouble = (f"{MANAGER_FAILURE_PREFIX}: it is too old",)
    description = replace(
        world.now.nodes["n1"].description, feature_level=world.now.feature_level - 1, problems=trouble
    )
    change(world, "n1", description=description)
    assert_problem(only(world), "node_too_old", nodes=["n1"])


def test_a_stopped_node_is_noted_as_its_tasks_do_not_wait_for_ever() -> None:
    """A locked manager waits for its key, and all would seem well until its tasks start elsewhere."""
    world = World()
    minute = NodeStatus(state=NodeState.READY, restart_window=60 * SECOND)
    change(world, "n1", status=minute)
    (note,) = status(world.now, at=world.at.wall).notes
    assert note.remediation.command == "systemctl start shoald"
    assert_problem(note, "node_stopped", nodes=["n1"], grace_minutes=1)
    cluster = world.now.cluster
    assert cluster is not None
    locked = replace(cluster.spec, encryption_config=EncryptionConfig(auto_lock_managers=True))
    world.do(Put(object=replace(cluster, spec=locked), base=cluster.version))
    change(world, "n1", status=replace(minute, restart_window=300 * SECOND), member=RaftMember(addr="n1"))
    (note,) = status(world.now, at=world.at.wall).notes
    assert_problem(note, "node_stopped", grace_minutes=5)
    assert note.remediation is not None
    assert note.remediation.command == "shoal swarm unlock"


def test_a_manager_that_the_leader_does_not_reach_is_told_unless_its_node_says_why() -> None:
    world = World()
    for name in ("n1", "n2", "n3"):
        change(world, name, member=RaftMember(addr=f"{name}:2377"))
    assert list_unreachable_managers(world.now, ["n2", "n3"]) == ["n2:2377", "n3:2377"]
    description = world.now.nodes["n2"].description
    change(
        world, "n2", description=replace(description, problems=(f"{MANAGER_FAILURE_PREFIX}: it is too old",))
    )
    assert list_unreachable_managers(world.now, ["n2", "n3"]) == ["n3:2377"]
    change(world, "n2", description=description)
    change(world, "n1", description=replace(description, problems=(f"{UNREACHABLE_MANAGERS_PREFIX}n3:2377",)))
    (trouble,) = troubles(world)
    assert_problem(trouble, "manager_unreachable", addresses=["n3:2377"])
    assert trouble.ids == ("n3",)


def removal(world: World) -> str:
    (trouble,) = troubles(world)
    assert trouble.remediation is not None
    return trouble.remediation.command


def test_a_worker_that_was_drained_before_it_went_is_not_missed() -> None:
    world = World()
    world.change_node("n1", state=NodeState.DOWN, availability=Availability.DRAIN)
    assert titles(world) == []


def test_managers_that_cannot_be_spared_are_told() -> None:
    world = World()
    for name in ("n1", "n2"):
        change(world, name, member=RaftMember(addr=name))
    (trouble,) = troubles(world)
    assert_problem(trouble, "two_managers", nodes=["n1", "n2"])
    assert trouble.remediation is not None
    assert (trouble.remediation.action, trouble.remediation.target) == (RemediationAction.PROMOTE_NODE, "n3")
    change(world, "n3", member=RaftMember(addr="n3"))
    assert titles(world) == []
    world.change_node("n2", state=NodeState.DOWN)
    (trouble,) = troubles(world)
    assert_problem(trouble, "node_down", quorum_at_risk=True)


def test_nodes_with_the_same_problem_are_one_and_a_taken_port_is_the_services() -> None:
    world = World()
    world.create(web())
    world.settle()
    taken = "port 80/tcp of service web is not served here: nginx (42) has it"
    for name in ("n1", "n2"):
        description = replace(
            world.now.nodes[name].description, problems=("its container engine does not answer", taken)
        )
        change(world, name, description=description)
    first, port = troubles(world)
    assert (first.code, first.reason, first.ids) == (
        "node_error",
        "its container engine does not answer",
        ("n1", "n2"),
    )
    assert_problem(port, "port_conflict", port="80/tcp", nodes=["n1", "n2"])
    assert port.ids == ("s1",)
    assert_wording("problems", "port conflict, other nodes available", port.context)
    for name in {*world.now.nodes} - {"n1", "n2"}:
        world.change_node(name, state=NodeState.DOWN)
    assert [trouble.context for trouble in troubles(world) if trouble.title == port.title] == [""]


@pytest.mark.parametrize(
    ("names", "shown"),
    [
        (["a"], "a"),
        (["a", "b"], "a and b"),
        (["a", "b", "c", "d"], "a, b, c and d"),
        (["a", "b", "c", "d", "e"], "a, b, c and 2 more"),
    ],
)
def test_names_are_listed_as_people_do(names: list[str], shown: str) -> None:
    assert format_name_list(names) == shown


def test_services_that_keep_what_the_swarm_forbids_are_named_once() -> None:
    world = World()
    device = Extensions(devices=(Device(path_on_host="/dev/kvm"),))
    world.create(web(), "s1", extensions=device)
    world.create(replace(web(), name="api"), "s2", extensions=device)
    world.settle()
    assert titles(world) == []
    cluster = world.now.cluster
    assert cluster is not None
    labels = {"io.shoal.allow-privileged": "false"}
    world.do(Put(object=replace(cluster, spec=replace(cluster.spec, labels=labels)), base=cluster.version))
    (found,) = troubles(world)
    assert_problem(found, "host_access_forbidden", services=["api", "web"])
    assert_wording("problems", "host access forbidden", (found.title, found.reason))
    assert found.remediation is not None
    assert found.remediation.command == "shoal service why api web"


def test_a_down_manager_is_not_demoted_without_a_quorum_of_the_others() -> None:
    world = World()
    for node in world.now.nodes.values():
        manager = replace(node, spec=replace(node.spec, role=Role.MANAGER), member=RaftMember(addr=node.id))
        world.do(Put(object=manager, base=node.version))
    world.change_node("n1", state=NodeState.DOWN)
    assert only(world).remediation.command == "shoal node demote n1"
    world.change_node("n2", state=NodeState.DOWN)
    assert only(world).remediation.code == "start_node"


@pytest.mark.parametrize("is_global", [False, True])
def test_a_replica_that_waits_for_an_unschedulable_dependency_is_reported(is_global):
    world = World()
    world.create(web(name="db", placement=Placement(constraints=("node.id==n1",))), "s2")
    spec = replace(web(), mode=EVERYWHERE) if is_global else web(replicas=3)
    world.create(
        spec, extensions=Extensions(depends_on=(Dependency(service="db", condition="service_healthy"),))
    )
    world.settle()
    world.change_node("n1", availability=Availability.PAUSE)
    world.report(world.tasks("s2")[0].id, TaskState.FAILED)
    world.wait(60)
    assert not only(world).context

    world.report(next(task.id for task in world.tasks("s1") if task.node_id != "n1"), TaskState.FAILED)
    world.wait(60)
    assert sum(task.is_desired for task in world.tasks("s1")) == 2
    assert "web" in only(world).context


def test_a_removed_primary_node_has_to_rejoin():
    world = World()
    replica = VolumeReplica(every=60 * SECOND)
    world.do(Put(object=Volume(id="data", primary_node="gone", hostname="old", replica=replica)))
    (note,) = status(world.now, at=world.at.wall).notes
    assert_wording("problems", "removed primary node", note.remediation.text)


def test_a_wait_that_began_while_the_clock_was_ahead_is_reported():
    world = World()
    world.script = lambda _: None
    world.create(web(name="db"), "s2")
    world.create(web(), extensions=Extensions(depends_on=(Dependency(service="db"),)))
    world.settle()
    for skew, codes in ((5, []), (3600, ["dependency_not_ready"])):
        problems = status(world.now, at=world.at.wall - skew * SECOND).problems
        assert [problem.code for problem in problems] == codes
