"""A task with a sticky volume runs where its data is, or waits and says so.

It never begins with an empty or an old copy.
"""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.listing import list_volumes
from manager.data.volumes import (
    VolumeUsers,
    forget_unstarted_tasks,
    get_stale_cutoff,
    has_fixed_primary,
)
from manager.diagnostics.drain import TaskOutcome, preview_drain
from node_agent.docker_api.resources.storage.volumes import volume_to_json
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.commands import (
    CreateService,
    RebalanceService,
    RemoveNode,
    RemoveVolumeCopy,
    SetVolumePrimary,
    UpdateService,
)
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.labels import DRAIN_ORDER
from shoal_common.api.objects import JobStatus, NodeStatus, Task
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    DriverConfig,
    GlobalMode,
    Mount,
    Placement,
    ReplicatedJobMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import NODE_LEFT_MESSAGE, Availability, Kind, NodeState, TaskState
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, TASK_ENDED_BEFORE_RECOVERY
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.volumes.volume_world import UNLABELLED, VolumeWorld, database

GOLDEN = GoldenTable("sticky_volume_messages")


def started(world: VolumeWorld, *sources: str, **fields: object) -> Task:
    world.create(database(*sources, **fields))
    world.settle()
    (task,) = world.running()
    return task


def reason(world: VolumeWorld, service_id: str = "s1") -> str:
    (text,) = {task.status.err for task in world.wanted(service_id) if task.state is TaskState.PENDING}
    return text


# -- homes ---------------------------------------------------------------------------------------------------
def test_the_first_task_makes_its_node_the_home() -> None:
    world = VolumeWorld()
    task = started(world)
    assert (world.home(), world.volume().has_data) == (task.node_id, True)


def test_new_volumes_go_to_their_planned_node_so_that_a_service_can_mount_both() -> None:
    world = VolumeWorld()
    planned = max(world.now.nodes)
    for name in ("aa", "bb"):
        world.ask(SetVolumePrimary(request_id=f"plan-{name}", name=name, node_id=planned, is_new=True))
    for name in ("aa", "bb", "aa-bb"):
        world.ask(CreateService(id=name, spec=database(*name.split("-"), name=name)))
        world.settle()
    assert [task.node_id for name in ("aa", "bb", "aa-bb") for task in world.running(name)] == [planned] * 3


def test_a_planned_node_neither_blocks_a_task_nor_displaces_data() -> None:
    world = VolumeWorld()
    planned = max(world.now.nodes)
    world.ask(SetVolumePrimary(request_id="plan", name="data", node_id=planned, is_new=True))
    world.change_node(planned, state=NodeState.DOWN)
    task = started(world)
    world.ask(SetVolumePrimary(request_id="late", name="data", node_id=planned, is_new=True))
    assert world.home() == task.node_id != planned


def test_a_task_waits_for_a_lost_home_and_the_old_one_goes_on_there() -> None:
    world = VolumeWorld()
    task = started(world)
    world.change_node(task.node_id, state=NodeState.DOWN)
    world.wait(60)
    assert mentions(reason(world), "data", task.node_id, "down")
    world.change_node(task.node_id, state=NodeState.READY)
    world.settle()
    assert [one.id for one in world.running()] == [task.id]
    assert world.written() == {task.node_id: [task.id]}


def test_a_service_that_is_removed_and_created_again_finds_its_data() -> None:
    world = VolumeWorld()
    first = started(world)
    world.remove()
    world.settle()
    for node_id in {"n1", "n2", "n3"} - {first.node_id}:
        assert world.now.usage(node_id).tasks == 0
    world.create(database(), "s2")
    world.settle()
    (second,) = world.running("s2")
    assert world.written() == {first.node_id: [first.id, second.id]}


