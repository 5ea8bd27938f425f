"""Each stage explains why a task or a service is not as it should be, with the figure that is missing."""

import pytest
from msgspec.structs import replace

from manager.diagnostics import explain_service, explain_task
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.views import views
from node_agent.docker_api.resources.views.task_views import task_to_brief_json
from shoal_common.api.changes import Change, Put, TaskChange
from shoal_common.api.objects import Network, Node, NodeStatus, Service, Task, UpdateStatus
from shoal_common.api.reports import ContainerStatus, EngineDescription, NodeDescription, TaskStatus
from shoal_common.api.services.exit_reasons import PROCESS_EXITED
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    DiscreteResource,
    EndpointSpec,
    GenericResource,
    GlobalMode,
    HealthConfig,
    LogDriver,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeSpec,
    Placement,
    Platform,
    PortConfig,
    ReplicatedJobMode,
    ReplicatedMode,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.text.humanize import format_rounded_size
from testkit.snapshots import apply_changes
from tests.remedies.admission import of_service
from tests.unit.manager.assertions import assert_problem, assert_wording
from worker.engines.docker.versions import ApiVersion

GIB = 1 << 30


def after(*changes: Change, snapshot: Snapshot = EMPTY_SNAPSHOT) -> Snapshot:
    return apply_changes(snapshot, *changes)


def node(
    name: str,
    *,
    state: NodeState = NodeState.READY,
    availability: Availability = Availability.ACTIVE,
    **labels: str,
) -> Put:
    gpus = (GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=2)),)
    description = NodeDescription(
        hostname=name,
        platform=Platform(os="linux", architecture="x86_64"),
        resources=Reservations(nano_cpus=4 * SECOND, memory_bytes=4 * GIB, generic_resources=gpus),
        engine=EngineDescription(plugins=({"Type": "Log", "Name": "json-file"},)),
    )
    spec = NodeSpec(labels=labels, availability=availability)
    return Put(object=Node(id=name, spec=spec, description=description, status=NodeStatus(state=state)))


def service(
    service_id: str = "s1",
    *,
    name: str = "web",
    extensions: Extensions = Extensions(),  # noqa: B008 - it is frozen
    **template: object,
) -> Put:
    ports, update_config = template.pop("ports", ()), template.pop("update_config", None)
    mode = template.pop("mode", ServiceMode(replicated=ReplicatedMode(replicas=2)))
    container = ContainerSpec(image="i", mounts=template.pop("mounts", ()))
    spec = ServiceSpec(
        name=name,
        task_template=TaskSpec(container_spec=container, **template),
        mode=mode,
        endpoint_spec=EndpointSpec(ports=ports),
        update_config=update_config,
    )
    return Put(object=Service(id=service_id, spec=spec, extensions=extensions))


def task(
    snapshot: Snapshot,
    task_id: str,
    state: TaskState = TaskState.PENDING,
    *,
    service_id: str = "s1",
    **fields: object,
) -> Snapshot:
    status = TaskStatus(
        state=state,
        **{
            name: fields.pop(name)
            for name in ("err", "message", "ready", "container", "warning")
            if name in fields
        },
    )
    version = snapshot.services[service_id].template_version
    slot = fields.pop("slot", len(snapshot.tasks) + 1)
    return after(
        Put(
            object=Task(
                id=task_id,
                service_id=service_id,
                template_version=version,
                slot=slot,
                status=status,
                **fields,
            )
        ),
        snapshot=snapshot,
    )


def reserve(**amounts: object) -> dict[str, object]:
    return {"resources": Resources(reservations=Reservations(**amounts))}


def nodes(snapshot: Snapshot, task_id: str = "t1") -> dict[str, tuple[str, ...]]:
    return {
        one.hostname: one.reasons
        for one in explain_service.explain_task_state(snapshot, snapshot.tasks[task_id]).nodes
    }


def codes(snapshot):
    return [cause.code for cause in of_service(snapshot, snapshot.services["s1"]).causes]


