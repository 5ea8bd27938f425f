"""A new service with a sticky volume begins where that volume was filled by hand, for each client."""

from typing import cast

import pytest
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.storage.data_locations import DataLocationsResource
from node_agent.docker_api.resources.storage.existing_volumes import (
    VolumeAdopter,
    find_data_node,
    iter_untracked_volumes,
)
from node_agent.docker_api.resources.storage.volumes import EngineClientFactory
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL, ClusterSpec
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Node, NodeStatus, Volume
from shoal_common.api.specs import (
    ContainerSpec,
    GlobalMode,
    Mount,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    VolumeOptions,
)
from shoal_common.api.stacks.project_data import HostPathInfo, NodeDataReport
from shoal_common.api.states import NODE_LEFT_MESSAGE, NodeState
from testkit.assertions import raises_code
from testkit.snapshots import new_cluster, snapshot_with


def service(*, is_global: bool = False, **labels: str) -> ServiceSpec:
    mounts = []
    for name, sticky in labels.items():
        options = VolumeOptions(labels={"io.shoal.sticky": sticky} if sticky else {})
        mounts.append(Mount(type="volume", source=name, target=f"/{name}", volume_options=options))
    mode = ServiceMode(global_=GlobalMode()) if is_global else ServiceMode()
    container = ContainerSpec(image="db", mounts=tuple(mounts))
    return ServiceSpec(name="db", task_template=TaskSpec(container_spec=container), mode=mode)


def test_only_volumes_are_looked_for_that_tasks_follow_and_the_swarm_does_not_know() -> None:
    swarm = new_cluster()
    snapshot = snapshot_with(swarm, Volume(id="known", primary_node="n1", has_data=True))
    wanted = service(known="true", new="true", loose="false", plain="")
    assert [*iter_untracked_volumes(snapshot, wanted)] == ["new"]
    assert [*iter_untracked_volumes(snapshot, service(is_global=True, new="true"))] == []

    all_sticky = new_cluster(spec=ClusterSpec(labels={STICKY_VOLUMES_LABEL: "true"}))
    assert [*iter_untracked_volumes(snapshot_with(all_sticky), wanted)] == ["known", "new", "plain"]


class CountingSwarm:
    """Counts how often it is asked for its newest state, for which a follower has to ask the leader."""

    reads = 0

    async def read(self) -> Snapshot:
        self.reads += 1
        return snapshot_with(new_cluster())


@pytest.mark.parametrize(("volumes", "reads"), [({}, 0), ({"{{.Task.Slot}}": "true"}, 0), ({"plain": ""}, 1)])
async def test_the_newest_state_is_only_read_for_volumes_that_tasks_may_follow(
    volumes: dict[str, str], reads: int
) -> None:
    swarm = CountingSwarm()
    filled = VolumeAdopter(cast("AdminSwarm", swarm), cast("DataLocationsResource", None))
    await filled.assign_primaries(service(**volumes))
    assert swarm.reads == reads


def node(name: str, size: int, *, fits: bool = True) -> NodeDataReport:
    found = {"data": HostPathInfo(kind="folder", size=size)}
    return NodeDataReport(id=f"id-{name}", name=name, fits=("service",) if fits else (), found=found)


def test_the_only_node_with_data_has_the_volume() -> None:
    holder = find_data_node("data", [node("w1", 0), node("w2", 5), node("w3", 5, fits=False)])
    assert holder is not None
    assert holder.name == "w2"
    assert find_data_node("data", [node("w1", 0), node("w2", 0)]) is None, (
        "an empty volume may begin anywhere"
    )


def test_data_on_two_nodes_needs_a_choice() -> None:
    with pytest.raises(FailedPrecondition, match=r"w1 .*w2.*shoal volume set-primary data NODE"):
        find_data_node("data", [node("w2", 5), node("w1", 5)])


async def test_a_node_that_has_left_only_matters_for_data_that_the_swarm_keeps_there() -> None:
    left = Node(id="n1", status=NodeStatus(state=NodeState.DOWN, message=NODE_LEFT_MESSAGE))
    snapshot = snapshot_with(new_cluster(), left, Volume(id="old", primary_node="n1", has_data=True))
    places = DataLocationsResource(cast("AdminSwarm", None), cast("EngineClientFactory", None))
    assert await places.locate_volumes(snapshot, ["new"], ()) == []
    (found,) = await places.locate_volumes(snapshot, ["old"], ())
    assert ("left" in found.error, found.homes) == (True, ("old",))


async def test_stateful_service_adopts_untracked_data_only_for_replica_1():
    class Swarm:
        async def read(self):
            return snapshot_with(new_cluster())

    class Nodes:
        async def locate_volumes(self, _snapshot, names, _constraints):
            found = {
                name: HostPathInfo(kind="folder", size=5) for name in names if name in ("data", "data.3")
            }
            return [NodeDataReport(id="id-w1", name="w1", fits=("service",), found=found)]

    def scaled(replicas):
        return replace(service(data=""), mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)))

    adopter = VolumeAdopter(Swarm(), Nodes())
    assert await adopter.find_primaries(scaled(2), is_stateful=True) == {"data": "id-w1"}
    with raises_code(FailedPrecondition, "volume_name_taken", volume="data.3"):
        await adopter.find_primaries(scaled(3), is_stateful=True)