def test_a_new_service_waits_until_the_task_of_a_removed_one_has_stopped() -> None:
    world = VolumeWorld()
    first = started(world)
    world.script = lambda task: None if task.id == first.id else runs(task)
    world.remove()
    world.create(database(), "s2")
    world.settle()
    assert mentions(reason(world, "s2"), "data", first.id)
    world.report(first.id, TaskState.SHUTDOWN)
    world.settle()
    assert len(world.running("s2")) == 1


@pytest.mark.parametrize("is_assigned", [False, True])
def test_removed_service_and_its_successor_never_share_a_volume_before_its_tasks_are_marked(is_assigned):
    """The orchestrator delays the cleanup of a removed service, in case the rest of a stack follows."""
    world = VolumeWorld()
    if is_assigned:
        started(world)
    else:
        world.create(database())
        world.orchestrate()
        world.equip()
    world.remove()
    world.create(database(), "s2")
    world.do(*world.want(["s2"]).changes)
    world.equip()
    world.place()
    assigned = [task.service_id for task in world.now.tasks.values() if task.node_id]
    assert assigned == ["s1" if is_assigned else "s2"]


def test_each_slot_has_its_own_volume_and_they_are_spread() -> None:
    world = VolumeWorld()
    world.create(database("data-{{.Task.Slot}}", replicas=3))
    world.settle()
    places = {f"data-{task.slot}": task.node_id for task in world.running()}
    assert {name: volume.primary_node for name, volume in world.now.volumes.items()} == places
    assert len(set(places.values())) == 3


def test_tasks_that_share_a_volume_share_its_home() -> None:
    world = VolumeWorld()
    world.create(database(replicas=3))
    world.settle()
    world.create(database(name="report", sticky=UNLABELLED), "s2")
    world.settle()
    assert {task.node_id for task in (*world.running(), *world.running("s2"))} == {world.home()}


def test_a_mount_may_say_that_it_does_not_follow() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    world.change_node(home, availability=Availability.PAUSE)
    world.create(database(name="cache", sticky="false"), "s2")
    world.settle()
    assert world.running("s2")[0].node_id != home


def test_a_global_service_has_a_volume_on_each_node() -> None:
    world = VolumeWorld(by_default=True)
    world.create(database(mode=ServiceMode(global_=GlobalMode())))
    world.settle()
    assert len(world.running()) == 3
    assert not world.now.volumes


@pytest.mark.parametrize("source", ["data-{{.Node.Hostname}}", "data-{{.Task.ID}}"])
def test_names_that_differ_between_nodes_or_tasks_are_not_followed(source: str) -> None:
    world = VolumeWorld()
    first = started(world, source)
    world.change_node(first.node_id, state=NodeState.DOWN)
    world.settle()
    assert not world.now.volumes
    assert any(task.node_id != first.node_id for task in world.running())


def test_two_volumes_on_different_nodes_are_said() -> None:
    world = VolumeWorld(2)
    world.create(database("a"))
    world.create(database("b", name="other"), "s2")
    world.settle()
    assert world.home("a") != world.home("b")
    world.create(database("a", "b", name="both"), "s3")
    world.settle()
    assert mentions(reason(world, "s3"), f"a on {world.home('a')}", f"b on {world.home('b')}")


def test_a_home_without_data_binds_nobody() -> None:
    """Its first node refused the image."""
    world = VolumeWorld()
    world.script = lambda task: TaskState.REJECTED if task.node_id == "n1" else runs(task)
    world.create(database())
    world.settle()
    world.wait(60)
    assert (world.home(), world.volume().has_data, len(world.volume().placed_tasks)) == ("n1", False, 1)
    world.change_node("n1", availability=Availability.PAUSE)
    world.wait(300, step=10)
    (task,) = world.running()
    assert world.home() == task.node_id != "n1"