def test_memory_and_cpus_are_told_with_what_is_free() -> None:
    snapshot = after(node("n1"), service(**reserve(memory_bytes=2 * GIB, nano_cpus=3 * SECOND)))
    snapshot = task(task(snapshot, "t0", TaskState.RUNNING, node_id="n1"), "t1")
    snapshot = task(snapshot, "t2", TaskState.RUNNING, node_id="n1")
    assert_wording("explanations", "insufficient CPU and memory", nodes(snapshot))


def test_a_task_that_waits_for_the_node_of_its_folder_names_both() -> None:
    template = {
        "placement": Placement(constraints=("node.id==n1",)),
        "mounts": (Mount(type="bind", source="/srv/shop/data", target="/data"),),
    }
    snapshot = task(after(node("n1", state=NodeState.DOWN), node("n2"), service(**template)), "t1")
    assert_wording("explanations", "node with the bind mount is down", nodes(snapshot))


def test_every_filter_that_refuses_is_told_the_nearest_node_first() -> None:
    template = {
        "placement": Placement(
            constraints=("node.labels.disk==ssd",),
            max_replicas=1,
            platforms=(Platform(os="linux", architecture="arm64"),),
        ),
        "log_driver": LogDriver(name="gelf"),
        "ports": (PortConfig(protocol="tcp", target_port=80, published_port=80, publish_mode="host"),),
        **reserve(
            generic_resources=(GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=2)),)
        ),
    }
    snapshot = after(
        node("n1", disk="hdd"),
        node("n2", state=NodeState.DOWN, availability=Availability.DRAIN),
        service(**template),
    )
    snapshot = task(task(snapshot, "t0", TaskState.RUNNING, node_id="n1"), "t1")
    found = nodes(snapshot)
    assert_wording("explanations", "all filters", found["n1"])
    assert_wording("explanations", "node down and drained", found["n2"][:3])
    assert list(found) == ["n2", "n1"]


def test_nodes_that_would_do_once_they_are_free_come_before_those_that_never_do() -> None:
    template = {
        "placement": Placement(constraints=("node.labels.disk==ssd",)),
        **reserve(
            generic_resources=(GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=2)),)
        ),
    }
    snapshot = after(
        node("n1"),
        node("n2", state=NodeState.DOWN, availability=Availability.DRAIN, disk="ssd"),
        node("n3", disk="ssd"),
    )
    snapshot = task(after(service(**template), snapshot=snapshot), "t0", TaskState.RUNNING, node_id="n3")
    assert list(nodes(task(snapshot, "t1"))) == ["n3", "n2", "n1"]


def test_the_nodes_are_asked_once_for_all_tasks_that_are_alike() -> None:
    snapshot = task(task(after(node("n1"), service(**reserve(memory_bytes=5 * GIB))), "t1"), "t2")
    first, second = of_service(snapshot, snapshot.services["s1"]).tasks
    assert first.nodes[0].hostname == "n1"
    assert second.nodes[0] is first.nodes[0]


def test_a_node_that_fits_is_not_listed() -> None:
    snapshot = task(after(node("n1"), node("n2", availability=Availability.PAUSE), service()), "t1")
    assert_wording("explanations", "node paused", nodes(snapshot))


EACH_NODE = ServiceMode(global_=GlobalMode())


def test_a_service_that_fits_no_node_says_what_they_lack_though_it_has_no_task() -> None:
    picky = service(mode=EACH_NODE, placement=Placement(constraints=("node.labels.zone==b",)))
    snapshot = after(node("n1"), node("n2", availability=Availability.DRAIN, zone="b"), picky)
    found = of_service(snapshot, snapshot.services["s1"])
    assert found.reasons == (explain_service.NO_ELIGIBLE_NODE_MESSAGE,)
    assert [one.only_constraints for one in found.nodes] == [False, True]
    assert_wording("explanations", "global service without a node", [one.reasons for one in found.nodes])
    snapshot = after(node("n3", zone="b"), snapshot=snapshot)
    assert of_service(snapshot, snapshot.services["s1"]).reasons == ()


