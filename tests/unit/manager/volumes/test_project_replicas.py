"""A replica of a project keeps its hostname and its anonymous volumes when its container is replaced."""

import hashlib
import re
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from manager.data.listing import list_volumes
from manager.data.replicas import adopt_hostnames, get_replica_mounts
from manager.data.volume_records import reconcile_volumes
from manager.data.volumes import VolumeUsers
from manager.diagnostics.checks.storage.image_volumes import check_image_volumes
from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.service_endpoints import build_service_endpoint
from manager.orchestrator.canaries import update_canary_state
from manager.queries.availability.update_order import find_stop_first_path
from manager.store.frames import SnapshotRestorer, encode
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Stack
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.services.replicas import (
    ANONYMOUS_VOLUMES,
    RUN_OF,
    anonymous_volume_name,
    default_hostname,
)
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    GlobalMode,
    Mount,
    NetworkAttachmentConfig,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import Availability, Kind, NodeState, TaskState, UpdateState
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import raises_code
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.volume_world import VolumeWorld
from tests.unit.worker.worker_fixtures import HOST
from worker.interfaces import SandboxPlan
from worker.tasks.container_plan import build_container_plan
from worker.volumes.anonymous import with_image_volumes

IMAGES = {"postgres": ["/data/"], "postgres:2": ["/data"], "plain": []}


def db(image="postgres", replicas=1, *, labels=None, network="", mounts=(), hostname="", **fields):
    container = ContainerSpec(image=image, mounts=mounts, hostname=hostname)
    networks = (NetworkAttachmentConfig(target=network),) if network else ()
    return ServiceSpec(
        name="shop_db",
        labels={STACK_LABEL: "shop", **(labels or {})},
        task_template=TaskSpec(container_spec=container, networks=networks),
        **{"mode": ServiceMode(replicated=ReplicatedMode(replicas=replicas)), **fields},
    )


def volume(source):
    options = VolumeOptions(labels={STICKY_LABEL: "true"})
    return (Mount(type="volume", source=source, target="/data", volume_options=options),)


DECLARED = {"mounts": volume("shop_db_data"), "labels": {ANONYMOUS_VOLUMES: '["/data"]'}}


class Project(VolumeWorld):
    """Nodes plan each container with the worker's own code. `containers` has hostname and volume by task."""

    def __init__(self, *, is_project=True, is_legacy=False):
        super().__init__()
        self.containers = {}
        self.is_legacy = is_legacy
        """True while containers are created with the engine's own anonymous volumes."""
        self.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=is_project))))

    def work(self):
        changes = []
        for task in self.now.tasks.values():
            is_up = task.node_id and self.now.nodes[task.node_id].status.state is NodeState.READY
            state = (
                self.script(task) if is_up and TaskState.ASSIGNED <= task.state <= TaskState.RUNNING else None
            )
            if state is not None and state > task.state:
                status = task.status if task.status.container else self.create_container(task)
                changes.append(TaskChange(id=task.id, status=replace(status, state=state)))
        if changes:
            self.do(*changes)
        return bool(changes)

    def create_container(self, task):
        assigned = build_assigned_task(self.now, task, previous=None, version=1)
        plan, anonymous = build_container_plan(assigned, HOST, SandboxPlan(), ()), {}
        if assigned.in_project and not self.is_legacy:
            plan, anonymous = with_image_volumes(plan, assigned, IMAGES[plan.spec.image])
        container_id = hashlib.sha256(task.id.encode()).hexdigest()
        source = next((mount.source for mount in plan.spec.mounts), f"generated-{task.id}")
        self.containers[task.id] = (plan.hostname or container_id[:12], task.node_id, source)
        return TaskStatus(container=ContainerStatus(container_id=container_id), anonymous_volumes=anonymous)

    def keep(self):
        if changes := adopt_hostnames(self.now):
            self.do(*changes)
        return super().keep()

    def replicas(self, service_id="s1"):
        """Return (hostname, node, volume) of each running replica."""
        self.wait(10, step=5)
        return [self.containers[task.id] for task in self.running(service_id)]

    def crash(self):
        for task in self.running():
            self.do(TaskChange(id=task.id, status=replace(task.status, state=TaskState.FAILED)))

    def upgrade(self):
        """Let each node report the volume that the engine generated."""
        self.is_legacy = False
        for task in self.tasks():
            adopted = {"/data": self.containers[task.id][2]}
            self.do(TaskChange(id=task.id, status=replace(task.status, anonymous_volumes=adopted)))
            self.keep()