@pytest.mark.parametrize(
    ("state", "had_container", "is_pinned"),
    [(TaskState.REJECTED, False, False), (TaskState.FAILED, True, True), (TaskState.ORPHANED, False, True)],
)
def test_deleted_task_pins_its_volume_only_if_it_may_have_written(state, had_container, is_pinned):
    world = VolumeWorld()
    task, volume = started(world), world.volume()
    ended = replace(task.status, state=state, container=task.status.container if had_container else None)
    world.do(Put(object=replace(task, status=ended), base=task.version))
    world.do(Put(object=replace(volume, has_data=False, placed_tasks=(task.id,)), base=volume.version))
    removal = Remove(kind=Kind.TASK, id=task.id)
    world.do(removal, *forget_unstarted_tasks(world.now, [removal]))
    assert has_fixed_primary(world.now, world.volume()) is is_pinned


# -- volumes that were there before --------------------------------------------------------------------------
def test_the_label_may_come_later_and_the_data_is_found() -> None:
    world = VolumeWorld()
    first = started(world, sticky=UNLABELLED)
    assert not world.now.volumes
    world.update(database(image="b"))
    world.settle()
    (second,) = world.running()
    assert world.written() == {first.node_id: [first.id, second.id]}
    assert world.home() == first.node_id


def test_the_swarm_may_make_all_volumes_sticky() -> None:
    world = VolumeWorld(by_default=True)
    first = started(world, sticky=UNLABELLED)
    world.change_node(first.node_id, state=NodeState.DOWN)
    world.settle()
    assert mentions(reason(world), "down")


def test_copies_that_are_in_use_on_several_nodes_stay_as_they_are() -> None:
    world = VolumeWorld()
    world.create(database(replicas=3, sticky=UNLABELLED))
    world.settle()
    assert len(world.written()) == 3
    world.update(database(replicas=3, image="b"))
    world.wait(30)
    assert len(world.running()) == 3
    assert not world.now.volumes


# -- updates, drains, moves ----------------------------------------------------------------------------------
def test_an_update_stops_the_old_task_first_whatever_its_order() -> None:
    world = VolumeWorld()
    config = UpdateConfig(parallelism=1, order="start-first")
    first = started(world, update_config=config)
    world.script = lambda task: (
        None
        if task.id == first.id
        else TaskState.READY
        if task.desired_state is TaskState.READY
        else TaskState.RUNNING
    )
    world.update(database(image="b", update_config=config))
    world.settle()
    (second,) = world.wanted()
    assert (second.state, second.node_id, second.desired_state) == (
        TaskState.READY,
        first.node_id,
        TaskState.READY,
    )
    world.report(first.id, TaskState.SHUTDOWN)
    world.settle()
    assert [task.id for task in world.running()] == [second.id]


def test_a_drained_home_stops_its_tasks_which_return_with_it() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    world.change_node(home, availability=Availability.DRAIN)
    world.settle()
    assert mentions(reason(world), "data", home, "drained")
    world.change_node(home, availability=Availability.ACTIVE)
    world.settle()
    assert world.running()[0].node_id == home


def test_a_drain_that_stops_nothing_early_leaves_a_task_that_cannot_move() -> None:
    world = VolumeWorld()
    first = started(world)
    world.change_node(first.node_id, availability=Availability.DRAIN, **{DRAIN_ORDER: "start-first"})
    world.wait(30)
    world.change_node(first.node_id, availability=Availability.ACTIVE)
    world.wait(30)
    assert [task.id for task in world.wanted()] == [first.id]


def test_what_a_drain_would_do_is_foretold() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    node = world.now.nodes[home]
    found = {
        order: preview_drain(world.now, node, order=order, moves_volumes=False).tasks[0]
        for order in ("start-first", "stop-first")
    }
    assert {order: one.outcome for order, one in found.items()} == {
        "start-first": TaskOutcome.STAYS,
        "stop-first": TaskOutcome.WAITS,
    }
    GOLDEN.check("start-first during a drain", found["start-first"].reason)
    assert mentions(found["stop-first"].reason, "data", home, "drained")