def test_a_service_that_was_scaled_to_nothing_says_so() -> None:
    snapshot = after(node("n1"), service(mode=ServiceMode(replicated=ReplicatedMode(replicas=0))))
    assert codes(snapshot) == ["scaled_to_zero"]
    assert_wording("explanations", "scaled to zero", of_service(snapshot, snapshot.services["s1"]).reasons)


def test_of_too_many_tasks_each_reason_is_told_first() -> None:
    snapshot = after(node("n1"), service())
    for number in range(explain_service.MAX_EXPLAINED_TASKS + 5):
        snapshot = task(
            snapshot,
            f"t{number:04}",
            err="no room" if number < explain_service.MAX_EXPLAINED_TASKS + 4 else "no such image",
        )
    found = of_service(snapshot, snapshot.services["s1"])
    assert {one.task.status.err for one in found.tasks} == {"no room", "no such image"}
    assert (len(found.tasks), found.omitted_task_count) == (explain_service.MAX_EXPLAINED_TASKS, 5)


def test_a_task_on_a_lost_node_that_no_other_can_take_over_says_that_it_may_go_on() -> None:
    snapshot = after(node("n1", state=NodeState.DOWN), service())
    snapshot = task(
        task(snapshot, "t1", TaskState.RUNNING, node_id="n1", slot=1), "t2", slot=1, err="no suitable node"
    )
    assert_wording(
        "explanations",
        "task on a lost node, no replacement",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons,
    )


def test_a_new_task_always_has_a_reason() -> None:
    snapshot = task(after(service()), "t1", TaskState.NEW)
    assert_wording(
        "explanations", "new task", explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons
    )
    present = snapshot.services["s1"]
    snapshot = after(
        Put(object=replace(present, pending_reason="no free port"), base=present.version), snapshot=snapshot
    )
    assert explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons == ("no free port",)
    snapshot = after(
        TaskChange(id="t1", status=TaskStatus(err="network front has no free address")), snapshot=snapshot
    )
    assert explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons == (
        "network front has no free address",
    )


def test_pools_updates_and_dependencies_are_part_of_a_services_answer() -> None:
    depends = Extensions(depends_on=(Dependency(service="db"),))
    front = Network(id="net1", spec=NetworkSpec(name="front"), subnet="10.0.1.0/29", gateway="10.0.1.1")
    snapshot = after(
        Put(object=front), service(extensions=depends, networks=(NetworkAttachmentConfig(target="net1"),))
    )
    present = snapshot.services["s1"]
    paused = UpdateStatus(
        state=UpdateState.PAUSED, message="update paused due to failure or early termination of task t9"
    )
    snapshot = after(
        Put(object=replace(present, update_status=paused), base=present.version), snapshot=snapshot
    )
    answer = of_service(snapshot, snapshot.services["s1"])
    assert codes(snapshot) == ["task_failed", "dependency_not_ready"]
    assert_wording("explanations", "paused update and missing dependency", answer.reasons)
    assert (answer.running, answer.desired) == (0, 2)


def test_a_port_that_another_program_has_on_a_node_is_part_of_its_services_answer() -> None:
    def troubled(name: str, state: NodeState = NodeState.READY) -> Put:
        row = node(name, state=state).object
        assert isinstance(row, Node)
        text = "port 80/tcp of service {} is not served here: nginx (process 4) has it"
        return Put(
            object=replace(
                row, description=replace(row.description, problems=(text.format("web"), text.format("web2")))
            )
        )

    snapshot = after(troubled("n2"), troubled("n1", NodeState.DOWN), node("n3"), service())
    answer = of_service(snapshot, snapshot.services["s1"])
    assert codes(snapshot) == ["node_error"]
    assert_wording("explanations", "port conflict on a node", answer.reasons)


