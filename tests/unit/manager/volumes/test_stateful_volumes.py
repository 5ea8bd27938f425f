"""Each replica of a stateful service has its own sticky volumes, and changing `stateful` never hides data."""

import pytest
from msgspec.structs import replace

from manager.controlapi.storage.volumes import fail_over_to_replicas
from manager.data.volumes import VolumeUsers, find_dump_tasks
from manager.volumes.moves.drains import plan_evacuation
from shoal_common.api.changes import Put
from shoal_common.api.commands import DisableVolumeReplication, RemoveService, SetVolumePrimary
from shoal_common.api.errors import FailedPrecondition, InvalidArgument
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import DriverConfig, Mount, Placement, UpdateConfig, VolumeOptions
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, STICKY_LABEL
from testkit.assertions import raises_code
from tests.unit.manager.orchestrator.conftest import breaks, runs
from tests.unit.manager.volumes.stateful_world import STATEFUL, STATELESS, StatefulWorld, db, with_mounts


@pytest.fixture
def world():
    return StatefulWorld()


def volumes_of(world, service_id="s1"):
    return {slot: names for slot, (_, *names) in world.replicas(service_id).items()}


def nodes_of(world):
    return {node for node, *_ in world.replicas().values()}


def forget(world, *names):
    for name in names:
        world.submit(SetVolumePrimary(request_id=next(world.request_ids), name=name))


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("data", ["data", "data.2", "data.3"]),
        ("{{.Service.Name}}-x", ["db-x", "db-x.2", "db-x.3"]),
        ("data-{{.Task.Slot}}", ["data-1", "data-2", "data-3"]),
    ],
)
def test_each_replica_has_a_sticky_volume_on_its_own_node(world, source, names):
    assert not world.deploy(with_mounts(db(), Mount(type="volume", source=source, target="/data")))
    replicas = world.replicas()
    assert replicas == {slot: (world.home(name), name) for slot, name in enumerate(names, 1)}
    assert len(nodes_of(world)) == 3
    for slot, name in enumerate(names, 1):
        assert [task.slot for task in VolumeUsers(world.now).find_tasks(name)] == [slot]
        assert [task.slot for task, _ in find_dump_tasks(world.now, name)] == [slot]


def test_volumes_survive_scaling_updates_and_removal(world):
    world.deploy(db())
    before = world.replicas()
    world.deploy(db(replicas=1))
    assert not world.deploy(db(image="b"))
    assert world.replicas() == before
    world.submit(RemoveService(id="s1", request_id="rm"))
    assert not world.deploy(db(), service_id="s2")
    assert world.replicas("s2") == before


def test_new_replica_avoids_the_node_of_a_replica_that_is_not_running(world):
    world.submit(SetVolumePrimary(request_id="set", name="data.3", node_id="n1"))
    (warning,) = world.deploy(db())
    assert "data.3" in warning
    assert len(nodes_of(world)) == 3


def test_replicas_share_nodes_if_there_are_too_few(world):
    world.deploy(db(replicas=5))
    assert len(world.replicas()) == 5


