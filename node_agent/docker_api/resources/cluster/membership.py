"""`/swarm/join`, `/swarm/leave` and `/swarm/unlock`, which every node serves."""

import logging
from collections.abc import Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from node_agent.docker_api.http.listeners import describe_peer
from node_agent.docker_api.http.messages import SHOAL_CLIENTS, ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import convert_json
from shoal_common.api.operations.membership import JoinRequest
from shoal_common.api.values import wire_name

log = logging.getLogger(__name__)


class _UnlockBody(Struct, frozen=True, kw_only=True, rename=wire_name):
    """The body of `POST /swarm/unlock`."""

    unlock_key: str = ""


class MembershipHandlers:
    def __init__(self, swarm: AdminSwarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        return (
            Route("POST", "/swarm/join", self.join),
            Route("POST", "/swarm/leave", self.leave),
            Route("POST", "/swarm/unlock", self.unlock),
        )

    async def join(self, request: ApiRequest) -> ApiResponse:
        """Join an existing cluster. Returns once a manager has accepted this node."""
        body = convert_json(await request.json(dict[str, Any]), JoinRequest)
        log_membership_request(request, "join a swarm")
        warnings = await self._swarm.join(
            replace(body, availability=body.availability.lower()),
            # `node add` can be repeated only if a failed join leaves the host outside the swarm.
            keep_trying=request.headers.get("user-agent") not in SHOAL_CLIENTS,
        )
        # Docker returns an empty body here, and its CLI ignores the body.
        if warnings:
            return json_response({"Warnings": list(warnings)})
        return ApiResponse(status=200)

    async def leave(self, request: ApiRequest) -> ApiResponse:
        """Leave the cluster. Managers require `force`, because leaving can break quorum."""
        log_membership_request(request, "leave the swarm")
        warnings = await self._swarm.leave(force=request.query.get_bool("force"))
        return json_response({"Warnings": list(warnings)}) if warnings else ApiResponse(status=200)

    async def unlock(self, request: ApiRequest) -> ApiResponse:
        body = convert_json(await request.json(dict[str, Any]), _UnlockBody)
        await self._swarm.unlock(body.unlock_key)
        return ApiResponse(status=200)


def log_membership_request(request: ApiRequest, action: str) -> None:
    """Log a node membership operation and its requester before the operation starts."""
    log.info("request from %s to %s", describe_peer(request.peer), action)