@pytest.mark.parametrize("auto_update", ["", "off", "digest"])
def test_copying_an_image_from_nodes_is_not_recommended_with_auto_update(auto_update):
    snapshot = after(node("n1"), node("n2"), service(extensions=Extensions(auto_update=auto_update)))
    snapshot = task(snapshot, "t1", TaskState.REJECTED, err="No such image: i", node_id="n1")
    error, *advice = explain_task.iter_task_reasons(snapshot, snapshot.tasks["t1"])
    assert error == "rejected: No such image: i"
    assert ("--image-from nodes" in str(advice)) == (auto_update != "digest")


def test_image_errors_exits_and_tasks_that_are_not_ready_are_told_by_their_own_words() -> None:
    snapshot = after(node("n1"), service())
    snapshot = task(
        snapshot,
        "t1",
        TaskState.REJECTED,
        err="No such image: x",
        node_id="n1",
        desired_state=TaskState.SHUTDOWN,
        slot=1,
    )
    snapshot = task(
        snapshot,
        "t2",
        TaskState.FAILED,
        err="task: non-zero exit (3)",
        container=ContainerStatus(exit_code=3),
        slot=2,
    )
    snapshot = task(snapshot, "t3", TaskState.RUNNING, ready=False, err="readiness: no", node_id="n1", slot=2)
    answer = of_service(snapshot, snapshot.services["s1"])
    assert_wording(
        "explanations",
        "failed, unready and rejected tasks",
        [(one.name, one.reasons) for one in answer.tasks],
    )


def test_a_task_that_runs_without_what_it_asked_for_is_told_of() -> None:
    snapshot = after(node("n1"), service())
    snapshot = task(
        task(snapshot, "t1", TaskState.RUNNING, node_id="n1"),
        "t2",
        TaskState.RUNNING,
        node_id="n1",
        warning="volume data exists",
    )
    [odd] = of_service(snapshot, snapshot.services["s1"]).tasks
    assert_wording("explanations", "task with a warning", (odd.name, odd.reasons))
    assert task_to_brief_json(snapshot.tasks["t2"], snapshot)["Status"]["Err"] == "volume data exists"


def test_a_task_that_shall_stop_and_one_on_a_lost_node_are_told_apart() -> None:
    snapshot = after(node("n1", state=NodeState.DOWN), service())
    snapshot = task(
        task(snapshot, "t1", TaskState.RUNNING, node_id="n1", desired_state=TaskState.SHUTDOWN),
        "t2",
        TaskState.PREPARING,
        node_id="n1",
    )
    assert_wording(
        "explanations",
        "stopping task on a lost node",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons,
    )
    assert_wording(
        "explanations",
        "preparing task on a lost node",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t2"]).reasons[1],
    )


@pytest.mark.parametrize(
    ("policy", "state", "case"),
    [
        (
            RestartPolicy(condition="none"),
            TaskState.FAILED,
            "condition none",
        ),
        (
            RestartPolicy(condition="on-failure"),
            TaskState.COMPLETE,
            "condition on-failure",
        ),
        (
            RestartPolicy(max_attempts=2, window=3 * SECOND),
            TaskState.FAILED,
            "attempts exhausted",
        ),
    ],
)
def test_a_slot_that_stays_empty_says_why(policy: RestartPolicy, state: TaskState, case: str) -> None:
    snapshot = after(node("n1"), service(restart_policy=policy))
    snapshot = task(snapshot, "t1", state, desired_state=TaskState.SHUTDOWN, slot=1, node_id="n1")
    assert_wording(
        "explanations",
        f"no restart, {case}",
        [one.reasons[-1] for one in of_service(snapshot, snapshot.services["s1"]).tasks],
    )
    snapshot = task(snapshot, "t2", TaskState.READY, desired_state=TaskState.READY, slot=1, node_id="n1")
    assert not explain_service.explain_no_restart(snapshot, snapshot.tasks["t1"])


def test_a_job_is_told_by_what_has_completed() -> None:
    snapshot = after(
        node("n1"),
        service(mode=ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=3))),
    )
    goal = {"desired_state": TaskState.COMPLETE, "node_id": "n1"}
    snapshot = task(
        task(snapshot, "t1", TaskState.COMPLETE, slot=1, **goal), "t2", TaskState.RUNNING, slot=2, **goal
    )
    answer = of_service(snapshot, snapshot.services["s1"])
    assert (answer.completed, answer.desired, answer.running, answer.tasks) == (1, 3, 1, ())


