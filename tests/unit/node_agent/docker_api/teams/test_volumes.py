"""Members find the backups and copies of their own volumes, whatever else a repository or a node has."""

import json
from collections.abc import Sequence
from typing import Any, cast

import pytest

from manager.access.teams.scope import get_user_scope
from manager.store.snapshot import Snapshot
from manager.volumes.backups.nodes import RepositoryBackup
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Peer, Query
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.docker_api.teams.volumes import TeamVolumeHandlers
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.errors import Conflict
from shoal_common.api.objects import Node, NodeDescription, NodeStatus, Volume
from shoal_common.api.states import NodeState
from shoal_common.api.storage.volumes import VolumeBackup
from shoal_common.http.protocol import Headers
from testkit.snapshots import new_cluster, snapshot_with
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import MAX_API_VERSION

TEAMS = Teams(teams=(Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),))


class Swarm:
    """Two nodes that answer and one that is down, all with the same volumes. It is its own list of nodes."""

    def __init__(self) -> None:
        self.now = snapshot_with(
            new_cluster(teams=TEAMS),
            *(node(name, NodeState.READY) for name in ("w1", "w2")),
            node("w3", NodeState.DOWN),
            Volume(id="shop_data", primary_node="w2", has_data=True),
        )

    def local_snapshot(self) -> Snapshot:
        return self.now

    async def read(self) -> Snapshot:
        return self.now

    def manager(self) -> Swarm:
        return self

    async def list_backups(self, _: str) -> Sequence[RepositoryBackup]:
        made = (("shop_data", "c"), ("bank_data", "c"), ("shop_data", "another swarm"))
        return [
            RepositoryBackup(volume=volume, cluster_id=swarm, backup=VolumeBackup(id="b"))
            for volume, swarm in made
        ]

    def engine_client_for(self, _: Snapshot, node_id: str) -> Engine:
        return Engine(node_id)


class Engine:
    def __init__(self, node_id: str) -> None:
        self._node_id = node_id

    async def request(self, *_: str, query: str) -> EngineResponse:
        options = {"o": "password=hidden"}
        volumes = [
            {"Name": name, "Mountpoint": self._node_id, "Options": options}
            for name in ("bank_data", "shop_data")
        ]
        return EngineResponse(status=200, headers=Headers(), body=json.dumps({"Volumes": volumes}).encode())


def node(name: str, state: NodeState) -> Node:
    return Node(id=name, description=NodeDescription(hostname=name), status=NodeStatus(state=state))


def anns() -> tuple[TeamSwarm, TeamVolumeHandlers]:
    swarm = Swarm()
    scope = get_user_scope(swarm.now.cluster, "ann")
    assert scope is not None
    view = TeamSwarm(cast("Any", swarm), scope)
    return view, TeamVolumeHandlers(view, cast("Any", swarm))


def request(**params: str) -> ApiRequest:
    return ApiRequest(
        method="GET",
        path="/volumes",
        query=Query(""),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=None,  # type: ignore[arg-type]
        params=params,
    )


def shown(answer: ApiResponse) -> Any:
    return json.loads(answer.body)


async def test_only_backups_of_this_swarm_and_of_own_volumes_can_be_restored() -> None:
    view, _ = anns()
    assert [(found.volume, found.cluster_id) for found in await view.backups("")] == [("shop_data", "c")]
    assert await view.backups("bank_data") == []


async def test_a_volume_on_several_nodes_is_shown_once_as_its_tasks_have_it() -> None:
    _, volumes = anns()
    answer = shown(await volumes.list(request()))
    assert answer["Volumes"] == [{"Name": "shop_data", "Mountpoint": "w2"}]
    assert answer["Warnings"] == ["node w3 is down"]


async def test_no_copy_is_removed_that_the_person_has_not_named() -> None:
    _, volumes = anns()
    with pytest.raises(Conflict, match=r"w1, w2.*`shoal volume rm --node w1 shop_data`"):
        await volumes.remove(request(name="shop_data"))
