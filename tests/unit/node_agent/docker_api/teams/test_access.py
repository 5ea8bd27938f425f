"""Every route and control command, called by every kind of user with every kind of foreign object.

The cases are in `access_cases.py`. Each must succeed with the caller's own objects, so that a malformed
request cannot pass as a denied one.
"""

import base64
import re
from functools import cache
from pathlib import Path
from typing import get_args
from unittest.mock import MagicMock

import msgspec
import pytest

from manager.access.teams.scope import get_user_scope
from manager.controlapi.control import admit
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.aio.clock import ManualClock
from shoal_common.api import commands
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.errors import Forbidden, ShoalError
from shoal_common.api.states import Kind
from testkit.inventory.daemon_routes import daemon_routes
from testkit.inventory.team_routes import REQUIRED_ROLES
from testkit.samples.populated_objects import filled
from tests.unit.node_agent.docker_api.teams.access_cases import (
    CLOSED_ROUTES,
    MEMBER_COMMANDS,
    MEMBER_ROUTES,
    Request,
)
from tests.unit.node_agent.docker_api.teams.access_rig import (
    DATA_NODE,
    PREFIXED,
    SECRET_VALUE,
    SHOP,
    TENANTS,
    USERS,
    access_rig,
    build_history,
    commit,
)

ROLES = {f"{method} {path}": role for (method, path), role in REQUIRED_ROLES.items()}
CLOSED = [
    f"{method} {path}"
    for method, *paths in map(str.split, CLOSED_ROUTES.strip().splitlines())
    for path in paths
]


def test_every_route_is_classified():
    served = {f"{route.method} {route.pattern}" for route in daemon_routes(MagicMock(), ManualClock())}
    assert MEMBER_ROUTES.keys() == ROLES.keys()
    assert sorted(CLOSED) == sorted(served - ROLES.keys())


def test_every_command_is_classified():
    defined = set(commands._Command.__subclasses__()) - {commands.AsUser, commands.AttributedCommand}
    assert MEMBER_COMMANDS.keys() == set(get_args(commands.UserCommand))
    assert defined - MEMBER_COMMANDS.keys() == set(get_args(commands.AdministratorCommand))


DOCUMENTED_ROUTES = {
    "service ls": "GET /services",
    "inspect": "GET /containers/{id}/json",
    "events": "GET /events",
    "stack history": "GET /shoal/stacks/{name}/deployments",
    "volume ls": "GET /volumes",
    "volume backups": "GET /shoal/backups",
    "service logs": "GET /services/{id}/logs",
    "top": "GET /containers/{id}/top",
    "service rm": "DELETE /services/{id}",
    "service update": "POST /services/{id}/update",
    "service run": "POST /shoal/services/{id}/run",
    "stack rollback": "POST /shoal/stacks/{name}/rollback",
    "project env": "POST /shoal/stacks/{name}/variables",
    "secret update": "POST /secrets/{id}/update",
    "config update": "POST /configs/{id}/update",
    "exec": "POST /containers/{id}/exec",
    "attach": "POST /containers/{id}/attach",
    "cp": "GET /containers/{id}/archive",
    "port-forward": "POST /shoal/services/{id}/port-forward",
    "service why --to": "POST /shoal/services/{id}/reach",
    "volume rm": "DELETE /volumes/{name}",
    "volume backup": "POST /shoal/volumes/{name}/backup",
    "volume restore": "POST /shoal/volumes/{name}/restore",
    "service restore": "POST /shoal/services/{id}/restore",
    "stack restore": "POST /shoal/services/{id}/restore",
    "team add": "PUT /shoal/teams/{name}/members/{person}",
    "team remove": "DELETE /shoal/teams/{name}/members/{person}",
    "stack deploy --git": "POST /shoal/stacks/{name}/repository",
    "stack sync": "POST /shoal/stacks/{name}/sync",
    "volume move": "POST /shoal/volumes/{name}/move",
    "volume prune": "POST /volumes/prune",
    "node update": "POST /nodes/{id}/update",
    "run": "POST /containers/create",
}