def test_constraints_that_exclude_the_home_are_said() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    world.update(database(template={"placement": Placement(constraints=(f"node.hostname!={home}",))}))
    world.settle()
    assert mentions(reason(world), "data", home, "scheduling constraints not satisfied on 1 node")


# -- a lost home ---------------------------------------------------------------------------------------------
def test_a_home_that_is_given_up_keeps_a_copy_that_nothing_mounts() -> None:
    world = VolumeWorld()
    first = started(world)
    lost = first.node_id
    world.change_node(lost, state=NodeState.DOWN)
    world.settle()
    world.ask(SetVolumePrimary(request_id="r1", name="data"))
    world.settle()
    second = next(task for task in world.running() if task.id != first.id)
    assert world.home() == second.node_id != lost
    assert [copy.node_id for copy in world.volume().stale_copies] == [lost]
    assert world.volume().stale_copies[0].since > 0
    world.change_node(lost, state=NodeState.READY)
    world.settle()
    world.change_node(second.node_id, state=NodeState.DOWN)
    world.settle()
    world.ask(SetVolumePrimary(request_id="r2", name="data"))
    world.settle()
    third = next(task for task in world.running() if task.node_id != second.node_id)
    assert third.node_id not in (lost, second.node_id)
    assert world.written()[lost] == [first.id]


def test_a_host_that_joins_again_is_still_fenced() -> None:
    world = VolumeWorld(2)
    lost = started(world).node_id
    world.change_node(lost, state=NodeState.DOWN)
    with raises_code(FailedPrecondition, "node_has_volumes", node="n1", volumes=["data"]):
        world.ask(RemoveNode(id=lost))
    world.ask(RemoveNode(id=lost, force=True))
    world.settle()
    assert mentions(reason(world), "data", lost, "removed")
    world.ask(SetVolumePrimary(request_id="r1", name="data"))
    world.change_node("n1" if lost == "n2" else "n2", availability=Availability.PAUSE)
    world.add_node("n9")
    node = world.now.nodes["n9"]
    world.do(
        Put(object=replace(node, description=replace(node.description, hostname=lost)), base=node.version)
    )
    world.settle()
    GOLDEN.check("only a stale copy is available", reason(world))
    world.ask(SetVolumePrimary(request_id="r2", name="data", node_id="n9"))
    world.wait(10)
    assert world.volume().stale_copies == (), "its copy is in use again"
    assert world.running()[0].node_id == "n9"


def test_a_recovered_swarm_does_not_start_a_task_where_its_volume_may_have_been_long_ago() -> None:
    """By its data the task still runs. The node knows better: it had ended, as after a move of the volume."""
    world = VolumeWorld()
    task = started(world)
    cluster = world.now.cluster
    assert cluster is not None
    world.do(
        Put(
            object=replace(cluster, recoveries=(Recovery(at=5, index=1, node_id="n1"),)), base=cluster.version
        )
    )
    world.do(
        TaskChange(
            id=task.id, status=replace(task.status, state=TaskState.FAILED, err=TASK_ENDED_BEFORE_RECOVERY)
        )
    )
    world.wait(60)
    GOLDEN.check("location unknown after a recovery", reason(world))
    [listed] = list_volumes(world.now)
    assert volume_to_json(world.now, listed)["InDoubt"]
    assert mentions(
        str(of_service(world.now, world.now.services["s1"])), "shoal volume set-primary data NODE"
    )
    assert world.written() == {task.node_id: [task.id]}
    other = next(one for one in world.now.nodes if one != task.node_id)
    moved, world_there = world.now, world.home()
    world.ask(SetVolumePrimary(request_id="r1", name="data", node_id=other))
    world.wait(60)
    assert [one.node_id for one in world.running()] == [other]
    world.now = moved
    world.ask(SetVolumePrimary(request_id="r2", name="data", node_id=world_there))
    world.wait(60)
    assert [one.node_id for one in world.running()] == [world_there], "its data is there after all"


