"""Team tokens on the administrator's listeners, where a request without a token has full access."""

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough
from node_agent.docker_api.http.server import Upstream
from node_agent.docker_api.resources.interfaces import AdminSwarm
from shoal_common.api.errors import Unauthorized

_HINT = "To use this socket without a token, unset SHOAL_TOKEN or remove the Authorization header"


class AdminTokenGateway:
    """Gives a request the rights of its token, as the teams API does."""

    def __init__(self, swarm: AdminSwarm, team_gateway: Upstream) -> None:
        self._swarm, self._team_gateway = swarm, team_gateway

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        if self._swarm.local_snapshot() is None:
            raise Unauthorized(
                f"cannot verify the token, because this node is not a working manager. {_HINT}",
                code="invalid_token",
            )
        try:
            await self._team_gateway.forward(exchange, request, passthrough)
        except Unauthorized as error:
            if error.code == "invalid_token":  # it may belong to another cluster
                error.args = (f"{error}. {_HINT}",)
            raise