def test_drain_moves_a_volume_to_a_node_without_a_replica():
    world = StatefulWorld(4)
    world.deploy(db())
    for number in range(2, 5):
        placement = {"placement": Placement(constraints=("node.id==n4",))}
        world.deploy(with_mounts(db(name=f"web{number}", template=placement)), STATELESS, f"s{number}")
    world.change_node(world.home("data.2"), availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    world.do(*plan_evacuation(world.now, "data.2", "move", avoid={}, at=1))
    assert world.volume("data.2").move.target == "n4"


def test_replication_is_disabled_for_all_volumes_of_one_replica(world):
    world.deploy(db("data", "logs"))
    for volume in world.now.volumes.values():
        world.do(Put(object=replace(volume, replica=VolumeReplica(every=10**12)), base=volume.version))
    world.submit(DisableVolumeReplication(request_id="off", name="data.2"))
    assert {name for name, volume in world.now.volumes.items() if volume.replica is None} == {
        "data.2",
        "logs.2",
    }


def test_failover_releases_the_identity_of_a_replica_on_a_down_node():
    world = StatefulWorld(4)
    world.deploy(db())
    (spare,) = set(world.now.nodes) - nodes_of(world)
    volume = world.volume("data.2")
    replica = VolumeReplica(every=10**12, node_id=spare, at=1)
    world.do(Put(object=replace(volume, replica=replica), base=volume.version))
    world.change_node(volume.primary_node, state=NodeState.DOWN)
    world.do(*fail_over_to_replicas(world.now, "data.2", world.now.nodes[spare]))
    world.wait(10, step=5)
    assert world.replicas()[2] == (spare, "data.2")


def test_pre_start_hook_prepares_the_volume_of_replica_1(world):
    world.script = lambda task: (
        TaskState.COMPLETE if task.service_id != "s1" and task.state is TaskState.RUNNING else runs(task)
    )
    world.deploy(db(), replace(STATEFUL, pre_start=(Hook(command=("migrate",)),)))
    (hook,) = (task for task in world.now.tasks.values() if task.service_id != "s1")
    assert world.replicas()[1] == (hook.node_id, *world.mounted[hook.id])
    assert len(nodes_of(world)) == 3


def test_sidecar_mounts_the_volumes_of_its_replica(world):
    world.deploy(db())
    world.deploy(db("data", "logs", name="agent", sticky="true"), Extensions(companion_of="db"), "s2")
    assert world.replicas("s2") == {
        slot: (node, name, name.replace("data", "logs")) for slot, (node, name) in world.replicas().items()
    }


@pytest.mark.parametrize("mounts", [(), (Mount(type="volume", target="/var/lib/pg"),)])
@pytest.mark.parametrize("extensions", [STATEFUL, STATELESS])
def test_anonymous_volumes_belong_to_the_replica(world, mounts, extensions):
    world.deploy(with_mounts(db(image="postgres"), *mounts))
    before = world.replicas()
    assert volumes_of(world) == {slot: [f"db.{slot}_var-lib-pg"] for slot in (1, 2, 3)}
    world.submit(RemoveService(id="s1", request_id="rm"))
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(with_mounts(db(image="app"), *mounts), STATELESS, "s2")
    world.deploy(with_mounts(db(image="postgres"), *mounts), extensions, "s2")
    assert world.replicas("s2") == before


# -- turning stateful on -------------------------------------------------------------------------------------
@pytest.mark.parametrize("sticky", ["", "true"])
def test_existing_data_becomes_that_of_replica_1(world, sticky):
    world.change_node("n1", state=NodeState.DOWN)
    world.deploy(db(replicas=1, sticky=sticky), STATELESS)
    before = world.replicas()[1]
    world.change_node("n1", state=NodeState.READY)
    world.deploy(db(sticky=sticky))
    assert world.replicas()[1] == before == (world.home(), "data")
    assert len(nodes_of(world)) == 3


def test_data_that_no_task_locates_must_be_located_by_the_user(world):
    world.change_node("n1", state=NodeState.DOWN)
    world.deploy(db(replicas=1), STATELESS)
    node, _ = world.replicas()[1]
    world.change_node("n1", state=NodeState.READY)
    world.deploy(db(replicas=0), STATELESS)
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(db())
    world.submit(SetVolumePrimary(request_id="set", name="data", node_id=node))
    world.deploy(db())
    assert world.replicas()[1] == (node, "data")


@pytest.mark.parametrize("extensions", [STATEFUL, STATELESS], ids=["stateful", "database"])
def test_volume_that_the_engine_generated_is_adopted(world, extensions):
    world.deploy(with_mounts(db(image="postgres", replicas=1, labels={STICKY_LABEL: "false"})), STATELESS)
    (old,) = world.running()
    world.deploy(with_mounts(db(image="postgres", template={"force_update": 1})), extensions)
    assert world.replicas()[1] == (old.node_id, f"generated-{old.id}")


@pytest.mark.parametrize(
    "mounts", [(), (Mount(type="volume", target="/var/lib/pg"),)], ids=["image", "unnamed"]
)
def test_anonymous_volume_of_a_database_outlasts_its_tasks(world, mounts):
    def deploy(run):
        spec = db(image="postgres", replicas=1, template={"force_update": run})
        world.deploy(with_mounts(spec, *mounts), STATELESS)

    deploy(1)
    before = world.replicas()
    assert before[1][1] == "db.1_var-lib-pg"
    world.change_node(before[1][0], state=NodeState.DOWN)
    deploy(2)
    assert {task.node_id for task in world.tasks()} == {"", before[1][0]}
    world.change_node(before[1][0], state=NodeState.READY)
    world.wait(10)
    assert world.replicas() == before


@pytest.mark.parametrize("sticky", ["", "true"])
def test_volume_with_several_writers_is_not_adopted(world, sticky):
    world.deploy(db(sticky=sticky), STATELESS)
    with raises_code(FailedPrecondition, "volume_has_multiple_writers"):
        world.deploy(db(sticky=sticky))
    world.deploy(db(replicas=1, sticky=sticky), STATELESS)
    (kept,) = world.replicas().values()
    world.deploy(db(sticky=sticky))
    assert world.replicas()[1] == kept


def test_unrelated_volume_is_only_taken_over_on_request(world):
    world.deploy(db("data.2", name="other", replicas=1, sticky="true"), STATELESS, "s2")
    world.deploy(db(replicas=1))
    with raises_code(FailedPrecondition, "volume_name_taken"):
        world.deploy(db())
    world.submit(RemoveService(id="s2", request_id="rm"))
    with raises_code(FailedPrecondition, "volume_name_taken"):
        world.deploy(db())
    world.submit(SetVolumePrimary(request_id="set", name="data.2", node_id=world.home("data.2")))
    world.deploy(db())
    assert volumes_of(world)[2] == ["data.2"]


def test_one_service_cannot_mount_both_names(world):
    with raises_code(InvalidArgument, "volume_name_taken"):
        world.deploy(db("data", "data.2", replicas=1))


# -- turning stateful off ------------------------------------------------------------------------------------
def test_no_route_hides_the_data_of_other_replicas(world):
    world.deploy(db(replicas=1), STATELESS)
    world.deploy(db())
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(db(), rollback=True)
    world.deploy(db(replicas=1))
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(db(replicas=1), STATELESS)
    world.submit(RemoveService(id="s1", request_id="rm"))
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(db(replicas=1), STATELESS, "s2")


def test_data_of_a_sidecar_is_protected_when_its_main_service_is_created_again(world):
    world.deploy(with_mounts(db()))
    world.deploy(db("logs", name="agent"), Extensions(companion_of="db"), "s2")
    world.submit(RemoveService(id="s1", request_id="rm"))
    with raises_code(FailedPrecondition, "replica_data_hidden"):
        world.deploy(with_mounts(db()), STATELESS, "s3")


def test_sidecars_keep_their_own_volumes_while_they_outlive_the_main_service(world):
    world.deploy(with_mounts(db()))
    world.deploy(db("logs", name="agent"), Extensions(companion_of="db"), "s2")
    world.script = lambda _: None
    world.submit(RemoveService(id="s1", request_id="rm"))
    users = VolumeUsers(world.now)
    slots = {name: {task.slot for task in users.find_tasks(name)} for name in ("logs", "logs.2", "logs.3")}
    assert slots == {"logs": {1}, "logs.2": {2}, "logs.3": {3}}


def test_automatic_rollback_pauses_instead_of_hiding_data(world):
    config = UpdateConfig(failure_action="rollback")
    world.deploy(db(replicas=1, update_config=config), STATELESS)
    world.script = breaks(world, "b")
    world.deploy(db(image="b", update_config=config))
    service = world.now.services["s1"]
    assert service.extensions.stateful
    assert service.update_status.state is UpdateState.PAUSED
    assert "data.2" in service.update_status.message


def test_stateful_can_be_turned_off_once_the_other_data_is_given_up(world):
    world.deploy(db())
    first = world.replicas()[1]
    world.deploy(db(replicas=1))
    forget(world, "data.2", "data.3")
    world.deploy(db(replicas=1), STATELESS)
    assert world.replicas() == {1: first}


def test_another_service_can_mount_the_volume_of_any_replica(world):
    world.deploy(db())
    for number, name in enumerate(("data", "data.2")):
        world.deploy(db(name, name=f"tool{number}", replicas=1), STATELESS, f"tool{number}")
        assert world.replicas(f"tool{number}") == {1: (world.home(name), name)}


# -- storage that is not per replica -------------------------------------------------------------------------
BIND = Mount(type="bind", source="/srv/db", target="/data")
NFS = VolumeOptions(driver_config=DriverConfig(name="local", options={"type": "nfs", "device": ":/db"}))


def test_replicas_cannot_write_to_one_sticky_path(world):
    extensions = replace(STATEFUL, sticky_paths=("/srv/db",))
    world.deploy(with_mounts(db(replicas=1), BIND), extensions)
    with raises_code(InvalidArgument, "replicas_share_path"):
        world.deploy(with_mounts(db(), BIND), extensions)


@pytest.mark.parametrize(
    "mount",
    [
        BIND,
        Mount(type="volume", source="share", target="/data", volume_options=NFS),
        Mount(type="volume", source="certs", target="/certs", read_only=True),
    ],
)
def test_surprising_storage_gets_one_warning(world, mount):
    (warning,) = world.deploy(with_mounts(db(), mount))
    assert mount.source in warning


@pytest.mark.parametrize("replicas", [1, 3])
def test_scaling_down_is_recommended_only_with_several_replicas(world, replicas):
    world.deploy(db())
    world.deploy(db(replicas=replicas))
    with pytest.raises(FailedPrecondition) as caught:
        world.deploy(db(replicas=replicas), STATELESS)
    assert ("service scale db=1" in str(caught.value)) == (replicas > 1)


@pytest.mark.parametrize("is_stateful_first", [True, False])
def test_sidecars_of_stateful_replicas_cannot_share_a_sticky_path(world, is_stateful_first):
    sidecar = with_mounts(db(name="agent"), Mount(type="bind", source="/srv/agent", target="/data"))
    extensions = Extensions(companion_of="db", sticky_paths=("/srv/agent",))
    if is_stateful_first:
        world.deploy(with_mounts(db()))
        rejected = (sidecar, extensions, "s2")
    else:
        world.deploy(with_mounts(db()), STATELESS)
        world.deploy(sidecar, extensions, "s2")
        rejected = (with_mounts(db()),)
    with raises_code(InvalidArgument, "replicas_share_path", service="agent", path="/srv/agent"):
        world.deploy(*rejected)