def test_a_home_does_not_change_while_its_tasks_run() -> None:
    world = VolumeWorld()
    task = started(world)
    other = next(one for one in world.now.nodes if one != task.node_id)
    for node_id in ("", other):
        with raises_code(FailedPrecondition, "volume_in_use", volume="data", node=task.node_id) as caught:
            world.ask(SetVolumePrimary(request_id="r1", name="data", node_id=node_id))
        assert mentions(str(caught.value), "db.1")
    with raises_code(NotFound, "not_found", kind="volume", name="other"):
        world.ask(SetVolumePrimary(request_id="r1", name="other"))


def test_what_other_nodes_had_when_a_user_named_the_home_does_not_count() -> None:
    world = VolumeWorld()
    task = started(world)
    world.wait(60)
    other = next(node for node in world.now.nodes.values() if node.id != task.node_id)
    before = get_stale_cutoff(world.now, world.now.volumes["data"], other)
    world.ask(SetVolumePrimary(request_id="r1", name="data", node_id=task.node_id))
    assert get_stale_cutoff(world.now, world.now.volumes["data"], other) > before
    assert world.home() == task.node_id


def test_a_volume_that_is_removed_by_hand_may_begin_anywhere() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    world.remove()
    world.settle()
    world.ask(RemoveVolumeCopy(request_id="r1", name="data", node_id="n9"))
    assert world.home() == home
    world.ask(RemoveVolumeCopy(request_id="r2", name="data", node_id=home))
    assert not world.now.volumes


# -- warnings to users ---------------------------------------------------------------------------------------
def warnings(world: VolumeWorld, spec: ServiceSpec) -> tuple[str, ...]:
    return admit(world.now, CreateService(id="new", spec=spec)).warnings


def test_what_users_may_not_expect_is_said_at_once() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    assert warnings(world, database("other", name="a")) == ()
    (shared,) = warnings(world, database("other", name="a", replicas=2))
    GOLDEN.check("warning: concurrent writers", shared)
    assert warnings(world, database("other-{{.Task.Slot}}", name="a", replicas=2)) == ()
    (order,) = warnings(world, database("other", name="a", update_config=UpdateConfig(order="start-first")))
    GOLDEN.check("warning: start-first has no effect", order)
    start_first = UpdateConfig(order="start-first")
    (order,) = warnings(world, database("loose", name="a", sticky="", update_config=start_first))
    GOLDEN.check("warning: start-first with a volume that is not sticky", order)
    assert warnings(world, database("cache", name="a", sticky="false", update_config=start_first)) == ()
    (each,) = warnings(world, database("other", name="a", mode=ServiceMode(global_=GlobalMode())))
    GOLDEN.check("warning: global service", each)
    of_project = database(
        "other", name="a", mode=ServiceMode(global_=GlobalMode()), labels={STACK_LABEL: "p"}
    )
    assert warnings(world, of_project) == ()
    *_, nameless = warnings(world, database("", name="a"))
    GOLDEN.check("warning: anonymous volume", nameless)
    elsewhere = {"placement": Placement(constraints=(f"node.hostname!={home}",))}
    second_writer, excluded = warnings(world, database(name="a", template=elsewhere))
    GOLDEN.check("warning: writer in another service", second_writer)
    GOLDEN.check("warning: constraints exclude the primary node", excluded)
    with raises_code(FailedPrecondition, "volume_node_excluded", service="db") as caught:
        world.ask(UpdateService(request_id="r", id="s1", version=99, spec=database(template=elsewhere)))
    assert mentions(str(caught.value), home)
    with raises_code(InvalidArgument, "invalid_value", field="io.shoal.sticky", value="yes"):
        warnings(world, database(name="a", sticky="yes"))