def test_a_dependency_that_is_gone_holds_back_only_what_starts_from_now_on() -> None:
    extensions = Extensions(depends_on=(Dependency(service="db"),))
    snapshot = task(after(node("n1"), service(extensions=extensions)), "t1", TaskState.RUNNING, node_id="n1")
    (cause,) = of_service(snapshot, snapshot.services["s1"]).causes
    assert_problem(cause, "dependency_not_ready", blocking=False)
    assert_wording(
        "explanations",
        "dependency missing, tasks running",
        of_service(snapshot, snapshot.services["s1"]).reasons,
    )
    snapshot = after(node("n1"), service(extensions=extensions))
    snapshot = task(snapshot, "t2", TaskState.READY, desired_state=TaskState.READY, node_id="n1")
    (cause,) = of_service(snapshot, snapshot.services["s1"]).causes
    assert_problem(cause, "dependency_not_ready", blocking=True)
    assert_wording(
        "explanations",
        "dependency missing, task waiting",
        of_service(snapshot, snapshot.services["s1"]).reasons,
    )


def test_an_engine_that_does_not_answer_is_named_by_all_that_wait_for_it() -> None:
    away = node("n1")
    away = replace(
        away,
        object=replace(away.object, description=replace(away.object.description, engine_unavailable=True)),
    )
    snapshot = task(
        after(away, node("n2"), service()),
        "t1",
        TaskState.RUNNING,
        node_id="n1",
        slot=1,
        desired_state=TaskState.SHUTDOWN,
    )
    snapshot = task(snapshot, "t2", TaskState.READY, node_id="n2", slot=1, desired_state=TaskState.READY)
    snapshot = task(snapshot, "t3", TaskState.PENDING)
    assert_wording(
        "explanations",
        "engine unresponsive, stopping task",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons[0],
    )
    assert_wording(
        "explanations",
        "engine unresponsive, replacement task",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t2"]).reasons[0],
    )
    assert_wording("explanations", "engine unresponsive, pending task", nodes(snapshot, "t3"))


def test_a_task_that_waits_for_its_turn_says_so() -> None:
    snapshot = task(
        after(node("n1"), service()),
        "t1",
        TaskState.READY,
        desired_state=TaskState.READY,
        node_id="n1",
        start_after=5 * SECOND,
    )
    assert_wording(
        "explanations",
        "restart delay",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons[0],
    )
    assert explain_task.explain_blocked_start(snapshot, snapshot.tasks["t1"]) == ""


@pytest.mark.parametrize("quick", [1, 9])
def test_a_task_that_failed_before_its_turn_says_when_the_next_is_tried(quick: int) -> None:
    early = {
        "err": "No such image: x",
        "desired_state": TaskState.READY,
        "start_after": 40 * SECOND,
        "quick_failures": quick,
    }
    snapshot = task(after(node("n1"), service()), "t1", TaskState.REJECTED, node_id="n1", **early)
    assert_wording(
        "explanations",
        f"rejected after {quick} quick failures",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons,
    )


@pytest.mark.parametrize("test", [("CMD", "up"), ("NONE",), ()])
def test_a_task_that_starts_says_that_its_health_check_is_waited_for(test: tuple[str, ...]) -> None:
    container = ContainerSpec(image="i", healthcheck=HealthConfig(test=test))
    checked = service()
    spec = replace(checked.object.spec, task_template=TaskSpec(container_spec=container))
    snapshot = after(node("n1"), Put(object=replace(checked.object, spec=spec)))
    snapshot = task(snapshot, "t1", TaskState.STARTING, node_id="n1", message="starting")
    assert_wording(
        "explanations",
        f"starting, health check {list(test)}",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons,
    )