def test_the_guides_table_of_commands_matches_the_cases():
    guide = (Path(__file__).parents[5] / "docs/guides/teams.md").read_text()
    rows = re.findall(r"^\| (`.*`) \| `(view|deploy|lead|admin)` \| ?(Yes|No|).*\|$", guide, re.MULTILINE)
    documented = {name: rest for names, *rest in rows for name in re.findall("`(.*?)`", names)}
    expected = {}
    for name, route in DOCUMENTED_ROUTES.items():
        if route in CLOSED:
            expected[name] = ["admin", ""]
        elif ROLES[route] is TeamRole.LEAD:
            expected[name] = ["lead", ""]
        else:
            expected[name] = [ROLES[route], "Yes" if MEMBER_ROUTES[route][0].restricted else "No"]
    assert documented == expected


def iter_calls(cases, role):
    """Yield (case, user, tenant, verdict). The verdict is None if the request is harmless either way."""
    ranks = list(TeamRole)
    for case in cases:
        for user in USERS:
            if user.role is TeamRole.LEAD and role is not TeamRole.LEAD:
                continue
            has_role = user.role is not None and ranks.index(user.role) >= ranks.index(role)
            for tenant in [user.own] if case.is_public else TENANTS:
                is_open = tenant == user.own or (case.restricted and user.can_see(tenant))
                if tenant.is_removed and (case.may_be_missing or (has_role and is_open)):
                    yield case, user, tenant, None
                else:
                    yield case, user, tenant, has_role and is_open


@cache
def list_forbidden_markers(user):
    values, names = {SECRET_VALUE}, set()
    for tenant in TENANTS:
        if tenant != user.own or user.role is None:
            values.add(tenant.data)
        if not user.can_see(tenant):
            values.add(tenant.metadata)
            names |= tenant.identifiers
    if user.can_see(SHOP):
        # The spec of a restricted service names the secret that it was given.
        names -= {PREFIXED.name("key"), PREFIXED.id("key")}
    return {*names, *values, *(base64.b64encode(value.encode()).decode() for value in values)}


def find_leaks(user, request, response):
    """Return the markers in a response that the user must not see. Errors may repeat the request."""
    request += str([base64.b64decode(text) for text in re.findall(r'"Header":"([^"]*)"', request)])
    return [marker for marker in list_forbidden_markers(user) if marker in response and marker not in request]


def list_changes(before, after):
    if before is after:
        return []
    kinds = (kind for kind in Kind if kind is not Kind.CLUSTER)
    return [
        key
        for old, new in ((before.table(kind), after.table(kind)) for kind in kinds)
        if old is not new
        for key in {*old, *new}
        if old.get(key) != new.get(key)
    ] + ["cluster"] * (before.cluster != after.cluster)


def find_faults(user, tenant, verdict, *, is_done, request, response, changes, node_requests=()):
    if verdict is not None and is_done != verdict:
        yield "was denied" if verdict else "was allowed"
    if leaks := find_leaks(user, request, response):
        yield f"revealed {leaks}"
    touched = " ".join((*changes, *node_requests))
    if verdict is False and changes:
        yield f"changed {changes}"
    for other in TENANTS if touched else ():
        is_open = user.can_see(other) and (other == user.own or (other == tenant and verdict is not False))
        names = (*other.identifiers, f"{other.stack}/")
        if not is_open and (other.stack in changes or any(name in touched for name in names)):
            yield f"touched {touched}"


