"""A node that has not loaded the manager's handlers has a stand-in for each of their routes."""

from unittest.mock import MagicMock, patch

from node_agent.docker_api.http.server import SWARM_PATHS
from node_agent.listeners import manager_api, manager_routes
from node_agent.listeners.node_api import NodeApi
from node_agent.manager_role import ROLE
from shoal_common.aio.clock import ManualClock


def list_routes(module, *, is_loaded):
    """Return the methods and patterns of each router that `module` builds."""
    mock = MagicMock(hostname="n1", hosts=(), **{"manager_loader.is_loaded": is_loaded})
    mock.manager_loader.get_role = lambda: ROLE
    with patch.object(module, "Router", lambda routes: {route[:2] for route in routes}):
        api = NodeApi(mock, mock, mock, ManualClock(), lifecycle=mock, product=mock, dependencies=mock)
    return api.server.router, api.webhook_server.router


def test_stand_ins_match_the_managers_routes():
    api, webhooks = list_routes(manager_api, is_loaded=True)
    # Without a manager, this handler only passes the request to the engine, like a missing route.
    api.remove(("DELETE", "/volumes/{name}"))
    stand_ins, webhook_stand_ins = list_routes(manager_routes, is_loaded=False)
    assert stand_ins <= api
    assert {path.split("/")[1] for _, path in api - stand_ins} <= SWARM_PATHS
    assert webhook_stand_ins == webhooks