def check_survival(world, expected):
    world.crash()
    assert world.replicas() == expected
    world.update(replace(world.now.services["s1"].spec, task_template=db("postgres:2").task_template))
    assert world.replicas() == expected
    world.scale(0)
    assert not world.replicas()
    assert not world.tasks()
    # An empty node would be the scheduler's first choice.
    world.add_node("n0")
    world.scale(len(expected))
    assert world.replicas() == expected


def test_each_replica_keeps_its_own_hostname_and_volume_even_after_down():
    world = Project()
    world.create(db(replicas=3))
    first = world.replicas()
    assert [(host, name) for host, _, name in first] == [
        (f"shop-db-{n}", f"shop_db.{n}_data") for n in (1, 2, 3)
    ]
    assert len({node for _, node, _ in first}) == 3
    check_survival(world, first)
    world.remove()
    world.do(Remove(kind=Kind.STACK, id="shop"))
    world.settle()
    world.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
    world.create(db(replicas=3), "s2")
    assert world.replicas("s2") == first


def test_an_upgrade_adopts_the_hostname_and_volume_of_the_running_container_not_of_its_history():
    world = Project(is_legacy=True)
    world.create(db(replicas=2))
    earlier = world.replicas()
    world.crash()
    running = world.replicas()
    assert running != earlier
    world.upgrade()
    assert world.replicas() == running
    assert set(world.now.volumes) == {name for _, _, name in running}
    check_survival(world, running)


def test_a_successor_inherits_before_the_volume_has_a_record():
    world = Project()
    world.keep = lambda: False
    world.create(db())
    first = world.replicas()
    world.add_node("n0")
    world.crash()
    assert world.replicas() == first


def test_a_replica_waits_for_the_node_with_its_data():
    world = Project()
    world.create(db())
    ((_, node, name),) = world.replicas()
    assert [task.slot for task in VolumeUsers(world.now).find_tasks(name)] == [1]
    assert [(one.name, len(one.tasks)) for one in list_volumes(world.now)] == [(name, 1)]
    world.change_node(node, state=NodeState.DOWN)
    world.wait(60, step=10)
    assert {task.node_id for task in world.tasks()} == {node, ""}


def test_scaling_down_removes_the_highest_replica():
    world = Project()
    world.create(db(replicas=5))
    first = world.replicas()
    for replicas in (4, 3, 2):
        world.scale(replicas)
        assert world.replicas() == first[:replicas]


def test_the_index_of_owners_follows_the_records_and_is_rebuilt_from_a_snapshot():
    world = Project()
    world.create(db(replicas=2))
    world.settle()
    world.do(Remove(kind=Kind.VOLUME, id="shop_db.1_data"))
    restoration = SnapshotRestorer()
    for frame in encode(world.now):
        restoration.feed(frame)
    for snapshot in (world.now, restoration.finish()):
        assert dict(snapshot.indexes.anonymous_volumes) == {("shop_db", 2): ("shop_db.2_data",)}


def test_a_wrong_image_in_between_loses_nothing():
    world = Project(is_legacy=True)
    world.create(db())
    first = world.replicas()
    world.upgrade()
    world.update(db("plain"))
    assert world.replicas()[0][2] != first[0][2]
    world.update(db())
    assert world.replicas() == first


def test_declaring_the_path_keeps_the_data_and_a_named_volume_replaces_it():
    world = Project()
    world.create(db())
    first = world.replicas()
    world.update(db(**DECLARED))
    assert world.replicas() == first
    world.update(db(mounts=volume("shop_named")))
    assert world.replicas()[0][2] == "shop_named"


def test_a_declared_anonymous_volume_exists_once_for_each_replica():
    world = Project()
    world.create(db("plain", mounts=DECLARED["mounts"]))
    world.settle()
    (before,) = world.running()
    world.update(db("plain", 2, **DECLARED))
    assert [name for _, _, name in world.replicas()] == ["shop_db_data", "shop_db.2_data"]
    assert world.running()[0].id == before.id


def test_a_global_service_has_a_hostname_and_a_volume_on_each_node():
    world = Project()
    world.create(db(mode=ServiceMode(global_=GlobalMode())))
    expected = [(f"shop-db-{node}", node, f"shop_db.{node}_data") for node in ("n1", "n2", "n3")]
    assert world.replicas() == expected
    world.crash()
    assert world.replicas() == expected