@pytest.mark.slow
async def test_routes_reach_only_the_callers_objects(tmp_path):
    faults, router = [], Router(Route(*route.split(), route) for route in ROLES)
    async with access_rig(tmp_path) as rig:
        for route, cases in MEMBER_ROUTES.items():
            method = route.split()[0]
            for case, user, tenant, verdict in iter_calls(cases, ROLES[route]):
                built = case.build(user.own, tenant)
                request = built if isinstance(built, Request) else Request(built)
                assert router.find(method, request.target.partition("?")[0]).handler == route
                before = rig.swarm.snapshot = case.prepare(build_history()[-1], tenant)
                rig.nodes.requests.clear()
                status, response = await rig.send(user, method, request.target, request.body, request.headers)
                is_done = status < 300 or status == case.status
                found = find_faults(
                    user,
                    tenant,
                    verdict,
                    is_done=is_done and (case.proof is None or case.proof(tenant, response)),
                    request=msgspec.json.encode(request).decode(),
                    response=response,
                    changes=list_changes(before, rig.swarm.snapshot),
                    node_requests=rig.nodes.requests,
                )
                faults += (
                    f"{route} #{cases.index(case)} by {user.name} on {tenant.stack} {fault}: {status} "
                    + response.partition("\r\n\r\n")[2][:200]
                    for fault in (*found, *["crashed"] * ("internal error" in response))
                )
    assert not faults, "\n".join(faults)


@pytest.mark.slow
async def test_other_routes_are_denied_to_every_member(tmp_path):
    async with access_rig(tmp_path) as rig:
        rig.nodes.requests.clear()
        for route in (*CLOSED, "GET /images/json", "DELETE /containers/{id}"):
            method, path = re.sub(r"\{[^}]*\}", "shop", route).split()
            for user in USERS:
                status, response = await rig.send(user, method, path, {})
                assert (status, find_leaks(user, "", response)) == (403, []), (route, user.name)
        assert rig.swarm.snapshot is build_history()[-1]
        assert not rig.nodes.requests


@pytest.mark.slow
def test_commands_reach_only_the_callers_objects():
    faults = []
    for kind, cases in MEMBER_COMMANDS.items():
        role = TeamRole.LEAD if kind is commands.ChangeTeams else TeamRole.DEPLOY
        for case, user, tenant, verdict in iter_calls(cases, role):
            command = case.build(user.own, tenant)
            assert type(command) is kind
            before = after = case.prepare(build_history()[-1], tenant)
            try:
                admission = admit(before, commands.AsUser(person=user.name, command=command))
            except ShoalError as error:
                is_done, response = False, f"{error} {error.details}"
            else:
                is_done, response, after = True, str(admission.warnings), commit(before, admission.changes)
            found = find_faults(
                user,
                tenant,
                verdict,
                is_done=is_done,
                request=msgspec.json.encode(command).decode(),
                response=response,
                changes=list_changes(before, after),
            )
            faults += (
                f"{kind.__name__} #{cases.index(case)} by {user.name} on {tenant.stack} {fault}: {response[:200]}"
                for fault in found
            )
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize("kind", get_args(commands.AdministratorCommand), ids=lambda kind: kind.__name__)
async def test_administrator_command_is_neither_sent_nor_accepted_for_a_member(kind):
    command, swarm = filled(kind), MagicMock()
    with pytest.raises(Forbidden):
        await TeamSwarm(swarm, get_user_scope(build_history()[-1].cluster, "lead")).execute(command)
    swarm.execute.assert_not_called()
    encoded = msgspec.msgpack.encode(commands.AsUser(person="lead", command=command))
    with pytest.raises(msgspec.ValidationError, match=r"\$\.command\.k"):
        msgspec.msgpack.decode(encoded, type=commands.Command)


async def test_disk_error_names_the_node(tmp_path, monkeypatch):
    error = {"message": "cannot write to volume: No space left on device", "code": "disk_error"}
    async with access_rig(tmp_path) as rig:
        monkeypatch.setattr(rig.nodes, "_answer", lambda *_: (500, error))
        target = "/shoal/stacks/shop/files?volume=shop_folder-src"
        status, response = await rig.send(USERS[1], "POST", target, {})
    assert (status, f"node {DATA_NODE}: cannot write to volume" in response) == (500, True)