def test_a_trial_beside_the_old_tasks_is_refused() -> None:
    world = VolumeWorld()
    started(world)
    command = UpdateService(
        request_id="r",
        id="s1",
        version=99,
        spec=database(image="b"),
        extensions=Extensions(update_canary="1"),
    )
    with raises_code(FailedPrecondition, "canary_shares_volume", service="db", volume="data"):
        world.ask(command)
    with raises_code(FailedPrecondition, "pinned_to_volume", service="db"):
        world.ask(RebalanceService(request_id="r", id="s1"))


def test_service_created_with_canaries_is_updated_without_them_and_warns():
    world, extensions = VolumeWorld(), Extensions(update_canary="1")
    for command in (
        CreateService(id="s1", spec=database(), extensions=extensions),
        UpdateService(request_id="r", id="s1", version=99, spec=database(image="b"), extensions=extensions),
    ):
        admission = admit(world.now, command)
        assert mentions(" ".join(admission.warnings), "update-canary", "data")
        world.do(*admission.changes)
        world.settle()
    assert world.now.services["s1"].canaries is None
    assert [world.image(task) for task in world.running()] == ["b"]


def test_a_host_that_left_and_joined_again_goes_on_with_its_data_by_its_name() -> None:
    world = VolumeWorld()
    node_id = started(world).node_id
    home = world.now.nodes[node_id]

    def way() -> str:
        (waiting, *_) = of_service(world.now, world.now.services["s1"]).tasks
        return waiting.reasons[1]

    left = NodeStatus(state=NodeState.DOWN, message=NODE_LEFT_MESSAGE)
    description = replace(home.description, hostname="db1")
    world.do(Put(object=replace(home, status=left, description=description), base=home.version))
    world.do(Put(object=replace(world.volume(), hostname="db1"), base=world.volume().version))
    world.settle()
    assert mentions(reason(world), "data", "db1", "left")
    assert mentions(way(), "shoal volume set-primary data NODE")
    world.do(Put(object=replace(home, id="n9", version=0, description=description)))
    world.settle()
    assert mentions(way(), "shoal volume set-primary data db1")
    assert status(world.now, at=0).nodes == 3, "it counts once"
    world.ask(SetVolumePrimary(request_id="r1", name="data", node_id="n9"))
    world.settle()
    (task,) = world.running()
    assert (task.node_id, world.volume().stale_copies) == ("n9", ()), "it has no old copy"


def test_several_services_that_wait_for_a_lost_volume_are_not_told_to_add_a_node() -> None:
    world = VolumeWorld()
    lost = started(world).node_id
    world.create(replace(database(), name="reports"), "s2")
    world.settle()
    world.change_node(lost, state=NodeState.DOWN)
    world.settle()
    _, waiting = status(world.now, at=0).problems
    assert (len(waiting.ids), waiting.code) == (2, "task_pending")
    GOLDEN.check("pending tasks: remediation", waiting.remediation.text)


def test_whoever_waits_for_a_lost_home_is_told_the_ways_to_go_on() -> None:
    world = VolumeWorld()
    lost = started(world).node_id
    world.change_node(lost, state=NodeState.DOWN)
    world.settle()
    told = status(world.now, at=0).problems
    assert [one.code for one in told] == ["node_down", "task_pending"]
    assert mentions(told[0].title, lost)
    assert mentions(told[1].title, "db.1")
    GOLDEN.check("primary node down: remediations", [one.remediation.text for one in told])
    (waiting, _) = of_service(world.now, world.now.services["s1"]).tasks
    GOLDEN.check("primary node down: options", waiting.reasons[1:])
    assert [node.hostname for node in waiting.nodes] == [lost]
    world.ask(SetVolumePrimary(request_id="r1", name="data"))
    world.settle()
    world.change_node(lost, state=NodeState.READY)
    world.settle()
    (copy,) = status(world.now, at=0).problems
    assert copy.code == "volume_stale_copy"
    assert mentions(copy.title, lost, "data")
    assert copy.remediation is not None
    assert copy.remediation.command == f"shoal volume rm --node {lost} data"
    assert not world.now.tasks_on(lost), "their containers would keep the volume from being removed"
    world.ask(RemoveVolumeCopy(request_id="r2", name="data", node_id=lost))
    assert status(world.now, at=0).problems == ()