def check_one_writer(world):
    """Settle with containers that are slow to stop, and check that no volume has two writers meanwhile."""
    for script in (lambda task: runs(task) if task.is_desired else None, runs):
        world.script = script
        world.settle()
        running = [task for task in world.now.tasks.values() if task.state is TaskState.RUNNING]
        mounted = [name for task in running for name in task.status.anonymous_volumes.values()]
        assert mounted
        assert len(mounted) == len(set(mounted))


@pytest.mark.parametrize("mode", [{}, {"mode": ServiceMode(global_=GlobalMode())}])
def test_a_start_first_update_gives_no_volume_two_writers(mode):
    world = Project()
    world.create(db(**mode))
    first = world.replicas()
    world.update(db("postgres:2", update_config=UpdateConfig(order="start-first"), **mode))
    assert find_stop_first_path(world.now, world.now.services["s1"]) == "/data"
    check_one_writer(world)
    assert world.replicas() == first
    assert set(world.images()) == {"postgres:2"}


@pytest.mark.parametrize("mode", [{}, {"mode": ServiceMode(global_=GlobalMode())}])
def test_update_that_adds_an_image_volume_stays_start_first(mode):
    config = UpdateConfig(order="start-first", failure_action="continue")
    world = Project()
    for node_id in ("n2", "n3"):  # the old and the new task share the volume's node
        world.change_node(node_id, availability=Availability.DRAIN)
    world.create(db("plain", **mode))
    world.settle()
    old = world.running()
    create_container = world.create_container
    world.create_container = lambda task: replace(create_container(task), ready=False)
    world.update(db(update_config=config, **mode))
    assert not find_stop_first_path(world.now, world.now.services["s1"])
    for _ in range(2):
        for task in world.running():
            if task not in old:
                world.do(TaskChange(id=task.id, status=replace(task.status, state=TaskState.FAILED)))
        world.wait(10)
        assert [task for task in world.wanted() if task.is_ready] == old
        assert len(world.running()) == 2 * len(old)

    # A second attempt finds the volume already recorded.
    for image in ("plain", "postgres"):
        world.update(db(image, update_config=config, **mode))
        world.wait(10)
    assert len(world.running()) == 2 * len(old)

    # The unready tasks have the volume, so the next update must not overlap with them.
    world.update(db("postgres:2", update_config=config, **mode))
    assert find_stop_first_path(world.now, world.now.services["s1"]) == "/data"
    world.create_container = create_container
    world.wait(30)
    assert set(world.images()) == {"postgres:2"}


@pytest.mark.parametrize("mode", [{}, {"mode": ServiceMode(global_=GlobalMode())}])
def test_canaries_are_rejected_if_they_would_share_an_anonymous_volume(mode):
    world = Project()
    world.create(db(**mode))
    world.settle()
    before = world.now.services["s1"]
    after = replace(before, spec=db("postgres:2", **mode), extensions=Extensions(update_canary="1"))
    with raises_code(FailedPrecondition, "canary_shares_volume", service="shop_db") as caught:
        update_canary_state(world.now, before, after)
    assert re.search(r"shop_db\.n?1_data", str(caught.value))


def test_a_global_replica_waits_for_its_predecessor_after_a_short_drain():
    world = Project()
    world.create(db(mode=ServiceMode(global_=GlobalMode())))
    first = world.replicas()
    world.change_node("n1", availability=Availability.DRAIN)
    world.orchestrate()
    world.change_node("n1", availability=Availability.ACTIVE)
    check_one_writer(world)
    assert sorted(world.replicas()) == first


def test_recording_the_volumes_of_many_replicas_takes_linear_work(monkeypatch):
    world = Project()
    world.keep = lambda: False
    world.create(db(replicas=40))
    world.settle()
    lookups = Mock(wraps=get_replica_mounts)
    monkeypatch.setattr("manager.data.mounts.get_replica_mounts", lookups)
    changes, _ = reconcile_volumes(world.now, world.now.tasks)
    assert len(changes) == 2 * 40  # a record and its owner's claim
    assert lookups.call_count <= 4 * 40


