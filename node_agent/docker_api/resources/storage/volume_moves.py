"""`/shoal/volumes/NAME/move`: move a volume to another node and report the progress.

Draining a node can move all of its volumes.
"""

from collections.abc import Sequence

from msgspec import Struct

from manager.store.snapshot import Snapshot
from manager.volumes.moves.drains import explain_blocked_evacuation, list_volumes_to_evacuate
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import decode_body, resolve_object
from node_agent.docker_api.resources.storage.volumes import starting_task_ids
from shoal_common.api.commands import CancelVolumeMove, MoveVolume
from shoal_common.api.errors import NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import MoveResult


class _MoveBody(Struct, frozen=True, kw_only=True, rename="pascal"):
    node: str = ""
    """Name or ID of the new primary node."""
    force: bool = False


class VolumeMoveHandlers:
    """Handlers for the volume move endpoints."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        path = "/shoal/volumes/{name}/move"
        return (
            Route("POST", path, self.move),
            Route("GET", path, self.inspect),
            Route("DELETE", path, self.cancel),
            Route("GET", "/shoal/nodes/{id}/volume-moves", self.list_for_node),
        )

    async def move(self, request: ApiRequest) -> ApiResponse:
        """Start a move in the background and return its ID."""
        body = await decode_body(request, _MoveBody)
        snapshot = await self._swarm.read()
        target = resolve_object(snapshot, Kind.NODE, body.node)
        move_id, name = self._swarm.generate_id(), request.params["name"]
        outcome = await self._swarm.execute(
            MoveVolume(request_id=move_id, name=name, target=target.id, force=body.force)
        )
        # Forcing a move that is in progress keeps its ID.
        if (volume := snapshot.volumes.get(name)) and volume.move and volume.move.target == target.id:
            move_id = volume.move.id
        return json_response({"ID": move_id, "Warnings": list(outcome.warnings)}, status=201)

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        """Return the status of the current or most recent move."""
        snapshot, name = await self._swarm.read(), request.params["name"]
        volume = snapshot.volumes.get(name)
        if volume is None or (volume.move is None and volume.last_move is None):
            raise NotFound(
                f"no current or previous move operation for {describe_volume(name)}",
                code="not_found",
                kind="volume_move",
                name=name,
            )
        return json_response(move_status_to_json(snapshot, volume))

    async def list_for_node(self, request: ApiRequest) -> ApiResponse:
        """List the volumes that still have to move off a drained node, with their move status."""
        snapshot = await self._swarm.read()
        node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        draining = [
            snapshot.volumes.get(name, Volume(id=name)) for name in list_volumes_to_evacuate(snapshot, node)
        ]
        return json_response(
            [{"Name": volume.id, **_drain_move_to_json(snapshot, volume)} for volume in draining]
        )

    async def cancel(self, request: ApiRequest) -> ApiResponse:
        """Cancel a move, leaving the volume and its tasks on their current node."""
        await self._swarm.execute(
            CancelVolumeMove(request_id=self._swarm.generate_id(), name=request.params["name"])
        )
        return no_content()


def _drain_move_to_json(snapshot: Snapshot, volume: Volume) -> Json:
    """Return the status of a volume's move off a drained node, or the reason why it is not moving."""
    move = move_status_to_json(snapshot, volume)
    if not move["Ended"]:
        return move
    return {**move, "Error": explain_blocked_evacuation(snapshot, volume.id)}


def move_status_to_json(snapshot: Snapshot, volume: Volume) -> Json:
    """Return the status of a move, covering all volumes in it. Pure."""
    move = volume.move
    if move is None:
        last = volume.last_move or MoveResult(id="")
        return {
            "ID": last.id,
            "Ended": True,
            "Error": last.error,
            "Starting": starting_task_ids(snapshot, volume.id),
        }
    # Volumes mounted by the same tasks move together.
    moves = {
        moving.id: moving.move
        for moving in snapshot.volumes.values()
        if moving.move is not None and moving.move.id == move.id
    }
    return {
        "ID": move.id,
        "Ended": False,
        "From": _node_name(snapshot, volume.primary_node),
        "To": _node_name(snapshot, move.target),
        "Phase": move.phase,
        "WaitsFor": move.wait_reason,
        "Volumes": [
            {"Name": name, "Size": part.size, "Done": part.done, "Passes": part.passes}
            for name, part in sorted(moves.items())
        ],
    }


def _node_name(snapshot: Snapshot, node_id: Id) -> str:
    node = snapshot.nodes.get(node_id)
    return node_id if node is None else node.called
