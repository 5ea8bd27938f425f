"""Tasks stay with files and folders of a host as with volumes, and nothing of a host is deleted by itself."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.listing import list_volumes
from manager.data.nested_paths import merge_nested_paths
from manager.data.volumes import VolumeUsers, get_pinned_volumes, has_fixed_primary
from manager.dispatcher.assign import allow_mountpoint_creation
from manager.volumes.monitor import plan_missing_updates
from manager.volumes.moves import drains, plan
from manager.volumes.moves.plan import require_move
from shoal_common.api.changes import Put
from shoal_common.api.commands import MoveVolume, RemoveVolumeCopy, SetVolumePrimary, UpdateService
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.objects import Volume
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, BindOptions, ContainerSpec, Mount, Placement, ServiceSpec
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.sticky_paths import sticky_path_error
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import DRAIN_VOLUMES
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import web
from tests.unit.manager.volumes.moves.test_plan import Moving
from tests.unit.manager.volumes.volume_world import UNLABELLED, VolumeWorld, database

GOLDEN = GoldenTable("sticky_volume_messages")
DATA = "/srv/data"
STAYS = Extensions(sticky_paths=(DATA,))


def app(path: str = DATA, *, name: str = "app", read_only: bool = False) -> ServiceSpec:
    """A service that mounts a path of its host."""
    mount = Mount(type="bind", source=path, target="/data", read_only=read_only)
    spec = web(name=name)
    container = ContainerSpec(image="a", mounts=(mount,))
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def moved() -> Moving:
    """A world where the data has moved."""
    world = Moving(app(), extensions=STAYS)
    world.move(DATA)
    world.fence()
    world.stop()
    world.settle()
    world.do(*plan.plan_switch(world.now, world.volumes, at=5))
    world.settle()
    return world


def test_a_later_service_finds_the_data_where_the_first_one_left_it() -> None:
    world = Moving(app(), extensions=STAYS)
    home = world.now.volumes[DATA].primary_node
    world.remove()
    world.settle()
    world.create(app(f"{DATA}/part"), "s2", extensions=STAYS)
    world.settle()
    assert [task.node_id for task in world.running("s2")] == [home]
    assert [(listed.name, len(listed.tasks)) for listed in list_volumes(world.now)] == [(DATA, 1)]

    world.change_node(home, state=NodeState.DOWN)
    world.wait(60)
    reasons = {task.status.err for task in world.wanted("s2")}
    assert any(mentions(reason, DATA, home, "down") for reason in reasons)


def test_without_its_data_a_task_gets_a_new_folder_on_another_node() -> None:
    world = Moving(app(), extensions=STAYS)
    spec = world.now.template_of(world.running()[0]).spec
    assert allow_mountpoint_creation(world.now, spec, [DATA]) is spec, (
        "a missing folder has its data elsewhere"
    )
    world.change_node(world.home, state=NodeState.DOWN)
    world.wait(60)
    world.do(*admit(world.now, SetVolumePrimary(request_id="r1", name=DATA)).changes)
    container = allow_mountpoint_creation(world.now, spec, [DATA]).container_spec
    assert container is not None
    assert [mount.bind_options for mount in container.mounts] == [BindOptions(create_mountpoint=True)]
    world.wait(60)
    assert [task.node_id != world.home for task in world.running()] == [True]


@pytest.mark.parametrize("is_mounted", [False, True])
def test_missing_path_has_a_remedy_that_works(is_mounted: bool) -> None:
    world = Moving(app(), extensions=STAYS)
    spec = world.now.template_of(world.running()[0]).spec
    if not is_mounted:
        world.remove()
        world.settle()
    world.do(*plan_missing_updates(world.now, world.home, [DATA], [DATA], at=9))
    (problem,) = status(world.now, at=9).problems
    assert problem.remediation.command == ("" if is_mounted else f"shoal volume forget {DATA}")
    assert ("blocked" in problem.context) is is_mounted
    if is_mounted:
        world.change_node(world.home, state=NodeState.DOWN)
    world.do(*admit(world.now, SetVolumePrimary(request_id="r1", name=DATA)).changes)
    if is_mounted:
        assert allow_mountpoint_creation(world.now, spec, [DATA]) != spec
    else:
        assert not status(world.now, at=9).problems


def test_services_without_the_option_use_what_each_node_has() -> None:
    world = Moving(app(), extensions=STAYS)
    home = world.now.volumes[DATA].primary_node
    world.create(app(name="agent"), "s2", extensions=Extensions())
    world.settle()
    assert world.running("s2")[0].node_id != home


def test_tasks_from_before_the_option_follow_the_path_without_a_restart() -> None:
    world = Moving(app())
    (task,) = world.running()
    world.update(app(), extensions=STAYS)
    world.settle()
    assert world.running() == [task]
    world.do(*admit(world.now, SetVolumePrimary(request_id="r1", name=DATA, node_id=task.node_id)).changes)
    world.move(DATA, target="n3" if task.node_id != "n3" else "n1")
    assert plan.find_mounting_tasks(world.now, world.volumes)


def test_the_old_folder_stays_until_a_person_removes_it() -> None:
    world = moved()
    assert [task.node_id for task in world.running()] == [world.target]
    (copy,) = world.now.volumes[DATA].stale_copies
    assert (copy.node_id, copy.until) == (world.home, 0)
    assert not [*plan.find_expired_copies(world.now, plan.UNLIMITED)]
    problems = status(world.now, at=9).problems
    assert any(one.code == "volume_stale_copy" and mentions(one.title, world.home, DATA) for one in problems)

    with raises_code(FailedPrecondition, "volume_in_use", volume="/srv/data", node="n2"):
        admit(world.now, RemoveVolumeCopy(request_id="r1", name=DATA, node_id=world.target))
    world.do(*admit(world.now, RemoveVolumeCopy(request_id="r2", name=DATA, node_id=world.home)).changes)
    assert [node_id for _, node_id in plan.find_expired_copies(world.now, 10)] == [world.home]


def test_data_goes_back_over_the_old_folder_if_nobody_has_changed_it() -> None:
    world = moved()
    world.move(DATA, target=world.home)
    (volume,) = world.volumes
    assert plan.get_stale_since(volume, world.home) == 5 + 10 * SECOND
    at_home, there = VolumeInfo(size=100), VolumeInfo(free=1000)
    assert plan.plan_prepare(world.now, [(volume, at_home, there)], at=9)
    with raises_code(FailedPrecondition, "node_not_eligible", node="n1") as caught:
        plan.plan_prepare(world.now, [(volume, at_home, replace(there, changed_file=f"{DATA}/x"))], at=9)
    GOLDEN.check("host path changed after a move", str(caught.value))


def test_a_move_does_not_overwrite_other_files() -> None:
    world = Moving(app(), extensions=STAYS)
    world.move(DATA)
    at_home, there = VolumeInfo(size=100), VolumeInfo(free=1000)
    with raises_code(FailedPrecondition, "node_not_eligible", node="n2") as caught:
        plan.plan_prepare(world.now, [(one, at_home, there) for one in world.volumes], at=1)
    GOLDEN.check("host path has other files", str(caught.value))


def test_a_folder_does_not_move_away_from_others_that_write_to_it() -> None:
    world = Moving(app(), extensions=STAYS)
    home = world.home
    reader, writer = app(name="reader", read_only=True), app("/srv/data/part", name="writer")
    for number, spec in enumerate((reader, writer)):
        placement = replace(web().task_template.placement or Placement(), constraints=(f"node.id=={home}",))
        template = replace(spec.task_template, placement=placement)
        world.create(replace(spec, task_template=template), f"s{number + 2}")
    world.settle()
    with raises_code(FailedPrecondition, "volume_in_use", volume="/srv/data", users=["writer"]):
        world.move(DATA)


def test_folders_inside_of_one_another_do_not_move_apart() -> None:
    world = Moving(app(), extensions=STAYS)
    inner = Volume(id=f"{DATA}/part", primary_node=world.home, has_data=True)
    world.do(Put(object=inner))
    with raises_code(
        FailedPrecondition, "nested_volume", volume="/srv/data", other="/srv/data/part"
    ) as caught:
        world.move(DATA)
    assert mentions(str(caught.value), f"volume forget {inner.id}")
    world.do(*admit(world.now, SetVolumePrimary(request_id="r1", name=inner.id)).changes)
    world.move(DATA)
    assert require_move(world.now.volumes[DATA]).target == world.target


@pytest.mark.parametrize(
    "path",
    ["/", "/srv", "/home", "/usr/share/x", "/var/lib/docker/volumes", "/srv/../etc", "srv/a", "//srv/a"],
)
def test_folders_of_the_system_have_no_home(path: str) -> None:
    assert sticky_path_error(path)
    with pytest.raises((InvalidArgument, NotFound)):
        admit(Moving().now, SetVolumePrimary(request_id="r1", name=path, node_id="n1"))
    assert not sticky_path_error("/etc/traefik/acme.json")


def test_a_drained_node_gives_away_the_folders_of_companions() -> None:
    world = Moving(app("/srv/vpn", name="vpn"), extensions=Extensions(sticky_paths=("/srv/vpn",)))
    world.create(app(), "s2", extensions=Extensions(sticky_paths=(DATA,), companion_of="vpn"))
    world.settle()
    for task in world.running("s2"):
        world.report(task.id, TaskState.RUNNING, container=ContainerStatus(container_id="c"))
    world.change_node(world.home, availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.do(*drains.plan_evacuation(world.now, DATA, "m1", avoid={}, at=1))
    assert {volume.id: require_move(volume).id for volume in world.volumes} == {DATA: "m1", "/srv/vpn": "m1"}


def test_a_path_is_merged_into_a_directory_that_its_service_stays_with_later() -> None:
    inner = f"{DATA}/db"
    world = Moving(app(inner), extensions=Extensions(sticky_paths=(inner,)))
    world.do(*admit(world.now, SetVolumePrimary(request_id="r1", name=DATA, node_id=world.home)).changes)
    assert merge_nested_paths(world.now) == []

    world.update(app(inner), extensions=STAYS)
    world.do(*merge_nested_paths(world.now))
    assert [*world.now.volumes] == [DATA]
    target = next(node for node in world.now.nodes if node != world.home)
    assert admit(world.now, MoveVolume(request_id="r2", name=DATA, target=target)).changes
    with raises_code(NotFound, "nested_volume", volume="/srv/data/db", other="/srv/data"):
        admit(world.now, MoveVolume(request_id="r3", name=inner, target=target))


@pytest.mark.parametrize("keeps_mount", [False, True])
def test_old_task_stays_pinned_to_a_path_that_was_removed_together_with_its_mount(keeps_mount):
    world = Moving(app(), extensions=STAYS)
    [task] = world.running()
    world.update(app() if keeps_mount else web(name="app"), extensions=Extensions())
    assert get_pinned_volumes(world.now, task) == (() if keeps_mount else (DATA,))


def scaled(spec: ServiceSpec, replicas: int) -> ServiceSpec:
    return replace(spec, mode=web(replicas=replicas).mode)


@pytest.mark.parametrize(
    "before",
    [web(name="app"), app("/srv/other"), app("/srv/database"), app("/", read_only=True)],
    ids=["no mount", "another path", "similar name", "read-only parent"],
)
def test_tasks_that_never_mounted_a_path_do_not_show_where_its_data_is(before):
    world = VolumeWorld()
    world.create(scaled(before, 3))
    world.settle()
    assert len({task.node_id for task in world.running()}) == 3
    world.update(scaled(app(), 3), extensions=STAYS)
    assert not VolumeUsers(world.now).find_data_nodes(DATA)
    world.wait(60)
    assert [task.node_id for task in world.running()] == [world.home(DATA)] * 3


def request_update(world, spec, extensions=STAYS):
    service = world.now.services["s1"]
    world.ask(
        UpdateService(request_id="u", id="s1", version=service.version, spec=spec, extensions=extensions)
    )


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_path_that_replicas_use_on_several_nodes_becomes_sticky_only_on_a_chosen_node(replicas):
    world = VolumeWorld()
    world.create(scaled(app(), 2))
    world.settle()
    spec, chosen = scaled(app(), replicas), world.running()[1].node_id
    with raises_code(FailedPrecondition, "volume_on_multiple_nodes", volume=DATA) as caught:
        request_update(world, spec)
    assert mentions(str(caught.value), f"volume set-primary {DATA}", "n1", "n2")

    world.ask(SetVolumePrimary(request_id="r1", name=DATA, node_id=chosen))
    with raises_code(FailedPrecondition, "volume_on_multiple_nodes", volume=DATA) as caught:
        request_update(world, spec)
    assert mentions(str(caught.value), "--force")
    request_update(world, replace(spec, task_template=replace(spec.task_template, force_update=1)))
    world.wait(60)
    assert [task.node_id for task in world.running()] == [chosen] * replicas


def test_a_path_that_is_used_on_one_node_becomes_sticky_without_a_restart():
    world = VolumeWorld()
    world.create(app())
    world.settle()
    (task,) = world.running()
    request_update(world, app())
    world.settle()
    assert (world.running(), world.home(DATA)) == ([task], task.node_id)


def test_a_named_volume_that_is_used_on_several_nodes_cannot_become_sticky_even_if_it_is_empty():
    world = VolumeWorld()
    world.create(database(sticky=UNLABELLED, replicas=2))
    world.settle()
    with raises_code(FailedPrecondition, "volume_on_multiple_nodes", volume="data"):
        request_update(world, database(replicas=2), Extensions())


def test_a_path_is_not_tied_to_a_node_that_rejects_the_tasks_before_they_mount_it():
    world = VolumeWorld()
    world.script = lambda _: None
    world.create(app())
    world.settle()
    world.update(scaled(app(), 2), extensions=STAYS)
    world.settle()
    assert [task.node_id for task in world.wanted()] == [world.home(DATA)] * 2
    for task in world.wanted():
        world.report(task.id, TaskState.REJECTED)
    assert not has_fixed_primary(world.now, world.volume(DATA))