def test_all_volumes_of_tasks_are_listed_with_why_they_are_not_followed() -> None:
    world = VolumeWorld()
    home = started(world).node_id
    world.create(database("plain", name="web", sticky=UNLABELLED), "s2")
    world.create(
        database(
            "each-{{.Node.Hostname}}", name="agent", sticky=UNLABELLED, mode=ServiceMode(global_=GlobalMode())
        ),
        "s3",
    )
    nfs = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs", "o": "addr=nas"}))
    mount = Mount(type="volume", source="share", target="/s", volume_options=nfs)
    world.create(
        ServiceSpec(
            name="files", task_template=TaskSpec(container_spec=ContainerSpec(image="a", mounts=(mount,)))
        ),
        "s4",
    )
    world.settle()
    found = sorted(f"{one.name}: tasks={len(one.tasks)} note={one.note!r}" for one in list_volumes(world.now))
    GOLDEN.check("volume notes", found)
    row = next(volume_to_json(world.now, one) for one in list_volumes(world.now) if one.name == "data")
    assert row["Home"] == {"NodeID": home, "Node": home, "State": "ready"}
    assert [task["Name"] for task in row["Tasks"]] == ["db.1"]


def test_the_volumes_of_a_job_stay_together() -> None:
    world = VolumeWorld()
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    world.create(database("data", "wal", mode=mode), job_status=JobStatus())
    world.settle()
    assert VolumeUsers(world.now).find_colocated("data") == ("data", "wal")


@pytest.mark.parametrize(("slot", "waits"), [(1, True), (2, False)])
def test_drain_waits_for_a_sidecars_volume_only_in_the_slots_that_have_the_sidecar(slot, waits):
    world = VolumeWorld()
    world.create(web(replicas=2))
    world.settle()
    world.create(database("data{{.Task.Slot}}"), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    [task] = [task for task in world.running() if task.slot == slot]
    world.change_node(task.node_id, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.wait(2)
    assert world.now.tasks[task.id].is_desired == waits


@pytest.mark.parametrize("sidecar", [web(), database("logs", name="agent")], ids=["stateless", "volume"])
def test_sidecar_is_restarted_while_its_main_task_waits_for_a_volume_move(sidecar):
    world = VolumeWorld()
    main = started(world)
    world.create(sidecar, "s2", extensions=Extensions(companion_of="db"))
    world.settle()
    world.change_node(main.node_id, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.settle()
    world.report(world.running("s2")[0].id, TaskState.FAILED)
    world.wait(20)
    assert [task.main_task_id for task in world.running("s2")] == [main.id]


@pytest.mark.parametrize(("source", "nodes"), [("data", 1), ("data{{.Task.Slot}}", 3)])
def test_main_tasks_are_placed_together_if_their_sidecars_share_a_new_volume(source, nodes):
    world = VolumeWorld()
    world.create(web(replicas=3))
    world.create(database(source, replicas=3), "s2", extensions=Extensions(companion_of="web"))
    world.settle()
    assert len(world.running("s2")) == 3
    assert len({task.node_id for task in world.running()}) == nodes


def test_replica_without_the_sidecar_is_not_tied_to_the_sidecars_volume():
    world = VolumeWorld()
    world.create(database("data{{.Task.Slot}}", replicas=2))
    world.settle()
    world.create(database("logs", name="agent"), "s2", extensions=Extensions(companion_of="db"))
    world.settle()
    nodes = {task.slot: task.node_id for task in world.running()}
    world.update(database("data{{.Task.Slot}}", replicas=2, image="b"))
    world.wait(20)
    assert {task.slot: task.node_id for task in world.running() if world.image(task) == "b"} == nodes
    assert VolumeUsers(world.now).find_colocated("logs") == ("data1", "logs")
