"""A database with one replica starts neither on an empty volume nor beside its predecessor, without a label."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.automatic_pins import find_unpinned_copies, plan_pins
from manager.data.fencing import FENCE_MARGIN
from manager.data.replicas import keeps_anonymous_volumes
from manager.dispatcher.nodes import plan_orphaned_tasks
from manager.store.store import Store
from manager.store.templates import build_task_template
from manager.volumes.shared_storage import SharedStorageController, plan_release
from shoal.cli.commands.status import format_status
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.commands import CreateService, RemoveNode, SetVolumePrimary
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Volume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    DriverConfig,
    Mount,
    Placement,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL, VolumeOwner
from testkit.assertions import mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from tests.remedies.admission import of_service, status
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.volumes.volume_world import VolumeWorld

TARGET = "/var/lib/postgresql/data"


def volume(driver="", labels=None, **options):
    config = DriverConfig(name=driver, options=options) if driver else None
    volume_options = VolumeOptions(driver_config=config, labels=labels or {})
    return Mount(type="volume", source="data", target=TARGET, volume_options=volume_options)


def bind(path):
    return Mount(type="bind", source=path, target=TARGET)


LOCAL = {
    "named": volume(),
    "templated": replace(volume(), source="{{.Service.Name}}-data"),
    "host path": bind("/srv/db/"),
    "bound": volume("local", type="none", o="bind", device="/srv/db"),
}
SHARED = {
    "nfs": volume("local", type="nfs", o="addr=nas", device=":/db"),
    "plugin": volume("disk"),
    "host path": bind("/nfs/db"),
    "bound": volume("local", type="none", o="bind", device="/nfs/db"),
}
each_local = pytest.mark.parametrize("mount", LOCAL.values(), ids=LOCAL)
each_shared = pytest.mark.parametrize("mount", SHARED.values(), ids=SHARED)


def postgres(*mounts, image="postgres:15", name="db", command=(), **fields):
    spec = web(name=name, **fields)
    container = ContainerSpec(image=image, mounts=mounts, command=command)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


class DatabaseWorld(VolumeWorld):
    """Paths below /nfs are shared. Every start is checked against the tasks that may still be running."""

    allows_overlap = False

    def keep(self):
        unclaimed = [*find_unpinned_copies(self.now, self.now.services)]
        local = [(claim.node_id, claim.name) for _, claim in unclaimed if not claim.name.startswith("/nfs")]
        if changes := plan_pins(self.now, unclaimed, local):
            self.do(*changes)
        return super().keep() or bool(changes)

    def start(self, task):
        assert self.allows_overlap or not self.alive()

    def alive(self):
        return [task for task in self.now.tasks.values() if task.state is TaskState.RUNNING]

    def deploy(self, spec, service_id="s1", **fields):
        self.create(spec, service_id, **fields)
        self.wait(2)
        return self.running(service_id)[0]

    def lose(self, task):
        self.change_node(task.node_id, state=NodeState.DOWN)
        self.wait(10)


@pytest.fixture
def world():
    return DatabaseWorld()


def nodes_of(tasks):
    return [task.node_id for task in tasks]


# -- local storage -------------------------------------------------------------------------------------------
@each_local
def test_local_data_keeps_the_database_through_a_loss_a_drain_and_a_removal(world, mount):
    first = world.deploy(postgres(mount))
    world.lose(first)
    assert world.alive() == [first]
    assert "volume forget" in repr(of_service(world.now, world.now.services["s1"]))
    world.change_node(first.node_id, state=NodeState.READY, availability=Availability.DRAIN)
    world.wait(10)
    assert world.alive() == []

    world.remove()
    world.create(postgres(mount), "s2")
    world.wait(10)
    assert world.alive() == []
    world.change_node(first.node_id, availability=Availability.ACTIVE)
    world.wait(10)
    assert nodes_of(world.alive()) == [first.node_id]


@pytest.mark.parametrize(
    ("image", "target"),
    [("qdrant/qdrant:v1", "/qdrant/storage"), ("quay.io/sclorg/postgresql-15-c9s", "/var/lib/pgsql/data")],
)
def test_the_data_directory_of_another_image_keeps_the_database(world, image, target):
    first = world.deploy(postgres(replace(volume(), target=target), image=image))
    world.lose(first)
    assert world.alive() == [first]


@each_local
def test_updates_before_the_first_start_stay_on_one_node(world, mount):
    world.script = lambda task: TaskState.PREPARING
    world.create(postgres(mount))
    world.settle()
    update(world, mount)
    world.settle()
    assert len(world.tasks()) == 2
    assert len({*nodes_of(world.tasks())}) == 1


@each_local
def test_forgetting_the_data_ends_the_wait(world, mount):
    first = world.deploy(postgres(mount))
    world.lose(first)
    world.allows_overlap = True
    (name,) = world.now.volumes
    world.ask(SetVolumePrimary(request_id="r", name=name, node_id=""))
    world.wait(10)
    assert nodes_of(world.running()) == [world.home(name)] != [first.node_id]


@each_local
def test_further_replicas_get_their_own_copies_and_the_first_outlasts_them(world, mount):
    world.allows_overlap = True
    first = world.deploy(postgres(mount))
    world.scale(3)
    world.wait(10)
    assert len({*nodes_of(world.running())}) == 3
    world.scale(1)
    world.wait(10)
    assert world.running() == [first]
    for replicas in (0, 1):
        world.scale(replicas)
        world.wait(10)
    assert nodes_of(world.running()) == [first.node_id]


@pytest.mark.parametrize("is_constrained", [True, False])
@pytest.mark.parametrize("mount", [volume(), bind("/srv/db")], ids=["named", "host path"])
def test_servers_that_use_one_name_on_several_nodes_stay_apart(world, mount, is_constrained):
    world.allows_overlap = True

    def member(number, image):
        placement = Placement(constraints=(f"node.id==n{number}",) if is_constrained else ())
        return postgres(mount, name=f"db{number}", image=image, placement=placement)

    nodes = [world.deploy(member(number, "postgres:15"), f"s{number}").node_id for number in (1, 2, 3)]
    assert sorted(nodes) == ["n1", "n2", "n3"]
    world.remove("s1")
    for number in (2, 3):
        world.update(member(number, "postgres:15.1"), f"s{number}")
    world.wait(10)
    assert nodes_of([*world.running("s2"), *world.running("s3")]) == nodes[1:]

    world.change_node(nodes[1], availability=Availability.DRAIN)
    world.wait(10)
    assert world.running("s2") == []
    assert "--label-add io.shoal.sticky=false db2" in repr(of_service(world.now, world.now.services["s2"]))
    exempt = postgres(mount, name="db2", image="postgres:15.1", labels={STICKY_LABEL: "false"})
    world.update(exempt, "s2")
    world.wait(10)
    assert len(world.running("s2")) == 1


def test_a_renamed_database_and_a_backup_tool_find_the_data(world):
    first = world.deploy(postgres(volume()))
    world.allows_overlap = True
    tool = postgres(volume(), name="backup", command=("tar", "c", TARGET))
    assert world.deploy(tool, "s2").node_id == first.node_id
    world.remove()
    assert world.deploy(postgres(volume(), name="main"), "s3").node_id == first.node_id
    assert world.deploy(postgres(volume()), "s4").node_id != first.node_id


@pytest.mark.parametrize(
    "spec",
    [
        postgres(volume(labels={STICKY_LABEL: "false"})),
        postgres(volume("disk", labels={STICKY_LABEL: "false"})),
        postgres(bind("/srv/db"), labels={STICKY_LABEL: "false"}),
        postgres(replace(volume("disk"), read_only=True)),
        postgres(replace(volume("disk"), target="/uploads"), image="shop"),
        postgres(volume("disk"), command=("pg_dump",)),
    ],
    ids=["label", "remote label", "service label", "reader", "application", "tool"],
)
def test_other_services_still_fail_over(world, spec):
    world.allows_overlap = True
    first = world.deploy(spec)
    world.lose(first)
    assert nodes_of(world.running()) not in ([], [first.node_id])


@pytest.mark.parametrize(
    ("spec", "is_kept"),
    [
        (postgres(), True),
        (postgres(replace(bind("/srv/db"), target="/data/db"), image="mongo"), False),
        (postgres(replace(bind("/srv/db"), target="/data"), image="mongo"), True),
        (postgres(replace(volume(), target="/var/lib/mariadb"), image="mariadb"), True),
        (postgres(replace(volume(), target="/bitnami/mariadb"), image="mariadb"), True),
        (postgres(replace(volume(), target="/bitnami/mariadb"), image="bitnami/mariadb"), False),
        (postgres(replace(volume(), target="/var/lib/redis"), image="redis"), True),
        (postgres(replace(volume(), target="/pg"), command=("postgres", "-D", "/pg/16")), False),
        (postgres(replace(bind("/srv/init"), target="/docker-entrypoint-initdb.d"), image="mysql:8"), True),
        (postgres(replace(volume(), source="")), True),
        (postgres(replace(volume(), target="/var/lib/postgresql")), True),
        (postgres(image="redis", command=("redis-server", "--appendonly", "yes")), True),
        (postgres(image="redis"), False),
        (postgres(volume("disk")), False),
        (postgres(Mount(type="tmpfs", target=TARGET)), False),
        (postgres(labels={STICKY_LABEL: "false"}), False),
        (postgres(command=("psql",)), False),
    ],
)
def test_a_database_keeps_its_image_volume_if_its_data_is_there(world, spec, is_kept):
    world.create(spec)
    assert keeps_anonymous_volumes(world.now, build_task_template(spec), "s1") == is_kept


def test_a_removed_database_with_an_image_volume_can_be_created_again(world):
    owner = VolumeOwner(project="", service_name="db", slot=1, target=TARGET)
    world.do(Put(object=Volume(id="db.1_data", primary_node="n2", has_data=True, legacy_owner=owner)))
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        admit(world.now, CreateService(id="s1", spec=postgres(image="nginx")))
    admit(world.now, CreateService(id="s1", spec=postgres()))
    assert world.deploy(postgres()).node_id == "n2"


# -- shared storage ------------------------------------------------------------------------------------------
@each_shared
def test_a_database_on_shared_storage_moves_in_a_drain_but_waits_for_a_lost_node(world, mount):
    start_first = UpdateConfig(parallelism=1, order="start-first")
    first = world.deploy(postgres(mount, update_config=start_first))
    world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert nodes_of(world.alive()) not in ([], [first.node_id])
    world.update(postgres(mount, image="postgres:15.1", update_config=start_first))
    world.wait(10)
    assert world.images() == ["postgres:15.1"]

    (second,) = world.running()
    world.lose(second)
    assert plan_orphaned_tasks(world.now, [second.node_id], limit=10) == []
    world.change_node(second.node_id, state=NodeState.READY)
    world.wait(10)
    assert world.wanted() == [second]


def update(world, mount):
    world.update(postgres(mount, image="postgres:15.1"))


def restart(world, _mount):
    for replicas in (0, 1):
        world.scale(replicas)
        world.wait(2)


def rename(world, mount):
    world.remove()
    world.create(postgres(mount, name="main"), "s2")


@each_shared
@pytest.mark.parametrize("change", [lambda *_: None, update, restart, rename])
@pytest.mark.parametrize("returns", [True, False], ids=["returned", "removed"])
def test_no_change_starts_a_second_writer_before_the_wait_ends(world, mount, change, returns):
    first = world.deploy(postgres(mount))
    world.lose(first)
    change(world, mount)
    world.wait(10)
    assert [task.id for task in world.alive()] == [first.id]
    (problem,) = (
        problem
        for problem in status(world.now, at=world.at.wall).problems
        if problem.code == "task_node_down"
    )
    assert problem.remediation.command == f"shoal node rm --force {first.node_id}"
    (service,) = world.now.services.values()
    assert any(problem.remediation.command in reason for reason in of_service(world.now, service).reasons)

    if returns:
        world.change_node(first.node_id, state=NodeState.READY)
    else:
        world.ask(RemoveNode(id=first.node_id, force=True))
    world.wait(10)
    assert len(world.running(service.id)) == 1


def test_a_task_that_was_only_prepared_on_a_lost_node_holds_nothing(world):
    first = world.deploy(postgres(volume("disk")))
    world.script = lambda task: TaskState.FAILED if task.id == first.id else runs(task)
    world.settle()
    (prepared,) = world.wanted()
    assert prepared.state is TaskState.READY
    world.lose(prepared)
    assert len(world.alive()) == 1


@each_shared
@pytest.mark.parametrize("image", ["postgres:15", "shop"])
def test_a_writer_with_a_lease_is_replaced_after_its_deadline_and_not_before(world, mount, image):
    spec = postgres(mount if image != "shop" else replace(mount, target="/files"), image=image)
    first = world.deploy(spec, extensions=Extensions(on_disconnect="stop"))
    world.do(TaskChange(id=first.id, status=replace(first.status, fence_timeout=50 * SECOND)))
    world.lose(first)
    deadline = 50 * SECOND + FENCE_MARGIN
    assert plan_release(world.now, first.node_id, outage_duration=deadline - 1) == ()
    assert [task.id for task in world.wanted()] == [first.id]
    world.do(*plan_release(world.now, first.node_id, outage_duration=deadline))
    world.settle()
    assert nodes_of(world.alive()) not in ([], [first.node_id])


def test_no_deadline_releases_a_database_without_a_lease(world):
    first = world.deploy(postgres(volume("disk")))
    world.lose(first)
    assert plan_release(world.now, first.node_id, outage_duration=10**6 * SECOND) == ()


# -- the controller ------------------------------------------------------------------------------------------
class Hosts:
    responds = True

    async def find_shared(self, node_id, paths, *, term):
        return [path for path in paths if path.startswith("/nfs")]

    async def probe(self, snapshot, node_id):
        return self.responds


async def test_the_controller_pins_local_paths_and_releases_a_writer_only_if_its_host_is_gone(world):
    world.allows_overlap, world.keep = True, lambda: False
    first = world.deploy(postgres(bind("/nfs/db")), extensions=Extensions(on_disconnect="stop"))
    world.deploy(postgres(bind("/srv/db"), name="local"), "s2")
    world.do(TaskChange(id=first.id, status=replace(first.status, fence_timeout=50 * SECOND)))
    clock, store, hosts = ManualClock(), Store(), Hosts()
    proposer = MemoryProposer(store, clock)
    objects = (world.now.cluster, *world.now.nodes.values(), *world.now.services.values())
    await proposer.propose([Put(object=replace(one, version=0)) for one in objects])
    version = store.snapshot.services["s1"].template_version
    await proposer.propose(
        [Put(object=replace(task, version=0, template_version=version)) for task in world.now.tasks.values()]
    )

    async def get_state_after(seconds):
        for _ in range(seconds):
            await clock.advance(1)
        return store.snapshot.tasks[first.id].state

    controller = SharedStorageController(store, proposer, hosts, clock, term=1, probe_host=hosts.probe)
    async with background(controller.run):
        await get_state_after(2)
        assert [*store.snapshot.volumes] == ["/srv/db"]
        node = store.snapshot.nodes[first.node_id]
        down = replace(node, status=replace(node.status, state=NodeState.DOWN))
        await proposer.propose([Put(object=down, base=node.version)])
        hosts.responds = False
        assert await get_state_after(54) is TaskState.RUNNING
        hosts.responds = True
        assert await get_state_after(10) is TaskState.RUNNING
        hosts.responds = False
        assert await get_state_after(2) is TaskState.ORPHANED


# -- warnings ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("mount", "has_copies"), [(volume(), True), (volume("disk"), False)])
def test_replicas_are_told_if_each_node_has_its_own_copy(world, mount, has_copies):
    (warning,) = admit(world.now, CreateService(id="s1", spec=postgres(mount, replicas=2))).warnings
    assert ("each node has its own copy" in warning) == has_copies


def test_reports_name_a_database_whose_only_task_is_on_a_silent_node(world):
    task = world.deploy(postgres(SHARED["nfs"]))
    world.allows_overlap = True
    world.deploy(web(replicas=3), "s2")
    node = world.now.nodes[task.node_id]
    world.do(Put(object=replace(node, status=replace(node.status, silent_since=1)), base=node.version))
    [note] = (note for note in status(world.now, at=world.at.wall).notes if note.code == "node_silent")
    assert note.details["unconfirmed_services"] == ["db"]
    [explained] = of_service(world.now, world.now.services["s1"]).tasks
    assert mentions(explained.reasons[0], node.called, "not responding")

    report = {"Notes": [{"Title": note.title, "Reason": note.reason, "Details": note.details}]}
    assert next(format_status(report, datetime.now(UTC))) == "1 service may be down: db"


def test_constraint_that_blocks_a_failover_is_not_blamed_on_local_data(world):
    mount = SHARED["host path"]
    task = world.deploy(postgres(mount, placement=Placement(constraints=("node.hostname==n1",))))
    world.change_node("n1", state=NodeState.DOWN)
    world.report(task.id, TaskState.ORPHANED, shares={mount.source: "/nfs"})
    world.wait(10)
    [pending] = (problem for problem in status(world.now, at=world.at.wall).problems if "db" in problem.title)
    assert mentions(pending.remediation.text, "constraints", "shared storage")