@pytest.mark.parametrize(
    ("check", "is_advised"),
    [
        (None, True),
        (HealthConfig(test=("CMD", "up"), interval=1200 * SECOND, start_period=10 * SECOND), True),
        (HealthConfig(test=("CMD", "up"), start_interval=SECOND), True),
        (HealthConfig(test=("CMD", "up"), start_interval=SECOND, start_period=10 * SECOND), False),
        (HealthConfig(interval=2 * SECOND), False),
    ],
)
def test_the_wait_for_a_late_first_health_check_names_start_interval(check, is_advised) -> None:
    checked, container = service(), ContainerSpec(image="i", healthcheck=check)
    spec = replace(checked.object.spec, task_template=TaskSpec(container_spec=container))
    snapshot = after(node("n1"), Put(object=replace(checked.object, spec=spec)))
    process = ContainerStatus(container_id="c1", pid=7)
    snapshot = task(snapshot, "t1", TaskState.STARTING, node_id="n1", message="starting", container=process)
    (reason,) = explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons
    assert "health check" in reason
    assert ("start_interval" in reason) is is_advised


@pytest.mark.parametrize("message", ["preparing", "3 of 5 layers", ""])
def test_a_task_that_is_made_ready_says_how_far_it_is(message: str) -> None:
    snapshot = task(after(node("n1"), service()), "t1", TaskState.PREPARING, node_id="n1", message=message)
    assert_wording(
        "explanations",
        f"preparing, message {message!r}",
        explain_service.explain_task_state(snapshot, snapshot.tasks["t1"]).reasons,
    )


def test_sizes_are_written_as_people_say_them() -> None:
    assert [format_rounded_size(one) for one in (0, 1023, 1 << 20, int(1.25 * GIB), 3 << 40)] == [
        "0 B",
        "1023 B",
        "1 MiB",
        "1.2 GiB",
        "3 TiB",
    ]


def test_an_update_that_starts_first_tells_what_only_the_old_task_could_make_room_for() -> None:
    template = {
        "ports": (PortConfig(protocol="tcp", target_port=80, published_port=80, publish_mode="host"),)
    }
    made = service(update_config=UpdateConfig(order="start-first"), **template)
    snapshot = task(after(node("n1"), made), "t1", TaskState.RUNNING, node_id="n1", slot=1)
    status = UpdateStatus(state=UpdateState.UPDATING, message="update in progress")
    present = snapshot.services["s1"]
    spec = replace(present.spec, task_template=TaskSpec(container_spec=ContainerSpec(image="newer")))
    snapshot = after(
        Put(object=replace(present, spec=spec, update_status=status), base=present.version), snapshot=snapshot
    )
    snapshot = task(snapshot, "t2", slot=1, err="no suitable node (host-mode port already in use on 1 node)")
    (reason,) = of_service(snapshot, snapshot.services["s1"]).reasons
    assert_wording("explanations", "start-first without capacity", reason)
    shown = views.service_to_json(snapshot.services["s1"], snapshot, version=ApiVersion(1, 51))[
        "UpdateStatus"
    ]
    assert shown["Code"] == "updating"
    assert reason == shown["Message"].replace("update ", "update: ", 1)
    elsewhere = task(
        snapshot, "t0", TaskState.RUNNING, node_id="n1", slot=2
    )  # has the port too: the old one's end would change nothing
    (reason,) = of_service(elsewhere, elsewhere.services["s1"]).reasons
    assert reason == "update: in progress"


def test_process_exit_is_reworded_for_display():
    snapshot = task(after(node("n1"), service()), "t1", TaskState.RUNNING, err=PROCESS_EXITED, node_id="n1")
    assert explain_task.summarize_task_state(snapshot, snapshot.tasks["t1"]) == "task: process exited"
    assert PROCESS_EXITED not in str(of_service(snapshot, snapshot.services["s1"]))


def test_attestation_is_not_listed_as_a_platform():
    platforms = (Platform(os="linux", architecture="arm64"), Platform(os="unknown", architecture="unknown"))
    snapshot = task(after(node("n1"), service(placement=Placement(platforms=platforms))), "t1")
    assert "supports linux/arm64, but" in str(of_service(snapshot, snapshot.services["s1"]))
