"""A volume that has a driver or options on one node doesn't become a plain volume on another."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from shoal_common.api.changes import Put
from shoal_common.api.commands import RemoveNode
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.reports import VolumeKind
from shoal_common.api.specs import GlobalMode, ServiceMode
from shoal_common.api.states import NodeState
from shoal_common.kernel.mountinfo import MountEntry
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.volumes.volume_world import UNLABELLED, VolumeWorld, database
from worker.interfaces import LocalVolume
from worker.volumes.locations import classify_volume


def set_volumes(world, node_id, **volumes):
    node = world.now.nodes[node_id]
    description = replace(node.description, named_volumes=volumes)
    world.do(Put(object=replace(node, description=description), base=node.version))


def build_world(kind=VolumeKind.SHARED):
    """Only n2 has the volume."""
    world = VolumeWorld()
    for node_id in world.now.nodes:
        set_volumes(world, node_id, **({"data": kind} if node_id == "n2" else {}))
    return world


def deploy(world, **fields):
    world.create(database(sticky=UNLABELLED, **fields))
    world.wait(2)


def running_nodes(world):
    return sorted(task.node_id for task in world.running())


def list_problems(world, code):
    return [problem for problem in status(world.now, at=0).problems if problem.code == code]


@pytest.mark.parametrize("kind", [VolumeKind.SHARED, VolumeKind.MOUNTED])
def test_replicas_run_only_where_the_volume_exists(kind):
    world = build_world(kind)
    deploy(world, replicas=3)
    assert running_nodes(world) == ["n2"] * 3


def test_a_plain_volume_is_still_created_anywhere():
    world = build_world(VolumeKind.PLAIN)
    deploy(world, replicas=3)
    assert len(set(running_nodes(world))) == 3


def test_a_task_waits_and_says_where_to_create_the_volume():
    world = build_world()
    deploy(world, mode=ServiceMode(global_=GlobalMode()))
    assert running_nodes(world) == ["n2"]
    (problem,) = list_problems(world, "task_pending")
    assert problem.remediation.code == "create_volume"
    assert mentions(repr(of_service(world.now, world.now.services["s1"])), "docker volume create", "data")

    set_volumes(world, "n1", data=VolumeKind.SHARED)
    world.wait(2)
    assert running_nodes(world) == ["n1", "n2"]


def test_a_down_node_keeps_the_rule_in_force_and_is_not_removed_by_mistake():
    world = build_world()
    deploy(world, replicas=2)
    world.change_node("n2", state=NodeState.DOWN)
    world.wait(10)
    assert set(world.written()) == {"n2"}
    with raises_code(FailedPrecondition, "node_has_volumes", volumes=["data"]):
        admit(world.now, RemoveNode(id="n2"))
    set_volumes(world, "n1", data=VolumeKind.SHARED)
    admit(world.now, RemoveNode(id="n2"))


def test_an_existing_plain_volume_stays_in_use_and_is_reported():
    world = build_world()
    set_volumes(world, "n1", data=VolumeKind.PLAIN)
    deploy(world, replicas=2)
    assert running_nodes(world) == ["n1", "n2"]
    (problem,) = list_problems(world, "volume_not_shared")
    assert problem.details["nodes"] == [world.now.nodes["n1"].called]


@pytest.mark.parametrize(
    ("driver", "options", "kind"),
    [
        ("local", {}, VolumeKind.PLAIN),
        ("disk", {}, VolumeKind.SHARED),
        ("local", {"type": "nfs", "o": "addr=nas", "device": ":/db"}, VolumeKind.SHARED),
        ("local", {"type": "none", "o": "bind", "device": "/nas/db"}, VolumeKind.SHARED),
        ("local", {"type": "none", "o": "bind", "device": "/srv/db"}, VolumeKind.MOUNTED),
        ("local", {"type": "ext4", "device": "/dev/sdb"}, VolumeKind.MOUNTED),
    ],
)
def test_a_node_tells_shared_volumes_from_its_own(driver, options, kind):
    mounts = [MountEntry("/", "/nas", (), "nfs4", "nas:/", "")]
    assert classify_volume(LocalVolume(name="data", path="", driver=driver, options=options), mounts) is kind


@pytest.mark.parametrize(
    ("filesystem", "kind"), [("autofs", VolumeKind.SHARED), ("ext4", VolumeKind.MOUNTED)]
)
def test_a_volume_stays_shared_while_its_automount_is_idle(filesystem, kind):
    volume = LocalVolume(name="data", path="", options={"type": "none", "o": "bind", "device": "/nas/db"})
    mounts = [MountEntry("/", "/nas", (), filesystem, "systemd-1", "")]
    assert classify_volume(volume, mounts, VolumeKind.SHARED) is kind
    assert classify_volume(volume, mounts, VolumeKind.MOUNTED) is VolumeKind.MOUNTED