@pytest.mark.parametrize(("is_project", "labels"), [(False, {}), (True, {RUN_OF: "db"})])
def test_stacks_and_one_off_containers_start_fresh(is_project, labels):
    world = Project(is_project=is_project)
    world.create(db(labels=labels))
    ((hostname, _, name),) = world.replicas()
    world.crash()
    assert {hostname, name}.isdisjoint(world.replicas()[0])


def test_a_container_in_the_network_of_the_host_keeps_the_hostname_of_the_host():
    world = Project()
    world.create(db(network="host"))
    world.orchestrate()
    assert [task.hostname for task in world.tasks()] == [""]


def test_names_are_valid_and_distinct():
    assert default_hostname("my_shop", "my_shop_Web_app", "2") == "my-shop-web-app-2"
    long = {default_hostname("p" * 40, "s" * 40, replica) for replica in ("1", "2")}
    assert [len(name) for name in long] == [63, 63]
    paths = ("/a/b", "/a-b", "/a b", "/a_b")
    assert len({anonymous_volume_name("shop_db", "1", path) for path in paths}) == len(paths)


# -- DNS names and traffic -------------------------------------------------------------------------------------
def backends(spec, *, is_project=True, state=TaskState.RUNNING, **fields):
    world = Project(is_project=is_project)
    world.script = lambda task: state
    world.network()
    world.create(spec, **fields)
    world.settle()
    return build_service_endpoint(world.now, "s1").backends


@pytest.mark.parametrize(
    ("is_project", "hostname", "expected"),
    [
        (False, "", ()),
        (False, "DB-{{.Task.Slot}}", ("db-2",)),
        (False, "{{.Service.Name}}.{{.Node.Hostname}}", ("shop_db.n2",)),
        (True, "", ("shop-db-2",)),
        (True, "db.example.org", ("shop-db-2", "db.example.org")),
    ],
)
def test_a_backend_has_its_hostname_and_its_compose_name(is_project, hostname, expected):
    assert (
        backends(db(replicas=2, network="net1", hostname=hostname), is_project=is_project)[1].names
        == expected
    )


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, True),
        ({"is_project": False}, False),
        ({"state": TaskState.READY}, False),
        ({"extensions": Extensions(readiness=Readiness(test=("TCP", "80")))}, False),
    ],
)
def test_only_a_started_replica_without_a_readiness_check_is_a_fallback(options, expected):
    (backend,) = backends(db(network="net1"), **{"state": TaskState.STARTING, **options})
    assert (backend.ready, backend.fallback) == (False, expected)


def test_an_update_fails_if_its_new_task_keeps_running_unhealthy():
    world = Project()
    world.create(db("plain", 2))
    world.settle()
    world.script = lambda task: TaskState.STARTING if runs(task) is TaskState.RUNNING else runs(task)
    world.update(db("postgres", 2, update_config=UpdateConfig(parallelism=1)))
    world.settle()
    (new,) = (task for task in world.wanted() if task.state is TaskState.STARTING)
    world.report(new.id, TaskState.RUNNING, ready=False, err="unhealthy container: no curl")
    world.settle()
    assert world.now.services["s1"].update_status.state is UpdateState.PAUSED
    assert world.images() == ["plain", "postgres"]


@pytest.mark.parametrize(
    ("name", "is_external", "project"),
    [
        ("shop_data", False, "shop"),
        ("data", False, "shop"),
        ("shop_data", True, None),
        ("blog_data", False, None),
    ],
)
def test_a_project_owns_only_the_volumes_that_it_declares(name, is_external, project):
    labels = {STICKY_LABEL: "true"} | ({} if is_external else {STACK_LABEL: "shop"})
    world = Project()
    world.create(db(mounts=(replace(volume(name)[0], volume_options=VolumeOptions(labels=labels)),)))
    world.replicas()
    assert world.now.volumes[name].project == project


def test_moved_image_volume_is_reported_until_the_old_image_returns(monkeypatch):
    monkeypatch.setitem(IMAGES, "postgres:18", ["/moved"])
    world = Project()
    world.create(db(replicas=1))
    [(_, _, volume)] = world.replicas()
    for image, expected in (("postgres:18", [volume]), ("postgres:2", [])):
        world.update(replace(world.now.services["s1"].spec, task_template=db(image).task_template))
        assert world.replicas()
        assert [
            note.details["volume"] for note in check_image_volumes(world.now, [*world.now.services.values()])
        ] == expected
