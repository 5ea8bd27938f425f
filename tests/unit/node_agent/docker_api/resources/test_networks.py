"""One list of two sources: a name or an id leads to the network that is called so, the swarm's or the
engine's.
"""

from dataclasses import replace
from typing import Any, cast

import msgspec
import pytest

from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough, Peer, Query
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.networks import NetworksResource
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.commands import Command, CreateNetwork, Outcome, RemoveNetwork
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.network.endpoint import NetworkAttachment
from shoal_common.api.objects import Network
from shoal_common.api.operations.membership import LocalState
from shoal_common.api.specs import NetworkSpec
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from testkit.fakes.no_cluster_networks import NoClusterNetworks
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import MAX_API_VERSION


class ManagerWithOverlays:
    """Two whose ids begin alike."""

    is_manager, node_id, state = True, "n1", LocalState.ACTIVE

    def __init__(self, *attachments: NetworkAttachment) -> None:
        self.removed: list[str] = []
        self.attachments = attachments

    async def read(self) -> Snapshot:
        overlays = [
            Network(
                id=one, spec=NetworkSpec(name=f"net-{one}", driver="overlay"), attachments=self.attachments
            )
            for one in ("db1", "dc1")
        ]
        return apply_change_set(
            EMPTY_SNAPSHOT, 1, ChangeSet(at=1, changes=tuple(Put(object=one) for one in overlays))
        )[0]

    def generate_id(self) -> str:
        return "new"

    async def execute(self, command: Command) -> Outcome:
        if isinstance(command, CreateNetwork):
            return Outcome(id=command.id, version=1, warnings=("no IPv6", "no more"))
        assert isinstance(command, RemoveNetwork)
        self.removed.append(command.id)
        return Outcome(id=command.id, version=1)


class EngineWithNetworks:
    def __init__(self, *names: str) -> None:
        self._names = names

    async def request(self, method: str, path: str, *, query: str = "") -> EngineResponse:
        assert (method, path, bool(query)) == ("GET", "/networks", True)
        listed = ", ".join(f'{{"Name": "{name}"}}' for name in self._names)
        return EngineResponse(status=200, headers=Headers(), body=f"[{listed}]".encode())


def request(reference: str) -> ApiRequest:
    return ApiRequest(
        method="GET",
        path=f"/networks/{reference}",
        query=Query(""),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=None,  # type: ignore[arg-type]
        params={"id": reference},
    )


class NodeWithoutContainers(NoClusterNetworks):
    """A comparison finds that all have left."""

    def __init__(self, swarm: ManagerWithOverlays) -> None:
        self._swarm = swarm

    async def refresh_attachments(self, *, release_now: bool = False) -> None:
        self._swarm.attachments = ()


def networks(swarm: ManagerWithOverlays, *engines: str) -> NetworksResource:
    return NetworksResource(
        cast("Swarm", swarm),
        cast("EngineClient", EngineWithNetworks(*engines)),
        ManualClock(),
        NodeWithoutContainers(swarm),
    )


class Body:
    def __init__(self, content: bytes) -> None:
        self._content = content

    async def read(self, at_most: int) -> bytes:
        return self._content


async def test_what_the_managers_warn_of_is_in_the_answer() -> None:
    asked = replace(
        request(""),
        method="POST",
        body=cast("Any", Body(b'{"Name": "n", "Driver": "overlay", "EnableIPv6": true}')),
    )
    answer = await networks(ManagerWithOverlays()).create(asked)
    assert isinstance(answer, ApiResponse)
    assert msgspec.json.decode(answer.body) == {"Id": "new", "Warning": "no IPv6; no more"}


@pytest.mark.parametrize("name", ["db", "d"])
async def test_a_network_of_the_engine_is_not_taken_for_an_overlay_whose_id_begins_so(name: str) -> None:
    swarm = ManagerWithOverlays()
    assert await networks(swarm, name).remove(request(name)) == EnginePassthrough()
    assert isinstance(await networks(swarm, name).inspect(request(name)), EnginePassthrough)
    assert not swarm.removed


@pytest.mark.parametrize("reference", ["db1", "net-db1"])
async def test_an_overlay_goes_by_its_id_and_its_name(reference: str) -> None:
    swarm = ManagerWithOverlays()
    await networks(swarm, reference).remove(request(reference))
    assert swarm.removed == ["db1"]
    assert isinstance(await networks(swarm).inspect(request(reference)), ApiResponse)


async def test_a_network_goes_right_after_its_last_container_without_a_wait() -> None:
    swarm = ManagerWithOverlays(NetworkAttachment(id="a1", node_id="n1", name="guest", address="10.0.1.5"))
    await networks(swarm).remove(request("db1"))  # whose clock stands still
    assert swarm.removed == ["db1"]


async def test_a_prefix_of_several_overlays_is_refused_where_the_engine_has_no_such_name() -> None:
    with raises_code(InvalidArgument, "ambiguous_name"):
        await networks(ManagerWithOverlays()).remove(request("d"))
