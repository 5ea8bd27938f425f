"""Lists the daemon's HTTP routes without starting it."""

from typing import Any
from unittest.mock import MagicMock, patch

from node_agent.docker_api.http import server
from node_agent.docker_api.http.routing import Route, Router
from node_agent.listeners import manager_api
from node_agent.listeners.node_api import NodeApi
from node_agent.manager_role import ROLE


def daemon_routes(swarm: Any, clock: Any) -> list[Route]:
    """Return the routes of all listeners that the daemon starts."""
    routes: list[Route] = []

    def record(listener_routes: list[Route]) -> Router:
        routes.extend(listener_routes)
        return Router(listener_routes)

    mock = MagicMock(hostname="n1", hosts=())
    mock.manager_loader.get_role = lambda: ROLE
    with patch.object(server, "Router", record), patch.object(manager_api, "Router", record):
        NodeApi(mock, swarm, mock, clock, lifecycle=mock, product=mock, dependencies=mock).build_loops(mock)
    return routes
